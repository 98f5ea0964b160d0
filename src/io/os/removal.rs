//! Deletes directories that jobs may have changed in any way.
//!
//! - A job can nest directories so deep that a recursive function, such as that of the standard library, overflows the
//!   stack of the node. Therefore the removal is a loop, and has only one subdirectory open.
//! - The removal needs no free space on the disk.
//! - Another job can change a directory during its removal. [`Retries`] deletes what is left when that job has ended.
//! - Links are not followed, even if a process replaces a directory by a link in the meantime.
//! - A job can take away the permission to change a directory. It is given back.

use std::collections::VecDeque;
use std::ffi::{CStr, CString};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use flockwork_model::file::ENVIRONMENT_MARKERS;
use rustix::fs::{AtFlags, Mode, OFlags, RawDir, SeekFrom};
use rustix::io::Errno;

use crate::log::warn;

/// How often a removal begins again if a process changes the directory.
const MAX_PASSES: u32 = 100;

/// How many directories above the present one a removal keeps in memory. Another job can lead it downwards without end.
/// After the removal has returned to the highest directory that it knows, it begins again at the top.
const MAX_LEVELS: usize = 1 << 20;

/// The pause between two rounds of [`Retries`].
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Deletes directories on a thread of its own, and tries again until they are gone.
#[derive(Debug, Default)]
pub struct Retries(OnceLock<Sender<PathBuf>>);

impl Retries {
    /// Adds a directory whose removal has failed.
    pub fn add(&self, dir: PathBuf) {
        let added = self.0.get_or_init(|| {
            let (added, all) = channel();
            let retry = move || {
                let mut dirs: Vec<PathBuf> = Vec::new();
                loop {
                    if dirs.is_empty() {
                        let Ok(dir) = all.recv() else { return };
                        dirs.push(dir);
                    }
                    std::thread::sleep(RETRY_DELAY);
                    dirs.extend(all.try_iter());
                    dirs.retain(|dir| remove(dir).is_err_and(|error| is_temporary(&error)));
                }
            };
            if let Err(error) = std::thread::Builder::new().name("removal".to_owned()).spawn(retry) {
                warn!(%error, "work directories may be left until the next start");
            }
            added
        });
        // This fails if there is no thread.
        let _ = added.send(dir);
    }
}

/// Whether a removal can succeed later.
pub fn is_temporary(error: &io::Error) -> bool {
    !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied)
}

/// Deletes a directory with everything in it. Blocks.
///
/// # Errors
/// The directory does not exist, or something in it cannot be deleted.
pub fn remove(dir: &Path) -> io::Result<()> {
    Removal::unlimited().remove(dir)
}

/// Deletes directories, and counts their files.
#[derive(Debug)]
pub struct Removal {
    /// Whether a directory of this user may be emptied.
    is_allowed: fn(u32) -> bool,
    deadline: Option<Instant>,
    /// How many files and directories were deleted.
    files: u64,
    directories: u64,
    /// How many of the files were in environments and caches.
    generated_files: u64,
}

/// A directory on the way from the top to the one that is being emptied.
struct Level {
    /// The device and the inode.
    id: (u64, u64),
    /// The removal continues to read the directory at this offset.
    position: u64,
    /// The directory is an environment or a cache, or lies in one.
    is_generated: bool,
}

impl Removal {
    /// A removal that deletes everything, however long that takes.
    pub fn unlimited() -> Self {
        Self { is_allowed: |_| true, deadline: None, files: 0, directories: 0, generated_files: 0 }
    }

    /// A removal that fails after `timeout`.
    pub fn within(timeout: Duration) -> Self {
        Self { deadline: Some(Instant::now() + timeout), ..Self::unlimited() }
    }

    /// A removal that fails at the first directory for whose owner `is_allowed` does not hold. A job can move a directory
    /// into its own, although it may not empty it.
    pub fn of_owners(is_allowed: fn(u32) -> bool) -> Self {
        Self { is_allowed, ..Self::unlimited() }
    }

    /// How many files were deleted outside of environments and caches.
    pub fn files(&self) -> u64 {
        self.files - self.generated_files
    }

    /// Deletes a directory with everything in it. Blocks.
    ///
    /// # Errors
    /// The directory does not exist, something in it cannot be deleted, or the time is over.
    pub fn remove(&mut self, dir: &Path) -> io::Result<()> {
        self.empty(dir)?;
        let (parent, name) = split(dir)?;
        Ok(rustix::fs::unlinkat(&parent, &name, AtFlags::REMOVEDIR)?)
    }

