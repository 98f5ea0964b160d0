//! Stores what a pod has written: the files of `files_out`, a large result, and the end of its output.
//!
//! - A file that was stored and has not changed is not read again.
//! - While the pod runs, a file that changes during its read keeps its earlier version, unless it has only grown.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::{File, Metadata};
use std::io::{self, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio_util::sync::CancellationToken;

use super::access::{View, open_below, with_rights_of};
use super::changes::{Snapshot, id_of};
use super::search::{EVERYTHING, Links, Outputs, find_outputs, find_with_fallback};
use super::window::Window;
use super::work_dirs::WorkDir;
use super::{FileStore, MAX_PARALLEL_FILES, accounting};
use crate::caches::files::outputs::OutputCacher;
use crate::launch::temporary_dir;
use crate::output::reader::log_reader;
use crate::pod::Pod;
use crate::sandbox::isolation::Isolation;
use flockwork_io::clock;
use flockwork_io::file_version::{FileVersion, is_in_memory};
pub(crate) use flockwork_io::file_version::{STAMP_TICK, Stamp};
use flockwork_model::blob::MAX_RESULT_BYTES;
use flockwork_model::file::{
    DELETED_FILE, FileRef, MAX_FILE_BYTES, PIECE_BYTES, RESULT_FILE, is_within, listed, output_file,
};
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::spec::Spec;
use flockwork_model::stored::{Contents, Packing, Purpose, Save};
use flockwork_model::time::Timestamp;
use flockwork_model::wire::Stream;

/// The mode with which a result and an output are stored.
pub(super) const USUAL_MODE: u32 = 0o644;

/// A stored file is trusted to exist for its retention divided by this number. The owner of its job keeps it in the rest of that time.
const TRUST_DIVISOR: u32 = 4;

/// How often a small file is read until it has stayed the same during a read.
const MAX_READS: usize = 3;

/// Why files were not stored.
#[derive(Debug, Clone)]
pub(crate) struct NotStored {
    pub(crate) reason: String,
    /// Whether a later try would fail too.
    pub(crate) is_lasting: bool,
    pub(crate) lacks_space: bool,
}

impl NotStored {
    pub(crate) fn lasting(reason: impl Display) -> Self {
        Self { reason: reason.to_string(), is_lasting: true, lacks_space: false }
    }

    fn of_file(self, path: &str) -> Self {
        Self { reason: format!("`{path}` cannot be stored: {}", self.reason), ..self }
    }
}

impl From<io::Error> for NotStored {
    fn from(error: io::Error) -> Self {
        Self::lasting(error)
    }
}

impl From<RequestError> for NotStored {
    fn from(error: RequestError) -> Self {
        let passing = [ErrorCode::Full, ErrorCode::Unavailable, ErrorCode::SlowDown, ErrorCode::Internal];
        Self {
            is_lasting: !passing.contains(&error.code),
            lacks_space: error.code == ErrorCode::Full,
            reason: error.to_string(),
        }
    }
}

/// When files are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occasion {
    WhileRunning,
    AtEnd {
        /// A job that has failed usually lacks its files, and its exit code says more than a note about them.
        expects_all: bool,
        /// Whether unchanged inputs count as outputs. After a failure they would pass for its results.
        keeps_inputs: bool,
    },
}

impl Occasion {
    /// The version of the input at `path` that is no output. It must not replace a file of an earlier attempt either.
    pub(super) fn skipped_input(self, pod: &Pod, path: &str) -> Option<Stamp> {
        let skips_inputs = pod.continues || matches!(self, Self::AtEnd { keeps_inputs: false, .. });
        pod.outputs.inputs.get().filter(|_| skips_inputs)?.get(path).copied()
    }
}

/// The last stored version of a file.
#[derive(Debug, Clone, Copy)]
struct KnownFile {
    /// `None` if the file may have changed without a new version.
    version: Option<FileVersion>,
    file: FileRef,
    mode: u32,
    /// When the cluster was last told to keep the file.
    kept_at: Timestamp,
    modified: i64,
    /// Whether the file goes when a later checkpoint does not hold it.
    is_replaceable: bool,
}

