//! Keeps a pool of work directories, one for each running attempt.
//!
//! A work directory contains three directories:
//! - `_/_/_/_/_/_/_/_/own` belongs to the job. It is `FLOCKWORK_TMPDIR`, and the working directory unless the job asks for another.
//!   The *levels* above it catch a write to `../../results`, which would otherwise reach other jobs or the node's data.
//! - `exchange` contains the job's checkpoint and its result.
//! - `tmp` is `TMPDIR`, if that is not the job's own directory.
//!
//! When an attempt has ended, its work directory is emptied, checked and reused, so the next attempt finds it as if it
//! were new. New directories for each attempt would be simpler, but cost a third of a CPU with short jobs: journaling
//! file systems are slow at creating and removing inodes.
//!
//! Jobs of other users must be able to enter their directories. If the data directory of the node is below a private one,
//! such as the home directory of root, or below `/tmp`, these jobs get theirs in [`PUBLIC_PARENT`].
//!
//! A job of another user gets a new directory with a random name, which is never reused. A process or a stored `PATH` of an
//! earlier job can still name a directory of the pool, and the next user could put its own programs there.
//!
//! A job can change its work directory in any way. If owner, mode or structure differ afterwards, the directory is
//! removed instead of reused.
//!
//! Most jobs leave their work directory untouched, and the pool can tell that without reading it. Every change of a
//! directory, from a new file to other permissions, updates its ctime, which no process can set back. So if the ctimes
//! of all these directories are the same as after the last cleanup, there is nothing to clean. File systems have coarse
//! time stamps, so this check counts only if the ctimes were already old when the job began.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, Mode, OFlags, statat};

use super::changes::SNAPSHOT_FILE;
use super::kept_trees::Listing;
use super::left_files::LEFT_NAME;
use crate::launch::account::Identity;
use crate::layout::Layout;
use flockwork_io::log::{info, warn};
use flockwork_io::removal::{self, Removal};

/// Mode of the directories: only the node's user can read them.
const MODE: u32 = 0o700;

/// The name of [`WorkDir::own`].
pub(super) const OWN_NAME: &str = "own";

/// The path of the directory above [`WorkDir::own`]. The names are short, because they can be a part of `TMPDIR`.
const LEVELS: &str = "_/_/_/_/_/_/_/_";

/// The name of [`WorkDir::tmp`].
pub(crate) const TMP_NAME: &str = "tmp";

const EXCHANGE_NAME: &str = "exchange";

/// The name of the checkpoint in the directory `exchange`.
pub(super) const CHECKPOINT_NAME: &str = "checkpoint";

/// How long the end of an attempt waits for the removal of its files. A job can leave millions, so the removal then continues
/// alone.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Every user can enter this directory, and only root can write to it. In `/var/tmp`, a job could plant files that the tools
/// of other jobs search in all parent directories, such as `node_modules`.
const PUBLIC_PARENT: &str = "/var/cache";

/// Returns a directory below which other users can enter their work directories, if `dir` is private or below a
/// directory that everyone can write to.
///
/// `node` identifies this node on its machine. `start` is random, so nobody can create the directory before the node.
pub(crate) fn public_dir(dir: &Path, node: u64, start: u64) -> Option<PathBuf> {
    let is_passage = |dir: &Path| fs::metadata(dir).is_ok_and(|found| found.mode() & 0o003 == 0o001);
    let is_suitable = dir.ancestors().all(is_passage);
    (!is_suitable && rustix::process::geteuid().is_root())
        .then(|| Path::new(PUBLIC_PARENT).join(format!("{}{:08x}", public_prefix(node), start as u32)))
}

fn public_prefix(node: u64) -> String {
    format!("flockwork-{node:016x}-")
}

/// The directories of [`public_dir`] that earlier starts of this node have left.
pub(crate) fn earlier_public_dirs(node: u64) -> Vec<PathBuf> {
    let own = rustix::process::geteuid().as_raw();
    let is_ours = |entry: &fs::DirEntry| {
        entry.file_name().to_string_lossy().starts_with(&public_prefix(node))
            && entry.metadata().is_ok_and(|found| found.is_dir() && found.uid() == own)
    };
    let entries = fs::read_dir(PUBLIC_PARENT).into_iter().flatten().flatten();
    entries.filter(is_ours).map(|entry| entry.path()).collect()
}

