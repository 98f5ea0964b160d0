//! Finds the write errors that a file system reports late, and makes written files survive a power failure.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, IntoRawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// For more files, one sync of their file system is faster. It also waits for the data of other programs.
const MAX_SINGLE_SYNCS: usize = 64;

/// Closes a file that was written. Dropping a file ignores the error.
///
/// # Errors
/// The content is incomplete. NFS reports a full quota only here.
pub fn close(file: File) -> io::Result<()> {
    #[expect(unsafe_code, reason = "the standard library has no close that returns its error")]
    // SAFETY: the descriptor has no other owner, and Linux releases it also if the call fails.
    let result = unsafe { libc::close(file.into_raw_fd()) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Syncs an open file. Does nothing for a pipe, a terminal, or a file system without syncs. Blocks.
///
/// # Errors
/// The disk has not taken the content.
pub fn sync(file: &File) -> io::Result<()> {
    match file.sync_all() {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EROFS | libc::ENOTSUP)) => Ok(()),
        synced => synced,
    }
}

/// Syncs closed files, and the directories in their paths. A file that has gone meanwhile is no error. Blocks.
///
/// # Errors
/// The disk has not taken the content.
pub fn sync_paths(paths: &[PathBuf]) -> io::Result<()> {
    let paths: Vec<PathBuf> = paths.iter().map(|path| Path::new(".").join(path)).collect();
    let mut needs_file_systems = paths.len() > MAX_SINGLE_SYNCS;
    let files = || paths.iter().filter(|path| path.symlink_metadata().is_ok_and(|found| found.is_file()));
    if !needs_file_systems {
        for path in files() {
            match File::open(path) {
                Ok(file) => sync(&file)?,
                // The mode of a file can forbid reading.
                Err(_) => needs_file_systems = true,
            }
        }
    }
    let depth = if needs_file_systems { 1 } else { usize::MAX };
    let dirs: BTreeSet<&Path> = paths.iter().flat_map(|path| path.ancestors().skip(1).take(depth)).collect();
    let mut synced_devices = BTreeSet::new();
    for dir in dirs.into_iter().flat_map(File::open) {
        if !needs_file_systems {
            sync(&dir)?;
        } else if synced_devices.insert(dir.metadata()?.dev()) {
            rustix::fs::syncfs(&dir)?;
        }
    }
    if needs_file_systems && !syncfs_reports_errors(&rustix::system::uname().release().to_string_lossy()) {
        files().flat_map(File::open).try_for_each(|file| check_writeback(&file))?;
    }
    Ok(())
}

/// Before Linux 5.8, `syncfs` succeeds although a write has failed.
fn syncfs_reports_errors(release: &str) -> bool {
    release.split('.').map_while(|number| number.parse::<u32>().ok()).ge([5, 8])
}

/// Returns the error of an earlier write to the disk. Unlike [`sync`], this does not flush the cache of the disk again.
fn check_writeback(file: &File) -> io::Result<()> {
    #[expect(unsafe_code, reason = "neither the standard library nor rustix has this call")]
    // SAFETY: the call takes only numbers.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WAIT_AFTER) };
    if result == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    if error.kind() == io::ErrorKind::Unsupported { sync(file) } else { Err(error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_checked_singly_before_linux_5_8() {
        let releases = ["4.18.0-553.el8", "5.4.0-42-generic", "unknown", "5.8.0", "5.15.0", "6.1.0"];
        assert_eq!(releases.map(syncfs_reports_errors), [false, false, false, true, true, true]);
        check_writeback(&tempfile::tempfile().unwrap()).unwrap();
    }
}
