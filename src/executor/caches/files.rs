//! `FileCache` keeps the inputs and large outputs of jobs on the node's disk, so that it fetches no file twice.
//!
//! - Jobs that need a file at the same time wait for one download.
//! - A file stays while a job uses it. Of the others, the least recently used ones are removed first.
//! - A file that the cluster has freed goes at once, because a user may have sent it by mistake.
//! - A file that was changed on the disk is never handed out again.
//! - Only files that an orderly stop has [`saved`] reach the next start. So a download needs no sync.

pub(crate) mod handover;
pub(crate) mod outputs;
mod saved;
mod trees;

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{entries_of, remove_dir};
use crate::files::cannot_write;
use crate::files::download::{Download, Parts, close_written, write_parts};
use crate::files::work_dirs::{entries_below, paths_below};
use flockwork_io::file_version::STAMP_TICK;
use flockwork_io::machine::DiskSpace;
use flockwork_io::private::{self, Access};
use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;
use flockwork_model::request::RequestError;

/// The maximum number of files. Each takes about 300 bytes of memory.
const MAX_FILES: usize = 100_000;

/// A file takes whole blocks of the disk.
const BLOCK_BYTES: u64 = 4 << 10;

/// A full cache removes this fraction more than it must. Otherwise each new file would need a search of all files.
const SLACK_DIVISOR: u64 = 16;

/// How far the modification time of a new file is set back. So each later write changes it, also with coarse time stamps.
const BACKDATING: Duration = Duration::from_secs(2);

/// For so long, the search of a directory at the end of one job serves for the start of the next one.
const SEARCH_VALIDITY: Duration = Duration::from_millis(500);

/// A directory counts with at most this size, because a client can state any.
const MAX_TREE_BYTES: u64 = 1 << 44;

/// The files of one start of a node.
#[derive(Debug)]
pub(crate) struct FileCache {
    dir: PathBuf,
    limit_bytes: u64,
    /// The key has the id, and whether the file is executable. All hard links to a file have the same mode.
    entries: Mutex<BTreeMap<(ObjectId, bool), Entry>>,
    /// The entries that are outputs, by their jobs. Lock `entries` first.
    outputs: Mutex<BTreeMap<ObjectId, Vec<ObjectId>>>,
    /// The directories of ended jobs, the oldest first.
    trees: Mutex<Vec<Arc<trees::KeptTree>>>,
    trees_dir: PathBuf,
    used_bytes: Arc<AtomicU64>,
    /// Numbers the uses and the files.
    counter: AtomicU64,
    earlier_removed: Once,
    is_kept: AtomicBool,
}

#[derive(Debug, Default)]
struct Entry {
    last_use: u64,
    /// A download holds the lock.
    file: Arc<tokio::sync::Mutex<Option<Arc<CachedFile>>>>,
}

/// The locked file of an [`Entry`].
type Slot = tokio::sync::OwnedMutexGuard<Option<Arc<CachedFile>>>;

impl Entry {
    fn is_unused(&self) -> bool {
        let has_no_user = |file: &Option<Arc<CachedFile>>| file.iter().all(|file| Arc::strong_count(file) == 1);
        Arc::strong_count(&self.file) == 1 && self.file.try_lock().is_ok_and(|file| has_no_user(&file))
    }

    fn bytes(&self) -> u64 {
        self.file.try_lock().map_or(0, |file| file.as_ref().map_or(0, |file| file.place.bytes))
    }
}

/// A complete, read-only file or directory in the cache. It stays on the disk as long as this value exists.
#[derive(Debug)]
pub(crate) struct CachedFile {
    place: Place,
    original: Original,
    is_damaged: AtomicBool,
    /// When the last look at all files of a directory began.
    searched_at: Mutex<Option<Instant>>,
    /// The files of the cache to which a directory has hard links.
    parts: Vec<Arc<Self>>,
}

/// The state of a file after its download.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Original {
    size: u64,
    modified: (i64, i64),
    /// The mode and the owner.
    rights: (u32, u32),
}

