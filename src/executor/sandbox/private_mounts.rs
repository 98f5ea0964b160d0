//! Gives the job of another person its own view of `/proc` and of the directories that all users share.
//!
//! | what | why |
//! |---|---|
//! | `/proc` shows only processes of the job's user | arguments can contain tokens and passwords |
//! | own `/tmp`, `/var/tmp` and `/run/lock` | the job could plant programs there for other jobs |
//! | `/etc/passwd` and `/etc/group` with an isolated user | ssh, Git and PyTorch look up their user |
//! | only its own work directory | other jobs can have the same user |
//! | own `/dev/shm`, message queues and System V objects | their memory would outlive the job |
//!
//! systemd does the same with `ProtectProc=`, `PrivateTmp=` and `PrivateIPC=`. A node in a container usually may not create
//! namespaces. Then only `planted_paths` and `leftovers` protect other jobs.

use std::ffi::{CStr, CString, OsStr};
use std::fs::DirBuilder;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use rustix::fs::Mode;
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, MoveMountFlags, mount, mount_bind, mount_change, move_mount};
use rustix::thread::UnshareFlags;

use super::isolation::Isolation;
use super::mapped_mount::MappedMount;
use crate::files::work_dirs::TMP_NAME;
use crate::launch::account::{Account, Identity};
use flockwork_io::log::warn;

/// The directories that are replaced, with the names of their replacements in the work directory.
const TEMPORARY_DIRS: [(&CStr, &str); 3] = [(c"/tmp", TMP_NAME), (c"/var/tmp", VAR_TMP), (c"/run/lock", "lock")];

const VAR_TMP: &str = "var-tmp";

/// The cache directory of the job's person. All jobs find it at the same path, because tools store absolute paths there.
const CACHE_DIR: &CStr = c"/var/tmp/.cache";

const ACCOUNT_FILES: [(&CStr, &str); 2] = [(c"/etc/passwd", "passwd"), (c"/etc/group", "group")];

const SHARED_MEMORY_DIR: &CStr = c"/dev/shm";

/// Whether this node may create namespaces. Only the thread that tries it enters one.
static CAN_CREATE_NAMESPACES: LazyLock<bool> = LazyLock::new(|| {
    let try_both = || {
        let warn = |error: &io::Error| warn!(%error, "jobs of other people share /tmp and /proc with the machine");
        enter_mount_namespace().inspect_err(warn)?;
        if let Err(error) = hide_other_processes().map_err(io::Error::from).and_then(|()| check_hidepid()) {
            warn!(%error, "jobs of other people can see the arguments of all processes");
        }
        io::Result::Ok(())
    };
    let trying = std::thread::Builder::new().name("namespace".to_owned()).spawn(try_both);
    // If no thread can start, the node tries the mounts with each job. A failure then ends the start of that job.
    trying.map_or(true, |thread| thread.join().is_ok_and(|entered| entered.is_ok()))
});

/// Whether this node can give a process mounts of its own. Blocks.
pub(crate) fn may_mount() -> bool {
    rustix::process::geteuid().is_root() && *CAN_CREATE_NAMESPACES
}

/// The mounts of one job.
#[derive(Debug, Clone)]
pub(crate) struct PrivateMounts {
    /// Paths in the work directory, each with the path of the machine that it covers.
    replacements: Vec<(CString, &'static CStr)>,
    work_dir: CString,
    /// The directory with the work directories of all jobs.
    work_dirs: CString,
    cache: Option<MappedMount>,
}

impl PrivateMounts {
    /// Creates the directories of a job in its work directory. Returns `None` if this node may not mount. Blocks.
    ///
    /// # Errors
    /// A directory cannot be created.
    pub(crate) fn prepare(account: &Account, work_dir: &Path) -> io::Result<Option<Self>> {
        if !*CAN_CREATE_NAMESPACES {
            return Ok(None);
        }
        let (user, mut replacements) = (account.rights.identity, Vec::new());
        for ((shared, name), line) in ACCOUNT_FILES.into_iter().zip(account.missing_entries().into_iter().flatten()) {
            let (copy, known) = (work_dir.join(name), std::fs::read(&*shared.to_string_lossy()).unwrap_or_default());
            std::fs::write(&copy, [known.trim_ascii_end(), b"\n", line.as_bytes()].concat())?;
            std::fs::set_permissions(&copy, std::fs::Permissions::from_mode(0o644))?;
            replacements.push((c_string(&copy)?, shared));
        }
        for (shared, name) in TEMPORARY_DIRS {
            let dir = work_dir.join(name);
            DirBuilder::new().mode(0o700).create(&dir)?;
            user.owns(std::slice::from_ref(&dir))?;
            replacements.push((c_string(&dir)?, shared));
        }
        let work_dirs = c_string(work_dir.parent().unwrap_or(work_dir))?;
        Ok(Some(Self { replacements, work_dir: c_string(work_dir)?, work_dirs, cache: None }))
    }