    /// Deletes everything in a directory, but not the directory. Blocks.
    ///
    /// # Errors
    /// See [`remove`](Self::remove).
    pub fn empty(&mut self, dir: &Path) -> io::Result<()> {
        let (parent, name) = split(dir)?;
        for _ in 0..MAX_PASSES {
            if self.pass(open(&parent, &name)?)? {
                return Ok(());
            }
        }
        Err(Errno::NOTEMPTY.into())
    }

    /// Deletes what the directory `current` contains. Returns false if the removal must begin again at this directory.
    fn pass(&mut self, mut current: OwnedFd) -> io::Result<bool> {
        let mut levels = VecDeque::from([self.level_of(&current)?]);
        let top = levels[0].id;
        // Other users must not enter the directory while it is being emptied.
        if rustix::fs::fstat(&current)?.st_mode & 0o077 != 0 {
            rustix::fs::fchmod(&current, Mode::RWXU)?;
        }
        let (mut deleted_before, mut useless_dead_ends) = (0, 0);
        while let Some(level) = levels.back_mut().filter(|_| useless_dead_ends < MAX_PASSES) {
            let is_at_start = level.position == 0;
            let files_before = self.files;
            let next = self.delete_entries(&current, &mut level.position);
            if level.is_generated {
                self.generated_files += self.files - files_before;
            }
            match next?.map(|name| open(&current, &name).map(|below| (name, below))) {
                Some(Ok((name, below))) => {
                    let is_generated = level.is_generated || is_generated(&name, &below);
                    levels.push_back(Level { is_generated, ..self.level_of(&below)? });
                    current = below;
                    if levels.len() > MAX_LEVELS {
                        levels.pop_front();
                    }
                    continue;
                }
                Some(Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP)) => {}
                Some(Err(error)) => return Err(error.into()),
                // Some file systems renumber the entries after a deletion.
                None if !is_at_start => level.position = 0,
                None if level.id == top => return Ok(true),
                None => {
                    levels.pop_back();
                    // A process may have moved the directory. Then `..` is a directory that must stay as it is.
                    let expected = levels.back().map(|level| level.id);
                    let is_parent = |up: &OwnedFd| self.level_of(up).is_ok_and(|up| Some(up.id) == expected);
                    let Some(above) = open(&current, c"..").ok().filter(is_parent) else { break };
                    current = above;
                }
            }
            // A damaged file system can have a directory that shows no entries and cannot be deleted.
            let deleted = self.files + self.directories;
            useless_dead_ends = if deleted == deleted_before { useless_dead_ends + 1 } else { 0 };
            deleted_before = deleted;
        }
        Ok(false)
    }

    fn level_of(&self, dir: &OwnedFd) -> Result<Level, Errno> {
        let found = rustix::fs::fstat(dir)?;
        let level = Level { id: (found.st_dev, found.st_ino), position: 0, is_generated: false };
        if (self.is_allowed)(found.st_uid) { Ok(level) } else { Err(Errno::PERM) }
    }

    /// Deletes files and empty directories from `position` on. Returns the first other directory, and leaves `position` at it.
    fn delete_entries(&mut self, dir: &OwnedFd, position: &mut u64) -> io::Result<Option<CString>> {
        rustix::fs::seek(dir, SeekFrom::Start(*position))?;
        let mut buffer = [MaybeUninit::uninit(); 2_048];
        let mut entries = RawDir::new(dir, &mut buffer);
        let mut at = *position;
        loop {
            if self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let entry = match entries.next() {
                // With this error, a process has deleted the directory.
                None | Some(Err(Errno::NOENT)) => return Ok(None),
                Some(entry) => entry?,
            };
            if ![c".", c".."].contains(&entry.file_name()) && !self.delete_entry(dir, entry.file_name())? {
                *position = at;
                return Ok(Some(entry.file_name().to_owned()));
            }
            at = entry.next_entry_cookie();
        }
    }

    /// Deletes a file or an empty directory. Returns false for another directory.
    fn delete_entry(&mut self, dir: &OwnedFd, name: &CStr) -> Result<bool, Errno> {
        let unlink = |flags| rustix::fs::unlinkat(dir, name, flags);
        let unlinked = match unlink(AtFlags::empty()) {
            // `fchmod` needs no path, and the node's own user owns the directory.
            Err(Errno::ACCESS) => rustix::fs::fchmod(dir, Mode::RWXU).and_then(|()| unlink(AtFlags::empty())),
            unlinked => unlinked,
        };
        match unlinked {
            Ok(()) => self.files += 1,
            Err(Errno::NOENT) => {}
            Err(Errno::ISDIR) => match unlink(AtFlags::REMOVEDIR) {
                Ok(()) => self.directories += 1,
                Err(Errno::NOENT | Errno::NOTDIR | Errno::NOTEMPTY | Errno::EXIST) => return Ok(false),
                Err(error) => return Err(error),
            },
            Err(error) => return Err(error),
        }
        Ok(true)
    }
}