/// Remembers which files of one pod are stored.
#[derive(Debug, Default)]
pub(crate) struct PodOutputs {
    known: Mutex<BTreeMap<String, KnownFile>>,
    /// The inputs that match `files_out`, as they were before the start.
    pub(crate) inputs: OnceLock<BTreeMap<String, Stamp>>,
    window: OnceLock<Window<2>>,
    /// Set when the processes have ended.
    pub(crate) cacher: OnceLock<OutputCacher>,
}

impl PodOutputs {
    async fn cache(&self, stored: FileRef, original: File) {
        if let Some(cacher) = self.cacher.get() {
            cacher.add(stored, original).await;
        }
    }

    /// Notes a file that a checkpoint has stored, so that the end of the pod need not read it again.
    pub(super) fn note_saved(&self, path: &str, version: FileVersion, file: FileRef, mode: u32, modified: i64) {
        let known =
            KnownFile { version: Some(version), file, mode, kept_at: clock::wall(), modified, is_replaceable: true };
        self.known.lock().insert(path.to_owned(), known);
    }

    /// Notes the files in `dir`, before the pod starts.
    pub(super) async fn note_inputs(&self, dir: PathBuf, spec: &Spec) {
        let patterns = spec.files_out.clone();
        if patterns.is_empty() || spec.sync {
            return;
        }
        let stamps = with_rights_of(None, move || {
            let found = find_outputs(&dir, &View::OfNode, &patterns, &CancellationToken::new())?;
            let stamped = |(path, _): (String, Links)| dir.join(&path).metadata().map(|it| (path, Stamp::of(&it)));
            if !found.files.is_empty() {
                std::thread::sleep(STAMP_TICK);
            }
            let links = found
                .links
                .into_iter()
                .map(|(path, _)| dir.join(&path).symlink_metadata().map(|link| (path, Stamp::of(&link))));
            found.files.into_iter().map(stamped).chain(links).collect()
        });
        let _ = self.inputs.set(stamps.await.unwrap_or_default());
    }
}

/// The stored contents for one directory, which is not stored yet itself.
#[derive(Debug, Default)]
pub(crate) struct Collected {
    pub(crate) contents: Contents,
    /// Notes about files that are missing.
    pub(crate) notes: Vec<Note>,
}

/// The files of a pod, as they were stored at one time.
#[derive(Debug, Default)]
pub(crate) struct SavedFiles {
    /// `None` if there are no files.
    pub(crate) directory: Option<FileRef>,
    pub(crate) notes: Vec<Note>,
}

impl Collected {
    /// Stores the files that match `files_out`.
    pub(crate) async fn of_pod(
        store: &dyn FileStore,
        pod: &Pod,
        occasion: Occasion,
        purpose: Purpose,
    ) -> Result<Self, NotStored> {
        let mut all: Option<Self> = None;
        for (dir, found) in search(pod).await? {
            let mut part = Self::of_dir(store, pod, &dir, found, occasion, purpose).await?;
            if let Some(earlier) = all {
                part.contents.overlay(&earlier.contents);
                let deleted = earlier.contents.tree.files.get(DELETED_FILE);
                part.contents.tree.files.extend(deleted.map(|list| (DELETED_FILE.to_owned(), *list)));
                part.notes.extend(earlier.notes);
            }
            all = Some(part);
        }
        let all = all.unwrap_or_default();
        pod.outputs.known.lock().retain(|path, _| all.contents.tree.files.contains_key(path));
        Ok(all)
    }

