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
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use rustix::io::Errno;

/// How often a directory is emptied again if a process still creates files in it.
const MAX_PASSES: u32 = 100;

/// How many directories above the present one, and how many names in them, a removal keeps in memory. Another job can lead
/// it downwards without end. After the removal has returned to the highest directory that it knows, it begins at the top.
const MAX_LEVELS: usize = 1 << 18;
const MAX_NAMES: usize = 1 << 16;

/// The pause between two rounds of [`Retries`].
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Deletes directories on a thread of its own, and tries again until they are gone.
#[derive(Debug, Default)]
pub(super) struct Retries(OnceLock<Sender<PathBuf>>);

impl Retries {
    /// Adds a directory whose removal has failed.
    pub(super) fn add(&self, dir: PathBuf) {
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
                    dirs.retain(|dir| remove(dir).is_err_and(|error| may_pass(&error)));
                }
            };
            if let Err(error) = std::thread::Builder::new().name("removal".to_owned()).spawn(retry) {
                tracing::warn!(%error, "work directories may be left until the next start");
            }
            added
        });
        // This fails if there is no thread.
        let _ = added.send(dir);
    }
}

/// Whether a removal can succeed later.
pub(super) fn may_pass(error: &io::Error) -> bool {
    !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied)
}

/// Deletes a directory with everything in it. Returns how many files it had. Blocks.
///
/// # Errors
/// The directory does not exist, or something in it cannot be deleted.
pub(super) fn remove(dir: &Path) -> io::Result<u64> {
    remove_if_owned(dir, |_| true)
}

/// Like [`remove`], but fails at the first directory for whose owner `is_allowed` does not hold. A job can move a directory into
/// its own, although it may not empty it.
///
/// # Errors
/// See [`remove`].
pub(super) fn remove_if_owned(dir: &Path, is_allowed: fn(u32) -> bool) -> io::Result<u64> {
    let (parent, name) = split(dir)?;
    let mut files = 0;
    for _ in 0..MAX_PASSES {
        files += empty_if_owned(dir, is_allowed)?;
        match rustix::fs::unlinkat(&parent, &name, AtFlags::REMOVEDIR) {
            Err(Errno::NOTEMPTY) => {}
            removed => return removed.map(|()| files).map_err(Into::into),
        }
    }
    Err(Errno::NOTEMPTY.into())
}

/// Deletes everything in a directory, but not the directory. See [`remove`].
///
/// # Errors
/// See [`remove`].
pub(super) fn empty(dir: &Path) -> io::Result<u64> {
    let files = empty_if_owned(dir, |_| true)?;
    if std::fs::read_dir(dir)?.next().is_some() { Err(Errno::NOTEMPTY.into()) } else { Ok(files) }
}

/// A directory on the way from the top to the one that is being emptied.
struct Level {
    /// The device and the inode.
    id: (u64, u64),
    /// Some of the subdirectories that are not empty yet.
    subdirectories: Vec<CString>,
}

/// The number of entries that a removal has deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Deleted {
    files: u64,
    directories: u64,
}

