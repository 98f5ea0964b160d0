//! Fetches the input files of a job before it starts, and stores its files, large result and output after its end.
//!
//! - The files are stored before the end is reported. So a job that has succeeded has its files on other nodes.
//! - Output files are found by patterns below the job's working directory. No link leads the node out of that directory.

pub(super) mod download;
mod inputs;
pub(super) mod placing;
pub(super) mod pools;
pub(super) mod removal;
mod search;
pub(super) mod work_dirs;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use tokio::io::AsyncRead;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::io::StreamReader;
use tokio_util::sync::CancellationToken;

use self::pools::WorkDirPools;
use self::work_dirs::WorkDir;
use super::caches::files::FileCache;
use super::launch::account::{Identity, Rights};
use super::launch::failure::{could_not_start, node_cannot_start};
use super::output::log::AttemptLog;
use super::pod::Pod;
use super::ranks::OtherRanks;
use super::sandbox::isolation::Isolation;
use super::sandbox::private_mounts::PrivateMounts;
use super::supervision::pod_deadlines::Cause;
use flockwork_model::attempt::Exit;
use flockwork_model::blob::MAX_RESULT_BYTES;
use flockwork_model::file::{
    ATTRIBUTES_FILE, FileRef, MAX_FILE_BYTES, PIECE_BYTES, RESULT_FILE, Tree, listed, output_file,
};
use flockwork_model::id::{Actor, Dot, Generation, NodeId, ObjectId};
use flockwork_model::pod::{PodEnd, PodStart};
use flockwork_model::report::StoredCheckpoint;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::spec::Spec;
use flockwork_model::wire::{LogRequest, Stream};

pub use inputs::JobInputs;
use search::{Links, Outputs, find_outputs};

/// The number of files that are stored at the same time. Only one of them has several pieces, which take much memory.
const MAX_PARALLEL_FILES: usize = 8;

/// The mode with which a result and an output are stored.
const USUAL_MODE: u32 = 0o644;

/// The size of the parts in which the log is read.
const LOG_PART_BYTES: u32 = 64 << 10;

/// A content that is about to be stored.
pub type FileReader = Box<dyn AsyncRead + Send + Unpin>;

/// Stores files in the cluster, and reads them. The node provides it, because this needs other nodes.
pub trait FileStore: Debug + Send + Sync {
    /// Writes an entry of `files_in` into the directory of a job. `name` is its path there. `inputs` counts the files of
    /// the job.
    fn fetch<'a>(
        &'a self,
        file: FileRef,
        dir: PathBuf,
        name: String,
        inputs: &'a JobInputs,
    ) -> BoxFuture<'a, Result<(), RequestError>>;

    /// Writes the files that another job left into `dir`. `inputs` counts the files of the job that gets them.
    fn fetch_left<'a>(
        &'a self,
        job: ObjectId,
        dir: PathBuf,
        inputs: &'a JobInputs,
    ) -> BoxFuture<'a, Result<(), RequestError>>;

    /// Stores a file.
    fn store(&self, content: FileReader) -> BoxFuture<'_, Result<FileRef, RequestError>>;

    /// Stores a directory of stored files.
    fn store_directory(&self, files: BTreeMap<String, FileRef>) -> BoxFuture<'_, Result<FileRef, RequestError>>;

    /// The store for the files that a pod has left, if that is another one. It may wait for long where this one fails.
    fn for_outputs(&self) -> Option<Arc<dyn FileStore>> {
        None
    }

    /// Checks that all members can continue a job from a [`StoredCheckpoint`].
    ///
    /// # Errors
    /// A member is too old. The message names it.
    fn check_stored_checkpoints(&self) -> Result<(), RequestError> {
        Ok(())
    }

    /// Stores a directory of stored files, with its links, empty directories and modes. The error has the code `Conflict`
    /// if a member is too old for these.
    fn store_tree<'a>(&'a self, tree: &'a Tree) -> BoxFuture<'a, Result<FileRef, RequestError>> {
        Box::pin(async move {
            let mut files = tree.files.clone();
            if !tree.attributes.is_empty() {
                let content = io::Cursor::new(tree.attributes.encode()?);
                files.insert(ATTRIBUTES_FILE.to_owned(), self.store(Box::new(content)).await?);
            }
            self.store_directory(files).await
        })
    }
}