    async fn of_dir(
        store: &dyn FileStore,
        pod: &Pod,
        dir: &Path,
        found: Outputs,
        occasion: Occasion,
        purpose: Purpose,
    ) -> Result<Self, NotStored> {
        let mut notes = accounting::notes_of_search(&found, occasion);
        match found.bad_name {
            Some(reason) if occasion != Occasion::WhileRunning => return Err(NotStored::lasting(reason)),
            reason => notes.extend(reason.map(|text| Note::new(NoteKind::StaleFiles, text))),
        }
        let (mut contents, mut files, mut behind) = (Contents::default(), found.files, Vec::new());
        // After a checkpoint, only the changed files are stored.
        let is_only_save = occasion != Occasion::WhileRunning && pod.outputs.known.lock().is_empty();
        if let Some(packing) = Packing::of(files.iter().map(|(path, _)| path), is_only_save) {
            files = super::packing::store_small(store, pod, dir, files, occasion, packing, &mut contents).await?;
        }
        let storing = files.into_iter().map(|(path, links)| async move {
            (store_file(store, pod, dir, (&path, links), occasion, purpose).await, path)
        });
        let mut stored = stream::iter(storing).buffer_unordered(MAX_PARALLEL_FILES);
        while let Some((outcome, path)) = stored.next().await {
            let known = match outcome {
                Err(error) if error.is_lasting && occasion == Occasion::WhileRunning => {
                    behind.push(format!("`{path}` ({})", error.reason));
                    hold_known(store, pod, &path, purpose).await?
                }
                outcome => outcome.map_err(|error| error.of_file(&path))?,
            };
            if let Some(KnownFile { file, mode, modified, .. }) = known {
                contents.times.insert(path.clone(), modified);
                contents.tree.add_file(path, file, mode);
            }
        }
        if let Some(paths) = listed(behind.iter().cloned(), behind.len()) {
            notes.push(Note::new(NoteKind::StaleFiles, format!("older or missing: {paths}")));
        }

        if !found.deleted.is_empty() && occasion != Occasion::WhileRunning {
            let list = store.store(Box::new(io::Cursor::new(found.deleted.join("\0")))).await?;
            contents.tree.add_file(DELETED_FILE.to_owned(), list, USUAL_MODE);
        }
        contents.tree.attributes.links.extend(found.links);
        contents.tree.add_directories(found.directories);
        Ok(Self { contents, notes })
    }

    /// Adds a result that is too large for the record, and the end of the output.
    pub(crate) async fn add_result_and_log(&mut self, store: &dyn FileStore, pod: &Pod) -> Result<(), NotStored> {
        if let Some(file) = large_result(pod).await {
            let stored = store_content(store, pod, file).await.map_err(|error| error.of_file(RESULT_FILE))?;
            self.contents.tree.add_file(RESULT_FILE.to_owned(), stored, USUAL_MODE);
        }
        let kept = pod.spec().kept_output_bytes().unwrap_or_default();
        for (stream, length) in Stream::BOTH.into_iter().zip(pod.log.lengths()) {
            if pod.log.fits_into_tails() || length == 0 || kept == 0 {
                continue;
            }
            match store.store(log_reader(Arc::clone(&pod.log), stream, length.saturating_sub(kept))).await {
                Ok(stored) => self.contents.tree.add_file(output_file(stream).to_owned(), stored, USUAL_MODE),
                // Nobody asked for this copy of the output, so a full disk must not make the job fail.
                Err(_) if pod.spec().keep_output.is_none() => {}
                Err(error) => return Err(NotStored::from(error).of_file(output_file(stream))),
            }
        }
        Ok(())
    }

    /// Stores the directory.
    pub(crate) async fn store(&self, store: &dyn FileStore) -> Result<SavedFiles, NotStored> {
        Ok(SavedFiles { directory: Some(store.store_contents(&self.contents).await?), notes: self.notes.clone() })
    }
}