impl From<&Metadata> for Original {
    fn from(file: &Metadata) -> Self {
        Self { size: file.len(), modified: (file.mtime(), file.mtime_nsec()), rights: (file.mode(), file.uid()) }
    }
}

impl CachedFile {
    fn new(place: Place, original: Original, parts: Vec<Arc<Self>>) -> Self {
        Self { place, original, is_damaged: AtomicBool::new(false), searched_at: Mutex::default(), parts }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.place.path
    }

    pub(crate) fn size(&self) -> u64 {
        self.original.size
    }

    /// Whether a process has written to the file. Blocks.
    pub(crate) fn was_written(&self) -> bool {
        fs::symlink_metadata(self.path()).is_ok_and(|found| !self.has_content_of(&found))
    }

    /// Whether the file is as it was fetched. If not, the cache fetches it again for the next job. Blocks.
    pub(crate) fn check(&self) -> bool {
        let is_intact = fs::symlink_metadata(self.path())
            .is_ok_and(|found| self.has_content_of(&found) && Original::from(&found).rights == self.original.rights);
        self.is_damaged.fetch_or(!is_intact, Ordering::Relaxed);
        is_intact
    }

    /// Like [`check`](Self::check), for a directory. A write that this misses makes the job fail at its end. Blocks.
    pub(crate) fn check_unless_recent(&self) -> bool {
        let is_recent = self.searched_at.lock().is_some_and(|at| at.elapsed() < SEARCH_VALIDITY);
        if is_recent { !self.is_damaged.load(Ordering::Relaxed) } else { self.check() }
    }

    fn has_content_of(&self, found: &Metadata) -> bool {
        if found.is_dir() {
            let begun = Instant::now();
            // The directory got its time after all its files.
            let is_intact = |found: Metadata| {
                !found.is_file()
                    || Original::from(&found).modified <= self.original.modified && found.permissions().readonly()
            };
            let is_intact = entries_below(self.path()).all(|entry| entry.metadata().is_ok_and(is_intact));
            self.is_damaged.fetch_or(!is_intact, Ordering::Relaxed);
            *self.searched_at.lock() = Some(begun);
            return is_intact;
        }
        found.len() == self.original.size && Original::from(found).modified == self.original.modified
    }
}

/// A path in the cache with its part of the limit. Dropping it removes the file.
#[derive(Debug)]
struct Place {
    path: PathBuf,
    bytes: u64,
    used_bytes: Arc<AtomicU64>,
}

impl Place {
    fn resize(&mut self, bytes: u64) {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.used_bytes.fetch_sub(std::mem::replace(&mut self.bytes, bytes), Ordering::Relaxed);
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        // After a failure, the next start removes the file.
        if fs::remove_file(&self.path).is_err() && self.path.is_dir() {
            remove_dir(&self.path);
        }
        self.resize(0);
    }
}

/// A directory that is being built. If that is given up, a thread removes its files.
struct Unfinished(Option<Place>);

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.0.take().map(|place| std::thread::Builder::new().name("caches".to_owned()).spawn(|| drop(place)));
    }
}

/// The way in which a job uses a cached file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    /// The job gets a copy. The file is cached only if the cache has space for it.
    Copy,
    /// The job gets a hard link. The file needs its space in any case, so it may exceed the limit while jobs use it.
    Link { is_executable: bool },
}

impl FileCache {
    /// An empty cache. `dir` is created with the first file.
    pub(crate) fn new(dir: PathBuf, limit_bytes: u64) -> Self {
        let (entries, used_bytes, counter) = Default::default();
        Self {
            trees: Mutex::default(),
            trees_dir: dir.with_file_name(format!("trees-{:016x}", rand::random::<u64>())),
            dir,
            limit_bytes,
            entries,
            outputs: Mutex::default(),
            used_bytes,
            counter,
            earlier_removed: Once::new(),
            is_kept: AtomicBool::new(false),
        }
    }