/// Creates the work directory of a job with input files or a stored checkpoint, and writes these into it. Returns `None` for
/// other jobs.
pub(super) async fn fetch_inputs(
    pools: &Arc<WorkDirPools>,
    store: &OnceLock<Arc<dyn FileStore>>,
    cache: &Arc<FileCache>,
    pod: &Pod,
    start: &PodStart,
) -> Result<Option<WorkDir>, PodEnd> {
    let spec = &start.submission.spec;
    if !spec.has_input_files() && start.stored_checkpoint.is_none() {
        return Ok(None);
    }
    let files = store.get().ok_or_else(|| node_cannot_start("this node cannot reach stored files"))?;
    let (taking, of) = (Arc::clone(pools), Arc::clone(&start.submission));
    let take = move || (taking.take(&of.spec), !of.spec.data.is_empty() && placing::may_link(&of.spec));
    let taken = tokio::task::spawn_blocking(take).await;
    let (work_dir, may_link) = taken.map_err(|_| node_cannot_start("this node is shutting down"))?;
    let work_dir = work_dir?;
    let inputs = JobInputs::with_cache(spec, Arc::clone(cache), may_link);
    let mut fetched = write_inputs(&**files, pod, spec, inputs, work_dir.own()).await;
    if let (Ok(()), Some(checkpoint)) = (&fetched, start.stored_checkpoint) {
        fetched = write_checkpoint(&**files, pod, spec, checkpoint, work_dir.exchange()).await;
    }
    if let Err(end) = fetched {
        pod.keep_work_dir(work_dir);
        return Err(end);
    }
    Ok(Some(work_dir))
}

/// Writes `files_in` and `files_from` into `dir`.
async fn write_inputs(
    files: &dyn FileStore,
    pod: &Pod,
    spec: &Spec,
    inputs: JobInputs,
    dir: PathBuf,
) -> Result<(), PodEnd> {
    let stored =
        spec.files_in.iter().map(|(path, file)| (path, files.fetch(*file, dir.clone(), path.clone(), &inputs)));
    let left = spec.files_from.iter().map(|(path, job)| (path, files.fetch_left(*job, dir.join(path), &inputs)));
    let mut all = Vec::with_capacity(spec.files_in.len() + spec.files_from.len());
    for (path, fetching) in stored.chain(left) {
        all.push(async move { fetching.await.map_err(|error| (path.clone(), error)) });
    }
    let fetching = stream::iter(all).buffer_unordered(MAX_PARALLEL_FILES).try_collect::<()>();
    let Err((path, error)) = finish_inputs(pod, &inputs, &dir, Box::pin(fetching)).await? else {
        // `input_files` is set only here.
        let _ = pod.facts.input_files.set(inputs.written());
        pod.linked_files.lock().append(&mut inputs.linked.lock());
        return Ok(());
    };
    let reason = format!("the input `{path}` cannot be read: {error}");
    Err(if is_lasting(&error) { could_not_start(126, reason) } else { node_cannot_start(&reason) })
}

