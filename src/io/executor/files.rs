//! Fetches the input files of a job before it starts, and stores its files, large result and output after its end.
//!
//! - The files are stored before the end is reported. So a job that has succeeded has its files on other nodes.
//! - Output files are found by patterns below the job's working directory. Links are not followed, because a job could
//!   use them to read files that only the node may read.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt::Debug;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use globset::{Glob, GlobBuilder};
use regex::bytes::{RegexSet, RegexSetBuilder};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags};
use tokio::io::AsyncRead;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::io::StreamReader;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::identity::Identity;
use super::launch::{could_not_start, node_cannot_start};
use super::log::AttemptLog;
use super::pod_deadlines::Cause;
use super::private_mounts::PrivateMounts;
use super::work_dirs::WorkDir;
use super::{Core, Pod};
use crate::model::blob::MAX_RESULT_BYTES;
use crate::model::file::{
    FileRef, MAX_DIRECTORY_FILES, MAX_INPUT_FILES, MAX_PIECES, PIECE_BYTES, RESULT_FILE, output_file,
};
use crate::model::id::{Actor, Dot, Generation, NodeId, ObjectId};
use crate::model::request::{ErrorCode, RequestError};
use crate::model::spec::Spec;
use crate::model::wire::{LogRequest, Stream};
use crate::protocol::effect::PodEnd;

/// The number of files that are stored at the same time. Only one of them has several pieces, which take much memory.
const MAX_PARALLEL_FILES: usize = 8;

/// The sum of the paths among which output files are searched, in bytes. This is enough for a million files.
const MAX_SEEN_BYTES: usize = 64 << 20;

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
}

/// Counts the input files of one job, with their directories, and follows the threads that create them.
#[derive(Debug, Default)]
pub struct JobInputs {
    /// The name of the token with which the job was submitted.
    pub(crate) submitted_by: Option<String>,
    files: AtomicUsize,
    threads: TaskTracker,
    /// Allows one list of the files of an array in memory that is not counted yet.
    pub(crate) uncounted_list: tokio::sync::Mutex<()>,
}

impl JobInputs {
    /// Runs `create`, which blocks and uses paths in the work directory. It continues if the caller stops waiting, so the node
    /// waits for its end before another job gets the directory.
    ///
    /// # Errors
    /// The error of `create`.
    pub async fn create<T: Send + 'static>(
        &self,
        create: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.threads.spawn_blocking(create).await?
    }

    /// Counts the files with these relative paths, and the directories in the paths. The paths must be sorted. Call this
    /// before the files are written.
    ///
    /// # Errors
    /// The job has more than [`MAX_INPUT_FILES`].
    pub fn add<'a>(&self, paths: impl IntoIterator<Item = &'a str>) -> Result<(), RequestError> {
        let (mut added, mut previous) = (0, "");
        for path in paths {
            // Sorted paths in the same directory follow each other.
            let common = previous.split('/').zip(path.split('/')).take_while(|(one, other)| one == other).count();
            added += path.split('/').count() - common;
            previous = path;
        }
        if self.files.fetch_add(added, Ordering::Relaxed) + added <= MAX_INPUT_FILES {
            return Ok(());
        }
        let message = format!(
            "files_in and files_from have more than {MAX_INPUT_FILES} files and directories together: store an archive \
             instead"
        );
        Err(RequestError::new(ErrorCode::TooLarge, message))
    }
}

