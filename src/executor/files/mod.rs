//! Fetches the input files of a job before it starts, and defines the store to which [`saving`] sends what it leaves.
//!
//! - The files are stored before the end is reported. So a job that has succeeded has its files on other nodes.
//! - Output files are found by patterns below the job's working directory. No link leads the node out of that directory.

pub(super) mod above;
pub(super) mod access;
mod changes;
pub(super) mod checkpoint_path;
mod data_trees;
pub(super) mod download;
mod inputs;
pub(super) mod keep;
pub(super) mod kept_trees;
pub(super) mod left_files;
mod linked_trees;
pub(super) mod live;
pub(super) mod outputs;
mod packing;
pub(super) mod placing;
pub(super) mod pools;
pub(super) mod progress;
mod resolve;
pub(super) mod saving;
mod search;
mod unpacking;
pub(super) mod unstored;
mod unstored_reads;
mod window;
pub(super) mod work_dirs;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::io::AsyncRead;

use self::changes::Snapshot;
use self::keep::Keep;
use self::kept_trees::{Inventory, Listing, TreeReuse};
use self::linked_trees::DirectoryVersions;
use self::work_dirs::WorkDir;
use super::context::Core;
use super::launch::failure::{could_not_start, node_cannot_start};
use super::pod::Pod;
use flockwork_io::file_version::is_in_memory;
use flockwork_io::removal;

use super::supervision::pod_deadlines::Cause;
use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;
use flockwork_model::pod::{PodEnd, PodStart};
use flockwork_model::request::{ErrorCause, ErrorCode, RequestError};
use flockwork_model::spec::Spec;
use flockwork_model::stored::{Contents, DirectoryBody, Purpose, Transfer};

pub use inputs::JobInputs;

/// The number of files that are stored or fetched at the same time. A [`window`] limits the large ones among them.
const MAX_PARALLEL_FILES: usize = 8;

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

    /// Stores a new version of a file, except for the pieces that the `earlier` one has. The caller must
    /// [`hold`](Self::hold) the result.
    fn store_changes(&self, content: FileReader, earlier: FileRef) -> BoxFuture<'_, Result<FileRef, RequestError>>;

    /// The store for the files that a pod has left. It may wait for long where this one fails.
    fn for_outputs(&self) -> Arc<dyn FileStore>;

    /// The store that gives its files this purpose. It adds the size of each stored piece to `bytes`.
    fn for_purpose(&self, purpose: Purpose, bytes: Arc<AtomicU64>) -> Arc<dyn FileStore>;

    /// Whether a file got fewer copies than it should, since [`for_purpose`](Self::for_purpose) returned this store.
    fn lacks_copies(&self) -> bool;

    /// Adds a use to a stored file and to all its parts. Returns whether each has as many copies as it should.
    fn hold(&self, file: FileRef, purpose: Purpose) -> BoxFuture<'_, Result<bool, RequestError>>;

    /// How long a file is kept after it was stored or held.
    fn retention(&self) -> Duration;

    /// Stores a directory of stored files, with its links, empty directories, modes, packs and the order of its times.
    fn store_contents<'a>(&'a self, contents: &'a Contents) -> BoxFuture<'a, Result<FileRef, RequestError>>;

    /// Stores the directory that a client has described.
    fn store_body(&self, body: DirectoryBody) -> BoxFuture<'_, Result<FileRef, RequestError>>;
}