/// The pools of this start and of earlier ones. Blocks.
pub(crate) fn all_pools(layout: &Layout, node: u64) -> Vec<PathBuf> {
    earlier_public_dirs(node).into_iter().chain([layout.work_dirs()]).collect()
}

/// The users of the attempts whose work directories are in `dir`.
pub(crate) fn owners_in(dir: &Path) -> Vec<Identity> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let own_dirs = entries.filter_map(|entry| fs::symlink_metadata(WorkDir::kept(entry.path()).own()).ok());
    own_dirs.map(|found| Identity { uid: found.uid(), gid: found.gid() }).collect()
}

/// All work directories of a node, in one parent directory.
#[derive(Debug)]
pub(crate) struct WorkDirPool {
    dir: PathBuf,
    spare: Mutex<Vec<WorkDir>>,
    made: AtomicU64,
    retries: removal::Retries,
}

/// Age from which a change time can be compared. It exceeds the coarsest time stamps of file systems (2 seconds on
/// FAT).
const MIN_CHANGE_AGE: Duration = Duration::from_secs(3);

/// The same for a time stamp with a fraction of a second. Such time stamps advance at least every 10 ms.
const MIN_FINE_CHANGE_AGE: Duration = Duration::from_millis(100);

/// The work directory of one attempt.
#[derive(Debug)]
pub(crate) struct WorkDir {
    path: PathBuf,
    own: PathBuf,
    /// No other work directory of this start of the node has this number.
    number: u64,
    is_reusable: bool,
    /// Change times of its directories after the last cleanup. `None` for a new work directory.
    changed: Option<Vec<Change>>,
    /// Whether `changed` was old enough when the attempt began, so that any later change is visible.
    is_settled: bool,
    /// The inputs in `own`, if a later job may get that directory.
    pub(crate) listing: Option<Box<Listing>>,
}

/// Time of a directory's last change (ctime): seconds since 1970, and nanoseconds.
type Change = (i64, i64);

impl WorkDir {
    /// A directory that this release has created.
    pub(crate) fn at(path: PathBuf) -> Self {
        Self {
            own: path.join(LEVELS).join(OWN_NAME),
            path,
            number: 0,
            is_reusable: true,
            changed: None,
            is_settled: false,
            listing: None,
        }
    }

    /// A directory that exists already, and does not return to a pool. Blocks.
    pub(crate) fn kept(path: PathBuf) -> Self {
        let dir = Self { is_reusable: false, ..Self::at(path) };
        // The directories of version 0.8.0 have no levels.
        if dir.path.join(LEVELS).exists() { dir } else { Self { own: dir.path.join(OWN_NAME), ..dir } }
    }

    /// Whether the attempt certainly changed nothing. Costs twelve `stat` calls, which the kernel answers from its
    /// cache.
    pub(crate) fn is_untouched(&self) -> bool {
        self.is_settled && self.changed.is_some() && self.changes().ok() == self.changed
    }

