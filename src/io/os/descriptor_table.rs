//! Gives a thread a table of descriptors of its own, which the child processes of other threads do not inherit.
#![expect(unsafe_code, reason = "neither the standard library nor rustix has `close_range`")]

use std::io;

/// Copies the descriptors below `end` to a new table. Returns `false` if a seccomp filter forbids that.
///
/// # Errors
/// The new table still has all descriptors, because they cannot be listed.
///
/// # Safety
/// Afterwards, this thread may use only the copied descriptors and those that it opens. It may pass none to other threads.
pub unsafe fn unshare_below(end: u32) -> io::Result<bool> {
    // SAFETY: the calls take only numbers, and other threads keep their descriptors.
    unsafe {
        if libc::syscall(libc::SYS_close_range, end, u32::MAX, libc::CLOSE_RANGE_UNSHARE) == 0 {
            return Ok(true);
        }
        // Linux before 5.9 needs this call, which most containers forbid.
        if libc::unshare(libc::CLONE_FILES) != 0 {
            return Ok(false);
        }
    }
    let mut open: Vec<u32> = Vec::new();
    for entry in std::fs::read_dir("/proc/thread-self/fd")? {
        open.extend(entry?.file_name().to_string_lossy().parse::<u32>());
    }
    for descriptor in open.into_iter().filter(|descriptor| *descriptor >= end) {
        // SAFETY: only this thread has the table. The descriptor of the listing is closed already, so that call fails.
        unsafe { libc::close(descriptor.cast_signed()) };
    }
    Ok(true)
}