/// Returns the directories of a pod with the files to keep. An earlier directory hides the files of a later one.
pub(super) async fn search(pod: &Pod) -> io::Result<Vec<(PathBuf, Outputs)>> {
    let patterns = pod.spec().files_out.clone();
    // A rank that has not started has no directory.
    let Some(dir) = pod.facts.cwd.get().filter(|_| pod.spec().keeps_files()).cloned() else { return Ok(Vec::new()) };
    let (tmp, view, stop) = (fallback_dir(pod), View::of(pod), CancellationToken::new());
    // If nobody waits for the result any more, the search ends, too.
    let _guard = stop.clone().drop_guard();
    let snapshot = match pod.work_dir_path().filter(|_| pod.spec().sync) {
        Some(work_dir) => Some(with_rights_of(None, move || Snapshot::read(&work_dir)).await?),
        None => None,
    };
    let of_project = project_matches(pod);
    let own_uid = Opener::new(pod, &dir).own_uid;
    // A heuristic for `uv run` and `pixi run`, whose environment is only a means. `uv sync` asks for one.
    let has_run = pod.spec().command.iter().any(|line| line.split_whitespace().any(|word| word == "run"));
    let runs_in_own_environment = pod.spec().software.is_some() && has_run;
    let find = move || {
        let mut found = find_with_fallback(&dir, tmp, &view, &patterns, &stop)?;
        let is_untouched = |(path, stamp): &(String, Stamp)| {
            let has_stamp = |file: io::Result<Metadata>| file.is_ok_and(|file| Stamp::of(&file) == *stamp);
            has_stamp(dir.join(path).symlink_metadata()) || has_stamp(dir.join(path).metadata())
        };
        let old = of_project.into_iter().filter(is_untouched).map(|(path, _)| path).collect();
        found[0].1.remove_untouched(&old, &patterns)?;
        if let Some(snapshot) = snapshot {
            snapshot.find_changes(&dir, &view, &mut found[0].1, &stop)?;
            if runs_in_own_environment {
                found[0].1.environments.retain(|dir| dir != ".venv" && dir != ".pixi");
            }
            if let Some(uid) = own_uid {
                found[0].1.leave_out_foreign(&dir, uid);
            }
        }
        Ok(found)
    };
    with_rights_of(pod.sandbox.rights(), find).await
}

/// The matches of `files_out` that came with the project, and not with another input.
///
/// A project has whatever lay in the user's directory, such as the result of an earlier run. Other inputs were named on purpose.
fn project_matches(pod: &Pod) -> Vec<(String, Stamp)> {
    let spec = pod.spec();
    let Some(matches) = pod.outputs.inputs.get().filter(|_| spec.files_in.contains_key("./")) else {
        return Vec::new();
    };
    let names = spec.files_in.keys().chain(spec.files_from.keys());
    let named = names.map(|name| name.trim_end_matches('/').to_owned()).collect();
    matches.iter().filter(|(path, _)| !is_within(path, &named)).map(|(path, stamp)| (path.clone(), *stamp)).collect()
}

/// The matches of `files_out` that the node may not read, and such directories that may hide matches.
pub(crate) async fn unreadable(pod: &Pod) -> io::Result<Vec<PathBuf>> {
    let found = search(pod).await?;
    let patterns = if pod.spec().sync { vec![EVERYTHING.to_owned()] } else { pod.spec().files_out.clone() };
    let check = move || found.iter().flat_map(|(dir, outputs)| outputs.unreadable(dir, &patterns)).collect::<Vec<_>>();
    Ok(tokio::task::spawn_blocking(check).await?)
}

pub(super) fn fallback_dir(pod: &Pod) -> Option<PathBuf> {
    pod.work_dir_path().filter(|_| temporary_dir::is_separate(pod.spec())).map(|dir| WorkDir::kept(dir).tmp())
}