    fn changes(&self) -> io::Result<Vec<Change>> {
        let top = rustix::fs::open(&self.path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
        let own = format!("{LEVELS}/{OWN_NAME}");
        let levels = LEVELS.match_indices('_').map(|(at, _)| &LEVELS[..=at]);
        let of = |name: &str| {
            let found = statat(&top, name, AtFlags::SYMLINK_NOFOLLOW)?;
            Ok((found.st_ctime, found.st_ctime_nsec.cast_signed()))
        };
        [".", &own, EXCHANGE_NAME, TMP_NAME].into_iter().chain(levels).map(of).collect()
    }

    fn directories(&self) -> Vec<PathBuf> {
        [self.path.clone(), self.own(), self.exchange(), self.tmp()].into_iter().chain(self.levels()).collect()
    }

    /// Whether every change from `now` on gets a new time stamp. `now` is the time since 1970.
    fn is_settled_at(&self, now: Duration) -> bool {
        let is_old = |(seconds, nanos): Change| {
            let limit = now.saturating_sub(if nanos == 0 { MIN_CHANGE_AGE } else { MIN_FINE_CHANGE_AGE });
            (seconds, nanos) < (limit.as_secs().cast_signed(), limit.subsec_nanos().into())
        };
        self.changed.as_ref().is_some_and(|changed| changed.iter().copied().all(is_old))
    }

    /// The directory for the job's own files.
    pub(crate) fn own(&self) -> PathBuf {
        self.own.clone()
    }

    /// The directories between the job's own one and the work directory, the lowest first.
    ///
    /// They belong to the node. A job of another user could otherwise replace one by a link, which the node would follow.
    pub(crate) fn levels(&self) -> Vec<PathBuf> {
        self.own.ancestors().skip(1).take_while(|dir| *dir != self.path).map(Path::to_owned).collect()
    }

    /// The directory that a container sees above its own one. It is no level, for the same reason.
    pub(crate) fn above_container(&self) -> PathBuf {
        self.path.join("above")
    }

    /// The directory for temporary files. Outside of a pool, it exists only for a job that needs it.
    pub(crate) fn tmp(&self) -> PathBuf {
        self.path.join(TMP_NAME)
    }

    /// The number of this work directory. No other one of this start of the node has it.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// The directory that contains all the others.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The directory for the job's checkpoint and result.
    pub(crate) fn exchange(&self) -> PathBuf {
        self.path.join(EXCHANGE_NAME)
    }

    pub(crate) fn checkpoint_file(&self) -> PathBuf {
        self.exchange().join(CHECKPOINT_NAME)
    }

    pub(crate) fn result_file(&self) -> PathBuf {
        self.exchange().join("result")
    }

    fn make(&self) -> io::Result<()> {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(MODE);
        builder.create(self.own())?;
        builder.create(self.exchange())
    }

    /// Empties the directories of the job. Returns whether the work directory can be reused.
    fn clear(&self, removal: &mut Removal) -> bool {
        let is_original = |dir: &PathBuf| has_original_owner_and_mode(dir).unwrap_or(false);
        if !self.is_reusable || !self.directories().iter().all(is_original) {
            return false;
        }
        // Only a job with inputs has this file.
        let _ = fs::remove_file(self.path.join(SNAPSHOT_FILE));
        let has_entries = |dir: &Path, count| fs::read_dir(dir).is_ok_and(|entries| entries.count() == count);
        has_entries(&self.path, 3)
            && self.levels().iter().all(|level| has_entries(level, 1))
            && [self.own(), self.exchange(), self.tmp()].iter().all(|dir| removal.empty(dir).is_ok())
    }
}

pub(crate) type CarriedPool = (u64, Vec<PathBuf>);

impl WorkDirPool {
    /// An empty pool. `dir` is created with the first work directory.
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self { dir, spare: Mutex::default(), made: AtomicU64::new(0), retries: removal::Retries::default() }
    }

    /// The parent directory of all work directories.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns an empty work directory. Blocks.
    ///
    /// # Errors
    /// If the directory cannot be created.
    pub(crate) fn take(&self) -> io::Result<WorkDir> {
        self.make_parent()?;
        if let Some(mut work_dir) = self.spare.lock().pop() {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            work_dir.is_settled = work_dir.is_settled_at(now);
            return Ok(work_dir);
        }
        // The directory of a worker can have outlasted a crash.
        let is_free = |number: &u64| !self.dir.join(number.to_string()).exists();
        let mut numbers = std::iter::repeat_with(|| self.made.fetch_add(1, Ordering::Relaxed));
        let number = numbers.find(is_free).unwrap_or_default();
        let work_dir = WorkDir { number, ..WorkDir::at(self.dir.join(number.to_string())) };
        work_dir.make()?;
        DirBuilder::new().recursive(true).mode(MODE).create(work_dir.tmp())?;
        Ok(work_dir)
    }

    /// Returns a work directory whose path no other attempt ever has. Blocks.
    ///
    /// # Errors
    /// If the directory cannot be created.
    pub(crate) fn take_unique(&self) -> io::Result<WorkDir> {
        self.make_parent()?;
        // The name is short, because it is a part of `TMPDIR`.
        let path = self.dir.join(data_encoding::BASE32_DNSSEC.encode(&rand::random::<[u8; 7]>()));
        let work_dir =
            WorkDir { number: self.made.fetch_add(1, Ordering::Relaxed), is_reusable: false, ..WorkDir::at(path) };
        work_dir.make()?;
        Ok(work_dir)
    }

    /// Creates the parent directory if it does not exist. A cleaner of old files may have removed it, and another user
    /// may then have taken its name.
    fn make_parent(&self) -> io::Result<()> {
        // Creating a directory waits for processes that read its parent, also if it exists already.
        let found = fs::symlink_metadata(&self.dir).or_else(|_| {
            DirBuilder::new().recursive(true).mode(MODE).create(&self.dir)?;
            fs::symlink_metadata(&self.dir)
        })?;
        if found.is_dir() && found.uid() == rustix::process::geteuid().as_raw() {
            return Ok(());
        }
        Err(io::Error::other(format!("{} belongs to another user: remove it", self.dir.display())))
    }