    /// Returns the cached file, after a download if necessary. Returns `None` if the cache has no space for it.
    ///
    /// # Errors
    /// The download has failed, or the file cannot be written.
    pub(crate) async fn get(
        self: &Arc<Self>,
        file: FileRef,
        purpose: Use,
        download: Download<'_>,
    ) -> Result<Option<Arc<CachedFile>>, RequestError> {
        let is_executable = purpose == Use::Link { is_executable: true };
        let slot = self.lock_entry((file.id, is_executable)).await;
        if let Some(cached) = slot.as_ref().filter(|cached| !cached.is_damaged.load(Ordering::Relaxed)) {
            return Ok(Some(Arc::clone(cached)));
        }
        self.fill(slot, file.size, purpose, || download(file)).await
    }

    /// Writes the file of an entry. Returns `None` if the cache has no space for it.
    async fn fill(
        self: &Arc<Self>,
        mut slot: Slot,
        size: u64,
        purpose: Use,
        read: impl FnOnce() -> Parts,
    ) -> Result<Option<Arc<CachedFile>>, RequestError> {
        let is_executable = purpose == Use::Link { is_executable: true };
        let (cache, damaged) = (Arc::clone(self), slot.take());
        let created = self.on_thread(move || {
            drop(damaged);
            cache.create(size, purpose)
        });
        let Some((mut place, written)) = created.await? else { return Ok(None) };
        let written = write_parts(read(), written, &place.path).await?;
        let completed = self.on_thread(move || {
            written.set_permissions(fs::Permissions::from_mode(if is_executable { 0o555 } else { 0o444 }))?;
            written.set_modified(SystemTime::now() - BACKDATING)?;
            let original = Original::from(&written.metadata()?);
            close_written(written, &place.path, None)?;
            // A client can state any size.
            place.resize(bytes_on_disk(original.size));
            Ok(CachedFile::new(place, original, Vec::new()))
        });
        Ok(Some(Arc::clone(slot.insert(Arc::new(completed.await?)))))
    }

    async fn lock_entry(&self, key: (ObjectId, bool)) -> Slot {
        let slot = {
            let mut entries = self.entries.lock();
            let entry = entries.entry(key).or_default();
            entry.last_use = self.counter.fetch_add(1, Ordering::Relaxed);
            Arc::clone(&entry.file)
        };
        slot.lock_owned().await
    }

    /// Returns the cached directory. If there is none, `build` writes it to a path, and returns the files that it has linked.
    ///
    /// # Errors
    /// The error of `build`.
    pub(crate) async fn get_tree<F: Future<Output = Result<Vec<Arc<CachedFile>>, RequestError>>>(
        &self,
        directory: FileRef,
        build: impl FnOnce(PathBuf) -> F,
    ) -> Result<Arc<CachedFile>, RequestError> {
        let mut slot = self.lock_entry(key_of_tree(directory.id)).await;
        if let Some(cached) = slot.as_ref().filter(|cached| !cached.is_damaged.load(Ordering::Relaxed)) {
            return Ok(Arc::clone(cached));
        }
        let (damaged, dir) = (slot.take(), self.dir.clone());
        self.on_thread(move || {
            drop(damaged);
            private::create_dir(&dir, Access::Owner)
        })
        .await?;
        let place = self.new_place();
        let (path, mut unfinished) = (place.path.clone(), Unfinished(Some(place)));
        let parts = build(path).await?;
        let mut place = unfinished.0.take().expect("only the drop takes it too");
        let completed = self.on_thread(move || {
            place.resize(directory.size.saturating_sub(parts.iter().map(|part| part.size()).sum()).min(MAX_TREE_BYTES));
            fs::File::open(&place.path)?.set_modified(SystemTime::now())?;
            std::thread::sleep(STAMP_TICK);
            let original = Original::from(&place.path.metadata()?);
            Ok(CachedFile { searched_at: Mutex::new(Some(Instant::now())), ..CachedFile::new(place, original, parts) })
        });
        Ok(Arc::clone(slot.insert(Arc::new(completed.await?))))
    }

    /// Takes files and directories out of the cache. Dropping the result deletes those that no job uses, and blocks.
    pub(super) fn take(&self, files: &[ObjectId]) -> Option<impl Send + use<>> {
        let trees = self.extract_trees(|kept| kept.inputs.values().any(|input| files.contains(&input.id)));
        let mut entries = self.entries.lock();
        let keys = files.iter().flat_map(|file| [(*file, false), (*file, true), key_of_tree(*file)]);
        let taken: Vec<Entry> = keys.filter_map(|key| entries.remove(&key)).collect();
        (!trees.is_empty() || !taken.is_empty()).then_some((trees, taken))
    }