/// Creates the work directory of a job with input files or a stored checkpoint, and writes these into it. Returns `None` for
/// other jobs.
pub(super) async fn fetch_inputs(core: &Core, pod: &Pod, start: &PodStart) -> Result<Option<WorkDir>, PodEnd> {
    let spec = &start.submission.spec;
    if pod.spec().has_input_files() {
        // An idle worker may have all inputs already.
        pod.fetching_ms.lock().get_or_insert(0);
    }
    if !spec.has_input_files() && spec.software.is_none() && start.stored_checkpoint.is_none() {
        return Ok(None);
    }
    let begun = Instant::now();
    let files = core.files.get().ok_or_else(|| node_cannot_start("this node cannot reach stored files"))?;
    // An idle worker gets only some inputs, with a spec that has no command. It writes nothing beside them.
    let is_for_worker = spec.command != pod.spec().command;
    let keeps_tree = !is_for_worker && kept_trees::is_possible_for(spec);
    let (pools, cache, of) =
        (Arc::clone(&core.work_dirs), Arc::clone(&core.caches.files), Arc::clone(&start.submission));
    let take = move || {
        let work_dir = pools.take(&of.spec)?;
        let spare = if keeps_tree { cache.take_tree(&work_dir.own(), &of.spec) } else { None };
        Ok::<_, PodEnd>((work_dir, spare, !of.spec.data.is_empty() && placing::may_link(&of.spec)))
    };
    let taken = tokio::task::spawn_blocking(take).await;
    let (mut work_dir, spare, may_link) = taken.map_err(|_| node_cannot_start("this node is shutting down"))??;
    let bytes = Arc::default();
    let fetching = async {
        let own = work_dir.own();
        let new_inputs = |spare: Inventory| {
            let inputs =
                JobInputs::of_attempt(start, &bytes).with_cache(spec, Arc::clone(&core.caches.files), may_link);
            if keeps_tree { inputs.with_tree(TreeReuse::new(own.clone(), spare)) } else { inputs }
        };
        let has_tree = spare.is_some();
        let mut inputs = new_inputs(spare.unwrap_or_default());
        if let Err(end) = write_inputs(&**files, pod, spec, &inputs, own.clone()).await {
            // An old file may be in the way of a new directory, or the reverse.
            let dir = own.clone();
            let empty = move || removal::Removal::unlimited().empty(&dir);
            if !has_tree || pod.stop_fetch.is_cancelled() || access::with_rights_of(None, empty).await.is_err() {
                return Err(end);
            }
            inputs = new_inputs(Inventory::default());
            write_inputs(&**files, pod, spec, &inputs, own.clone()).await?;
        }
        if let Some(software) = &spec.software {
            write_software(core, &**files, pod, JobInputs::of_attempt(start, &bytes), software.files, &work_dir)
                .await?;
        }
        let needs_snapshot = Keep::of(spec).needs_snapshot() && !is_for_worker;
        let listed = list_inputs(spec, inputs, &work_dir, needs_snapshot).await;
        work_dir.listing =
            listed.map_err(|error| node_cannot_start(&format!("the inputs cannot be listed: {error}")))?;
        let Some(checkpoint) = start.stored_checkpoint else { return Ok(()) };
        let mut inputs = JobInputs::of_attempt(start, &bytes);
        // Only an upload of the client is worth a wait for absent nodes.
        inputs.submitted_at = None;
        let parts = checkpoint_path::parts_to_fetch(core, start, checkpoint).await;
        write_checkpoint(&**files, pod, inputs, parts, work_dir.exchange()).await
    };
    let fetched =
        progress::report(core, start.key, &bytes, |bytes| Transfer::Fetching { bytes }, Box::pin(fetching)).await;
    if fetched.is_ok() && spec.has_input_files() {
        outputs::note_inputs(pod, work_dir.own(), spec).await;
    }
    // This follows the notes on the inputs, so that the restored files count as the job's own.
    let restores = fetched.is_ok() && start.stored_checkpoint.is_some() && pod.facts.lost_checkpoint.get().is_none();
    let fetched = if restores { checkpoint_path::restore(pod, start, &work_dir).await } else { fetched };
    checkpoint_path::note_first_version(pod, &work_dir).await;
    *pod.fetching_ms.lock().get_or_insert(0) += begun.elapsed().as_millis() as u64;
    if let Err(end) = fetched {
        pod.keep_work_dir(work_dir);
        return Err(end);
    }
    Ok(Some(work_dir))
}