/// Gives the last stored version of a file a new purpose, and returns it. Returns `None` if the cluster no longer has it.
async fn hold_known(
    store: &dyn FileStore,
    pod: &Pod,
    path: &str,
    mut purpose: Purpose,
) -> Result<Option<KnownFile>, NotStored> {
    let Some(mut known) = pod.outputs.known.lock().get(path).copied() else { return Ok(None) };
    if !known.is_replaceable && clock::wall().since(known.kept_at) < store.retention() / TRUST_DIVISOR {
        return Ok(Some(known));
    }
    // Otherwise each checkpoint would write the records of all frames or logs before it.
    if let Purpose::Save(save) = &mut purpose
        && known.file.size <= PIECE_BYTES as u64
    {
        save.serial = u64::MAX;
    }
    match store.hold(known.file, purpose).await {
        Err(error) if error.code == ErrorCode::NotFound => {
            pod.outputs.known.lock().remove(path);
            return Ok(None);
        }
        held => held?,
    };
    (known.kept_at, known.is_replaceable) = (clock::wall(), is_replaceable(purpose));
    pod.outputs.known.lock().insert(path.to_owned(), known);
    Ok(Some(known))
}

fn is_replaceable(purpose: Purpose) -> bool {
    !matches!(purpose, Purpose::Save(Save { serial: u64::MAX, .. }))
}

/// Opens the files of a pod that may be outputs.
pub(super) struct Opener {
    dir: PathBuf,
    view: View,
    own_uid: Option<u32>,
}

impl Opener {
    pub(super) fn new(pod: &Pod, dir: &Path) -> Self {
        let own_user = pod.sandbox.user().filter(|_| pod.sandbox.isolation() == Isolation::OwnUser);
        Self { dir: dir.to_owned(), view: View::of(pod), own_uid: own_user.map(|user| user.uid) }
    }

    /// Returns `None` if the job does not see the file, does not own it, or got it as an `input`. Blocks.
    pub(super) fn open(&self, path: &str, links: Links, input: Option<Stamp>) -> io::Result<Option<(File, Metadata)>> {
        let file = open_below(&self.dir, Path::new(path), links)?;
        let found = file.metadata()?;
        let is_output = self.own_uid.is_none_or(|uid| uid == found.uid())
            && self.view.shows(&file)
            && input != Some(Stamp::of(&found));
        Ok(is_output.then_some((file, found)))
    }
}

/// The time of the last modification, in nanoseconds since 1970.
pub(super) fn modified(file: &Metadata) -> i64 {
    file.mtime().saturating_mul(1_000_000_000).saturating_add(file.mtime_nsec())
}

/// A file that matches `files_out`.
enum Opened {
    NoOutput,
    Unchanged(File),
    /// A large or busy file has no `content`. `is_settled` says that each further change gives it a new version.
    Changed {
        file: File,
        found: Box<Metadata>,
        content: Option<Vec<u8>>,
        is_settled: bool,
    },
}

/// Stores one file, unless it is no output.
async fn store_file(
    store: &dyn FileStore,
    pod: &Pod,
    dir: &Path,
    (path, links): (&str, Links),
    occasion: Occasion,
    purpose: Purpose,
) -> Result<Option<KnownFile>, NotStored> {
    let (known, is_running) = (pod.outputs.known.lock().get(path).copied(), occasion == Occasion::WhileRunning);
    let input = occasion.skipped_input(pod, path);
    let (opener, name) = (Opener::new(pod, dir), path.to_owned());
    let open = move || {
        let Some((file, found)) = opener.open(&name, links, input)? else { return Ok(Opened::NoOutput) };
        if known.and_then(|known| known.version) == Some(FileVersion::of(&found))
            && (is_running || !is_in_memory(&file))
        {
            return Ok(Opened::Unchanged(file));
        }
        begin_read(file, is_running)
    };
    let (file, found, content, is_settled) = match with_rights_of(pod.sandbox.rights(), open).await? {
        Opened::NoOutput => return Ok(None),
        Opened::Unchanged(file) => {
            return match hold_known(store, pod, path, purpose).await? {
                // The copy went with an abandoned save, and is no longer known.
                None => Box::pin(store_file(store, pod, dir, (path, links), occasion, purpose)).await,
                Some(held) => {
                    pod.outputs.cache(held.file, file).await;
                    Ok(Some(held))
                }
            };
        }
        Opened::Changed { file, found, content, is_settled } => (file, found, content, is_settled),
    };
    let stored = match content {
        Some(content) => store.store(Box::new(io::Cursor::new(content))).await?,
        None => {
            let stored = store_content(store, pod, file.try_clone()?).await?;
            if is_running
                && FileVersion::of(&tokio::fs::File::from_std(file.try_clone()?).metadata().await?)
                    != FileVersion::of(&found)
                && !has_only_grown(file.try_clone()?, found.len(), stored).await?
            {
                return Err(NotStored::lasting("it changed while it was read"));
            }
            stored
        }
    };
    pod.outputs.cache(stored, file).await;
    let version = is_settled.then(|| FileVersion::of(&found));
    let known = KnownFile {
        version,
        file: stored,
        mode: found.mode(),
        kept_at: clock::wall(),
        modified: modified(&found),
        is_replaceable: is_replaceable(purpose),
    };
    pod.outputs.known.lock().insert(path.to_owned(), known);
    Ok(Some(known))
}