    /// Adds the cache directory of the job's person, and returns the path at which the job finds it. Blocks.
    ///
    /// # Errors
    /// The machine has no `/var/tmp`, or the place for the mount cannot be created.
    pub(crate) fn add_cache(&mut self, cache: MappedMount, user: Identity) -> io::Result<PathBuf> {
        let path_of = |path: &CStr| PathBuf::from(OsStr::from_bytes(path.to_bytes()));
        let shown = path_of(CACHE_DIR);
        shown.parent().map(std::fs::metadata).transpose()?;
        let place = path_of(&self.work_dir).join(VAR_TMP).join(shown.file_name().unwrap_or_default());
        DirBuilder::new().mode(0o700).create(&place)?;
        user.owns(&[place])?;
        self.cache = Some(cache);
        Ok(shown)
    }

    /// Whether a job with this isolation has these mounts, if it runs as another user.
    pub(crate) fn are_used_for(isolation: Isolation) -> bool {
        isolation >= Isolation::Confined && *CAN_CREATE_NAMESPACES
    }

    /// Whether the job with these mounts and `work_dir` does not see a file or directory that the node has opened.
    pub(crate) fn hides_file(file: impl AsFd, work_dir: &Path) -> bool {
        let is_of_other_job =
            |path: &Path| work_dir.parent().is_some_and(|all| path.starts_with(all)) && !path.starts_with(work_dir);
        let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_fd().as_raw_fd()));
        path.is_ok_and(|path| Self::hides_path(&path) || is_of_other_job(&path))
    }

    /// Covers all work directories, and mounts that of the job at its path again.
    fn hide_other_work_dirs(&self) -> Result<(), Errno> {
        rustix::process::chdir(self.work_dir.as_c_str())?;
        let covered = mount(c"tmpfs", self.work_dirs.as_c_str(), c"tmpfs", MountFlags::empty(), c"mode=711");
        if covered.is_ok() {
            let shown = rustix::fs::mkdir(self.work_dir.as_c_str(), Mode::RWXU);
            shown.and_then(|()| mount_bind(c".", self.work_dir.as_c_str())).map_err(|_| Errno::NOMEM)?;
        }
        rustix::process::chdir(c"/").and(covered)
    }

    /// Whether a job with these mounts does not see this path of the node. Links are not followed.
    pub(crate) fn hides_path(path: &Path) -> bool {
        let mut replaced = TEMPORARY_DIRS.into_iter().map(|(dir, _)| dir).chain([SHARED_MEMORY_DIR]);
        replaced.any(|dir| path.starts_with(&*dir.to_string_lossy()))
    }

    /// Gives the new process these mounts. It must still have the user of the node. Async-signal-safe.
    pub(super) fn enter(&self) -> io::Result<()> {
        enter_mount_namespace()?;
        // The next steps can cover the directory.
        let cache = self.cache.as_ref().map(MappedMount::open).transpose()?;
        ignore_unsupported(hide_other_processes())?;
        ignore_unsupported(self.hide_other_work_dirs())?;
        for (own, shared) in &self.replacements {
            ignore_unsupported(mount_bind(own.as_c_str(), *shared))?;
        }
        if let Some(cache) = cache {
            let from_file = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
            ignore_unsupported(move_mount(cache, c"", rustix::fs::CWD, CACHE_DIR, from_file))?;
        }
        let flags = MountFlags::NOSUID | MountFlags::NODEV;
        ignore_unsupported(mount(c"tmpfs", SHARED_MEMORY_DIR, c"tmpfs", flags, None))?;
        ignore_unsupported(unshare(UnshareFlags::NEWIPC))?;
        ignore_unsupported(mount(c"mqueue", c"/dev/mqueue", c"mqueue", flags, None))
    }
}

pub(super) fn c_string(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

/// Ignores that a machine lacks a directory or forbids a mount. A job can cause a lack of resources, so that ends the start.
fn ignore_unsupported(result: Result<(), Errno>) -> io::Result<()> {
    if matches!(result, Err(Errno::NOMEM | Errno::NOSPC)) { Err(Errno::NOMEM.into()) } else { Ok(()) }
}

/// Moves this thread into a namespace that gets later mounts of the machine, and passes on none of its own.
pub(super) fn enter_mount_namespace() -> io::Result<()> {
    unshare(UnshareFlags::NEWNS)?;
    Ok(mount_change(c"/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?)
}

/// Mounts a `/proc` that shows only the processes of the reading user. This needs Linux 5.8, and fails in
/// containers that cover parts of `/proc`.
fn hide_other_processes() -> Result<(), Errno> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount(c"proc", c"/proc", c"proc", flags, c"hidepid=invisible")
}

/// Checks the `/proc` of this thread. Before Linux 5.8, all its mounts share their options, and a new one may ignore its own.
fn check_hidepid() -> io::Result<()> {
    let mounts = std::fs::read("/proc/thread-self/mounts")?;
    let mounts = String::from_utf8_lossy(&mounts);
    let newest = mounts.lines().rfind(|line| line.starts_with("proc /proc "));
    if newest.is_some_and(|line| line.contains("hidepid=")) {
        return Ok(());
    }
    Err(io::Error::other("hidepid for a single mount needs Linux 5.8"))
}

#[expect(unsafe_code, reason = "rustix marks this call as unsafe for one flag")]
fn unshare(namespace: UnshareFlags) -> Result<(), Errno> {
    // SAFETY: only `UnshareFlags::FILES` can make descriptors invalid, and no caller passes it.
    unsafe { rustix::thread::unshare_unsafe(namespace) }
}