    /// Takes back the work directory of an ended attempt. Blocks.
    ///
    /// # Errors
    /// If the work directory can be neither emptied nor removed.
    pub(crate) fn give_back(&self, mut work_dir: WorkDir) -> io::Result<()> {
        let mut removal = Removal::within(REMOVAL_TIMEOUT);
        work_dir.listing = None;
        if work_dir.clear(&mut removal) {
            work_dir.changed = work_dir.changes().ok();
            self.give_back_untouched(work_dir);
            return Ok(());
        }
        match removal.remove(&work_dir.path) {
            Err(error) if removal::is_temporary(&error) => {
                info!(dir = %work_dir.path.display(), %error, "a work directory will be removed later");
                self.retries.add(work_dir.path);
                Ok(())
            }
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Takes back a work directory that [is untouched](WorkDir::is_untouched).
    pub(crate) fn give_back_untouched(&self, work_dir: WorkDir) {
        self.spare.lock().push(work_dir);
    }

    /// The number of the next directory, and the unused ones.
    pub(crate) fn hand_over(&self) -> CarriedPool {
        (self.made.load(Ordering::Relaxed), self.spare.lock().iter().map(|dir| dir.path.clone()).collect())
    }

    pub(crate) fn adopt(&self, (made, spare): CarriedPool) {
        self.made.store(made, Ordering::Relaxed);
        *self.spare.lock() = spare.into_iter().map(WorkDir::at).filter(|dir| dir.own.exists()).collect();
    }

    /// Removes all unused work directories. Blocks.
    pub(crate) fn remove_spare(&self) {
        let spare = std::mem::take(&mut *self.spare.lock());
        for work_dir in spare {
            if let Err(error) = removal::remove(&work_dir.path) {
                warn!(dir = %work_dir.path.display(), %error, "cannot remove a work directory");
            }
        }
        // These fail if jobs have left files, or if a job could not be ended. The next start then removes the rest.
        let _ = fs::remove_dir(self.dir.join(LEFT_NAME));
        let _ = fs::remove_dir(&self.dir);
        crate::launch::temporary_dir::remove_link(&self.dir);
    }
}

/// The paths in a directory. There are none if it cannot be read.
pub(crate) fn entries_of(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// All files and directories below a directory. Links are not followed.
pub(crate) fn paths_below(dir: &Path) -> Vec<PathBuf> {
    entries_below(dir).map(|entry| entry.path()).collect()
}

/// The same as entries, whose `metadata` need not walk the whole path.
pub(crate) fn entries_below(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    let (mut current, mut unread) = (fs::read_dir(dir).ok(), Vec::new());
    std::iter::from_fn(move || {
        loop {
            let Some(entry) = current.iter_mut().flatten().flatten().next() else {
                current = fs::read_dir(unread.pop()?).ok();
                continue;
            };
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                unread.push(entry.path());
            }
            return Some(entry);
        }
    })
}

fn has_original_owner_and_mode(dir: &Path) -> io::Result<bool> {
    let metadata = fs::symlink_metadata(dir)?;
    Ok(metadata.is_dir()
        && metadata.mode() & 0o7777 == MODE
        && metadata.uid() == rustix::process::geteuid().as_raw()
        && metadata.gid() == rustix::process::getegid().as_raw())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn reused_work_dir_is_empty() {
        let dir = tempfile::tempdir().unwrap();
        let work_dirs = WorkDirPool::new(dir.path().join("work-dirs"));
        let first = work_dirs.take().unwrap();
        let path = first.own();
        fs::create_dir_all(path.join("deep/er")).unwrap();
        fs::write(path.join("deep/er/file"), "x").unwrap();
        symlink("/", path.join("away")).unwrap();
        fs::write(first.result_file(), "x").unwrap();
        fs::write(first.tmp().join("file"), "x").unwrap();
        work_dirs.give_back(first).unwrap();

        let second = work_dirs.take().unwrap();
        assert_eq!(second.own(), path);
        assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
        assert!(!second.result_file().exists() && !second.tmp().join("file").exists());
        assert_ne!(work_dirs.take().unwrap().own(), path);
    }

    #[test]
    fn modified_work_dir_is_removed_instead_of_reused() {
        let dir = tempfile::tempdir().unwrap();
        let victim = dir.path().join("victim");
        fs::write(&victim, "x").unwrap();
        let work_dirs = WorkDirPool::new(dir.path().join("work-dirs"));
        let tamperings: [fn(&WorkDir, &Path); 5] = [
            |work_dir, _| fs::write(work_dir.own().join("../../above"), "x").unwrap(),
            |work_dir, _| fs::set_permissions(work_dir.own(), fs::Permissions::from_mode(0o777)).unwrap(),
            |work_dir, _| fs::write(work_dir.path.join("besides"), "x").unwrap(),
            |work_dir, _| fs::remove_dir(work_dir.own()).unwrap(),
            |work_dir, outside| {
                fs::remove_dir(work_dir.exchange()).unwrap();
                symlink(outside, work_dir.exchange()).unwrap();
            },
        ];
        for tamper in tamperings {
            let work_dir = work_dirs.take().unwrap();
            let path = work_dir.own();
            tamper(&work_dir, dir.path());
            work_dirs.give_back(work_dir).unwrap();
            assert_ne!(work_dirs.take().unwrap().own(), path);
            assert!(!path.exists());
        }
        assert!(victim.exists());
    }

    #[test]
    fn work_dir_counts_as_untouched_only_if_certain() {
        let dir = tempfile::tempdir().unwrap();
        let work_dirs = WorkDirPool::new(dir.path().join("work-dirs"));
        let fresh = work_dirs.take().unwrap();
        assert!(!fresh.is_untouched(), "a new work directory has no recorded change times");
        work_dirs.give_back(fresh).unwrap();
        let changed_at = |change| WorkDir { changed: Some(vec![change]), ..WorkDir::at(PathBuf::new()) };
        let is_settled = |change, ms| changed_at(change).is_settled_at(Duration::from_millis(ms));
        assert!(!is_settled((10, 1), 10_050), "a change by the job could have the same time stamp");
        assert!(is_settled((10, 1), 10_200) && !is_settled((10, 0), 12_000) && is_settled((10, 0), 14_000));

        let touches: [fn(&WorkDir); 7] = [
            |work_dir| fs::write(work_dir.own().join("../../above"), "x").unwrap(),
            |work_dir| fs::write(work_dir.tmp().join("file"), "x").unwrap(),
            |work_dir| fs::write(work_dir.own().join("file"), "x").unwrap(),
            |work_dir| fs::write(work_dir.result_file(), "x").unwrap(),
            |work_dir| fs::create_dir(work_dir.path.join("besides")).unwrap(),
            |work_dir| fs::set_permissions(work_dir.own(), fs::Permissions::from_mode(0o755)).unwrap(),
            |work_dir| {
                let own = fs::File::open(work_dir.own()).unwrap();
                fs::write(work_dir.own().join("file"), "x").unwrap();
                fs::remove_file(work_dir.own().join("file")).unwrap();
                own.set_times(fs::FileTimes::new().set_modified(UNIX_EPOCH)).unwrap();
            },
        ];
        for touch in touches {
            let mut old = work_dirs.take().unwrap();
            // Simulates a work directory that was emptied long ago: waits until the file system's clock has advanced.
            old.changed = old.changes().ok();
            old.is_settled = true;
            let probe = dir.path().join("probe");
            while fs::write(&probe, "x").is_ok() {
                let now = fs::metadata(&probe).unwrap();
                if old.changed.as_ref().unwrap().iter().all(|changed| *changed < (now.ctime(), now.ctime_nsec())) {
                    break;
                }
            }
            assert!(old.is_untouched());
            touch(&old);
            assert!(!old.is_untouched());
            work_dirs.give_back(old).unwrap();
        }
    }

    #[test]
    fn job_of_another_user_shares_no_path_with_earlier_or_later_jobs() {
        let dir = tempfile::tempdir().unwrap();
        let work_dirs = WorkDirPool::new(dir.path().to_owned());
        let pooled = work_dirs.take().unwrap();
        let pooled_path = pooled.own();
        work_dirs.give_back(pooled).unwrap();
        let unique = work_dirs.take_unique().unwrap();
        let unique_path = unique.own();
        work_dirs.give_back(unique).unwrap();
        assert!(unique_path != pooled_path && !unique_path.exists());
        assert_eq!(work_dirs.take().unwrap().own(), pooled_path);
    }
}
