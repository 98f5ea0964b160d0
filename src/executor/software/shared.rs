//! `SharedEnvironment` lets the jobs of one person build an environment once, in their cache directory, and use it together.
//!
//! | path in `environments` | meaning |
//! |---|---|
//! | `KEY/env` | the environment. It is built at this path, because its scripts contain the path. |
//! | `KEY.lock` | locked exclusively to build or to evict, and shared by the jobs that use it. Its time is the last use. |
//! | `KEY.built` | written last, with the names of the packages. Without it, the directory is deleted and built again. |
//! | `KEY.failed`, `KEY.log` | the last failure, and its output |

use std::ffi::OsStr;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, IntoRawFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::build::{Installer, mirror, site_packages};
use super::tool_runs::{ToolRuns, Variables, say, show_log};
use crate::caches::people::size_of_dir;
use crate::caches::remove_dir;
use crate::files::work_dirs::{entries_of, paths_below};
use crate::sandbox::data_mounts::DataMounts;
use flockwork_io::clock;
use flockwork_model::spec::software::Packages;
use flockwork_model::time::Timestamp;

const DIR: &str = "environments";

/// A job cannot block on the lock, because the builder keeps a shared one while its command runs.
const LOCK_INTERVAL: Duration = Duration::from_millis(50);

/// How long a job waits for the build of another one before it says so.
const SILENT_WAIT: Duration = Duration::from_secs(5);

/// How long the tasks of a submit take a failed build for their own, instead of repeating it.
const FAILURE_LIFETIME: Duration = Duration::from_secs(60);

/// How long the latest environment stays after its last start, whatever its size. A sweep would otherwise build for each task.
const MIN_IDLE_TIME: Duration = Duration::from_mins(10);

/// The command inherits the lock under a number that shell scripts do not use.
const MIN_LOCK_DESCRIPTOR: i32 = 100;

/// The submit to which a job belongs.
pub(super) struct Submit {
    /// The id of the job, or of its array.
    pub(super) id: String,
    pub(super) at: Option<Timestamp>,
}

#[derive(Serialize, Deserialize)]
struct FailedBuild {
    submit: String,
    at: Timestamp,
    reason: String,
}

pub(super) struct SharedEnvironment<'a> {
    dir: PathBuf,
    packages: &'a Packages,
    variables: &'a Variables,
}

impl<'a> SharedEnvironment<'a> {
    pub(super) fn new(cache_dir: &Path, packages: &'a Packages, variables: &'a Variables) -> io::Result<Self> {
        let key = blake3::hash(&serde_json::to_vec(&(packages, mirror(variables)))?).to_hex();
        fs::create_dir_all(cache_dir.join(DIR))?;
        Ok(Self { dir: cache_dir.join(DIR).join(&key[..20]), packages, variables })
    }

    fn prefix(&self) -> PathBuf {
        self.dir.join("env")
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.dir.with_extension(extension)
    }

    /// Builds the environment if necessary, and returns its path. It stays until this process and its children have ended.
    pub(super) fn enter(&self, stored: &Path, submit: &Submit, node: &str) -> io::Result<PathBuf> {
        let lock = File::options().read(true).append(true).create(true).open(self.file("lock"))?;
        let mut waited = Duration::ZERO;
        loop {
            if is_taken(lock.try_lock_shared())? && self.is_built() {
                break;
            }
            lock.unlock()?;
            if is_taken(lock.try_lock())? {
                if !self.is_built() {
                    self.build_unless_failed(&lock, stored, submit, node)?;
                }
                continue;
            }
            if waited == SILENT_WAIT {
                say(&format!("waiting for another job on node {node}, which builds your environment"));
            }
            std::thread::sleep(LOCK_INTERVAL);
            waited += LOCK_INTERVAL;
        }
        lock.set_modified(SystemTime::now())?;
        let inherited = rustix::io::fcntl_dupfd_cloexec(&lock, MIN_LOCK_DESCRIPTOR).unwrap_or_else(|_| lock.into());
        rustix::io::fcntl_setfd(&inherited, rustix::io::FdFlags::empty())?;
        let _kept_open = inherited.into_raw_fd();
        // Modes do not stop root. Where it may not mount either, the marker reveals an added or removed package.
        if let Ok(Some(mount)) = DataMounts::prepare(&[(self.dir.clone(), self.dir.clone())]) {
            let _ = mount.enter(false);
        }
        Ok(self.prefix())
    }

    fn is_built(&self) -> bool {
        fs::read(self.file("built")).is_ok_and(|marker| marker == self.installed_names())
            && has_its_python(&self.prefix(), self.packages)
    }

    fn installed_names(&self) -> Vec<u8> {
        let dirs = site_packages(&self.prefix()).into_iter().chain([self.prefix().join("conda-meta")]);
        let is_record = |path: &PathBuf| path.extension().is_some_and(|end| end == "dist-info" || end == "json");
        let records = dirs.flat_map(|dir| entries_of(&dir)).filter(is_record);
        let mut names: Vec<_> = records.filter_map(|path| Some(path.file_name()?.to_owned())).collect();
        names.sort();
        // An empty marker must not fit, because a crash can leave one.
        names.push(".".into());
        names.join(OsStr::new("\n")).into_encoded_bytes()
    }

