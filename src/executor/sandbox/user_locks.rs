//! Keeps the nodes of one machine from giving the same isolated user to two attempts.
//!
//! - Locks are needed only in containers with few user ids. Elsewhere, nodes choose among millions of users at random.
//! - A lock ends with its node, but the work directory of the attempt stays until that node starts again. So the lock file
//!   names the directory, and the user is taken as long as the directory exists.

use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::launch::account::is_one_of_few_users;
use flockwork_io::private::{self, Access};

/// The directory with a lock file for each user.
pub(crate) const DIR: &str = "/run/flockwork-users";

/// Reserves an isolated user for the attempt with the directory `home`, until the returned file is closed and `home` is
/// removed. Returns no file if the user needs no lock. Blocks.
///
/// # Errors
/// Another attempt has the user, or the lock file cannot be written.
pub(crate) fn lock(uid: u32, home: &Path) -> Result<Option<File>, TryLockError> {
    // A node that does not run as root isolates only containers, and cannot write to `DIR`.
    let is_needed = is_one_of_few_users(uid) && rustix::process::geteuid().is_root();
    is_needed.then(|| lock_in(Path::new(DIR), uid, home)).transpose()
}

fn lock_in(dir: &Path, uid: u32, home: &Path) -> Result<File, TryLockError> {
    private::create_dir(dir, Access::Owner).map_err(TryLockError::Error)?;
    let opened = File::options().read(true).write(true).create(true).truncate(false).open(dir.join(uid.to_string()));
    let mut file = opened.map_err(TryLockError::Error)?;
    file.try_lock()?;
    let mut earlier_home = Vec::new();
    file.read_to_end(&mut earlier_home).map_err(TryLockError::Error)?;
    if Path::new(&OsString::from_vec(earlier_home)).exists() {
        return Err(TryLockError::WouldBlock);
    }
    file.set_len(0).and_then(|()| file.write_all_at(home.as_os_str().as_bytes(), 0)).map_err(TryLockError::Error)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_taken_while_it_is_locked_or_its_directory_exists() {
        let (locks, home) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let is_taken = || matches!(lock_in(locks.path(), 7, Path::new("/missing")), Err(TryLockError::WouldBlock));
        let lock = lock_in(locks.path(), 7, home.path()).unwrap();
        assert!(is_taken());
        lock.unlock().unwrap();
        assert!(is_taken(), "the node has crashed");
        home.close().unwrap();
        // A process that another test is starting can still have a copy of a lock.
        while is_taken() {
            std::thread::yield_now();
        }
    }

    #[test]
    fn user_is_not_used_without_a_lock() {
        assert!(matches!(lock_in(Path::new("/proc/missing"), 7, Path::new("/")), Err(TryLockError::Error(_))));
    }
}
