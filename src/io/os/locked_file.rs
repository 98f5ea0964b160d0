//! Holds the exclusive lock of a file, and ends it at a known moment.
//!
//! Closing a file is not enough for that. A process that another thread is starting has a copy of each open file, and
//! the lock lasts until the last copy is closed.

use std::fs::{File, TryLockError};
use std::io;
use std::ops::{Deref, DerefMut};

/// An open file that is locked until this value is dropped, or the process ends.
#[derive(Debug)]
pub struct LockedFile(File);

impl LockedFile {
    /// Locks `file`. Blocks while somebody else has a lock.
    ///
    /// # Errors
    /// The file system has no locks.
    pub fn lock(file: File) -> io::Result<Self> {
        file.lock().map(|()| Self(file))
    }

    /// Locks `file` without waiting.
    ///
    /// # Errors
    /// Somebody else has a lock, or the file system has no locks.
    pub fn try_lock(file: File) -> Result<Self, TryLockError> {
        file.try_lock().map(|()| Self(file))
    }
}

impl Deref for LockedFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl DerefMut for LockedFile {
    fn deref_mut(&mut self) -> &mut File {
        &mut self.0
    }
}

impl Drop for LockedFile {
    fn drop(&mut self) {
        // If unlocking fails, the lock ends when the last copy of the file is closed.
        let _ = self.0.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_ends_while_a_copy_of_the_file_is_open() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let locked = LockedFile::lock(file.reopen().unwrap()).unwrap();
        let _copy_of_a_child = locked.try_clone().unwrap();
        assert!(matches!(LockedFile::try_lock(file.reopen().unwrap()), Err(TryLockError::WouldBlock)));
        drop(locked);
        assert!(LockedFile::try_lock(file.reopen().unwrap()).is_ok());
    }
}
