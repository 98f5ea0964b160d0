//! Finds the write errors that a file system reports late, and makes written files survive a power failure.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::IntoRawFd;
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
    if !needs_file_systems {
        for path in paths.iter().filter(|path| path.symlink_metadata().is_ok_and(|found| found.is_file())) {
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
    Ok(())
}
