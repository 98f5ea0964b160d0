//! `HashIndex` remembers the ids of the files and packs of an input, so that the next command reads only those that have changed.
//!
//! - [`FileVersion`](flockwork_io::file_version::FileVersion) says whether a file has changed. The index trusts a version only if each further write changes it.
//! - The index also knows the pieces that were last sent for each path. They are the base for patches.
//! - Each input has a file in the state directory. A missing or damaged one only costs time, so it is never synced.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use flockwork_io::file_version::{has_writer, is_in_memory};
use flockwork_io::{directory_id, private};
use flockwork_model::encoding;
use flockwork_model::file::FileRef;
use flockwork_model::spec::FileSystemKind;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::scan::Listing;
use super::sources::{LocalFile, Packed, Source};
use super::written::{Notes, real_path};

/// An input with fewer bytes and files is read faster than its index.
const MIN_BYTES: u64 = 1 << 20;
const MIN_FILES: usize = 100;

/// One in so many new indexes deletes those that no command has used for [`MAX_IDLE_TIME`].
const CLEAN_UP_RATIO: u32 = 256;
const MAX_IDLE_TIME: Duration = Duration::from_secs(30 * 24 * 3_600);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Entry {
    /// A hash over the names and versions of the files. `None` if they can change without a new version.
    versions: Option<String>,
    pieces: Vec<FileRef>,
    packed: Packed,
    /// The pieces of the last upload. After a dry run, they can differ from `pieces`.
    sent: Vec<FileRef>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Device {
    Disk,
    Memory,
    Network,
}

#[derive(Debug)]
pub(super) struct HashIndex {
    file: PathBuf,
    /// By the name of the first file of each source.
    saved: BTreeMap<String, Entry>,
    /// The entries for today's files.
    used: Mutex<BTreeMap<String, Entry>>,
    devices: Mutex<BTreeMap<u64, Device>>,
}

impl HashIndex {
    /// Returns `None` for a small input, and without a state directory.
    pub(super) fn of(listing: &Listing) -> Option<Self> {
        let bytes: u64 = listing.index.files.values().map(|file| file.size).sum();
        if listing.rules.is_none() && listing.index.files.len() < MIN_FILES && bytes < MIN_BYTES {
            return None;
        }
        let file = Notes::of(&real_path(listing.first_path.as_ref()?)?)?.file("index").ok()?;
        let saved = encoding::read_untrusted(&fs::read(&file).unwrap_or_default()).unwrap_or_default();
        Some(Self { file, saved, used: Mutex::default(), devices: Mutex::default() })
    }

    /// Returns the pieces of a source and the files in it. Calls `read` for them unless its files are unchanged.
    pub(super) fn get_or_read(
        &self,
        source: &Source<'_>,
        read: impl FnOnce() -> io::Result<(Vec<FileRef>, Packed)>,
    ) -> io::Result<(Vec<FileRef>, Packed)> {
        let Some((name, _)) = source.files().first() else { return read() };
        let files = || source.files().iter().map(|(_, file)| *file);
        let versions = Some(versions_of(source));
        let entry = match self.saved.get(*name) {
            Some(saved) if saved.versions == versions && files().all(|file| self.is_current(file)) => saved.clone(),
            saved => {
                let was_quiet = files().all(|file| self.shows_next_write(file));
                let (pieces, packed) = read()?;
                let is_trusted = was_quiet && !files().any(LocalFile::has_changed);
                let sent = saved.map(|saved| saved.sent.clone()).unwrap_or_default();
                Entry { versions: if is_trusted { versions } else { None }, pieces, packed, sent }
            }
        };
        let found = (entry.pieces.clone(), entry.packed.clone());
        self.used.lock().insert((*name).clone(), entry);
        Ok(found)
    }

    /// NFS answers `stat` from a cache for up to a minute, and asks its server only when a file is opened.
    fn is_current(&self, file: &LocalFile) -> bool {
        let opened = || File::open(&file.path).and_then(|opened| opened.metadata());
        self.device_of(file) == Device::Disk || opened().is_ok_and(|found| file.is_as_listed(&found))
    }

    fn shows_next_write(&self, file: &LocalFile) -> bool {
        if file.is_pipe || !file.entry.version.is_settled_at(SystemTime::now()) {
            return false;
        }
        match self.device_of(file) {
            Device::Disk => !has_writer(&file.path),
            Device::Memory => false,
            Device::Network => true,
        }
    }

    fn device_of(&self, file: &LocalFile) -> Device {
        *self.devices.lock().entry(file.device).or_insert_with(|| {
            if File::open(&file.path).is_ok_and(is_in_memory) {
                Device::Memory
            } else if directory_id::file_system_of(&file.path).is_ok_and(|kind| kind == FileSystemKind::Local) {
                Device::Disk
            } else {
                Device::Network
            }
        })
    }

    /// The pieces that were last sent in the place of this source.
    pub(super) fn sent(&self, source: &Source<'_>) -> Option<&[FileRef]> {
        Some(&self.saved.get(source.files().first()?.0)?.sent)
    }

    /// The file whose lock a command holds while it uploads the input.
    pub(super) fn upload_lock(&self) -> PathBuf {
        self.file.with_extension("upload")
    }

    /// The file whose lock a command holds while it reads the whole input. `None` if an earlier command has.
    pub(super) fn first_read_lock(&self) -> Option<PathBuf> {
        self.saved.is_empty().then(|| self.file.with_extension("reading"))
    }

    pub(super) fn save(self, is_sent: bool) -> io::Result<()> {
        let mut used = self.used.into_inner();
        if is_sent {
            used.values_mut().for_each(|entry| entry.sent.clone_from(&entry.pieces));
        }
        if used == self.saved {
            return Ok(());
        }
        if self.saved.is_empty() && rand::random_ratio(1, CLEAN_UP_RATIO) {
            delete_idle_beside(&self.file);
        }
        let next = self.file.with_extension(format!("{:016x}.index", rand::random::<u64>()));
        let bytes = encoding::to_vec(&used).map_err(io::Error::other)?;
        let written = private::file_options().create_new(true).write(true).open(&next)?.write_all(&bytes);
        written.and_then(|()| fs::rename(&next, &self.file)).inspect_err(|_| _ = fs::remove_file(&next))
    }
}

fn versions_of(source: &Source<'_>) -> String {
    let mut bytes = vec![u8::from(matches!(source, Source::Pack(..)))];
    for (name, file) in source.files() {
        bytes.extend(name.as_bytes());
        bytes.push(0);
        bytes.extend(file.device.to_le_bytes());
        bytes.extend(file.entry.version.bytes().as_flattened());
    }
    blake3::hash(&bytes).to_hex()[..32].to_owned()
}

fn delete_idle_beside(index: &Path) {
    let is_old =
        |time: io::Result<SystemTime>| time.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > MAX_IDLE_TIME));
    for path in index.with_file_name("").read_dir().into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.extension() == index.extension()
            && path.metadata().is_ok_and(|found| is_old(found.accessed()) && is_old(found.modified()))
        {
            for file in [path.with_extension("upload"), path.with_extension("reading"), path] {
                let _ = fs::remove_file(file);
            }
        }
    }
}