    fn new_place(&self) -> Place {
        let path = self.dir.join(self.counter.fetch_add(1, Ordering::Relaxed).to_string());
        Place { path, bytes: 0, used_bytes: Arc::clone(&self.used_bytes) }
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    async fn on_thread<T: Send + 'static>(
        &self,
        action: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, RequestError> {
        let done = tokio::task::spawn_blocking(action).await.map_err(io::Error::other).and_then(|done| done);
        done.map_err(|error| cannot_write(&self.dir, &error))
    }

    /// Creates an empty file for a content of `size` bytes. Returns `None` if there is no space. Blocks.
    fn create(&self, size: u64, purpose: Use) -> io::Result<Option<(Place, fs::File)>> {
        let bytes = bytes_on_disk(size);
        if purpose == Use::Copy && bytes > self.limit_bytes {
            return Ok(None);
        }
        if !self.dir.is_dir() {
            private::create_dir(&self.dir, Access::Owner)?;
        }
        let mut place = self.new_place();
        place.resize(bytes);
        // The job's copy needs space, too.
        let has_space = self.make_space(if purpose == Use::Copy { 2 * bytes } else { bytes });
        if purpose == Use::Copy && !has_space {
            return Ok(None);
        }
        let file = private::file_options().create_new(true).write(true).open(&place.path)?;
        Ok(Some((place, file)))
    }

    /// Removes trees, and then unused files, until the cache is within its limit, and the disk can take `bytes` more. Returns whether both
    /// holds. Blocks.
    pub(crate) fn make_space(&self, bytes: u64) -> bool {
        let excess = || {
            let over_limit = self.used_bytes.load(Ordering::Relaxed).saturating_sub(self.limit_bytes);
            over_limit.max(DiskSpace::at(&self.dir).bytes_missing_for_cache(bytes))
        };
        let mut excess_bytes = excess();
        while excess_bytes > 0 && self.remove_oldest_tree() {
            excess_bytes = excess();
        }
        let mut entries = self.entries.lock();
        if excess_bytes == 0 && entries.len() <= MAX_FILES {
            return true;
        }
        let slack = self.used_bytes.load(Ordering::Relaxed).min(self.limit_bytes) / SLACK_DIVISOR;
        let mut to_free = if excess_bytes > 0 { excess_bytes.saturating_add(slack) } else { 0 };
        let unused = entries.iter().filter(|(_, entry)| entry.is_unused());
        let mut unused: Vec<_> = unused.map(|(key, entry)| (entry.last_use, *key)).collect();
        unused.sort_unstable();
        let mut removed = Vec::new();
        for (_, key) in unused {
            if to_free == 0 && entries.len() <= MAX_FILES - MAX_FILES / SLACK_DIVISOR as usize {
                break;
            }
            removed.extend(entries.remove(&key).inspect(|entry| to_free = to_free.saturating_sub(entry.bytes())));
        }
        self.outputs.lock().retain(|_, files| {
            files.retain(|file| entries.contains_key(&(*file, false)));
            !files.is_empty()
        });
        // The files are deleted without the lock.
        drop(entries);
        drop(removed);
        excess() == 0
    }

    /// Removes the files of earlier starts of the node, at the first call. Blocks.
    pub(super) fn remove_earlier(&self) {
        let all = self.dir.parent().into_iter().flat_map(entries_of).filter(|dir| !dir.ends_with(saved::SAVED));
        let earlier = all.filter(|dir| *dir != self.dir && *dir != self.trees_dir);
        self.earlier_removed.call_once(|| earlier.for_each(|dir| remove_dir(&dir)));
    }
}

/// A client may name the id of a directory as a file, too.
fn key_of_tree(directory: ObjectId) -> (ObjectId, bool) {
    (ObjectId(!directory.0), false)
}

fn bytes_on_disk(size: u64) -> u64 {
    size.clamp(1, flockwork_model::file::MAX_FILE_BYTES).next_multiple_of(BLOCK_BYTES)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::future::join_all;
    use futures_util::{StreamExt, stream};

    use super::*;

    const LINK: Use = Use::Link { is_executable: false };

    /// A cache with space for three small files, and the number of its downloads.
    struct Test {
        cache: Arc<FileCache>,
        downloads: AtomicU64,
        dir: tempfile::TempDir,
    }

    impl Test {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let cache = Arc::new(FileCache::new(dir.path().join("now"), 3 * BLOCK_BYTES + BLOCK_BYTES / 2));
            Self { cache, downloads: AtomicU64::new(0), dir }
        }

        async fn get(&self, id: u128, size: u64, purpose: Use) -> Option<Arc<CachedFile>> {
            let download = |file: FileRef| {
                self.downloads.fetch_add(1, Ordering::Relaxed);
                stream::iter([Ok(Bytes::from(vec![7; file.size as usize]))]).boxed()
            };
            self.cache.get(FileRef { id: ObjectId(id), size, executable: false }, purpose, &download).await.unwrap()
        }

        fn downloads(&self) -> u64 {
            self.downloads.load(Ordering::Relaxed)
        }

        fn files(&self) -> usize {
            entries_of(&self.cache.dir).count()
        }
    }

