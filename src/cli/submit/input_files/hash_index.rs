//! `HashIndex` remembers the ids of the files and packs of a directory, so that `--sync` reads only those that have changed.
//!
//! As in the index of Git, a file counts as unchanged while its inode, size, mtime and ctime are. A file that was written
//! just before it was listed is not remembered, because a further write could get the same times.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flockwork_io::private;
use flockwork_model::file::FileRef;
use parking_lot::Mutex;

use super::sources::{Packed, Source};

/// The age from which a further write gives a file another ctime, and the same for times in whole seconds.
const SETTLED_AGE: Duration = Duration::from_millis(50);
const COARSE_SETTLED_AGE: Duration = Duration::from_secs(3);

const EXFAT_TICK_NANOS: u32 = 10_000_000;

/// Differs for each version of each file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileVersion {
    device: u64,
    inode: u64,
    size: u64,
    modified: Duration,
    changed: Duration,
}

impl FileVersion {
    pub(crate) fn of(file: &Metadata) -> Self {
        let time = |seconds: i64, nanos: i64| Duration::new(seconds.cast_unsigned(), nanos as u32);
        Self {
            device: file.dev(),
            inode: file.ino(),
            size: file.len(),
            modified: time(file.mtime(), file.mtime_nsec()),
            changed: time(file.ctime(), file.ctime_nsec()),
        }
    }

    pub(super) fn bytes(self) -> [[u8; 16]; 5] {
        let Self { device, inode, size, modified, changed } = self;
        [device.into(), inode.into(), size.into(), modified.as_nanos(), changed.as_nanos()].map(u128::to_le_bytes)
    }

    pub(super) fn is_settled_at(self, now: Duration) -> bool {
        // sshfs and exFAT report their coarse mtime as the ctime, so `cp -p` can give another content the same times.
        let lacks_ctime = self.changed == self.modified && self.changed.subsec_nanos().is_multiple_of(EXFAT_TICK_NANOS);
        let age = if self.changed.subsec_nanos() == 0 { COARSE_SETTLED_AGE } else { SETTLED_AGE };
        !lacks_ctime && now.saturating_sub(self.changed) >= age
    }
}

/// The pieces of each source and the files in it, by a hash over the versions of these files.
type Entries = BTreeMap<String, (Vec<FileRef>, Packed)>;

#[derive(Debug)]
pub(super) struct HashIndex {
    file: PathBuf,
    /// The time since 1970 before the directory was listed.
    opened_at: Duration,
    saved: Entries,
    /// The entries for today's files.
    used: Mutex<Entries>,
}

impl HashIndex {
    /// A missing or damaged file is an empty index.
    pub(super) fn open(file: PathBuf) -> Self {
        let saved = serde_json::from_slice(&fs::read(&file).unwrap_or_default()).unwrap_or_default();
        let opened_at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_without_a_true_ctime_is_never_trusted() {
        let is_trusted = |modified: Duration, changed: Duration| {
            FileVersion { device: 1, inode: 1, size: 9, modified, changed }.is_settled_at(Duration::from_secs(9_000))
        };
        let second = Duration::from_secs(1_000);
        let fine = second + Duration::from_nanos(123_456_789);
        assert!(is_trusted(second, fine) && is_trusted(fine, fine));
        assert!(!is_trusted(second, second), "sshfs");
        assert!(!is_trusted(second + Duration::from_millis(10), second + Duration::from_millis(10)), "exFAT");
    }
}
