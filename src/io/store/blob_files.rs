//! Keeps large blobs in files that are named by their hashes, beside the database.
//!
//! - A file gets its name after it is synced, and the directory is synced before a commit refers to it.
//! - Other threads [stage](BlobFiles::stage) a blob before its commit, so no job waits for those bytes.
//! - A file is deleted when no commit and no staged blob refers to it. After a crash, the first commit deletes such files.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use crate::crash_points;
use crate::file_version::FileVersion;
use crate::log::{error, warn};
use crate::machine::DiskSpace;
use crate::private::{self, Access};
use flockwork_model::blob::{Blob, BlobId, BlobRef};

/// Smaller blobs stay in the database, where many share one sync.
pub(super) const MIN_FILE_BYTES: u64 = 256 << 10;
const DIRECTORY: &str = "blobs";

/// For so long, a check of a hash stands for an unchanged file. Only a failing disk can damage a file without a new version.
const CHECK_LIFETIME: Duration = Duration::from_secs(3_600);

/// The files of one store. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct BlobFiles {
    dir: Arc<Directory>,
    /// Freeing the blocks of a gigabyte takes long, so a thread of its own deletes files. `None` ends it.
    unused: mpsc::Sender<Option<BlobId>>,
}

#[derive(Debug)]
struct Directory {
    path: PathBuf,
    /// A file is deleted only under this lock.
    entries: Mutex<HashMap<BlobId, Entry>>,
    /// The bytes that are being staged.
    unwritten: AtomicU64,
}

#[derive(Debug, Default)]
struct Entry {
    is_durable: bool,
    is_committed: bool,
    pins: usize,
    /// The version whose hash was last found right, and when.
    checked: Option<(FileVersion, Instant)>,
}

/// Keeps a file that no commit refers to yet.
pub(super) struct Pin(BlobFiles, BlobId);

impl Drop for Pin {
    fn drop(&mut self) {
        self.0.update(self.1, |entry| entry.pins -= 1);
    }
}

/// Deletes the remaining unused files when it is dropped.
pub(super) struct Deleter(BlobFiles, Option<std::thread::JoinHandle<()>>);

impl Drop for Deleter {
    fn drop(&mut self) {
        let _ = self.0.unused.send(None);
        self.1.take().map(std::thread::JoinHandle::join);
    }
}

impl Directory {
    fn path_of(&self, id: BlobId) -> PathBuf {
        self.path.join(id.to_string())
    }

    fn delete(&self, id: BlobId) {
        crash_points::pass_step("blob-unused");
        // The blocks are freed when the file is closed, which is after the lock has ended.
        let _open = File::open(self.path_of(id));
        let entries = self.entries.lock();
        if !entries.contains_key(&id)
            && let Err(error) = fs::remove_file(self.path_of(id))
            && error.kind() != io::ErrorKind::NotFound
        {
            warn!(blob = %id, %error, "cannot delete a blob: the next start tries again");
        }
        crash_points::pass_step("blob-deleted");
    }
}

impl BlobFiles {
    /// Returns the blobs in a data directory, and deletes unfinished files.
    pub(super) fn open(data_dir: &Path) -> io::Result<(Self, Deleter, Vec<BlobRef>)> {
        let (path, mut found) = (data_dir.join(DIRECTORY), Vec::new());
        private::create_dir(&path, Access::Owner)?;
        sync_directory(data_dir).and_then(|()| sync_directory(&path))?;
        for entry in fs::read_dir(&path)? {
            let entry = entry?;
            if let Ok(id) = entry.file_name().to_string_lossy().parse() {
                found.push(BlobRef { id, size: entry.metadata()?.len() });
            } else if entry.path().extension().is_some_and(|extension| extension == "tmp") {
                fs::remove_file(entry.path())?;
            }
        }
        let entries =
            found.iter().map(|blob| (blob.id, Entry { is_durable: true, is_committed: true, ..Entry::default() }));
        let dir = Arc::new(Directory { path, entries: Mutex::new(entries.collect()), unwritten: AtomicU64::new(0) });
        let (unused, to_delete) = mpsc::channel();
        let files = Self { dir: Arc::clone(&dir), unused };
        let delete = move || to_delete.into_iter().map_while(|id| id).for_each(|id| dir.delete(id));
        let deleter = Deleter(files.clone(), Some(std::thread::Builder::new().name("blobs".to_owned()).spawn(delete)?));
        Ok((files, deleter, found))
    }

    fn update(&self, id: BlobId, change: impl FnOnce(&mut Entry)) {
        let mut entries = self.dir.entries.lock();
        let Some(entry) = entries.get_mut(&id) else { return };
        change(entry);
        if entry.pins == 0 && !entry.is_committed {
            entries.remove(&id);
            // After the store is closed, the next start deletes the file.
            let _ = self.unused.send(Some(id));
        }
    }

