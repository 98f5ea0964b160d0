//! Deletes directories that jobs may have changed in any way.
//!
//! - A job can nest directories so deep that a recursive function, such as that of the standard library, overflows the
//!   stack of the node. Therefore each subdirectory is first moved to the top.
//! - Links are not followed, even if a process replaces a directory by a link in the meantime.
//! - A job can take away the permission to change a directory. It is given back.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use rustix::io::Errno;

/// How often a directory is emptied again if a process still creates files in it.
const MAX_PASSES: u32 = 100;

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
    until_empty(&parent, &name, || empty_if_owned(dir, is_allowed))
}

/// Deletes everything in a directory, but not the directory. See [`remove`].
///
/// # Errors
/// See [`remove`].
pub(super) fn empty(dir: &Path) -> io::Result<u64> {
    empty_if_owned(dir, |_| true)
}

fn empty_if_owned(dir: &Path, is_allowed: fn(u32) -> bool) -> io::Result<u64> {
    let open = |parent: &OwnedFd, name: &CStr| {
        let opened = open(parent, name)?;
        if is_allowed(rustix::fs::fstat(&opened)?.st_uid) { Ok(opened) } else { Err(io::Error::from(Errno::PERM)) }
    };
    let (parent, name) = split(dir)?;
    let top = open(&parent, &name)?;
    // Only the modes of the directories above protect some files, and these directories go first.
    if rustix::fs::fstat(&top)?.st_mode & 0o077 != 0 {
        rustix::fs::fchmod(&top, Mode::RWXU)?;
    }
    let mut dirs = Vec::new();
    let mut files = empty_one(&top, None, &mut dirs)?;
    while let Some(name) = dirs.pop() {
        files += until_empty(&top, &name, || empty_one(&open(&top, &name)?, Some(&top), &mut dirs))?;
    }
    Ok(files)
}

fn split(dir: &Path) -> io::Result<(OwnedFd, CString)> {
    let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) else { return Err(Errno::INVAL.into()) };
    let parent = rustix::fs::open(parent, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    Ok((parent, CString::new(name.as_bytes())?))
}

/// Deletes the directory `name` after `empty` has emptied it, if necessary several times. Returns the number of files.
fn until_empty(parent: &OwnedFd, name: &CStr, mut empty: impl FnMut() -> io::Result<u64>) -> io::Result<u64> {
    let (mut files, mut pass) = (0, 0);
    loop {
        files += empty()?;
        match rustix::fs::unlinkat(parent, name, AtFlags::REMOVEDIR) {
            Err(Errno::NOTEMPTY) if pass < MAX_PASSES => pass += 1,
            removed => return removed.map(|()| files).map_err(Into::into),
        }
    }
}

fn open(parent: &OwnedFd, name: &CStr) -> io::Result<OwnedFd> {
    let open = || {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::openat(parent, name, flags, Mode::empty())
    };
    let opened = open().or_else(|error| {
        if error == Errno::ACCESS {
            allow_changes(parent, name);
        }
        open()
    });
    opened.map_err(Into::into)
}

/// Deletes the files in a directory. Moves its subdirectories to `top`, or leaves them where they are without `top`. Adds
/// their names to `dirs`. Returns the number of files.
fn empty_one(dir: &OwnedFd, top: Option<&OwnedFd>, dirs: &mut Vec<CString>) -> io::Result<u64> {
    let mut files = 0;
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if [c".", c".."].contains(&name) {
            continue;
        }
        let unlink = |flags| rustix::fs::unlinkat(dir, name, flags);
        let unlinked = match unlink(AtFlags::empty()) {
            Err(Errno::ACCESS) => {
                // `fchmod` needs no path, and the node's own user owns the directory.
                rustix::fs::fchmod(dir, Mode::RWXU)?;
                unlink(AtFlags::empty())
            }
            unlinked => unlinked,
        };
        match unlinked {
            Ok(()) => files += 1,
            Err(Errno::NOENT) => {}
            Err(Errno::ISDIR) if unlink(AtFlags::REMOVEDIR).is_ok() => {}
            Err(Errno::ISDIR) => {
                let Some(top) = top else {
                    dirs.push(name.to_owned());
                    continue;
                };
                let new_name = CString::new(format!("removed-{:032x}", rand::random::<u128>()))?;
                let rename = || rustix::fs::renameat(dir, name, top, &new_name);
                rename().or_else(|_| {
                    allow_changes(dir, name);
                    rename()
                })?;
                dirs.push(new_name);
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(files)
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
}
