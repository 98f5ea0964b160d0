//! Writes fetched files, links and directories below the directory of `fetch --to`.
//!
//! - Only the named paths change. A file appears under its name when it is complete.
//! - No link below the directory is followed. Otherwise a job that knows where its files will be copied could prepare
//!   links there, and replace other files of the person who copies them.
//! - No mode gets wider than the job's, than the umask allows, or than that of the file that is replaced.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use flockwork_model::file::DIRECTORY_MODE;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use crate::input_files::temporary_names::temporary_name;

/// The rights of the owner in a mode.
const OWNER_BITS: u32 = 0o700;

const DIRECTORY_FLAGS: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

/// The directory into which files are copied.
pub(super) struct Destination<'a> {
    top: OwnedFd,
    /// The modes of the job's directories, where they are not the usual one.
    modes: &'a BTreeMap<String, u32>,
    /// New directories that their owner may not write to in the end, with their modes.
    to_restrict: RefCell<BTreeMap<PathBuf, u32>>,
}

impl<'a> Destination<'a> {
    pub(super) fn open(dir: &Path, modes: &'a BTreeMap<String, u32>) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        Ok(Self { top: rustix::fs::open(dir, DIRECTORY_FLAGS, Mode::empty())?, modes, to_restrict: RefCell::default() })
    }

    /// Opens the directory `path`, and creates it if it is missing. An existing directory keeps its mode.
    pub(super) fn directory(&self, path: &Path) -> io::Result<OwnedFd> {
        // One call serves a directory that exists. The walk creates the others, explains errors, and works before Linux 5.6.
        let rules = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        if !path.as_os_str().is_empty()
            && let Ok(dir) = rustix::fs::openat2(&self.top, path, DIRECTORY_FLAGS, Mode::empty(), rules)
        {
            return Ok(dir);
        }
        let (mut dir, mut below) = (self.top.try_clone()?, PathBuf::new());
        for name in path {
            below.push(name);
            let mode = below.to_str().and_then(|below| self.modes.get(below)).copied().unwrap_or(DIRECTORY_MODE);
            match rustix::fs::mkdirat(&dir, name, Mode::from(mode | OWNER_BITS)) {
                Ok(()) if mode & OWNER_BITS != OWNER_BITS => {
                    self.to_restrict.borrow_mut().insert(below.clone(), mode);
                }
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
            dir = match rustix::fs::openat(&dir, name, DIRECTORY_FLAGS | OFlags::NOFOLLOW, Mode::empty()) {
                Err(Errno::NOTDIR | Errno::LOOP) => {
                    return Err(io::Error::other(format!("{} is no directory, or a link", name.display())));
                }
                opened => opened?,
            };
        }
        Ok(dir)
    }

    /// Creates a file that [`Partial::complete`] moves to `path`.
    pub(super) fn file(&self, path: &Path, mut mode: u32) -> io::Result<(std::fs::File, Partial)> {
        let partial = self.partial(path)?;
        if let Ok(old) = rustix::fs::statat(&partial.parent, &partial.name, AtFlags::SYMLINK_NOFOLLOW)
            && FileType::from_raw_mode(old.st_mode) == FileType::RegularFile
        {
            mode &= old.st_mode | OWNER_BITS;
        }
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = rustix::fs::openat(&partial.parent, &partial.temporary, flags, Mode::from(mode))?;
        Ok((file.into(), partial))
    }

    pub(super) fn link(&self, path: &Path, target: &str) -> io::Result<()> {
        let partial = self.partial(path)?;
        rustix::fs::symlinkat(target, &partial.parent, &partial.temporary)?;
        partial.complete()
    }

    /// Moves a whole file to `path`, which may differ from the path for which it was created.
    pub(super) fn complete_at(&self, mut partial: Partial, path: &Path, mode: Option<u32>) -> io::Result<()> {
        set_mode(&partial.parent, Path::new(&partial.temporary), mode);
        let (parent, name) = &self.place_of(path)?;
        rustix::fs::renameat(&partial.parent, &partial.temporary, parent, name)?;
        partial.temporary.clear();
        Ok(())
    }

    /// Moves an entry within the directory.
    pub(super) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let old = self.partial(from)?;
        let new = self.partial(to)?;
        Ok(rustix::fs::renameat(&old.parent, &old.name, &new.parent, &new.name)?)
    }

    /// Sets the time of a file or directory.
    pub(super) fn touch(&self, path: &Path, time: SystemTime, mode: Option<u32>) -> io::Result<()> {
        let (parent, name) = &self.place_of(path)?;
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        // Some shared file systems let nobody set a time.
        let _ = std::fs::File::from(rustix::fs::openat(parent, name, flags, Mode::empty())?).set_modified(time);
        set_mode(parent, name, mode);
        Ok(())
    }

