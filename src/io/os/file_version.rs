//! `FileVersion` tells clients and nodes whether a file has changed, without reading it.
//!
//! As in the index of Git, a file is unchanged while its inode, size, mtime and ctime are. That has these exceptions:
//!
//! - The clock of a file system ticks, so a second write can get the times of the first. Remember a version only if it
//!   [is settled](FileVersion::is_settled_at) before you read the file.
//! - sshfs and exFAT have no ctime. Their versions are never settled.
//! - In a tmpfs, a write through a memory map changes no time. See [`is_in_memory`].
//! - On a disk, only the first such write to a page does, until the page is written back. See [`has_writer`].
//!
//! To compare two states of a file, use [`Entry`](crate::index::Entry).
//!
//! Both types are stored in work directories, and pass from one release of a node to the next.

use std::fs::Metadata;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{Mode, OFlags, Stat};
use serde::{Deserialize, Serialize};

/// The time after which a further change gives a file other times.
pub const STAMP_TICK: Duration = Duration::from_millis(20);

/// What times in whole seconds add to [`STAMP_TICK`]. FAT counts in steps of two seconds.
const COARSE_TICK: Duration = Duration::from_secs(2);

const EXFAT_TICK_NANOS: i64 = 10_000_000;
const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// The inode, size and mtime of a file. A new owner or hard link leaves them as they are, but so can `cp -p`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stamp(u64, u64, i64, i64);

impl Stamp {
    pub fn of(file: &Metadata) -> Self {
        Self(file.ino(), file.len(), file.mtime(), file.mtime_nsec())
    }

    /// Stands for a file of which only the inode is known.
    pub fn of_inode(inode: u64) -> Self {
        Self(inode, 0, 0, 0)
    }

    /// The stamp after the mtime was set to this time since 1970.
    #[must_use]
    pub fn modified_at(self, time: Duration) -> Self {
        Self(self.0, self.1, time.as_secs().cast_signed(), time.subsec_nanos().into())
    }

    pub fn inode(&self) -> u64 {
        self.0
    }

    pub fn size(&self) -> u64 {
        self.1
    }

    /// The mtime, in nanoseconds since 1970.
    pub fn modified(&self) -> i64 {
        self.2.saturating_mul(NANOS_PER_SECOND).saturating_add(self.3)
    }
}

/// A [`Stamp`] with the ctime, which no process can set back. Compare only versions of the same path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileVersion(Stamp, i64, i64);

impl FileVersion {
    pub fn of(file: &Metadata) -> Self {
        Self(Stamp::of(file), file.ctime(), file.ctime_nsec())
    }

    /// For `statat`, which finds a file quicker than a whole path does.
    pub fn of_stat(file: &Stat) -> Self {
        let stamp = Stamp(file.st_ino, file.st_size.cast_unsigned(), file.st_mtime, file.st_mtime_nsec.cast_signed());
        Self(stamp, file.st_ctime, file.st_ctime_nsec.cast_signed())
    }

    /// Stands for the version of a file that nobody has changed since the clock of its file system showed these
    /// nanoseconds since 1970. Compare it only by [`is_unchanged_since`](Self::is_unchanged_since).
    pub fn as_of(stamp: Stamp, clock: i64) -> Self {
        Self(stamp, clock.div_euclid(NANOS_PER_SECOND), clock.rem_euclid(NANOS_PER_SECOND))
    }

    pub fn is_unchanged_since(self, earlier: Self) -> bool {
        self.0 == earlier.0 && (self.1, self.2) <= (earlier.1, earlier.2)
    }

    pub fn stamp(self) -> Stamp {
        self.0
    }

    /// The ctime, in nanoseconds since 1970.
    pub fn changed(self) -> i64 {
        self.1.saturating_mul(NANOS_PER_SECOND).saturating_add(self.2)
    }

    /// The input for a hash over versions.
    pub fn bytes(self) -> [[u8; 8]; 6] {
        let Self(Stamp(inode, size, modified, modified_nanos), changed, changed_nanos) = self;
        [inode.cast_signed(), size.cast_signed(), modified, modified_nanos, changed, changed_nanos]
            .map(i64::to_le_bytes)
    }

    /// Whether the ctime has fractions of a second.
    pub fn has_fine_times(self) -> bool {
        self.2 != 0
    }

    /// How long a further write can still get the same times.
    pub fn time_until_settled(self, now: SystemTime) -> Duration {
        let changed = Duration::new(self.1.max(0).cast_unsigned(), self.2 as u32);
        let tick = if self.has_fine_times() { STAMP_TICK } else { STAMP_TICK + COARSE_TICK };
        (changed + tick).saturating_sub(now.duration_since(UNIX_EPOCH).unwrap_or_default())
    }