/// Writes a checkpoint into `exchange`. If no node has all of it, the attempt starts from the beginning.
async fn write_checkpoint(
    files: &dyn FileStore,
    pod: &Pod,
    spec: &Spec,
    checkpoint: StoredCheckpoint,
    exchange: PathBuf,
) -> Result<(), PodEnd> {
    let name = format!("{}{}", work_dirs::CHECKPOINT_NAME, if checkpoint.is_directory { "/" } else { "" });
    let inputs = JobInputs::of(spec);
    let fetching = files.fetch(checkpoint.content, exchange.clone(), name.clone(), &inputs);
    let fetching = Box::pin(async { fetching.await.map_err(|error| (name, error)) });
    let Err((_, error)) = finish_inputs(pod, &inputs, &exchange, fetching).await? else { return Ok(()) };
    let cannot_read = || node_cannot_start(&format!("the checkpoint cannot be read: {error}"));
    if !is_lasting(&error) {
        return Err(cannot_read());
    }
    // `lost_checkpoint` is set only here.
    let _ = pod.facts.lost_checkpoint.set(error.to_string());
    let emptied = tokio::task::spawn_blocking(move || removal::Removal::unlimited().empty(&exchange).is_ok()).await;
    if emptied.unwrap_or(false) { Ok(()) } else { Err(cannot_read()) }
}

/// The result of writing inputs. The error has the path of the input.
type Written = Result<(), (String, RequestError)>;

/// Awaits `fetching`, and then creates the links and directories in `dir`.
///
/// # Errors
/// The pod was stopped.
async fn finish_inputs(
    pod: &Pod,
    inputs: &JobInputs,
    dir: &Path,
    fetching: BoxFuture<'_, Written>,
) -> Result<Written, PodEnd> {
    let completing = async {
        fetching.await?;
        inputs.complete(dir.to_owned()).await.map_err(|(path, error)| {
            (path.strip_prefix(dir).unwrap_or(&path).display().to_string(), cannot_write(&path, &error))
        })
    };
    let written = pod.stop.run_until_cancelled(completing).await;
    // These threads have the rights of the node. The next job in this directory could lead them anywhere with a link.
    inputs.threads.close();
    inputs.threads.wait().await;
    written.ok_or_else(|| Cause::Stopped.before_start())
}

/// Whether the same input would be missing on another node, have the same path as another one, or be too large.
fn is_lasting(error: &RequestError) -> bool {
    matches!(error.code, ErrorCode::NotFound | ErrorCode::Conflict | ErrorCode::TooLarge)
}

/// The paths of the shared data in the job's directory `own`, outer ones first. Blocks.
///
/// A link is left out, because a mount would follow it. No file was written through a link.
pub(super) fn data_paths(spec: &Spec, own: &Path) -> Vec<PathBuf> {
    let is_link = |path: &Path| path.symlink_metadata().is_ok_and(|found| found.is_symlink());
    let paths: BTreeSet<PathBuf> = inputs::data_names(spec).map(|name| own.join(name)).collect();
    paths.into_iter().filter(|path| !path.ancestors().take_while(|path| *path != own).any(is_link)).collect()
}

/// Whether an input may be a hard link to a cached file. Blocks.
pub(super) fn is_shared(path: &Path) -> bool {
    path.symlink_metadata().map_or(true, |found| found.is_file() && found.nlink() > 1)
}

/// Lets the cache remove the shared data of a pod that has ended. Returns whether a process has written to that data. Blocks if
/// there is any.
pub(super) fn release_data(pod: &Pod) -> bool {
    std::mem::take(&mut *pod.linked_files.lock()).iter().any(|file| file.was_written())
}

/// Returns the error for an input that cannot be written to `path`.
pub(super) fn cannot_write(path: &Path, error: &io::Error) -> RequestError {
    use io::ErrorKind::{AlreadyExists, InvalidFilename, IsADirectory, NotADirectory, StorageFull};
    let code = if error.kind() == StorageFull {
        ErrorCode::Full
    } else if [AlreadyExists, InvalidFilename, IsADirectory, NotADirectory].contains(&error.kind()) {
        // Two inputs have this path, or no file can have it. Other nodes would fail, too.
        ErrorCode::Conflict
    } else {
        ErrorCode::Internal
    };
    RequestError::new(code, format!("cannot write {}: {error}", path.display()))
}

/// The stored files of an attempt.
#[derive(Debug, Default)]
pub(super) struct Saved {
    /// Their directory, or `None` if there are none.
    pub(super) files: Option<FileRef>,
    /// Notes for people about files that `files_out` did not keep.
    pub(super) notes: Vec<String>,
}