/// Creates the work directory of a job with input files, and writes the files into it. Returns `None` for other jobs.
pub(super) async fn fetch_inputs(core: &Arc<Core>, pod: &Pod, spec: &Spec) -> Result<Option<WorkDir>, PodEnd> {
    if !spec.has_input_files() {
        return Ok(None);
    }
    let (taking, of) = (Arc::clone(core), spec.clone());
    let taken = tokio::task::spawn_blocking(move || taking.take_work_dir(&of)).await;
    let work_dir = taken.map_err(|_| node_cannot_start("this node is shutting down"))??;
    let files = core.files.get().ok_or_else(|| node_cannot_start("this node cannot reach stored files"))?;
    let dir = work_dir.own();
    let inputs = JobInputs { submitted_by: spec.submitted_by.clone(), ..JobInputs::default() };
    let stored =
        spec.files_in.iter().map(|(path, file)| (path, files.fetch(*file, dir.clone(), path.clone(), &inputs)));
    let left = spec.files_from.iter().map(|(path, job)| (path, files.fetch_left(*job, dir.join(path), &inputs)));
    let mut all = Vec::with_capacity(spec.files_in.len() + spec.files_from.len());
    for (path, fetching) in stored.chain(left) {
        all.push(async move { fetching.await.map_err(|error| (path.clone(), error)) });
    }
    let fetching = stream::iter(all).buffer_unordered(MAX_PARALLEL_FILES).try_collect::<()>();
    let fetched = pod.stop.run_until_cancelled(fetching).await;
    // These threads have the rights of the node. The next job in this directory could lead them anywhere with a link.
    inputs.threads.close();
    inputs.threads.wait().await;
    if matches!(fetched, Some(Ok(()))) {
        return Ok(Some(work_dir));
    }
    *pod.work_dir.lock().unwrap_or_else(PoisonError::into_inner) = Some(work_dir);
    let Some(Err((path, error))) = fetched else { return Err(Cause::Stopped.before_start()) };
    let reason = format!("the input `{path}` cannot be read: {error}");
    // On another node, the same input would be missing, have the same path as another one, or be too large.
    let is_lasting = matches!(error.code, ErrorCode::NotFound | ErrorCode::Conflict | ErrorCode::TooLarge);
    Err(if is_lasting { could_not_start(126, reason) } else { node_cannot_start(&reason) })
}

/// Stores what the pod left: the files that match its patterns, a result that is too large for the record, and the end
/// of its output. Returns the directory of these files, or `None` if there are none. `has_files` is that of the pod.
pub(super) async fn save(
    core: &Core,
    pod: &Pod,
    spec: &Spec,
    end: &PodEnd,
    has_files: bool,
) -> Result<Option<FileRef>, String> {
    let PodEnd::Exited(_) = end else { return Ok(None) };
    let Some(store) = core.files.get() else { return Ok(None) };
    let mut left: Vec<(String, Content)> = Vec::new();
    let user = pod.user.get().copied();
    let view = &View::of(pod, spec);
    let dir = pod.cwd.get().cloned().unwrap_or_default();
    if !spec.files_out.is_empty() {
        let (dir, patterns, stop) = (dir.clone(), spec.files_out.clone(), CancellationToken::new());
        let view = view.clone();
        // If nobody waits for the result any more, the search ends, too.
        let _guard = stop.clone().drop_guard();
        let found = with_rights_of(user, move || find_outputs(&dir, &view, &patterns, &stop)).await;
        left.extend(found.map_err(|error| error.to_string())?.into_iter().map(|path| (path, Content::OutputFile)));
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
    if left.is_empty() {
        return Ok(None);
    }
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
                Content::Log(content) => Ok(Some(OpenContent { content, bytes: 0, executable: false })),
                Content::Result(file) => {
                    OpenContent::of(file).map(|open| Some(OpenContent { executable: false, ..open }))
                }
                Content::OutputFile => {
                    let (path, view) = (path.clone(), view.clone());
                    with_rights_of(user, move || open_output(&dir, Path::new(&path), user, &view)).await
                }
            };
            let Some(OpenContent { content, bytes, executable }) = opened.map_err(|error| failed(&error))? else {
                return Ok(None);
            };
            let _turn = if bytes > PIECE_BYTES as u64 { Some(large_file_turn.lock().await) } else { None };
            match store.store(content).await {
                Ok(stored) => Ok(Some((path, FileRef { executable, ..stored }))),
                Err(_) if is_optional => Ok(None),
                Err(error) => Err(failed(&error)),
            }
        });
    }
    let stored = stream::iter(storing).buffer_unordered(MAX_PARALLEL_FILES);
    let files: Vec<Option<(String, FileRef)>> = stored.try_collect().await?;
    let files: BTreeMap<String, FileRef> = files.into_iter().flatten().collect();
    if files.is_empty() {
        return Ok(None);
    }
    store.store_directory(files).await.map(Some).map_err(|error| error.to_string())
}

/// The job's result file, if it is too large for the record.
async fn large_result(pod: &Pod) -> Option<File> {
    let path = pod.result_file()?;
    let open = move || open_below(path.parent()?, Path::new(path.file_name()?)).ok();
    // A process of another user may hold the kernel's lock of the directory.
    let file = if pod.os_user().is_some() { tokio::task::spawn_blocking(open).await.ok()?? } else { open()? };
    pod.check_owner(&file).ok()?;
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
    OutputFile,
    Result(File),
    Log(FileReader),
}

