//! Mounts the shared data of a job read-only, so that not even root changes it by mistake.

use std::ffi::CString;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::fs::CWD;
use rustix::fs::StatVfsMountFlags;
use rustix::mount::{MountFlags, mount_bind, mount_remount};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};

use super::private_mounts::{c_string, enter_mount_namespace, may_mount};

/// The files and directories that one job only reads. A directory of the cache comes as a detached mount, because the private
/// mounts of the job may hide its path.
#[derive(Debug, Clone)]
pub(crate) struct DataMounts(Vec<(CString, Option<Arc<OwnedFd>>)>);

impl DataMounts {
    /// Whether a directory of the cache can be mounted. Before Linux 5.2, a job gets hard links in a read-only mount. Blocks.
    pub(crate) fn can_mount_from_cache() -> bool {
        may_mount() && open_tree(CWD, c"/", OpenTreeFlags::OPEN_TREE_CLOEXEC).is_ok()
    }

    /// Returns `None` if there are no paths, or if this node may not mount. Blocks.
    ///
    /// # Errors
    /// A path has a zero byte.
    pub(crate) fn prepare(paths: &[(PathBuf, PathBuf)]) -> io::Result<Option<Self>> {
        if paths.is_empty() || !may_mount() {
            return Ok(None);
        }
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let mount = |(source, path): &(PathBuf, PathBuf)| {
            Ok((c_string(path)?, (source != path).then(|| open_tree(CWD, source, flags)).transpose()?.map(Arc::new)))
        };
        Ok(Some(Self(paths.iter().map(mount).collect::<io::Result<_>>()?)))
    }

    /// Gives the new process these mounts. It must still have the user of the node. Async-signal-safe.
    pub(crate) fn enter(&self, has_namespace: bool) -> io::Result<()> {
        if !has_namespace {
            enter_mount_namespace()?;
        }
        for (path, source) in &self.0 {
            let path = path.as_c_str();
            match source {
                Some(source) => move_mount(source, c"", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?,
                None => mount_bind(path, path)?,
            }
            let mut flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
            // A new mount must not lift this flag, and may not in a user namespace.
            flags.set(MountFlags::NOEXEC, rustix::fs::statvfs(path)?.f_flag.contains(StatVfsMountFlags::NOEXEC));
            mount_remount(path, flags, c"")?;
        }
        Ok(())
    }
}