    /// Whether each write after `now` gives the file another version.
    pub fn is_settled_at(self, now: SystemTime) -> bool {
        self.has_own_ctime() && self.time_until_settled(now).is_zero()
    }

    /// sshfs and exFAT report their coarse mtime as the ctime, so `cp -p` can give another content the same times.
    pub fn has_own_ctime(self) -> bool {
        let Self(Stamp(_, _, modified, modified_nanos), changed, changed_nanos) = self;
        (changed, changed_nanos) != (modified, modified_nanos) || changed_nanos % EXFAT_TICK_NANOS != 0
    }
}

/// Whether a file or directory is in a tmpfs. There, only the content tells whether a file has changed.
pub fn is_in_memory(file: impl AsFd) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|system| system.f_type == libc::TMPFS_MAGIC)
}

/// Whether a process has a file on a local disk open or mapped for writing. Only its owner and root can find that out.
pub fn has_writer(path: &Path) -> bool {
    /// The crate `libc` lacks this constant for glibc.
    const F_SETSIG: libc::c_int = 10;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let Ok(file) = rustix::fs::open(path, flags, Mode::empty()) else { return true };
    #[expect(unsafe_code, reason = "neither the standard library nor rustix has leases")]
    // SAFETY: the calls take only numbers, and the descriptor is open.
    let is_leased = unsafe {
        // The kernel refuses a read lease beside a writer. If one comes before the file is closed, the kernel sends a
        // signal. The usual SIGIO would end this process, and SIGURG is ignored.
        libc::fcntl(file.as_raw_fd(), F_SETSIG, libc::SIGURG) == 0
            && libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_RDLCK) == 0
    };
    !is_leased && std::io::Error::last_os_error().kind() == std::io::ErrorKind::WouldBlock
}

#[cfg(test)]
mod tests {
    use super::*;

    const FINE: (i64, i64) = (1_000, 123_456_789);

    fn is_settled(modified: (i64, i64), changed: (i64, i64), now_millis: u64) -> bool {
        let version = FileVersion(Stamp(1, 9, modified.0, modified.1), changed.0, changed.1);
        version.is_settled_at(UNIX_EPOCH + Duration::from_millis(now_millis))
    }

    #[test]
    fn version_without_a_true_ctime_is_never_trusted() {
        assert!(is_settled((1_000, 0), FINE, 9_000_000) && is_settled(FINE, FINE, 9_000_000));
        assert!(!is_settled((1_000, 0), (1_000, 0), 9_000_000), "sshfs");
        assert!(!is_settled((1_000, 10_000_000), (1_000, 10_000_000), 9_000_000), "exFAT");
    }

    #[test]
    fn version_settles_after_a_tick_of_its_clock() {
        assert!(!is_settled(FINE, FINE, 1_000_130) && is_settled(FINE, FINE, 1_000_150));
        assert!(!is_settled((5, 0), (1_000, 0), 1_002_000) && is_settled((5, 0), (1_000, 0), 1_002_020));
    }

    #[test]
    fn assumed_version_misses_no_later_change() {
        let stamp = Stamp(1, 9, 0, 0).modified_at(Duration::new(5, 6));
        let assumed = FileVersion::as_of(stamp, 7_000_000_008);
        let found = [(stamp, 7, 8), (stamp, 6, 9), (stamp, 7, 9), (stamp, 8, 0), (Stamp(1, 9, 5, 7), 7, 8)];
        let unchanged =
            found.map(|(stamp, seconds, nanos)| FileVersion(stamp, seconds, nanos).is_unchanged_since(assumed));
        assert_eq!(unchanged, [true, true, false, false, false]);
    }

    #[test]
    fn both_ways_to_look_at_a_file_give_one_version() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(9).and_then(|()| file.set_modified(UNIX_EPOCH + Duration::new(5, 6))).unwrap();
        assert_eq!(
            FileVersion::of_stat(&rustix::fs::fstat(&file).unwrap()),
            FileVersion::of(&file.metadata().unwrap())
        );
    }

    #[test]
    fn version_reads_the_form_that_older_nodes_have_saved() {
        let version: FileVersion = serde_json::from_str("[[1,9,5,6],7,8]").unwrap();
        assert_eq!(version, FileVersion(Stamp(1, 9, 5, 6), 7, 8));
    }
}