    fn build_unless_failed(&self, lock: &File, stored: &Path, submit: &Submit, node: &str) -> io::Result<()> {
        let earlier = serde_json::from_slice::<FailedBuild>(&fs::read(self.file("failed")).unwrap_or_default());
        // A later submit may come with the remedy, such as a secret.
        let is_current = |failed: &FailedBuild| {
            clock::wall().since(failed.at) < FAILURE_LIFETIME
                && (failed.submit == submit.id || submit.at.is_some_and(|at| at < failed.at))
        };
        if let Some(failed) = earlier.ok().filter(is_current) {
            show_log(&self.file("log"));
            return Err(io::Error::other(failed.reason));
        }
        say(&format!("building your environment on node {node}"));
        let Err(error) = self.build(lock, stored) else { return Ok(()) };
        show_log(&self.file("log"));
        remove_dir(&self.dir);
        if error.kind() != ErrorKind::Interrupted {
            let failed = FailedBuild { submit: submit.id.clone(), at: clock::wall(), reason: error.to_string() };
            // On a full disk, the next task tries again.
            let _ = fs::write(self.file("failed"), serde_json::to_vec(&failed)?);
        }
        Err(error)
    }

    fn build(&self, lock: &File, stored: &Path) -> io::Result<()> {
        File::create(self.file("built"))?.sync_all()?;
        File::create(self.file("log"))?;
        remove_dir(&self.dir);
        fs::create_dir(&self.dir)?;
        let runs = ToolRuns::new(self.variables, self.file("log"), lock)?;
        Installer::new(runs, &self.prefix()).build(self.packages, &self.dir, stored)?;
        if !has_its_python(&self.prefix(), self.packages) {
            return Err(io::Error::other("the new environment lacks its Python"));
        }
        for path in paths_below(&self.dir) {
            let found = fs::symlink_metadata(&path)?;
            if !found.is_symlink() {
                fs::set_permissions(path, Permissions::from_mode(found.permissions().mode() & !0o222))?;
            }
        }
        // After a power cut, the marker must not be there without the files.
        rustix::fs::syncfs(lock)?;
        fs::write(self.file("built"), self.installed_names())
    }
}

fn is_taken(attempt: Result<(), TryLockError>) -> io::Result<bool> {
    match attempt {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// A virtual environment has only a link to its Python. On another machine, or after an upgrade, that can lead to another version.
pub(super) fn has_its_python(prefix: &Path, packages: &Packages) -> bool {
    let Some(version) = &packages.python else { return true };
    let Ok(python) = prefix.join("bin/python").canonicalize() else { return false };
    let name = python.file_name().unwrap_or_default().to_string_lossy();
    !name.starts_with("python3.")
        || name.trim_start_matches("python").split('.').zip(version.split('.')).all(|(a, b)| a == b)
}

/// The result of [`evict`], in bytes.
#[derive(Debug, Default)]
pub(crate) struct Eviction {
    pub(crate) freed: u64,
    /// The size of the environments that jobs need.
    pub(crate) needed: u64,
}

/// Deletes the environments in a cache directory that no job uses, the oldest first, until `wanted` bytes are free. Blocks.
///
/// The node calls this with its own rights, and jobs can put anything there. So it follows no link.
pub(crate) fn evict(cache_dir: &Path, wanted: u64) -> Eviction {
    let open = |path: &Path, flags: OFlags| {
        rustix::fs::open(path, flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())
    };
    let mut eviction = Eviction::default();
    let Ok(opened) = open(&cache_dir.join(DIR), OFlags::DIRECTORY) else { return eviction };
    let last_use = |dir: &Path| fs::symlink_metadata(dir.with_extension("lock")).and_then(|lock| lock.modified()).ok();
    let is_dir = |dir: &PathBuf| fs::symlink_metadata(dir).is_ok_and(|found| found.is_dir());
    let dirs = entries_of(Path::new(&format!("/proc/self/fd/{}", opened.as_raw_fd()))).filter(is_dir);
    let mut dirs: Vec<_> = dirs.filter_map(|dir| Some((last_use(&dir)?, dir))).collect();
    dirs.sort();
    for (place, (used_at, dir)) in dirs.iter().enumerate() {
        if eviction.freed >= wanted {
            break;
        }
        let is_recent = place + 1 == dirs.len() && used_at.elapsed().is_ok_and(|idle| idle < MIN_IDLE_TIME);
        let bytes = size_of_dir(dir.clone());
        let lock = open(&dir.with_extension("lock"), OFlags::RDWR).ok().map(File::from);
        match lock.and_then(|lock| flockwork_io::locked_file::LockedFile::try_lock(lock).ok()) {
            Some(_lock) if !is_recent => {
                if fs::remove_file(dir.with_extension("built")).is_ok() {
                    remove_dir(dir);
                    eviction.freed = eviction.freed.saturating_add(bytes);
                }
            }
            Some(_) | None => eviction.needed = eviction.needed.saturating_add(bytes),
        }
    }
    eviction
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_unused_environments_are_evicted_and_the_latest_stays() {
        let cache = tempfile::tempdir().unwrap();
        let path = |name: &str| cache.path().join(DIR).join(name);
        let create = |name: &str, minutes: u64| {
            fs::create_dir_all(path(name).join("env")).unwrap();
            let content: Vec<u8> = (0..64 << 10).map(|_| rand::random()).collect();
            fs::write(path(name).join("file"), content).unwrap();
            File::open(path(name).join("file")).unwrap().sync_all().unwrap();
            fs::write(path(name).with_extension("built"), ".").unwrap();
            let lock = File::create(path(name).with_extension("lock")).unwrap();
            lock.set_modified(SystemTime::now() - Duration::from_mins(minutes)).unwrap();
            lock
        };
        let locks = [create("used", 50), create("old", 40), create("newer", 30), create("latest", 1)];
        locks[0].lock_shared().unwrap();
        let present = || ["used", "old", "newer", "latest"].map(|name| path(name).exists());
        assert!(evict(cache.path(), 1).freed > 0);
        assert_eq!(present(), [true, false, true, true]);
        assert!(!path("old.built").exists());
        assert!(evict(cache.path(), u64::MAX).needed > 0);
        assert_eq!(present(), [true, false, false, true]);
    }
}