/// Runs `action`, which blocks, with the rights of the job. So it finds only files that the job could read itself.
///
/// Other processes of its user can delay this for as long as they live. So it has a thread of its own: those of the
/// runtime are limited, and all other jobs need them.
async fn with_rights_of<T: Send + 'static>(
    user: Option<Identity>,
    action: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let Some(user) = user else { return tokio::task::spawn_blocking(action).await? };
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
    executable: bool,
}

impl OpenContent {
    /// Refuses a file that is too large before it is read: a file with holes can have any size.
    fn of(file: File) -> io::Result<Self> {
        let (found, most) = (file.metadata()?, MAX_PIECES as u64 * PIECE_BYTES as u64);
        if found.len() > most {
            return Err(io::Error::other(format!("it has more than {} GiB", most >> 30)));
        }
        let executable = found.permissions().mode() & 0o100 != 0;
        Ok(Self { content: Box::new(tokio::fs::File::from_std(file)), bytes: found.len(), executable })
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
    fn of(pod: &Pod, spec: &Spec) -> Self {
        if pod.user.get().is_none() || !PrivateMounts::are_used_for(spec) {
            return Self::OfNode;
        }
        let work_dir = pod.work_dir.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        Self::Private(work_dir.as_ref().map(|dir| dir.path().to_owned()).unwrap_or_default())
    }

    fn shows(&self, file: impl AsFd) -> bool {
        match self {
            Self::OfNode => true,
            Self::Private(work_dir) => !PrivateMounts::hides_file(file, work_dir),
        }
    }
}

/// Opens an output file. Returns `None` if the job does not see it, or is isolated and has not created it.
fn open_output(dir: &Path, path: &Path, user: Option<Identity>, view: &View) -> io::Result<Option<OpenContent>> {
    let file = open_below(dir, path)?;
    let owner = file.metadata()?.uid();
    let is_of_others = user.is_some_and(|user| user.is_isolated() && user.uid != owner);
    (!is_of_others && view.shows(&file)).then(|| OpenContent::of(file)).transpose()
}

/// Returns the files below `dir` that match one of the patterns, or are in a directory that does. Blocks.
///
/// # Errors
/// There are too many files, the name of one is not UTF-8, or `stop` was cancelled.
fn find_outputs(dir: &Path, view: &View, patterns: &[String], stop: &CancellationToken) -> io::Result<Vec<String>> {
    let top = match open_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened?,
    };
    let patterns = patterns_of(patterns)?;
    let (mut found, mut seen) = (Vec::new(), 0);
    // The directories to read, and whether all files in them match.
    let mut unread = vec![(PathBuf::new(), patterns.is_match(b""))];
    while let Some((below, all_match)) = unread.pop() {
        for (name, kind) in entries_below(&top, &below, view) {
            let path = below.join(name);
            seen += path.as_os_str().len();
            if seen > MAX_SEEN_BYTES {
                return Err(io::Error::other("the working directory has too many files to search"));
            }
            if stop.is_cancelled() {
                return Err(io::Error::other("the search was stopped"));
            }
            let matches = all_match || patterns.is_match(path.as_os_str().as_encoded_bytes());
            if kind == FileType::Directory {
                unread.push((path, matches));
            } else if kind == FileType::RegularFile && matches {
                let shown = path.display().to_string();
                let path = path.into_os_string().into_string();
                found.push(path.map_err(|_| io::Error::other(format!("the name of `{shown}` is not UTF-8")))?);
                if found.len() > MAX_DIRECTORY_FILES {
                    let message = format!("more than {MAX_DIRECTORY_FILES} files match: store an archive instead");
                    return Err(io::Error::other(message));
                }
            }
        }
    }
    Ok(found)
}

