//! `DiskReserve` keeps disk space for the database, so that a node still works while a job fills its disk.
//!
//! - The space lies behind the ends of the database and of its log (`FALLOC_FL_KEEP_SIZE`, see fallocate(2)). SQLite does
//!   not notice it, and no job can take it. A job could take the space of a spare file as soon as the node deletes that.
//! - The node needs little space then, because it refuses new files and the jobs of other people on a nearly full disk.
//! - Some file systems cannot reserve space, such as ZFS. There, a full disk makes the node read-only.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::log::{debug, warn};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs, statvfs};

use super::database::DATABASE_FILE;

/// The reserved space of each file is at most the size of the disk divided by this number.
const RESERVED_SHARE: u64 = 20;
/// The space for the jobs of administrators, while users with the role `submit` fill the disk.
pub(super) const LARGE_RESERVE_BYTES: u64 = 32 << 20;
/// The space for the records that reading and removing jobs write.
pub(super) const SMALL_RESERVE_BYTES: u64 = 4 << 20;

/// Whether the database in `data_dir` can grow by less than half of the small reserve.
pub fn is_reserve_low(data_dir: &Path) -> bool {
    let free = statvfs(data_dir).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
    let mut files = files_of(&data_dir.join(DATABASE_FILE)).into_iter().filter_map(|path| path.metadata().ok());
    files.any(|file| free + (file.blocks() * 512).saturating_sub(file.len()) < SMALL_RESERVE_BYTES / 2)
}

fn files_of(database: &Path) -> [PathBuf; 2] {
    [database.to_owned(), database.with_extension("db-wal")]
}

/// The reserved space of one database.
///
/// Drop it only after the database is closed. Closing any descriptor of a file ends the locks of SQLite on that file.
pub(super) struct DiskReserve {
    database: PathBuf,
    /// The database and its log. Empty before [`begin`](Self::begin).
    files: Vec<File>,
    bytes_per_file: u64,
}

impl DiskReserve {
    /// Reserves nothing yet.
    pub(super) fn of(database: &Path) -> Self {
        Self { database: database.to_owned(), files: Vec::new(), bytes_per_file: 0 }
    }

    /// Reserves space of this size from now on.
    pub(super) fn begin(&mut self, bytes_per_file: u64) {
        self.bytes_per_file = bytes_per_file;
        if !self.files.is_empty() {
            return self.renew();
        }
        for path in files_of(&self.database) {
            match File::options().write(true).open(&path) {
                Ok(file) => self.files.push(file),
                Err(error) => warn!(path = %path.display(), %error, "cannot reserve disk space"),
            }
        }
        self.renew();
    }

    /// Replaces the space that the files have used or returned.
    pub(super) fn renew(&self) {
        for file in &self.files {
            let (Ok(disk), Ok(found)) = (fstatvfs(file), file.metadata()) else { continue };
            let bytes = (disk.f_blocks.saturating_mul(disk.f_frsize) / RESERVED_SHARE).min(self.bytes_per_file);
            if let Err(error) = fallocate(file, FallocateFlags::KEEP_SIZE, found.len(), bytes) {
                debug!(%error, "cannot reserve disk space for the database");
            }
        }
    }
}