    #[tokio::test]
    async fn tasks_that_start_together_share_one_download() {
        let test = Test::new();
        let files = join_all((0..64).map(|_| test.get(1, 3, Use::Copy))).await;
        assert!(files.iter().all(|file| fs::read(file.as_ref().unwrap().path()).unwrap() == [7; 3]));
        assert_eq!(test.downloads(), 1);
    }

    #[tokio::test]
    async fn least_recently_used_file_is_removed_unless_a_job_uses_it() {
        let test = Test::new();
        let used = test.get(1, 1, LINK).await.unwrap();
        for id in [2, 3, 2, 4, 2, 1] {
            test.get(id, 1, Use::Copy).await.unwrap();
        }
        assert_eq!((test.downloads(), test.files(), used.check()), (4, 3, true));
        test.get(3, 1, Use::Copy).await.unwrap();
        assert_eq!(test.downloads(), 5);
    }

    #[tokio::test]
    async fn only_shared_data_exceeds_the_limit_and_only_while_it_is_used() {
        let test = Test::new();
        assert!(test.get(1, 5 * BLOCK_BYTES, Use::Copy).await.is_none());
        let data = test.get(1, 5 * BLOCK_BYTES, LINK).await.unwrap();
        assert!(!test.cache.make_space(0) && data.check());
        drop(data);
        assert!(test.cache.make_space(0) && test.files() == 0);
    }

    #[tokio::test]
    async fn freed_file_goes_when_its_last_job_has_ended() {
        let test = Test::new();
        let used = test.get(1, 1, Use::Link { is_executable: true }).await.unwrap();
        for id in [2, 3] {
            test.get(id, 1, Use::Copy).await.unwrap();
        }
        drop(test.cache.take(&[ObjectId(1), ObjectId(2)]));
        assert_eq!((test.files(), used.check()), (2, true));
        drop(used);
        assert_eq!(test.files(), 1);
    }

    #[tokio::test]
    async fn changed_file_is_fetched_again() {
        let test = Test::new();
        let first = test.get(1, 3, LINK).await.unwrap();
        fs::set_permissions(first.path(), fs::Permissions::from_mode(0o644)).unwrap();
        assert!(!first.was_written());
        fs::write(first.path(), "new").unwrap();
        assert!(first.was_written() && !first.check());
        assert_eq!(fs::read(test.get(1, 3, LINK).await.unwrap().path()).unwrap(), [7; 3]);
    }

    #[tokio::test]
    async fn files_of_an_earlier_start_are_removed() {
        let test = Test::new();
        fs::create_dir_all(test.dir.path().join("earlier/1")).unwrap();
        let file = test.get(1, 1, Use::Copy).await.unwrap();
        test.cache.remove_earlier();
        assert!(file.check() && !test.dir.path().join("earlier").exists());
    }
}