/// Stores what the pod left: the files that match its patterns, a result that is too large for the record, and the end
/// of its output. `has_files` is that of the pod.
pub(super) async fn save(
    store: Option<&Arc<dyn FileStore>>,
    other_ranks: Option<&dyn OtherRanks>,
    pod: &Pod,
    spec: &Spec,
    end: &PodEnd,
    has_files: bool,
) -> Result<Saved, String> {
    let keeps_files =
        matches!(end, PodEnd::Exited(_)) || pod.rank.as_ref().is_some_and(|rank| rank.keeps_files_at_stop());
    let Some(store) = store.filter(|_| keeps_files) else { return Ok(Saved::default()) };
    let (mut outputs, mut notes) = (Outputs::default(), Vec::new());
    let mut left: Vec<(String, Content)> = Vec::new();
    let user = pod.sandbox.rights();
    let own_user = pod.sandbox.user().filter(|_| pod.sandbox.isolation() == Isolation::OwnUser);
    let view = &View::of(pod);
    let dir = pod.facts.cwd.get().cloned().unwrap_or_default();
    // A rank that has not started has no directory.
    if !spec.files_out.is_empty() && (pod.rank.is_none() || pod.facts.cwd.get().is_some()) {
        let (dir, patterns, stop) = (dir.clone(), spec.files_out.clone(), CancellationToken::new());
        let view = view.clone();
        // If nobody waits for the result any more, the search ends, too.
        let _guard = stop.clone().drop_guard();
        let found = with_rights_of(user, move || find_outputs(&dir, &view, &patterns, &stop)).await;
        outputs = found.map_err(|error| error.to_string())?;
        // A job that has failed usually lacks its files, and its exit code says more.
        let may_lack_files = pod.rank.as_ref().is_some_and(|rank| rank.may_lack_files());
        notes.extend(outputs.note_of_unmatched().filter(|_| *end == PodEnd::Exited(Exit::Code(0)) && !may_lack_files));
        notes.extend(outputs.note_of_left_out());
        left.extend(outputs.files.drain(..).map(|(path, links)| (path, Content::OutputFile(links))));
    }
    if has_files && let Some(file) = large_result(pod).await {
        left.push((RESULT_FILE.to_owned(), Content::Result(file)));
    }
    let lengths = pod.log.lengths();
    let kept = spec.kept_output_bytes().unwrap_or_default();
    for stream in Stream::BOTH {
        let length = lengths[stream as usize];
        if !pod.log.fits_into_tails() && length > 0 && kept > 0 {
            let log = log_reader(Arc::clone(&pod.log), stream, length.saturating_sub(kept));
            left.push((output_file(stream).to_owned(), Content::Log(log)));
        }
    }
    let for_outputs = store.for_outputs();
    let store = for_outputs.as_ref().unwrap_or(store);
    let large_file_turn = &tokio::sync::Mutex::new(());
    let mut storing = Vec::with_capacity(left.len());
    for (path, content) in left {
        // Nobody asked for this copy of the output, so a full disk must not make the job fail.
        let is_optional = spec.keep_output.is_none() && Stream::BOTH.map(output_file).contains(&path.as_str());
        let dir = dir.clone();
        storing.push(async move {
            let failed = |error: &dyn std::fmt::Display| format!("`{path}` cannot be stored: {error}");
            // A job can leave more files than the node may open at once.
            let opened = match content {
                Content::Log(content) => Ok(Some(OpenContent { content, bytes: 0, mode: USUAL_MODE })),
                Content::Result(file) => {
                    OpenContent::of(file).map(|open| Some(OpenContent { mode: USUAL_MODE, ..open }))
                }
                Content::OutputFile(links) => {
                    let (path, view) = (path.clone(), view.clone());
                    with_rights_of(user, move || open_output(&dir, Path::new(&path), links, own_user, &view)).await
                }
            };
            let Some(OpenContent { content, bytes, mode }) = opened.map_err(|error| failed(&error))? else {
                return Ok(None);
            };
            let _turn = if bytes > PIECE_BYTES as u64 { Some(large_file_turn.lock().await) } else { None };
            match store.store(content).await {
                Ok(stored) => Ok(Some((path, stored, mode))),
                Err(_) if is_optional => Ok(None),
                Err(error) => Err(failed(&error)),
            }
        });
    }
    let stored = stream::iter(storing).buffer_unordered(MAX_PARALLEL_FILES);
    let files: Vec<Option<(String, FileRef, u32)>> = stored.try_collect().await?;
    let mut tree = Tree::default();
    files.into_iter().flatten().for_each(|(path, file, mode)| tree.add_file(path, file, mode));
    tree.attributes.links.extend(outputs.links);
    tree.add_directories(outputs.directories);
    if let Some(rank) = &pod.rank {
        let replaced = rank.add_files_to(&mut tree, other_ranks).await?;
        let paths = listed(replaced.iter().map(|path| format!("`{path}`")), replaced.len());
        notes.extend(paths.map(|paths| format!("files of other ranks replace those of rank 0: {paths}")));
    }
    if tree.entries() == 0 {
        return Ok(Saved { files: None, notes });
    }
    let stored = match store.store_tree(&tree).await {
        Err(refusal) if refusal.code == ErrorCode::Conflict => {
            let paths = || tree.paths_that_need_attributes().map(|path| format!("`{path}`"));
            notes.extend(listed(paths(), paths().count()).map(|paths| format!("{}: {paths}", refusal.message)));
            store.store_directory(tree.files).await
        }
        stored => stored,
    };
    Ok(Saved { files: Some(stored.map_err(|error| error.to_string())?), notes })
}

