//! Writes fetched files, links and directories below one local directory.
//!
//! - Only the named paths change. A file appears under its name when it is complete.
//! - No link below the directory is followed. Otherwise a job that knows where its files will be copied could prepare
//!   links there, and replace other files of the person who copies them.
//! - No mode gets wider than the job's, than the umask allows, or than that of the file that is replaced.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;

use flockwork_model::file::DIRECTORY_MODE;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use super::path_state::{directory_of, parents_of};
use crate::input_files::temporary_names::temporary_name;

/// The rights of the owner in a mode.
const OWNER_BITS: u32 = 0o700;

const DIRECTORY_FLAGS: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

/// The directory into which files are copied. All paths are relative to it, and have no `.` and no `..`.
pub(super) struct Destination<'a> {
    pub(super) path: &'a Path,
    top: OwnedFd,
    /// The modes of the job's directories, where they are not the usual one.
    modes: BTreeMap<String, u32>,
    /// New directories that their owner may not write to in the end, with their modes.
    to_restrict: RefCell<BTreeMap<String, u32>>,
}

impl<'a> Destination<'a> {
    pub(super) fn open(path: &'a Path, modes: BTreeMap<String, u32>) -> io::Result<Self> {
        std::fs::create_dir_all(path)?;
        let top = rustix::fs::open(path, DIRECTORY_FLAGS, Mode::empty())?;
        Ok(Self { path, top, modes, to_restrict: RefCell::default() })
    }

    /// Opens the directory `path`, and creates it if it is missing. An existing directory keeps its mode.
    pub(super) fn directory(&self, path: &str) -> io::Result<OwnedFd> {
        // One call serves a directory that exists. The walk creates the others, explains errors, and works before Linux 5.6.
        let rules = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        if let Ok(dir) = rustix::fs::openat2(&self.top, path, DIRECTORY_FLAGS, Mode::empty(), rules) {
            return Ok(dir);
        }
        let mut dir = self.top.try_clone()?;
        for (below, name) in parents_of(path).chain([path]).zip(path.split('/')) {
            let mode = self.modes.get(below).copied().unwrap_or(DIRECTORY_MODE);
            match rustix::fs::mkdirat(&dir, name, Mode::from(mode | OWNER_BITS)) {
                Ok(()) if mode & OWNER_BITS != OWNER_BITS => {
                    self.to_restrict.borrow_mut().insert(below.to_owned(), mode);
                }
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
            dir = match rustix::fs::openat(&dir, name, DIRECTORY_FLAGS | OFlags::NOFOLLOW, Mode::empty()) {
                Err(Errno::NOTDIR | Errno::LOOP) => {
                    return Err(io::Error::other(format!("{name} is no directory, or a link")));
                }
                opened => opened?,
            };
        }
        Ok(dir)
    }

    /// Opens the directory above `path`, and returns it with the last name of the path.
    fn place_of<'p>(&self, path: &'p str) -> io::Result<(OwnedFd, &'p str)> {
        match path.rsplit_once('/') {
            Some((parent, name)) => Ok((self.directory(parent)?, name)),
            None => Ok((self.top.try_clone()?, path)),
        }
    }

    /// Creates a file beside `path`, with the mode that it needs there.
    pub(super) fn file(&self, path: &str, mut mode: u32) -> io::Result<(File, Partial<'_>)> {
        let (parent, name) = &self.place_of(path)?;
        if let Ok(old) = rustix::fs::statat(parent, *name, AtFlags::SYMLINK_NOFOLLOW)
            && FileType::from_raw_mode(old.st_mode).is_file()
        {
            mode &= old.st_mode | OWNER_BITS;
        }
        let temporary = temporary_name();
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = rustix::fs::openat(parent, &temporary, flags, Mode::from(mode))?;
        Ok((file.into(), self.partial(path, &temporary)))
    }

    pub(super) fn link(&self, path: &str, target: &str) -> io::Result<()> {
        let temporary = temporary_name();
        rustix::fs::symlinkat(target, self.place_of(path)?.0, &temporary)?;
        self.partial(path, &temporary).complete(path, None)
    }