/// Reads a small file at once, so that it has a whole version even if the job often rewrites it. Blocks.
fn begin_read(mut file: File, is_running: bool) -> io::Result<Opened> {
    if is_running {
        // A write to a mapped page changes the time stamps only if the page was clean.
        let _ = file.sync_data();
        std::thread::sleep(time_until_settled(&file.metadata()?).min(STAMP_TICK));
    }
    let mut reads = 0;
    loop {
        let found = Box::new(file.metadata()?);
        let is_settled = !is_running || time_until_settled(&found).is_zero();
        file.rewind()?;
        // A file that changes during each read may only grow, like a large one.
        if found.len() > PIECE_BYTES as u64 || reads == MAX_READS {
            return Ok(Opened::Changed { file, found, content: None, is_settled });
        }
        let mut content = Vec::with_capacity(found.len() as usize);
        (&file).take(found.len()).read_to_end(&mut content)?;
        if !is_running || FileVersion::of(&file.metadata()?) == FileVersion::of(&found) {
            return Ok(Opened::Changed { file, found, content: Some(content), is_settled });
        }
        reads += 1;
    }
}

/// Whether a file that had `length` bytes is longer now, and still begins with the `stored` content.
async fn has_only_grown(mut file: File, length: u64, stored: FileRef) -> io::Result<bool> {
    let check = move || {
        file.rewind()?;
        Ok(stored.size >= length && file.metadata()?.len() > length && id_of(file, stored.size)? == stored.id)
    };
    with_rights_of(None, check).await
}

fn time_until_settled(file: &Metadata) -> Duration {
    FileVersion::of(file).time_until_settled(SystemTime::now())
}

async fn store_content(store: &dyn FileStore, pod: &Pod, file: File) -> Result<FileRef, NotStored> {
    let file = tokio::fs::File::from_std(file);
    let found = file.metadata().await?;
    check_size(&found)?;
    let _room = pod.outputs.window.get_or_init(Window::default).clone().enter(found.len()).await;
    // A read that went on behind the end of a growing file would put a short piece into its middle.
    Ok(store.store(Box::new(file.take(found.len()))).await?)
}

/// Refuses a file that is too large before it is read: a file with holes can have any size.
pub(super) fn check_size(file: &Metadata) -> io::Result<()> {
    if file.len() > MAX_FILE_BYTES {
        return Err(io::Error::other(format!("it has more than {} GiB", MAX_FILE_BYTES >> 30)));
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_large_file_is_refused_before_it_is_read() {
        let open = |bytes| {
            tempfile::tempfile().and_then(|file| file.set_len(bytes).and_then(|()| check_size(&file.metadata()?)))
        };
        assert_eq!([64 << 30, (64 << 30) + 1].map(|bytes| open(bytes).is_ok()), [true, false]);
    }
}
