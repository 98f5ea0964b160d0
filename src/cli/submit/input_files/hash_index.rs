//! `HashIndex` remembers the ids of the files and packs of a directory, so that `--sync` reads only those that have changed.
//!
//! As in the index of Git, a file counts as unchanged while its inode, size, mtime and ctime are. A file that was written
//! just before it was listed is not remembered, because a further write could get the same times.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::SystemTime;

use flockwork_io::private;
use flockwork_model::file::FileRef;
use parking_lot::Mutex;

use super::sources::{Packed, Source};

/// The pieces of each source and the files in it, by a hash over the versions of these files.
type Entries = BTreeMap<String, (Vec<FileRef>, Packed)>;

#[derive(Debug)]
pub(super) struct HashIndex {
    file: PathBuf,
    /// The time before the directory was listed.
    opened_at: SystemTime,
    saved: Entries,
    /// The entries for today's files.
    used: Mutex<Entries>,
}

impl HashIndex {
    /// A missing or damaged file is an empty index.
    pub(super) fn open(file: PathBuf) -> Self {
        let saved = serde_json::from_slice(&fs::read(&file).unwrap_or_default()).unwrap_or_default();
        let opened_at = SystemTime::now();
        Self { file, opened_at, saved, used: Mutex::default() }
    }

    pub(super) fn get(&self, source: &Source<'_>) -> Option<(Vec<FileRef>, Packed)> {
        let (key, entry) = self.saved.get_key_value(&self.key_of(source)?)?;
        self.used.lock().insert(key.clone(), entry.clone());
        Some(entry.clone())
    }

    /// Call this after the source was read.
    pub(super) fn add(&self, source: &Source<'_>, pieces: &[FileRef], packed: &Packed) {
        if let Some(key) = self.key_of(source).filter(|_| !source.files().iter().any(|(_, file)| file.has_changed())) {
            self.used.lock().insert(key, (pieces.to_vec(), packed.clone()));
        }
    }

    fn key_of(&self, source: &Source<'_>) -> Option<String> {
        let mut bytes = vec![u8::from(matches!(source, Source::Pack(..)))];
        for (_, file) in source.files() {
            bytes.extend(file.path.as_os_str().as_bytes());
            bytes.push(0);
            bytes.extend(file.version.bytes().as_flattened());
        }
        let is_settled = source.files().iter().all(|(_, file)| file.version.is_settled_at(self.opened_at));
        is_settled.then(|| blake3::hash(&bytes).to_hex()[..32].to_owned())
    }

    /// The file whose lock a command holds while it uploads the directory.
    pub(super) fn upload_lock(&self) -> PathBuf {
        self.file.with_extension("upload")
    }

    pub(super) fn save(&self) -> io::Result<()> {
        let used = self.used.lock();
        if *used == self.saved { Ok(()) } else { private::replace(&self.file, &serde_json::to_vec(&*used)?) }
    }
}
