//! `MappedMount` shows a directory to a job as if the job's user owned its files (an idmapped mount).
//!
//! Each isolated attempt has another OS user, and several run at once. With this mount, all of them share a directory like one
//! user does. On the disk the files belong to `nobody`. systemd does the same for services with `DynamicUser=`.
//!
//! This needs Linux 5.12, user namespaces, and a file system such as ext4, XFS or Btrfs.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};

use super::private_mounts::c_string;
use crate::launch::account::Identity;

/// The values of `MOUNT_ATTR_NOSUID`, `MOUNT_ATTR_NODEV` and `MOUNT_ATTR_IDMAP`.
const ATTRIBUTES: u64 = 0x2 | 0x4 | 0x10_0000;

/// The stack of the process that creates a user namespace. It only returns, or handles a signal.
const STACK_BYTES: usize = 64 << 10;

/// A directory, and the user to whom its files seem to belong.
#[derive(Debug, Clone)]
pub(crate) struct MappedMount {
    dir: CString,
    /// A user namespace that maps `nobody` to the user.
    mapping: Arc<File>,
}

impl MappedMount {
    /// Prepares the mount, and checks that the kernel allows it. Blocks.
    ///
    /// # Errors
    /// The kernel or the file system of `dir` has no such mounts.
    pub(crate) fn prepare(dir: &Path, user: Identity) -> io::Result<Self> {
        let mount = Self { dir: c_string(dir)?, mapping: Arc::new(user_namespace(Identity::NOBODY, user)?) };
        mount.open()?;
        Ok(mount)
    }

    /// Creates the mount, which has no place yet. Async-signal-safe.
    pub(super) fn open(&self) -> Result<OwnedFd, Errno> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let mount = open_tree(rustix::fs::CWD, self.dir.as_c_str(), flags)?;
        // The fields of `struct mount_attr`: attributes to set and to clear, propagation, user namespace.
        let change: [u64; 4] = [ATTRIBUTES, 0, 0, self.mapping.as_raw_fd().unsigned_abs().into()];
        #[expect(unsafe_code, reason = "rustix lacks `mount_setattr`")]
        // SAFETY: the kernel only reads the empty path and `change`, whose size is passed.
        let outcome = unsafe {
            let (path, size) = (c"".as_ptr(), size_of_val(&change));
            libc::syscall(libc::SYS_mount_setattr, mount.as_raw_fd(), path, libc::AT_EMPTY_PATH, change.as_ptr(), size)
        };
        if outcome == 0 {
            return Ok(mount);
        }
        Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::INVAL))
    }
}

/// Opens a new user namespace that maps the ids of `on_disk` to those of `shown`.
///
/// Only a process can create a namespace. This one ends at once, and keeps its namespace until it is reaped. It sends no signal
/// at its end, so other waits for children do not see it.
fn user_namespace(on_disk: Identity, shown: Identity) -> io::Result<File> {
    extern "C" fn end(_: *mut libc::c_void) -> libc::c_int {
        0
    }
    let mut stack = vec![0_u128; STACK_BYTES / size_of::<u128>()];
    let flags = libc::CLONE_NEWUSER | libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_FILES;
    #[expect(unsafe_code, reason = "neither the standard library nor rustix has `clone`")]
    // SAFETY: the process uses only its own, aligned stack. This thread waits until the process has ended.
    let process = unsafe { libc::clone(end, stack.as_mut_ptr_range().end.cast(), flags, std::ptr::null_mut()) };
    if process < 0 {
        return Err(io::Error::last_os_error());
    }
    let map = |file, from, to| fs::write(format!("/proc/{process}/{file}"), format!("{from} {to} 1\n"));
    let mapped = map("uid_map", on_disk.uid, shown.uid).and_then(|()| map("gid_map", on_disk.gid, shown.gid));
    let namespace = mapped.and_then(|()| File::open(format!("/proc/{process}/ns/user")));
    #[expect(unsafe_code, reason = "rustix lacks the flag `__WCLONE`")]
    // SAFETY: the call uses no memory of this process.
    let reap = || unsafe { libc::waitpid(process, std::ptr::null_mut(), libc::__WCLONE) };
    while reap() < 0 && io::Error::last_os_error().kind() == io::ErrorKind::Interrupted {}
    namespace
}