/// Deletes what a directory contains. If a process changes it meanwhile, something can be left.
fn empty_if_owned(dir: &Path, is_allowed: fn(u32) -> bool) -> io::Result<u64> {
    let level_of = |dir: &OwnedFd| {
        let found = rustix::fs::fstat(dir)?;
        let level = Level { id: (found.st_dev, found.st_ino), subdirectories: Vec::new() };
        if is_allowed(found.st_uid) { Ok(level) } else { Err(Errno::PERM) }
    };
    let (parent, name) = split(dir)?;
    let mut current = open(&parent, &name)?;
    let mut levels = VecDeque::from([level_of(&current)?]);
    // Other users must not enter the directory while it is being emptied.
    if rustix::fs::fstat(&current)?.st_mode & 0o077 != 0 {
        rustix::fs::fchmod(&current, Mode::RWXU)?;
    }
    let (mut deleted, mut names) = (Deleted::default(), 0);
    let (mut deleted_at_last_dead_end, mut useless_dead_ends) = (deleted, 0);
    while let Some(level) = levels.back_mut() {
        if level.subdirectories.is_empty() {
            // This also deletes the subdirectories that were emptied since the last reading.
            let most = (MAX_NAMES.saturating_sub(names) / 16).max(1);
            level.subdirectories = delete_entries(&current, most, &mut deleted)?;
            names += level.subdirectories.len();
        }
        if let Some(name) = level.subdirectories.pop() {
            names -= 1;
            level.subdirectories.shrink_to(2 * level.subdirectories.len());
            match open(&current, &name) {
                Ok(below) => {
                    levels.push_back(level_of(&below)?);
                    current = below;
                    if levels.len() > MAX_LEVELS {
                        names -= levels.pop_front().map_or(0, |forgotten| forgotten.subdirectories.len());
                    }
                    continue;
                }
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
                Err(error) => return Err(error.into()),
            }
        } else {
            levels.pop_back();
            // A process may have moved the directory. Then `..` is a directory that must stay as it is.
            let is_parent = |above: &OwnedFd, id| level_of(above).is_ok_and(|above| above.id == id);
            let above = levels.back().and_then(|level| open(&current, c"..").ok().filter(|up| is_parent(up, level.id)));
            let Some(above) = above else { break };
            current = above;
        }
        // A damaged file system can have a directory that shows no entries and cannot be deleted.
        useless_dead_ends = if deleted == deleted_at_last_dead_end { useless_dead_ends + 1 } else { 0 };
        deleted_at_last_dead_end = deleted;
        if useless_dead_ends == MAX_PASSES {
            break;
        }
    }
    Ok(deleted.files)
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

/// Deletes the files and the empty directories in a directory, until it has found `most` other directories. Returns those.
fn delete_entries(dir: &OwnedFd, most: usize, deleted: &mut Deleted) -> io::Result<Vec<CString>> {
    // `fchmod` needs no path, and the node's own user owns the directory.
    let entries = match Dir::read_from(dir) {
        Err(Errno::ACCESS) => rustix::fs::fchmod(dir, Mode::RWXU).and_then(|()| Dir::read_from(dir)),
        entries => entries,
    };
    let mut subdirectories = Vec::new();
    for entry in entries? {
        let entry = match entry {
            // A process has deleted the directory.
            Err(Errno::NOENT) => break,
            entry => entry?,
        };
        let name = entry.file_name();
        if [c".", c".."].contains(&name) {
            continue;
        }
        let unlink = |flags| rustix::fs::unlinkat(dir, name, flags);
        let unlinked = match unlink(AtFlags::empty()) {
            Err(Errno::ACCESS) => {
                rustix::fs::fchmod(dir, Mode::RWXU)?;
                unlink(AtFlags::empty())
            }
            unlinked => unlinked,
        };
        match unlinked {
            Ok(()) => deleted.files += 1,
            Err(Errno::NOENT) => {}
            Err(Errno::ISDIR) => match unlink(AtFlags::REMOVEDIR) {
                Ok(()) => deleted.directories += 1,
                Err(Errno::NOENT | Errno::NOTDIR | Errno::NOTEMPTY | Errno::EXIST) => {
                    subdirectories.push(name.to_owned());
                }
                Err(error) => return Err(error.into()),
            },
            Err(error) => return Err(error.into()),
        }
        if subdirectories.len() == most {
            break;
        }
    }
    Ok(subdirectories)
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
        assert_eq!(remove(&top).unwrap(), 20_000);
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
        assert_eq!(empty(&dir).unwrap(), 2);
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
        assert_eq!(remove_if_owned(dir.path(), |_| false).unwrap_err().kind(), io::ErrorKind::PermissionDenied);
        assert_eq!(remove_if_owned(dir.path(), |_| true).unwrap(), 1);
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
            assert!(!remove(&dir).is_err_and(|error| !may_pass(&error)));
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
    fn wide_directory_is_deleted_in_several_readings() {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..5_000 {
            let below = dir.path().join(number.to_string());
            fs::create_dir(&below).unwrap();
            fs::write(below.join("file"), "").unwrap();
        }
        assert_eq!(empty(dir.path()).unwrap(), 5_000);
    }
}