    pub(super) fn set_committed(&self, id: BlobId, is_committed: bool) {
        self.update(id, |entry| entry.is_committed = is_committed);
    }

    pub(super) fn has(&self, id: BlobId) -> bool {
        self.dir.entries.lock().get(&id).is_some_and(|entry| entry.is_durable)
    }

    /// Writes a blob like [`write`](Self::write), unless that would fill the disk.
    pub(super) fn stage(&self, blob: &Blob) -> io::Result<Pin> {
        let unwritten = self.dir.unwritten.fetch_add(blob.size(), Ordering::Relaxed) + blob.size();
        let has_space =
            self.has(blob.id()) || DiskSpace::at(self.dir.path.parent().unwrap_or(&self.dir.path)).room() >= unwritten;
        let written = if has_space { self.write(blob) } else { Err(io::ErrorKind::StorageFull.into()) };
        self.dir.unwritten.fetch_sub(blob.size(), Ordering::Relaxed);
        written
    }

    /// Makes the file of a blob durable. Blocks, unless the blob is staged.
    pub(super) fn write(&self, blob: &Blob) -> io::Result<Pin> {
        self.dir.entries.lock().entry(blob.id()).or_default().pins += 1;
        let pin = Pin(self.clone(), blob.id());
        if self.has(blob.id()) {
            return Ok(pin);
        }
        let temporary = self.dir.path.join(format!("{:016x}.tmp", rand::random::<u64>()));
        self.write_through(&temporary, blob).inspect_err(|_| _ = fs::remove_file(&temporary))?;
        self.update(blob.id(), |entry| entry.is_durable = true);
        crash_points::pass_step("blob-named");
        Ok(pin)
    }

    fn write_through(&self, temporary: &Path, blob: &Blob) -> io::Result<()> {
        let mut file = private::file_options().write(true).create_new(true).open(temporary)?;
        crash_points::pass_step("blob-created");
        file.write_all(blob.bytes())?;
        file.sync_data()?;
        crash_points::pass_step("blob-synced");
        fs::rename(temporary, self.dir.path_of(blob.id()))?;
        sync_directory(&self.dir.path)
    }

    /// Reads up to `length` bytes. Blocks.
    pub(super) fn read(&self, id: BlobId, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut file = File::open(self.dir.path_of(id))?;
        let mut bytes = Vec::with_capacity(length.min(file.metadata()?.len()) as usize);
        file.seek(SeekFrom::Start(offset))?;
        file.take(length).read_to_end(&mut bytes).map(|_| bytes)
    }

    /// Reads a whole blob, and checks its hash. Blocks.
    pub(super) fn read_checked(&self, id: BlobId, max_bytes: u64) -> io::Result<Blob> {
        let version = self.version_of(id).filter(|version| version.is_settled_at(SystemTime::now()));
        let found = Blob::new(self.read(id, 0, max_bytes)?);
        if found.id() != id {
            return Err(io::Error::other("its hash is wrong"));
        }
        self.update(id, |entry| entry.checked = version.map(|version| (version, Instant::now())));
        Ok(found)
    }

    /// Whether the hash of a committed blob was right a short time ago, and its file has not changed since. Blocks.
    pub(super) fn was_checked(&self, blob: BlobRef) -> bool {
        let is_stored = |entry: &&Entry| entry.is_durable && entry.is_committed;
        let checked = self.dir.entries.lock().get(&blob.id).filter(is_stored).and_then(|entry| entry.checked);
        checked.is_some_and(|(version, at)| {
            at.elapsed() < CHECK_LIFETIME
                && version.stamp().size() == blob.size
                && self.version_of(blob.id) == Some(version)
        })
    }

    fn version_of(&self, id: BlobId) -> Option<FileVersion> {
        Some(FileVersion::of(&self.dir.path_of(id).metadata().ok()?))
    }

    /// Lets the next write replace the file. Returns `false` if the blob was deleted meanwhile.
    pub(super) fn mark_damaged(&self, id: BlobId, reason: &io::Error) -> bool {
        let mut was_durable = false;
        self.update(id, |entry| was_durable = std::mem::take(&mut entry.is_durable));
        if was_durable {
            error!(blob = %id, %reason, "a stored blob is damaged and is fetched again from another node");
        }
        was_durable
    }
}

fn sync_directory(path: &Path) -> io::Result<()> {
    match File::open(path).and_then(|directory| directory.sync_all()) {
        // Some file systems cannot sync directories.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}
