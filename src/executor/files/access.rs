//! Opens the files that a job has written, with no more rights than the job has.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, ResolveFlags};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::resolve;
use crate::launch::account::Rights;
use crate::pod::Pod;
use crate::sandbox::isolation::Isolation;
use crate::sandbox::private_mounts::PrivateMounts;
use flockwork_io::index::Entry;

/// The two ways to resolve a path below a directory. No link leads out of that directory.
pub(super) const FOLLOW_LINKS: ResolveFlags = ResolveFlags::BENEATH;
pub(super) const REFUSE_LINKS: ResolveFlags = ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS);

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

/// A directory as one job sees it.
#[derive(Debug, Clone, Default)]
pub(super) struct JobDir {
    pub(super) path: PathBuf,
    pub(super) rights: Option<Rights>,
    /// The job's OS user, if it has one of its own. The files of other users are no outputs then.
    pub(super) own_uid: Option<u32>,
    /// The work directory of a job with [`PrivateMounts`]. It sees neither the `/tmp` of the machine nor other work directories.
    private_work_dir: Option<PathBuf>,
    /// Ends a search.
    pub(super) stop: CancellationToken,
}

impl JobDir {
    /// The directory at `path`, as the node sees it.
    pub(super) fn of_node(path: PathBuf) -> Self {
        Self { path, ..Self::default() }
    }

    pub(super) fn new(pod: &Pod, work_dir: &Path, path: PathBuf) -> Self {
        let isolation = pod.sandbox.isolation();
        let mut dir = Self { path, rights: pod.sandbox.rights().cloned(), ..Self::default() };
        if let Some(user) = pod.sandbox.user() {
            dir.own_uid = (isolation == Isolation::OwnUser).then_some(user.uid);
            dir.private_work_dir = PrivateMounts::are_used_for(isolation).then(|| work_dir.to_owned());
        }
        dir
    }

    /// Another directory, as the same job sees it.
    pub(super) fn at(&self, path: PathBuf) -> Self {
        Self { path, ..self.clone() }
    }

    /// Runs `action`, which blocks, with the rights of the job. If the caller stops waiting, a search in it ends too.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        action: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let dir = Self { stop: CancellationToken::new(), ..self.clone() };
        let _guard = dir.stop.clone().drop_guard();
        with_rights_of(self.rights.as_ref(), move || action(&dir)).await
    }

    pub(super) fn shows(&self, file: impl AsFd) -> bool {
        self.private_work_dir.as_ref().is_none_or(|work_dir| !PrivateMounts::hides_file(file, work_dir))
    }

    /// Opens a file that may be an output. Returns `None` if the job does not see it, or does not own it. Blocks.
    pub(super) fn open(&self, path: &str) -> io::Result<Option<(File, Entry)>> {
        let file = open_below(&self.path, Path::new(path), FOLLOW_LINKS)?;
        let found = file.metadata()?;
        let is_output = self.own_uid.is_none_or(|uid| uid == found.uid()) && self.shows(&file);
        Ok(is_output.then_some((file, Entry::of(&found))))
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
pub(super) fn open_below(dir: &Path, path: &Path, links: ResolveFlags) -> io::Result<File> {
    let dir = open_dir(dir)?;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(resolve::open(dir, path, flags, links)?);
    refuse_proc(&file)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is not a regular file")) }
}