/// Whether a tool has filled the directory, and would do so again.
fn is_generated(name: &CStr, dir: &OwnedFd) -> bool {
    let has = |marker: &&str| rustix::fs::statat(dir, *marker, AtFlags::SYMLINK_NOFOLLOW).is_ok();
    [c"__pycache__", c"node_modules"].contains(&name) || ENVIRONMENT_MARKERS.iter().any(has)
}

fn split(dir: &Path) -> io::Result<(OwnedFd, CString)> {
    let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) else { return Err(Errno::INVAL.into()) };
    let parent = rustix::fs::open(parent, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    Ok((parent, CString::new(name.as_bytes())?))
}

fn open(parent: &OwnedFd, name: &CStr) -> Result<OwnedFd, Errno> {
    let open = || {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::openat(parent, name, flags, Mode::empty())
    };
    open().or_else(|error| {
        if error == Errno::ACCESS {
            allow_changes(parent, name);
        }
        open()
    })
}

/// Gives the owner of a directory all rights in it. Root needs none, and must not change what a link names.
fn allow_changes(parent: impl AsFd, name: &CStr) {
    if !rustix::process::geteuid().is_root() {
        // The next step fails if this one did.
        let _ = rustix::fs::chmodat(parent, name, Mode::RWXU, AtFlags::empty());
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn files_deleted_by(delete: fn(&mut Removal, &Path) -> io::Result<()>, dir: &Path) -> u64 {
        let mut removal = Removal::unlimited();
        delete(&mut removal, dir).unwrap();
        removal.files()
    }

    #[test]
    fn very_deep_directories_are_deleted() {
        let parent = tempfile::tempdir().unwrap();
        let top = parent.path().join("top");
        // The path of the deepest directory is too long for a system call, so the tree is built from the inside.
        for level in 0..20_000 {
            let next = parent.path().join("next");
            fs::create_dir(&next).unwrap();
            fs::write(next.join("file"), "").unwrap();
            if level > 0 {
                fs::rename(&top, next.join("a")).unwrap();
            }
            fs::rename(&next, &top).unwrap();
        }
        assert_eq!(files_deleted_by(Removal::remove, &top), 20_000);
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
    }

    #[test]
    fn links_are_deleted_and_locked_directories_are_opened() {
        let (parent, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(other.path().join("file"), "").unwrap();
        let dir = parent.path().join("dir");
        fs::create_dir_all(dir.join("locked/below")).unwrap();
        fs::write(dir.join("locked/below/file"), "").unwrap();
        symlink(other.path(), dir.join("link")).unwrap();
        fs::set_permissions(dir.join("locked/below"), fs::Permissions::from_mode(0o000)).unwrap();
        fs::set_permissions(dir.join("locked"), fs::Permissions::from_mode(0o500)).unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(files_deleted_by(Removal::empty, &dir), 2);
        let mode = fs::metadata(&dir).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700, "nobody else may read what was below a private directory");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
        assert!(other.path().join("file").exists());
        assert_eq!(remove(&dir.join("none")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn directory_of_another_owner_keeps_its_files() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        assert_eq!(
            Removal::of_owners(|_| false).remove(dir.path()).unwrap_err().kind(),
            io::ErrorKind::PermissionDenied
        );
        assert!(dir.path().join("file").exists());
    }

    #[test]
    fn directory_that_a_process_changes_is_deleted_afterwards() {
        let parent = tempfile::tempdir().unwrap();
        let (dir, outside) = (parent.path().join("dir"), parent.path().join("outside"));
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("kept"), "").unwrap();
        let inner: Vec<PathBuf> = (0..300).map(|number| dir.join(format!("{number}/a/b"))).collect();
        inner.iter().for_each(|path| fs::create_dir_all(path).unwrap());
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for (number, path) in inner.iter().cycle().take(3_000).enumerate() {
                    let (inside, moved) = (path.parent().unwrap(), outside.join(number.to_string()));
                    let _ = fs::rename(inside, &moved).and_then(|()| fs::rename(&moved, inside));
                }
            });
            assert!(!remove(&dir).is_err_and(|error| !is_temporary(&error)));
        });
        let retries = Retries::default();
        fs::create_dir_all(&inner[0]).unwrap();
        retries.add(dir.clone());
        while dir.exists() {
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(outside.join("kept").exists());
    }

    #[test]
    fn wide_directory_is_deleted_unless_the_time_is_over() {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..5_000 {
            let below = dir.path().join(number.to_string());
            fs::create_dir(&below).unwrap();
            fs::write(below.join("file"), "").unwrap();
        }
        assert_eq!(Removal::within(Duration::ZERO).empty(dir.path()).unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(files_deleted_by(Removal::empty, dir.path()), 5_000);
    }
}
