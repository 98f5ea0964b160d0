//! `CwdOrigin` lets a node tell the directory of a submit from another one with the same path, such as an old clone.
//!
//! - The comparison needs no file of ours in the directory, because the user may be unable to write there.
//! - Equal names and times prove nothing, because `cp -a` keeps them. In doubt, two directories differ.
//! - `python/flockrun/current_dir.py` sends the same values.

use serde::{Deserialize, Serialize};

use super::Spec;

/// A client sends a [`CwdOrigin`] in this header, as JSON. So it never enters a key.
pub const CWD_ORIGIN_HEADER: &str = "Flockwork-Cwd-Origin";

/// The current directory of the client that has submitted a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct CwdOrigin {
    pub directory: DirectoryId,
    /// A path that the command names there. The job then runs only on nodes that have the directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub needed_for: Option<String>,
    /// The path of the directory, for a job that has no `cwd` and enters the directory itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

/// A directory as one process sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct DirectoryId {
    /// A hash of the machine's name and id.
    pub host: u32,
    /// A hash of the kernel's boot id, which the containers of one machine share.
    pub boot: u32,
    /// The number of the mount namespace.
    pub mounts: u64,
    pub device: u64,
    pub inode: u64,
    pub file_system: FileSystemKind,
    /// A hash of the file server's name and of the path there. An `opaque` mount that names no server has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<u32>,
}

/// `local`: a disk of one machine. `shared`: all machines see the same inode numbers, as with NFS. `opaque`: each machine
/// may make up its own numbers, as with sshfs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum FileSystemKind {
    #[default]
    Local,
    Shared,
    Opaque,
}

impl DirectoryId {
    /// Whether two processes have found the same directory at one path. Unless the machine `has_rebooted` between the
    /// two, another boot id means another machine, such as a clone with the same name and machine id.
    pub fn is_same(&self, other: &Self, has_rebooted: bool) -> bool {
        let is_same_kernel = self.boot == other.boot;
        let is_same_machine = self.host == other.host && (is_same_kernel || has_rebooted);
        // With the same mounts, a path means the same, also after the user has replaced the directory.
        if is_same_machine && self.mounts == other.mounts {
            return true;
        }
        let is_same_inode = self.inode == other.inode;
        if is_same_kernel && self.device == other.device {
            return is_same_inode;
        }
        match (self.file_system, other.file_system) {
            (FileSystemKind::Opaque, _) | (_, FileSystemKind::Opaque) => {
                self.address.is_some() && self.address == other.address
            }
            // One side may be the file server, for which the disk is local.
            (FileSystemKind::Shared, _) | (_, FileSystemKind::Shared) => is_same_inode,
            // Machines from one disk image have equal inode numbers. A reboot can change the number of a device.
            (FileSystemKind::Local, FileSystemKind::Local) => is_same_inode && is_same_machine && !is_same_kernel,
        }
    }
}

impl Spec {
    /// Whether the command names a file in the directory of its submit, and so may start nowhere else.
    pub fn needs_cwd_origin(&self) -> bool {
        self.cwd_origin.as_ref().is_some_and(|origin| origin.needed_for.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::FileSystemKind::{Local, Opaque, Shared};
    use super::*;

    #[test]
    fn directory_is_the_same_only_on_the_same_disk() {
        let id = |host, boot, mounts, device, inode, file_system| DirectoryId {
            host,
            boot,
            mounts,
            device,
            inode,
            file_system,
            address: Some(host),
        };
        let user = id(1, 1, 1, 1, 1, Local);
        for (case, node, is_same) in [
            ("a new clone on the user's machine", id(1, 2, 1, 2, 2, Local), true),
            ("a container with a bind mount", id(2, 1, 2, 1, 1, Local), true),
            ("a sandboxed service after a reboot", id(1, 2, 2, 2, 1, Local), true),
            ("a client of the user's NFS server", id(2, 2, 1, 2, 1, Shared), true),
            ("sshfs to the user's machine", DirectoryId { address: Some(1), ..id(2, 2, 1, 2, 2, Opaque) }, true),
            ("an old clone behind sshfs", id(2, 2, 1, 2, 1, Opaque), false),
            ("an old clone on another host", id(2, 2, 1, 1, 2, Local), false),
            ("an old clone on NFS", id(2, 2, 1, 2, 2, Shared), false),
            ("a host from the same disk image", id(2, 2, 1, 1, 1, Local), false),
            ("another tmpfs of this machine", id(1, 1, 2, 2, 1, Local), false),
            ("another directory mounted over it", id(1, 1, 2, 1, 2, Local), false),
        ] {
            assert_eq!([user.is_same(&node, true), node.is_same(&user, true)], [is_same; 2], "{case}");
        }
        assert!(id(1, 1, 1, 1, 7, Shared).is_same(&id(2, 2, 1, 2, 7, Shared), false), "two clients of one NFS server");
        assert!(!user.is_same(&id(1, 2, 1, 1, 1, Local), false), "a cloned machine");
        let unnamed = |host| DirectoryId { address: None, ..id(host, host, 1, 1, 1, Opaque) };
        assert!(!unnamed(1).is_same(&unnamed(2), false), "an encrypted home on each of two machines");
    }
}
