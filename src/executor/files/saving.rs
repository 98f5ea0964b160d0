//! `Saving` stores one directory of a pod in the cluster: at its end, for a checkpoint, or for a client.
//!
//! - A file that was stored and has not changed is not read again.
//! - While the pod runs, a file that changes during its read keeps its earlier version, unless it has only grown.
//! - A job with `--checkpoint` needs all files at one moment. So its [saver](super::checkpoint_path) reads a local copy instead.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;

use super::access::{JobDir, REFUSE_LINKS, open_below, with_rights_of};
use super::outputs::{remove_inputs, search};
use super::search::Outputs;
use super::window::Window;
use super::{FileStore, MAX_PARALLEL_FILES};
use crate::caches::files::outputs::OutputCacher;
use crate::output::reader::log_reader;
use crate::pod::Pod;
use flockwork_io::clock;
use flockwork_io::file_version::{STAMP_TICK, is_in_memory};
use flockwork_io::index::{Change, Entry, Index, begins_with};
use flockwork_model::blob::MAX_RESULT_BYTES;
use flockwork_model::file::{DELETED_FILE, FileRef, MAX_FILE_BYTES, PIECE_BYTES, RESULT_FILE, listed, output_file};
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::stored::{Contents, Packing, Purpose, Save};
use flockwork_model::time::Timestamp;
use flockwork_model::wire::Stream;

/// The mode with which a result and an output are stored.
const USUAL_MODE: u32 = 0o644;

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

/// The last stored version of a file.
#[derive(Debug, Clone, Copy)]
pub(super) struct StoredFile {
    pub(super) entry: Entry,
    pub(super) file: FileRef,
    /// Whether each further write changes the entry.
    pub(super) is_settled: bool,
    /// When the cluster was last told to keep the file. `None` if it goes when a later save does not hold it.
    pub(super) kept_at: Option<Timestamp>,
}

/// By their paths in the job's directory.
pub(super) type StoredFiles = BTreeMap<String, StoredFile>;

/// The state that the saves of one pod share.
#[derive(Debug, Default)]
pub(crate) struct PodOutputs {
    /// The files that need no further read while they are unchanged. Those in packs are not among them.
    pub(super) stored: Mutex<StoredFiles>,
    window: OnceLock<Window<2>>,
    /// Set when the processes have ended.
    pub(crate) cacher: OnceLock<OutputCacher>,
}

/// The files of a pod, as they were stored at one time.
#[derive(Debug, Default)]
pub(crate) struct SavedFiles {
    /// `None` if there are no files.
    pub(crate) directory: Option<FileRef>,
    pub(crate) notes: Vec<Note>,
}

/// A directory whose files are being stored.
pub(crate) struct Saving<'a> {
    pub(crate) pod: &'a Pod,
    /// It gives each file the `purpose`.
    pub(super) store: Arc<dyn FileStore>,
    pub(crate) purpose: Purpose,
    pub(crate) occasion: Occasion,
    pub(crate) contents: Contents,
    /// Notes about files that are missing.
    pub(crate) notes: Vec<Note>,
}

impl Drop for Saving<'_> {
    /// Also after a failure, because later saves do not store these pieces again.
    fn drop(&mut self) {
        self.pod.session.check_copies(&*self.store);
    }
}

impl<'a> Saving<'a> {
    pub(crate) fn new(pod: &'a Pod, store: Arc<dyn FileStore>, purpose: Purpose, occasion: Occasion) -> Self {
        Self { pod, store, purpose, occasion, contents: Contents::default(), notes: Vec::new() }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.occasion == Occasion::WhileRunning
    }

    /// Stores the files that the pod keeps, as they are now.
    pub(crate) async fn add_outputs(&mut self) -> Result<(), NotStored> {
        let mut deleted = Vec::new();
        for (number, mut found) in search(self.pod).await?.into_iter().enumerate() {
            deleted.append(&mut found.deleted);
            self.add_notes(&found)?;
            let mut contents = self.store_found(found).await?;
            if number > 0 {
                contents.overlay(&self.contents);
            }
            self.contents = contents;
        }
        self.pod.outputs.stored.lock().retain(|path, _| self.contents.tree.files.contains_key(path));
        if self.is_running() { Ok(()) } else { self.add_deletions(&deleted).await }
    }