/// Returns the names and types of the entries of a directory below `top`. Returns none if a link leads to the directory: a
/// process of the job's owner may have put it there during the search.
fn entries_below(top: &OwnedFd, below: &Path, view: &View) -> impl Iterator<Item = (OsString, FileType)> {
    let (flags, resolve) = (OFlags::DIRECTORY | OFlags::CLOEXEC, ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS);
    let opened = rustix::fs::openat2(top, Path::new(".").join(below), flags, Mode::empty(), resolve);
    let mut dir =
        opened.ok().filter(|dir| refuse_proc(dir).is_ok() && view.shows(dir)).and_then(|dir| Dir::new(dir).ok());
    let entries = std::iter::from_fn(move || {
        let dir = dir.as_mut()?;
        let entry = dir.read()?.ok()?;
        let mut kind = entry.file_type();
        // Some file systems store no types in their directories.
        if kind == FileType::Unknown
            && let Ok(found) = rustix::fs::statat(dir.fd().ok()?, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)
        {
            kind = FileType::from_raw_mode(found.st_mode);
        }
        Some((OsStr::from_bytes(entry.file_name().to_bytes()).to_owned(), kind))
    });
    entries.filter(|(name, _)| name != "." && name != "..")
}

/// Combines the patterns to one automaton. A `GlobSet` can have one for each pattern, each with a large cache.
fn patterns_of(patterns: &[String]) -> io::Result<RegexSet> {
    let globs = patterns.iter().map(|pattern| GlobBuilder::new(pattern).literal_separator(true).build());
    let globs: Vec<Glob> = globs.collect::<Result<_, _>>().map_err(io::Error::other)?;
    RegexSetBuilder::new(globs.iter().map(Glob::regex)).dot_matches_new_line(true).build().map_err(io::Error::other)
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

/// Opens a regular file below `dir`. Does not follow links, and does not wait if the path is a pipe.
///
/// # Errors
/// There is no such file, or a link leads to it.
fn open_below(dir: &Path, path: &Path) -> io::Result<File> {
    let dir = open_dir(dir)?;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let file = File::from(rustix::fs::openat2(dir, path, flags, Mode::empty(), resolve)?);
    refuse_proc(&file)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is not a regular file")) }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn found(dir: &Path, patterns: &[&str]) -> Vec<String> {
        let patterns: Vec<String> = patterns.iter().map(|pattern| (*pattern).to_owned()).collect();
        let mut found = find_outputs(dir, &View::OfNode, &patterns, &CancellationToken::new()).unwrap();
        found.sort();
        found
    }

    #[test]
    fn patterns_find_files_and_whole_directories() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("plots/old")).unwrap();
        for path in ["log.txt", "plots/a.png", "plots/old/b.png"] {
            fs::write(dir.path().join(path), "x").unwrap();
        }
        assert_eq!(found(dir.path(), &["plots/*.png"]), ["plots/a.png"]);
        assert_eq!(found(dir.path(), &["**/*.png"]), ["plots/a.png", "plots/old/b.png"]);
        assert_eq!(found(dir.path(), &["plots", "*.txt"]), ["log.txt", "plots/a.png", "plots/old/b.png"]);
        assert!(found(dir.path(), &["none*"]).is_empty());
    }

    #[test]
    fn input_files_and_their_directories_are_limited() {
        let inputs = JobInputs::default();
        inputs.add(["a/b/1", "a/b/2", "a/c", "d"]).unwrap();
        assert_eq!(inputs.files.load(Ordering::Relaxed), 6, "four files in two directories");
        let many: Vec<String> = (6..MAX_INPUT_FILES).map(|number| format!("{number:06}")).collect();
        inputs.add(many.iter().map(String::as_str)).unwrap();
        assert_eq!(inputs.add(["e"]).unwrap_err().code, ErrorCode::TooLarge);
    }

    #[test]
    fn links_are_not_followed() {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(other.path().join("secret"), "x").unwrap();
        symlink(other.path().join("secret"), dir.path().join("file")).unwrap();
        symlink(other.path(), dir.path().join("dir")).unwrap();
        assert!(found(dir.path(), &["**"]).is_empty());
        assert_eq!(entries_below(&open_dir(dir.path()).unwrap(), Path::new("dir"), &View::OfNode).count(), 0);
        assert!(open_below(dir.path(), Path::new("file")).is_err());
        assert!(open_below(dir.path(), Path::new("dir/secret")).is_err());
        assert!(open_below(Path::new("/"), Path::new("proc/version")).is_err());
    }

    #[test]
    fn too_large_file_is_refused_before_it_is_read() {
        let open =
            |bytes| tempfile::tempfile().and_then(|file| file.set_len(bytes).and_then(|()| OpenContent::of(file)));
        assert_eq!([64 << 30, (64 << 30) + 1].map(|bytes| open(bytes).is_ok()), [true, false]);
    }
}