/// The job's result file, if it is too large for the record.
async fn large_result(pod: &Pod) -> Option<File> {
    let path = pod.result_file()?;
    let open = move || open_below(path.parent()?, Path::new(path.file_name()?), Links::Refuse).ok();
    // A process of another user may hold the kernel's lock of the directory.
    let file = if pod.sandbox.os_user().is_some() { tokio::task::spawn_blocking(open).await.ok()?? } else { open()? };
    pod.sandbox.check_owner(&file).ok()?;
    file.metadata().is_ok_and(|metadata| metadata.len() > MAX_RESULT_BYTES).then_some(file)
}

/// Reads an output of the pod from `offset` to its end. Bytes that the log has lost are left out.
fn log_reader(log: Arc<AttemptLog>, stream: Stream, offset: u64) -> FileReader {
    let parts = stream::try_unfold(Some(offset), move |offset| {
        let log = Arc::clone(&log);
        async move {
            let Some(offset) = offset else { return Ok(None) };
            // The log belongs to one attempt, so the ids have no meaning here.
            let request = LogRequest {
                job: ObjectId(0),
                claim: Dot { actor: Actor { node: NodeId(0), generation: Generation(0) }, counter: 0 },
                stream,
                offset,
                limit: LOG_PART_BYTES,
                wait_ms: 0,
                in_pieces: false,
                other_offset: None,
            };
            let chunk = log.read(&request, Instant::now()).await.map_err(io::Error::other)?;
            let next = chunk.offset + chunk.bytes.len() as u64;
            Ok::<_, io::Error>(Some((Bytes::from(chunk.bytes), (!chunk.end).then_some(next))))
        }
    });
    Box::new(StreamReader::new(parts.boxed()))
}

/// Something that a job has left.
enum Content {
    /// A file in its working directory.
    OutputFile(Links),
    Result(File),
    Log(FileReader),
}