    /// Names each entry that a search has seen and that is not stored, so that none is lost without a word.
    fn add_notes(&mut self, found: &Outputs) -> Result<(), NotStored> {
        if matches!(self.occasion, Occasion::AtEnd { expects_all: true, .. }) {
            self.notes.extend(found.note_of_unmatched());
            self.notes.extend(found.note_of_untouched());
        }
        self.notes.extend(found.note_of_left_out());
        // While the job runs, a note means that its checkpoint lacks files.
        if self.is_running() {
            self.notes.extend(found.bad_name.clone().map(|text| Note::new(NoteKind::StaleFiles, text)));
            return Ok(());
        }
        let text = |names| format!("--sync did not keep {names}");
        self.notes.extend(Note::about(NoteKind::UnkeptEnvironment, &found.environments, text));
        found.bad_name.as_ref().map_or(Ok(()), |reason| Err(NotStored::lasting(reason)))
    }

    async fn store_found(&mut self, Outputs { dir, mut index, .. }: Outputs) -> Result<Contents, NotStored> {
        // After a checkpoint, only the changed files are stored.
        let is_only_save = !self.is_running() && self.pod.outputs.stored.lock().is_empty();
        let packing = Packing::of(index.files.keys(), is_only_save);
        // An input must not replace a file of an earlier attempt.
        let skips_inputs = self.pod.continues || matches!(self.occasion, Occasion::AtEnd { keeps_inputs: false, .. });
        if skips_inputs && let Some(inputs) = self.pod.matching_inputs.get() {
            remove_inputs(&mut index, inputs);
        }
        let mut contents = Contents::default();
        if let Some(packing) = packing {
            index.files = self.store_small(&dir, index.files, packing, &mut contents).await?;
        }
        let (mut files, mut behind) = (StoredFiles::new(), Vec::new());
        let (this, dir) = (&*self, &dir);
        let paths: Vec<String> = index.files.keys().cloned().collect();
        let storing = stream::iter(paths).map(|path| async move { (this.store_file(dir, &path).await, path) });
        let mut outcomes = storing.buffer_unordered(MAX_PARALLEL_FILES);
        while let Some((outcome, path)) = outcomes.next().await {
            let stored = match outcome {
                Err(error) if error.is_lasting && self.is_running() => {
                    behind.push(format!("`{path}` ({})", error.reason));
                    self.hold_stored(&path).await?
                }
                outcome => outcome.map_err(|error| error.of_file(&path))?,
            };
            files.extend(stored.map(|stored| (path, stored)));
        }
        drop(outcomes);
        if let Some(paths) = listed(behind.iter().cloned(), behind.len()) {
            self.notes.push(Note::new(NoteKind::StaleFiles, format!("older or missing: {paths}")));
        }
        add_entries(&mut contents, &index, "", &files);
        Ok(contents)
    }

    /// Stores one file, unless it is no output.
    async fn store_file(&self, dir: &JobDir, path: &str) -> Result<Option<StoredFile>, NotStored> {
        let earlier = self.pod.outputs.stored.lock().get(path).copied().filter(|earlier| earlier.is_settled);
        let (name, is_running) = (path.to_owned(), self.is_running());
        let open = move |dir: &JobDir| {
            let Some((file, entry)) = dir.open(&name)? else { return Ok(None) };
            let is_stored = earlier.is_some_and(|earlier| entry.change_since(&earlier.entry) == Change::None)
                && (is_running || !is_in_memory(&file));
            let reading = if is_stored { None } else { Some(Reading::begin(&file, entry, is_running)?) };
            Ok(Some((file, reading)))
        };
        let Some((file, reading)) = dir.run(open).await? else { return Ok(None) };
        let stored = match reading {
            Some(reading) => self.store_version(path, &file, reading).await?,
            None => match self.hold_stored(path).await? {
                Some(held) => held,
                // The copy went with an abandoned save, and is no longer known.
                None => return Box::pin(self.store_file(dir, path)).await,
            },
        };
        if let Some(cacher) = self.pod.outputs.cacher.get() {
            cacher.add(stored.file, file).await;
        }
        Ok(Some(stored))
    }

