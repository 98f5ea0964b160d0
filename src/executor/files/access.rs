//! Opens the files that a job has written, with no more rights than the job has.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, ResolveFlags};
use tokio::sync::oneshot;

use super::resolve;
use super::search::Links;
use crate::launch::account::Rights;
use crate::pod::Pod;
use crate::sandbox::private_mounts::PrivateMounts;

/// Runs `action`, which blocks, with the rights of the job. So it finds only files that the job could read itself.
///
/// Other processes of its user can delay this for as long as they live. So it has a thread of its own: those of the
/// runtime are limited, and all other jobs need them.
pub(crate) async fn with_rights_of<T: Send + 'static>(
    user: Option<&Rights>,
    action: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let Some(user) = user.cloned() else { return tokio::task::spawn_blocking(action).await? };
    let (done, result) = oneshot::channel();
    let run = move || {
        // Sending fails if the caller has stopped waiting.
        let _ = done.send(user.look_up(action));
    };
    std::thread::Builder::new().name("files".to_owned()).spawn(run)?;
    result.await.map_err(io::Error::other)??
}

/// Which files of the machine a job sees.
#[derive(Debug, Clone)]
pub(super) enum View {
    OfNode,
    /// The job has [`PrivateMounts`], so it sees neither the `/tmp` of the machine nor other work directories than this one.
    Private(PathBuf),
}

impl View {
    pub(super) fn of(pod: &Pod) -> Self {
        Self::with_work_dir(pod, pod.work_dir_path().unwrap_or_default())
    }

    pub(super) fn with_work_dir(pod: &Pod, work_dir: PathBuf) -> Self {
        if pod.sandbox.user().is_none() || !PrivateMounts::are_used_for(pod.sandbox.isolation()) {
            return Self::OfNode;
        }
        Self::Private(work_dir)
    }

    pub(super) fn shows(&self, file: impl AsFd) -> bool {
        match self {
            Self::OfNode => true,
            Self::Private(work_dir) => !PrivateMounts::hides_file(file, work_dir),
        }
    }
}

/// Refuses files and directories below `/proc`: `/proc/self` means the node here, and not the job.
pub(super) fn refuse_proc(opened: impl AsFd) -> io::Result<()> {
    if rustix::fs::fstatfs(opened)?.f_type == rustix::fs::PROC_SUPER_MAGIC {
        return Err(io::Error::other("files below /proc cannot be stored"));
    }
    Ok(())
}

/// Opens the working directory of a job.
pub(super) fn open_dir(dir: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let opened = resolve::open(rustix::fs::CWD, dir, flags, ResolveFlags::empty())?;
    refuse_proc(&opened)?;
    Ok(opened)
}

/// Opens a regular file below `dir`. Does not wait if the path is a pipe.
///
/// # Errors
/// There is no such file, or a link leads to it that `links` does not allow.
pub(super) fn open_below(dir: &Path, path: &Path, links: Links) -> io::Result<File> {
    let dir = open_dir(dir)?;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(resolve::open(dir, path, flags, links.resolve())?);
    refuse_proc(&file)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is not a regular file")) }
}