    fn partial(&self, beside: &str, temporary: &str) -> Partial<'_> {
        Partial { destination: self, path: format!("{}{temporary}", directory_of(beside)) }
    }

    /// Moves an entry within the directory. This replaces a file at `to`.
    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let (old_parent, old_name) = self.place_of(from)?;
        let (parent, name) = self.place_of(to)?;
        Ok(rustix::fs::renameat(old_parent, old_name, parent, name)?)
    }

    /// Sets the time of a file or directory.
    pub(super) fn touch(&self, path: &str, time: SystemTime, mode: Option<u32>) -> io::Result<()> {
        let (parent, name) = self.place_of(path)?;
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        // Some shared file systems let nobody set a time.
        let _ = File::from(rustix::fs::openat(parent, name, flags, Mode::empty())?).set_modified(time);
        self.set_mode(path, mode);
        Ok(())
    }

    /// Some file systems have no modes.
    fn set_mode(&self, path: &str, mode: Option<u32>) {
        if let Some(mode) = mode
            && let Ok((parent, name)) = self.place_of(path)
        {
            let _ = rustix::fs::chmodat(parent, name, Mode::from(mode), AtFlags::empty());
        }
    }

    /// Gives the new directories their final modes.
    pub(super) fn complete(&self) -> io::Result<()> {
        self.to_restrict.take().into_iter().rev().try_for_each(|(path, mode)| {
            let dir = self.directory(&path)?;
            Ok(rustix::fs::fchmod(&dir, Mode::from(rustix::fs::fstat(&dir)?.st_mode & (mode | !OWNER_BITS)))?)
        })
    }
}

/// A file that does not have its final name yet. It is deleted if it is dropped before.
///
/// It holds no descriptor, because a million of them may wait for their turns.
pub(super) struct Partial<'a> {
    destination: &'a Destination<'a>,
    /// Empty after [`complete`](Self::complete).
    path: String,
}

impl Partial<'_> {
    /// Moves `content` from `path` to the place of the new file `empty`, and gives it the same mode. Returns false if the
    /// caller must copy instead: a move cannot leave its file system, and inherits no group and no ACL.
    pub(super) fn adopt(&self, empty: &File, content: &File, path: &Path) -> io::Result<bool> {
        let has_acl = |file| rustix::fs::fgetxattr(file, "system.posix_acl_access", &mut [0_u8; 0]).is_ok();
        let wanted = empty.metadata()?;
        let (parent, name) = self.destination.place_of(&self.path)?;
        Ok(wanted.gid() == content.metadata()?.gid()
            && !has_acl(empty)
            && !has_acl(content)
            && content.set_permissions(wanted.permissions()).is_ok()
            && rustix::fs::renameat(rustix::fs::CWD, path, parent, name).is_ok())
    }

    /// Moves the file to a path that need not lie in the destination.
    pub(super) fn move_to(&self, path: &Path) -> io::Result<()> {
        let (parent, name) = self.destination.place_of(&self.path)?;
        Ok(rustix::fs::renameat(parent, name, rustix::fs::CWD, path)?)
    }

    /// Gives the file its final name, which may differ from that for which it was created. This replaces an older file.
    pub(super) fn complete(mut self, path: &str, mode: Option<u32>) -> io::Result<()> {
        self.destination.set_mode(&self.path, mode);
        self.destination.rename(&self.path, path)?;
        self.path.clear();
        Ok(())
    }
}

impl Drop for Partial<'_> {
    fn drop(&mut self) {
        if !self.path.is_empty()
            && let Ok((parent, name)) = self.destination.place_of(&self.path)
        {
            let _ = rustix::fs::unlinkat(parent, name, AtFlags::empty());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::path::PathBuf;

    use super::*;

    fn write(dir: &Path, path: &str, mode: u32) -> io::Result<()> {
        let destination = Destination::open(dir, BTreeMap::new())?;
        let (mut file, partial) = destination.file(path, mode)?;
        io::Write::write_all(&mut file, b"new")?;
        partial.complete(path, None)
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
        drop(Destination::open(dir.path(), BTreeMap::new()).unwrap().file("interrupted", 0o644).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
        assert_eq!(fs::read_to_string(dir.path().join("mesh.part")).unwrap(), "old");
        assert_eq!(fs::metadata(dir.path().join("mesh")).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
