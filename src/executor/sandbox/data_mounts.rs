//! Mounts the shared data of a job read-only, so that not even root changes it by mistake.

use std::ffi::CString;
use std::io;
use std::path::PathBuf;

use rustix::fs::StatVfsMountFlags;
use rustix::mount::{MountFlags, mount_bind, mount_remount};

use super::private_mounts::{c_string, enter_mount_namespace, may_mount};

/// The files and directories that one job only reads.
#[derive(Debug, Clone)]
pub(crate) struct DataMounts(Vec<CString>);

impl DataMounts {
    /// Returns `None` if there are no paths, or if this node may not mount. Blocks.
    ///
    /// # Errors
    /// A path has a zero byte.
    pub(crate) fn prepare(paths: &[PathBuf]) -> io::Result<Option<Self>> {
        if paths.is_empty() || !may_mount() {
            return Ok(None);
        }
        Ok(Some(Self(paths.iter().map(|path| c_string(path)).collect::<io::Result<_>>()?)))
    }

    /// Gives the new process these mounts. It must still have the user of the node. Async-signal-safe.
    pub(super) fn enter(&self, has_namespace: bool) -> io::Result<()> {
        if !has_namespace {
            enter_mount_namespace()?;
        }
        for path in self.0.iter().map(CString::as_c_str) {
            let mut flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
            // A new mount must not lift this flag, and may not in a user namespace.
            flags.set(MountFlags::NOEXEC, rustix::fs::statvfs(path)?.f_flag.contains(StatVfsMountFlags::NOEXEC));
            mount_bind(path, path)?;
            mount_remount(path, flags, c"")?;
        }
        Ok(())
    }
}