/// Saves the snapshot if the job `needs_snapshot`. Returns the listing of its directory, if that is worth keeping.
async fn list_inputs(
    spec: &Spec,
    inputs: JobInputs,
    work_dir: &WorkDir,
    needs_snapshot: bool,
) -> io::Result<Option<Box<Listing>>> {
    let contents = inputs.contents.map(Mutex::into_inner).unwrap_or_default();
    let copies = inputs.tree.as_ref().map(|tree| std::mem::take(&mut *tree.copies.lock())).unwrap_or_default();
    let shared = inputs.tree.map(|tree| std::mem::take(&mut *tree.shared.lock()));
    let inventory =
        shared.filter(|shared| shared.entry_count() + contents.len() + copies.len() >= kept_trees::MIN_FILES);
    if !needs_snapshot && inventory.is_none() {
        return Ok(None);
    }
    let is_sync = spec.sync;
    let data = if is_sync { BTreeSet::new() } else { inputs::data_names(spec).map(str::to_owned).collect() };
    let (dir, own) = (work_dir.path().to_owned(), work_dir.own());
    let list = move || {
        let top = std::fs::File::open(&own)?;
        // In a tmpfs, the times of the files do not show each change.
        let mut inventory = inventory.filter(|_| !is_in_memory(&top));
        let mut linked = BTreeMap::new();
        for (name, tree) in inventory.iter_mut().flat_map(|inventory| &mut inventory.linked) {
            let path = own.join(name);
            // A project can have files in the same directory.
            if !contents.keys().any(|file| Path::new(file).starts_with(&path)) {
                tree.versions = DirectoryVersions::of(&tree.index, &top);
                linked.insert(name.clone(), tree.versions.clone());
            }
        }
        let contents = (is_sync || inventory.is_some()).then_some(&contents);
        let mut snapshot = Snapshot::take(&own, data, contents, copies)?;
        if needs_snapshot {
            snapshot.linked = linked;
            snapshot.save(&dir)?;
        }
        let Some(mut inventory) = inventory else { return Ok(None) };
        inventory.add_copies(snapshot.take_index());
        Ok(Listing::new(&own, inventory).ok().map(Box::new))
    };
    access::with_rights_of(None, list).await
}

/// Whether the files of a process of this job belong to the OS user of the node.
fn has_user_of_node(spec: &Spec) -> bool {
    spec.user.is_none() || !rustix::process::geteuid().is_root()
}

/// Writes `files_in` and `files_from` into `dir`.
async fn write_inputs(
    files: &dyn FileStore,
    pod: &Pod,
    spec: &Spec,
    inputs: &JobInputs,
    dir: PathBuf,
) -> Result<(), PodEnd> {
    let stored = spec.files_in.iter().map(|(path, file)| (path, files.fetch(*file, dir.clone(), path.clone(), inputs)));
    let left = spec.files_from.iter().map(|(path, job)| (path, files.fetch_left(*job, dir.join(path), inputs)));
    let mut all = Vec::with_capacity(spec.files_in.len() + spec.files_from.len());
    for (path, fetching) in stored.chain(left) {
        all.push(async move { fetching.await.map_err(|error| (path.clone(), error)) });
    }
    let fetching = stream::iter(all).buffer_unordered(MAX_PARALLEL_FILES).try_collect::<()>();
    let Err((path, error)) = finish_inputs(pod, inputs, &dir, Box::pin(fetching)).await? else {
        pod.facts.notes.lock().append(&mut inputs.notes.lock());
        pod.linked_files.lock().append(&mut inputs.linked.lock());
        pod.mounted_trees.lock().append(&mut inputs.mounted.lock());
        return Ok(());
    };
    let reason = format!("the input `{path}` cannot be read: {error}");
    Err(if is_lasting(&error) { could_not_start(126, reason) } else { node_cannot_start(&reason) })
}