    async fn store_version(&self, path: &str, original: &File, reading: Reading) -> Result<StoredFile, NotStored> {
        let Reading { entry, is_settled, content } = reading;
        let file = match content {
            Some(content) => self.store_bytes(content).await?,
            None => {
                let file = self.store_large(original.try_clone()?, entry.size()).await?;
                let original = original.try_clone()?;
                if self.is_running() {
                    with_rights_of(None, move || check_read(original, &entry, file)).await?;
                }
                file
            }
        };
        let stored = StoredFile { entry, file, is_settled, kept_at: kept_at(self.purpose) };
        self.pod.outputs.stored.lock().insert(path.to_owned(), stored);
        Ok(stored)
    }

    /// Gives the last stored version of a file the purpose of this save. Returns `None` if the cluster no longer has it.
    async fn hold_stored(&self, path: &str) -> Result<Option<StoredFile>, NotStored> {
        let all = &self.pod.outputs.stored;
        let Some(mut stored) = all.lock().get(path).copied() else { return Ok(None) };
        if stored.kept_at.is_some_and(|at| clock::wall().since(at) < self.store.retention() / TRUST_DIVISOR) {
            return Ok(Some(stored));
        }
        let mut purpose = self.purpose;
        // Otherwise each checkpoint would write the records of all frames or logs before it.
        if let Purpose::Save(save) = &mut purpose
            && stored.file.size <= PIECE_BYTES as u64
        {
            save.serial = u64::MAX;
        }
        match self.store.hold(stored.file, purpose).await {
            Err(error) if error.code == ErrorCode::NotFound => {
                all.lock().remove(path);
                return Ok(None);
            }
            held => held?,
        };
        stored.kept_at = kept_at(purpose);
        all.lock().insert(path.to_owned(), stored);
        Ok(Some(stored))
    }

    pub(super) async fn store_bytes(&self, bytes: Vec<u8>) -> Result<FileRef, NotStored> {
        Ok(self.store.store(Box::new(io::Cursor::new(bytes))).await?)
    }

    /// A read that went on behind `size` in a growing file would put a short piece into its middle.
    async fn store_large(&self, file: File, size: u64) -> Result<FileRef, NotStored> {
        check_size(size)?;
        let _room = self.pod.outputs.window.get_or_init(Window::default).clone().enter(size).await;
        Ok(self.store.store(Box::new(tokio::fs::File::from_std(file).take(size))).await?)
    }

    /// Adds a file with a reserved name.
    pub(super) async fn add_text(&mut self, name: &str, text: String) -> Result<(), NotStored> {
        let file = self.store_bytes(text.into_bytes()).await?;
        self.contents.tree.add_file(name.to_owned(), file, USUAL_MODE);
        Ok(())
    }

    pub(super) async fn add_deletions(&mut self, deleted: &[String]) -> Result<(), NotStored> {
        if deleted.is_empty() { Ok(()) } else { self.add_text(DELETED_FILE, deleted.join("\0")).await }
    }

    /// Adds a result that is too large for the record, and the end of the output.
    pub(crate) async fn add_result_and_log(&mut self) -> Result<(), NotStored> {
        let pod = self.pod;
        if let Some((file, size)) = large_result(pod).await {
            let stored = self.store_large(file, size).await.map_err(|error| error.of_file(RESULT_FILE))?;
            self.contents.tree.add_file(RESULT_FILE.to_owned(), stored, USUAL_MODE);
        }
        let kept = pod.spec().kept_output_bytes().unwrap_or_default();
        for (stream, length) in Stream::BOTH.into_iter().zip(pod.log.lengths()) {
            if pod.log.fits_into_tails() || length == 0 || kept == 0 {
                continue;
            }
            match self.store.store(log_reader(Arc::clone(&pod.log), stream, length.saturating_sub(kept))).await {
                Ok(stored) => self.contents.tree.add_file(output_file(stream).to_owned(), stored, USUAL_MODE),
                // Nobody asked for this copy of the output, so a full disk must not make the job fail.
                Err(_) if pod.spec().keep_output.is_none() => {}
                Err(error) => return Err(NotStored::from(error).of_file(output_file(stream))),
            }
        }
        Ok(())
    }

    /// Stores the directory itself.
    pub(crate) async fn finish(self) -> Result<SavedFiles, NotStored> {
        Ok(SavedFiles { directory: Some(self.store.store_contents(&self.contents).await?), notes: self.notes.clone() })
    }
}

/// The value of [`StoredFile::kept_at`] for a file that has just got this purpose.
fn kept_at(purpose: Purpose) -> Option<Timestamp> {
    matches!(purpose, Purpose::Save(Save { serial: u64::MAX, .. })).then(clock::wall)
}