    /// Keeps a whole file for `path` under its temporary name, without a descriptor: a million of them may wait.
    pub(super) fn park(&self, mut partial: Partial, path: &Path) -> Parked<'_> {
        Parked { destination: self, path: path.to_owned(), temporary: std::mem::take(&mut partial.temporary) }
    }

    fn partial(&self, path: &Path) -> io::Result<Partial> {
        let (parent, name) = self.place_of(path)?;
        Ok(Partial { parent, name, temporary: temporary_name() })
    }

    /// Opens the directory above `path`, and returns it with the last name of the path.
    fn place_of(&self, path: &Path) -> io::Result<(OwnedFd, PathBuf)> {
        Ok((self.directory(path.parent().unwrap_or(Path::new("")))?, path.file_name().unwrap_or_default().into()))
    }

    /// Gives the new directories their final modes.
    pub(super) fn complete(self) -> io::Result<()> {
        self.to_restrict.take().into_iter().rev().try_for_each(|(path, mode)| {
            let dir = self.directory(&path)?;
            Ok(rustix::fs::fchmod(&dir, Mode::from(rustix::fs::fstat(&dir)?.st_mode & (mode | !OWNER_BITS)))?)
        })
    }
}

/// Some file systems have no modes.
fn set_mode(parent: &OwnedFd, name: &Path, mode: Option<u32>) {
    if let Some(mode) = mode {
        let _ = rustix::fs::chmodat(parent, name, Mode::from(mode), AtFlags::empty());
    }
}

/// A file that does not have its final name yet. It is deleted if it is dropped before.
pub(super) struct Partial {
    parent: OwnedFd,
    name: PathBuf,
    temporary: String,
}

impl Partial {
    /// Moves `content` from `path` to the place of the new file `empty`, and gives it the same mode. Returns false if the
    /// caller must copy instead: a move cannot leave its file system, and inherits no group and no ACL.
    pub(super) fn adopt(&self, empty: &std::fs::File, content: &std::fs::File, path: &Path) -> io::Result<bool> {
        let has_acl = |file| rustix::fs::fgetxattr(file, "system.posix_acl_access", &mut [0_u8; 0]).is_ok();
        let wanted = empty.metadata()?;
        Ok(wanted.gid() == content.metadata()?.gid()
            && !has_acl(empty)
            && !has_acl(content)
            && content.set_permissions(wanted.permissions()).is_ok()
            && rustix::fs::renameat(rustix::fs::CWD, path, &self.parent, &self.temporary).is_ok())
    }

    pub(super) fn move_to(&self, path: &Path) -> io::Result<()> {
        Ok(rustix::fs::renameat(&self.parent, &self.temporary, rustix::fs::CWD, path)?)
    }

    /// Gives the file its final name. This replaces an older file.
    pub(super) fn complete(self) -> io::Result<()> {
        Ok(rustix::fs::renameat(&self.parent, &self.temporary, &self.parent, &self.name)?)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        // After `complete`, no file has this name.
        if !self.temporary.is_empty() {
            let _ = rustix::fs::unlinkat(&self.parent, &self.temporary, AtFlags::empty());
        }
    }
}

/// A [`Partial`] that waits for its turn. It is deleted if it is dropped.
pub(super) struct Parked<'a> {
    destination: &'a Destination<'a>,
    path: PathBuf,
    temporary: String,
}

impl Parked<'_> {
    pub(super) fn take(&mut self) -> io::Result<Partial> {
        let mut partial = self.destination.partial(&self.path)?;
        partial.temporary = std::mem::take(&mut self.temporary);
        Ok(partial)
    }
}

impl Drop for Parked<'_> {
    fn drop(&mut self) {
        if !self.temporary.is_empty() {
            drop(self.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn write(dir: &Path, path: &str, mode: u32) -> io::Result<()> {
        let (mut file, partial) = Destination::open(dir, &BTreeMap::new())?.file(Path::new(path), mode)?;
        io::Write::write_all(&mut file, b"new")?;
        partial.complete()
    }

    #[test]
    fn links_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let (outside, copies) = (dir.path().join("outside"), dir.path().join("copies"));
        fs::create_dir_all(copies.join("plots")).and_then(|()| fs::create_dir(&outside)).unwrap();
        fs::write(outside.join("mine"), "old").unwrap();
        symlink(outside.join("mine"), copies.join("plots/a.png")).unwrap();
        symlink(&outside, copies.join("linked")).unwrap();
        write(&copies, "plots/a.png", 0o644).unwrap();
        let read = |path: PathBuf| fs::read_to_string(path).unwrap();
        assert_eq!((read(copies.join("plots/a.png")), read(outside.join("mine"))), ("new".into(), "old".into()));
        assert!(write(&copies, "linked/mine", 0o644).is_err());
    }

    #[test]
    fn only_the_copied_file_changes_and_keeps_its_privacy() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["mesh", "mesh.part"] {
            fs::write(dir.path().join(name), "old").unwrap();
            fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(0o600)).unwrap();
        }
        write(dir.path(), "mesh", 0o644).unwrap();
        write(dir.path(), &"n".repeat(255), 0o644).unwrap();
        drop(Destination::open(dir.path(), &BTreeMap::new()).unwrap().file(Path::new("interrupted"), 0o644).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
        assert_eq!(fs::read_to_string(dir.path().join("mesh.part")).unwrap(), "old");
        assert_eq!(fs::metadata(dir.path().join("mesh")).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
