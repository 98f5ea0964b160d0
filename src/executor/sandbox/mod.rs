//! Keeps the jobs of different people apart from each other and from the node.

pub(super) mod data_mounts;
pub(super) mod gaps;
pub(super) mod isolation;
pub(super) mod job_monitor;
pub(super) mod leftovers;
pub(super) mod mapped_mount;
pub(super) mod planted_paths;
pub(super) mod private_mounts;
pub(super) mod private_processes;
pub(super) mod program;
pub(super) mod seccomp;
pub(super) mod shares;
pub(super) mod starting;
pub(super) mod steps;
mod thread_waits;
pub(super) mod user_locks;
pub(super) mod vfork;

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::OnceLock;

use self::isolation::Isolation;
use self::starting::StartingProcess;
use super::launch::account::{Identity, Rights};
use flockwork_io::isolated_users::RunningUser;
use flockwork_model::spec::Spec;

/// The isolation of one pod, and the OS user that the pod gets when it starts.
#[derive(Debug)]
pub(super) struct Sandbox {
    isolation: Isolation,
    /// The user who runs the pod, if it is not that of the node. Only files of this user are taken as output: the node
    /// could also read others.
    user: OnceLock<Rights>,
    /// The user whose rights the node uses towards the pod's container. This is not `user`: with user namespaces, the files
    /// of the container belong to another one.
    container_user: OnceLock<Identity>,
    /// Keeps other nodes of this machine from using the pod's isolated user. See [`user_locks`].
    user_lock: OnceLock<Option<File>>,
    /// Tells the servers of the node whose job has the pod's isolated user.
    running_user: OnceLock<RunningUser>,
    /// The pod's process, if it runs as another user.
    pub(super) starting: StartingProcess,
}

impl Sandbox {
    pub(super) fn new(spec: &Spec) -> Self {
        Self {
            isolation: Isolation::of(spec),
            user: OnceLock::new(),
            container_user: OnceLock::new(),
            user_lock: OnceLock::new(),
            running_user: OnceLock::new(),
            starting: StartingProcess::default(),
        }
    }

    pub(super) fn isolation(&self) -> Isolation {
        self.isolation
    }

    /// The OS user of the pod's process. `None` for the user of the node, and for containers.
    pub(super) fn user(&self) -> Option<Identity> {
        self.rights().map(|rights| rights.identity)
    }

    /// The same user with its groups.
    pub(super) fn rights(&self) -> Option<&Rights> {
        self.user.get()
    }

    /// The OS user of the pod's process or container. `None` for the user of the node.
    pub(super) fn os_user(&self) -> Option<Identity> {
        self.user().or_else(|| self.container_user.get().copied())
    }

    /// Only the first call has an effect.
    pub(super) fn set_user(&self, user: Rights) {
        let _ = self.user.set(user);
    }

    /// Only the first call has an effect.
    pub(super) fn set_container_user(&self, user: Identity) {
        let _ = self.container_user.set(user);
    }

    /// Holds the lock of an isolated user until the pod is dropped. Returns `false` if the pod has a lock already.
    pub(super) fn keep_user_lock(&self, lock: Option<File>) -> bool {
        self.user_lock.set(lock).is_ok()
    }

    pub(super) fn user_lock(&self) -> Option<&File> {
        self.user_lock.get()?.as_ref()
    }

    /// Tells the servers of the node that a job of `person` has this isolated user, until the pod is dropped.
    pub(super) fn announce_user(&self, uid: u32, person: Option<String>) {
        self.running_user.get_or_init(|| RunningUser::new(uid, person));
    }

    /// Checks that the pod's user owns a file that the pod has left.
    ///
    /// # Errors
    /// Another user owns the file, or the node cannot read its metadata.
    pub(super) fn check_owner(&self, file: &File) -> io::Result<()> {
        let owner = file.metadata()?.uid();
        match self.user() {
            Some(user) if user.uid != owner => Err(io::Error::other("it belongs to another user")),
            Some(_) | None => Ok(()),
        }
    }
}