/// Adds the entries of `index` below `prefix`, without that part of their paths. A file counts only if it is `stored`.
pub(super) fn add_entries(contents: &mut Contents, index: &Index, prefix: &str, stored: &StoredFiles) {
    let inner = |path: &String| path.strip_prefix(prefix).map(str::to_owned);
    for (path, stored) in index.files.keys().filter_map(|path| inner(path).zip(stored.get(path))) {
        add_file(contents, path, &stored.entry, stored.file);
    }
    let links = index.links.iter().filter_map(|(path, target)| Some((inner(path)?, target.clone())));
    contents.tree.attributes.links.extend(links);
    contents.tree.add_directories(index.directories.iter().filter_map(|(path, mode)| Some((inner(path)?, *mode))));
}

pub(super) fn add_file(contents: &mut Contents, path: String, entry: &Entry, file: FileRef) {
    contents.times.insert(path.clone(), entry.modified());
    contents.tree.add_file(path, file, entry.mode);
}

/// The version of a file that is about to be stored.
struct Reading {
    entry: Entry,
    is_settled: bool,
    /// `None` for a large or busy file.
    content: Option<Vec<u8>>,
}

impl Reading {
    /// Reads a small file at once, so that it has a whole version even if the job often rewrites it. Blocks.
    fn begin(mut file: &File, entry: Entry, is_running: bool) -> io::Result<Self> {
        if is_running {
            // A write to a mapped page changes the time stamps only if the page was clean.
            let _ = file.sync_data();
            std::thread::sleep(entry.version.time_until_settled(SystemTime::now()).min(STAMP_TICK));
        }
        let mut reads = 0;
        loop {
            let entry = Entry::of(&file.metadata()?);
            let is_settled = !is_running || entry.version.time_until_settled(SystemTime::now()).is_zero();
            file.rewind()?;
            // A file that changes during each read may only grow, like a large one.
            let is_streamed = entry.size() > PIECE_BYTES as u64 || reads == MAX_READS;
            let content = if is_streamed { None } else { read_whole(file, &entry, is_running)? };
            if is_streamed || content.is_some() {
                return Ok(Self { entry, is_settled, content });
            }
            reads += 1;
        }
    }
}

/// Reads a file that has the state `entry`. Returns `None` if the running job has changed it meanwhile. Blocks.
pub(super) fn read_whole(file: &File, entry: &Entry, is_running: bool) -> io::Result<Option<Vec<u8>>> {
    let mut content = Vec::with_capacity(entry.size() as usize);
    file.take(entry.size()).read_to_end(&mut content)?;
    Ok((!is_running || Entry::of(&file.metadata()?).change_since(entry) == Change::None).then_some(content))
}

/// Checks that a file was `stored` in the state `entry`, although the job has run on. Blocks.
fn check_read(mut file: File, entry: &Entry, stored: FileRef) -> io::Result<()> {
    file.rewind()?;
    match Entry::of(&file.metadata()?).change_since(entry) {
        Change::None => Ok(()),
        Change::Grown if begins_with(file, entry.size(), stored.id) => Ok(()),
        Change::Doubtful | Change::Grown | Change::Other => Err(io::Error::other("it changed while it was read")),
    }
}

/// Refuses a file that is too large before it is read: a file with holes can have any size.
pub(super) fn check_size(size: u64) -> io::Result<()> {
    if size > MAX_FILE_BYTES {
        return Err(io::Error::other(format!("it has more than {} GiB", MAX_FILE_BYTES >> 30)));
    }
    Ok(())
}

/// The job's result file with its size, if it is too large for the record.
async fn large_result(pod: &Pod) -> Option<(File, u64)> {
    let path = pod.result_file()?;
    let open = move || open_below(path.parent()?, Path::new(path.file_name()?), REFUSE_LINKS).ok();
    // A process of another user may hold the kernel's lock of the directory.
    let file = if pod.sandbox.os_user().is_some() { tokio::task::spawn_blocking(open).await.ok()?? } else { open()? };
    pod.sandbox.check_owner(&file).ok()?;
    let size = file.metadata().ok()?.len();
    (size > MAX_RESULT_BYTES).then_some((file, size))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_large_file_is_refused_before_it_is_read() {
        assert_eq!([64 << 30, (64 << 30) + 1].map(|bytes| check_size(bytes).is_ok()), [true, false]);
    }
}
