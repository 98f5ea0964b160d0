//! `ReadLease` finds out whether any process has a file open for writing, also in a container or through a memory map.
//!
//! While a lease is held, a process that opens the file for writing waits, for at most 45 seconds.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// Chooses the signal that announces a waiting writer. It has this number on x86 and ARM.
const F_SETSIG: libc::c_int = 10;

/// A lease of Linux on a file that is open for reading. It ends when it is dropped.
#[derive(Debug)]
pub struct ReadLease<'a>(&'a File);

impl<'a> ReadLease<'a> {
    /// Returns `None` if the file is open for writing.
    ///
    /// # Errors
    /// The file belongs to another user, or its file system has no leases.
    pub fn take(file: &'a File) -> io::Result<Option<Self>> {
        // The usual signal would end this process, and this one is ignored.
        control(file, F_SETSIG, libc::SIGURG)?;
        match control(file, libc::F_SETLEASE, libc::F_RDLCK) {
            Ok(()) => Ok(Some(Self(file))),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Drop for ReadLease<'_> {
    fn drop(&mut self) {
        // This fails only if the kernel has ended the lease already.
        let _ = control(self.0, libc::F_SETLEASE, libc::F_UNLCK);
    }
}

#[expect(unsafe_code, reason = "rustix has no leases")]
fn control(file: &File, command: libc::c_int, argument: libc::c_int) -> io::Result<()> {
    // SAFETY: the descriptor is open, and both commands take an integer.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
    if result == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