/// Runs `action`, which blocks, with the rights of the job. So it finds only files that the job could read itself.
///
/// Other processes of its user can delay this for as long as they live. So it has a thread of its own: those of the
/// runtime are limited, and all other jobs need them.
async fn with_rights_of<T: Send + 'static>(
    user: Option<&Rights>,
    action: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let Some(user) = user.cloned() else { return tokio::task::spawn_blocking(action).await? };
    let (done, result) = oneshot::channel();
    let run = move || {
        // Sending fails if the caller has stopped waiting.
        let _ = done.send(user.look_up(action));
    };
    std::thread::Builder::new().name("files".to_owned()).spawn(run)?;
    result.await.map_err(io::Error::other)??
}

/// Something that a job has left, ready to be read.
struct OpenContent {
    content: FileReader,
    /// The size, or 0 if it is not known.
    bytes: u64,
    mode: u32,
}

impl OpenContent {
    /// Refuses a file that is too large before it is read: a file with holes can have any size.
    fn of(file: File) -> io::Result<Self> {
        let found = file.metadata()?;
        if found.len() > MAX_FILE_BYTES {
            return Err(io::Error::other(format!("it has more than {} GiB", MAX_FILE_BYTES >> 30)));
        }
        Ok(Self { content: Box::new(tokio::fs::File::from_std(file)), bytes: found.len(), mode: found.mode() })
    }
}

/// Which files of the machine a job sees.
#[derive(Debug, Clone)]
enum View {
    OfNode,
    /// The job has [`PrivateMounts`], so it sees neither the `/tmp` of the machine nor other work directories than this one.
    Private(PathBuf),
}

impl View {
    fn of(pod: &Pod) -> Self {
        if pod.sandbox.user().is_none() || !PrivateMounts::are_used_for(pod.sandbox.isolation()) {
            return Self::OfNode;
        }
        Self::Private(pod.work_dir_path().unwrap_or_default())
    }

    fn shows(&self, file: impl AsFd) -> bool {
        match self {
            Self::OfNode => true,
            Self::Private(work_dir) => !PrivateMounts::hides_file(file, work_dir),
        }
    }
}

/// Opens an output file. Returns `None` if the job does not see it, or has a user of its own who does not own the file.
fn open_output(
    dir: &Path,
    path: &Path,
    links: Links,
    own_user: Option<Identity>,
    view: &View,
) -> io::Result<Option<OpenContent>> {
    let file = open_below(dir, path, links)?;
    let owner = file.metadata()?.uid();
    let is_of_others = own_user.is_some_and(|user| user.uid != owner);
    (!is_of_others && view.shows(&file)).then(|| OpenContent::of(file)).transpose()
}

/// Refuses files and directories below `/proc`: `/proc/self` means the node here, and not the job.
fn refuse_proc(opened: impl AsFd) -> io::Result<()> {
    if rustix::fs::fstatfs(opened)?.f_type == rustix::fs::PROC_SUPER_MAGIC {
        return Err(io::Error::other("files below /proc cannot be stored"));
    }
    Ok(())
}

/// Opens the working directory of a job.
fn open_dir(dir: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let opened = rustix::fs::openat2(rustix::fs::CWD, dir, flags, Mode::empty(), ResolveFlags::NO_MAGICLINKS)?;
    refuse_proc(&opened)?;
    Ok(opened)
}

/// Opens a regular file below `dir`. Does not wait if the path is a pipe.
///
/// # Errors
/// There is no such file, or a link leads to it that `links` does not allow.
fn open_below(dir: &Path, path: &Path, links: Links) -> io::Result<File> {
    let dir = open_dir(dir)?;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let resolve = match links {
        Links::Refuse => ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS,
        Links::Follow => ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS,
    };
    let file = File::from(rustix::fs::openat2(dir, path, flags, Mode::empty(), resolve)?);
    refuse_proc(&file)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is not a regular file")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_large_file_is_refused_before_it_is_read() {
        let open =
            |bytes| tempfile::tempfile().and_then(|file| file.set_len(bytes).and_then(|()| OpenContent::of(file)));
        assert_eq!([64 << 30, (64 << 30) + 1].map(|bytes| open(bytes).is_ok()), [true, false]);
    }
}