/// Writes the stored directory of `software` beside the job's own one, as shared data.
async fn write_software(
    core: &Core,
    files: &dyn FileStore,
    pod: &Pod,
    inputs: JobInputs,
    directory: FileRef,
    work_dir: &WorkDir,
) -> Result<(), PodEnd> {
    let name = format!("{}/", crate::software::STORED_DIR);
    let spec = Spec { data: [name.clone()].into(), files_in: [(name, directory)].into(), ..Spec::default() };
    // Even a job of root gets links, because the tools have up to 100 MB. The node notices a write.
    let mut inputs = inputs.with_cache(&spec, Arc::clone(&core.caches.files), true);
    inputs.mountable.clear();
    write_inputs(files, pod, &spec, &inputs, work_dir.path().to_owned()).await
}

/// Writes the parts of a checkpoint into `exchange`. If no node has all of it, the attempt starts from the beginning.
async fn write_checkpoint(
    files: &dyn FileStore,
    pod: &Pod,
    inputs: JobInputs,
    parts: Result<Vec<(FileRef, String)>, RequestError>,
    exchange: PathBuf,
) -> Result<(), PodEnd> {
    let fetching = async {
        for (file, name) in parts? {
            files.fetch(file, exchange.clone(), name, &inputs).await?;
        }
        Ok::<_, RequestError>(())
    };
    let fetching = Box::pin(async { fetching.await.map_err(|error| (String::new(), error)) });
    let Err((_, error)) = finish_inputs(pod, &inputs, &exchange, fetching).await? else { return Ok(()) };
    let cannot_read = || node_cannot_start(&format!("the checkpoint cannot be read: {error}"));
    // A checkpoint was freed only if a newer one exists, which the next attempt gets.
    if !is_lasting(&error) || error.cause == Some(ErrorCause::FreedFile) {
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
    let written = pod.stop_fetch.run_until_cancelled(completing).await;
    // These threads have the rights of the node. The next job in this directory could lead them anywhere with a link.
    inputs.threads.close();
    inputs.threads.wait().await;
    match written {
        Some(written) => Ok(written),
        None if pod.stop.is_cancelled() => Err(Cause::Stopped.before_start()),
        None => Err(node_cannot_start("its inputs arrived slowly, and a quicker node was free")),
    }
}

/// Whether the same input would be missing on another node, have the same path as another one, or be too large.
fn is_lasting(error: &RequestError) -> bool {
    matches!(error.code, ErrorCode::NotFound | ErrorCode::Conflict | ErrorCode::TooLarge)
}

/// The paths of the shared data in the job's directory `own`, outer ones first. Blocks.
///
/// A link is left out, because a mount would follow it. No file was written through a link.
fn data_paths(spec: &Spec, own: &Path) -> Vec<PathBuf> {
    let is_link = |path: &Path| path.symlink_metadata().is_ok_and(|found| found.is_symlink());
    let paths: BTreeSet<PathBuf> = inputs::data_names(spec).map(|name| own.join(name)).collect();
    paths.into_iter().filter(|path| !path.ancestors().take_while(|path| *path != own).any(is_link)).collect()
}

/// The source and the target of each read-only mount of the pod. Blocks.
pub(super) fn data_mounts(pod: &Pod, spec: &Spec, own: &Path) -> Vec<(PathBuf, PathBuf)> {
    let trees = pod.mounted_trees.lock();
    data_paths(spec, own)
        .into_iter()
        .map(|path| (trees.get(&path).map_or(&*path, |tree| tree.path()).to_owned(), path))
        .collect()
}

/// Whether an input may be a hard link to a cached file. Blocks.
pub(super) fn is_shared(path: &Path) -> bool {
    path.symlink_metadata().map_or(true, |found| found.is_file() && found.nlink() > 1)
}

/// Lets the cache remove the shared data of a pod that has ended. Returns whether a process has written to that data. Blocks if
/// there is any.
pub(super) fn release_data(pod: &Pod) -> bool {
    let was_written = std::mem::take(&mut *pod.linked_files.lock()).iter().any(|file| file.was_written());
    pod.has_intact_data.store(!was_written, Ordering::Relaxed);
    was_written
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
