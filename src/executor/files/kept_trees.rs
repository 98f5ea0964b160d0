//! Turns the directory of an ended job into that of the next one, so that a job pays only for the files that differ.
//!
//! The next job must find exactly what it would find in a new directory:
//!
//! 1. A [`Listing`] notes the inputs before the first job starts.
//! 2. [`Listing::tidy`] removes all that differs from it, including caches such as `__pycache__`, and all symbolic links.
//!    It need not enter an unchanged [`LinkedTree`].
//! 3. The inputs of the next job are written as usual, except that [`TreeReuse`] leaves equal files in place. These get the
//!    times of new ones, because a build tool may compare them with its results in the cache directory.
//! 4. [`TreeReuse::remove_spare`] removes the files that the next job does not have.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, FileTimes, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirEntryExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, IFlags, Timespec, Timestamps, UTIME_NOW};

use super::linked_trees::{LinkedTree, LinkedTrees};
use super::placing::InputFile;
use crate::reaping::directory_users::may_be_in_use;
use flockwork_io::file_version::{FileVersion, Stamp};
use flockwork_io::procfs::{self, ListedProcess};
use flockwork_io::removal;
use flockwork_model::file::DIRECTORY_MODE;
use flockwork_model::id::ObjectId;
use flockwork_model::spec::{Driver, Spec};

/// A tree with fewer files is written in a few milliseconds.
pub(super) const MIN_FILES: usize = 256;

/// The entries of a tree, by their paths in it.
pub(crate) type Entries = HashMap<String, Entry>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    Directory,
    Copy {
        version: FileVersion,
        mode: u32,
        content: ObjectId,
    },
    /// A hard link to shared data. The cache checks its content.
    Link {
        inode: u64,
    },
}

/// The inputs that the directory of a job has.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    /// All but those of `linked`.
    pub(crate) entries: Entries,
    pub(crate) linked: LinkedTrees,
}

impl Inventory {
    pub(crate) fn entry_count(&self) -> usize {
        self.entries.len() + self.linked.values().map(LinkedTree::entry_count).sum::<usize>()
    }
}

/// The copies that a job has got from an earlier one, each with its new stamp, its mode and its content.
pub(super) type ReusedCopies = HashMap<String, (Stamp, u32, ObjectId)>;

/// Whether the directory of this job can come from an earlier one, and go to a later one.
pub(super) fn is_possible_for(spec: &Spec) -> bool {
    // A new owner changes the version of each file.
    let has_user_of_node = spec.user.is_none() || !rustix::process::geteuid().is_root();
    // The removal of the jobs of `files_from` would not reach the tree.
    has_user_of_node && spec.driver == Driver::Process && spec.files_from.is_empty() && !spec.files_in.is_empty()
}

/// The inputs in the directory of a job.
#[derive(Debug)]
pub(crate) struct Listing {
    pub(crate) inventory: Inventory,
    /// The inode and the mode of the directory.
    top: (u64, u32),
    traits: Traits,
    /// The processes from before the job's start. `None` when it is certain that no later one uses the directory.
    older_processes: Option<HashSet<ListedProcess>>,
}

/// The properties that a directory passes on to new files, and that are equal for all directories of a new tree.
#[derive(Debug, PartialEq, Eq)]
struct Traits {
    owner: (u32, u32),
    /// The length of the names of the extended attributes, among which are ACLs.
    attribute_bytes: Option<usize>,
    flags: Option<IFlags>,
}

impl Traits {
    fn of(dir: &File) -> io::Result<Self> {
        let found = dir.metadata()?;
        Ok(Self {
            owner: (found.uid(), found.gid()),
            attribute_bytes: rustix::fs::flistxattr(dir, &mut [0_u8; 1024][..]).ok(),
            flags: rustix::fs::ioctl_getflags(dir).ok().map(|flags| flags & IFlags::all()),
        })
    }
}

impl Listing {
    /// Blocks.
    pub(super) fn new(own: &Path, inventory: Inventory) -> io::Result<Self> {
        let dir = File::open(own)?;
        let found = dir.metadata()?;
        let older_processes = Some(procfs::processes().collect());
        Ok(Self { inventory, top: (found.ino(), found.mode()), traits: Traits::of(&dir)?, older_processes })
    }

    /// Whether the listed directory is at this path. A job can replace it. Blocks.
    pub(crate) fn is_at(&self, path: &Path) -> bool {
        path.symlink_metadata().is_ok_and(|found| found.is_dir() && found.ino() == self.top.0)
    }

    pub(crate) fn is_tidied(&self) -> bool {
        self.older_processes.is_none()
    }

    /// Removes all that differs from the listing, from both the tree and the listing. `top` has a unique name. Blocks.
    ///
    /// A linked tree stays one only if it `is_wanted`. Otherwise its files become single entries.
    ///
    /// # Errors
    /// The tree must not be used again.
    pub(crate) fn tidy(&mut self, top: &Path, is_wanted: impl Fn(&str) -> bool) -> io::Result<()> {
        let name = top.file_name().unwrap_or_default().to_string_lossy();
        if self.older_processes.take().is_some_and(|older| may_be_in_use(&name, older)) {
            return Err(io::Error::other("a process may still use it"));
        }
        if !self.is_at(top) || !self.reset_directory(top, self.top.1)? {
            return Err(io::Error::other("its top directory was changed"));
        }
        let usual_mode = DIRECTORY_MODE | (self.top.1 & libc::S_ISGID);
        let Inventory { entries: mut listed, mut linked } = std::mem::take(&mut self.inventory);
        self.inventory.entries.reserve(listed.len());
        let open_top = File::open(top)?;
        let mut unread = vec![String::new()];
        while let Some(below) = unread.pop() {
            for found in fs::read_dir(top.join(&below))? {
                let found = found?;
                let kind = found.file_type()?;
                // No input has a name that is not UTF-8, and none has an empty path.
                let path = found.file_name().to_str().map(|name| [&below, name].concat()).unwrap_or_default();
                match linked.remove(&path) {
                    Some(tree) if is_wanted(&path) && tree.versions.hold_in(&open_top) => {
                        self.inventory.linked.insert(path, tree);
                        continue;
                    }
                    Some(tree) => listed.extend(tree.entries),
                    None => {}
                }
                let entry = listed.remove(&path);
                let is_intact = match entry {
                    Some(Entry::Directory) => kind.is_dir() && self.reset_directory(&found.path(), usual_mode)?,
                    Some(Entry::Copy { version, .. }) => {
                        FileVersion::of(&found.metadata()?).is_unchanged_since(version)
                    }
                    Some(Entry::Link { inode }) => kind.is_file() && found.ino() == inode,
                    None => false,
                };
                match entry {
                    Some(entry) if is_intact => {
                        if kind.is_dir() {
                            unread.push(format!("{path}/"));
                        }
                        self.inventory.entries.insert(path, entry);
                    }
                    _ if kind.is_dir() => removal::remove(&found.path())?,
                    _ => fs::remove_file(found.path())?,
                }
            }
        }
        Ok(())
    }

    /// Gives a directory the mode and the times of a new one. Returns whether it equals a new one then.
    fn reset_directory(&self, path: &Path, mode: u32) -> io::Result<bool> {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        let dir = File::open(path)?;
        let now = SystemTime::now();
        dir.set_times(FileTimes::new().set_accessed(now).set_modified(now))?;
        Ok(Traits::of(&dir)? == self.traits)
    }
}

/// Matches the inputs of a job with the entries that its directory has from an earlier job.
#[derive(Debug, Default)]
pub(super) struct TreeReuse {
    own: PathBuf,
    /// The entries and linked trees that no input has asked for yet.
    spare: Mutex<Inventory>,
    /// The entries of shared directories, which a snapshot does not list.
    pub(super) shared: Mutex<Inventory>,
    pub(super) copies: Mutex<ReusedCopies>,
}

impl TreeReuse {
    pub(super) fn new(own: PathBuf, spare: Inventory) -> Self {
        Self { own, spare: Mutex::new(spare), ..Self::default() }
    }

    pub(super) fn has_spare(&self) -> bool {
        self.spare.lock().entry_count() > 0
    }

    pub(super) fn name_of<'a>(&self, path: &'a Path) -> Option<&'a str> {
        Some(path.to_str()?.strip_prefix(self.own.to_str()?)?.trim_matches('/'))
    }

    /// Returns the spare entry at `path` with its name if it `fits`, and removes a file that does not. Blocks.
    pub(super) fn claim(&self, path: &Path, fits: impl FnOnce(Entry) -> bool) -> io::Result<Option<(String, Entry)>> {
        match self.name_of(path).and_then(|name| self.spare.lock().entries.remove_entry(name)) {
            Some((name, entry)) if fits(entry) => Ok(Some((name, entry))),
            Some((_, Entry::Copy { .. } | Entry::Link { .. })) => fs::remove_file(path).map(|()| None),
            // Another input may have written into the directory. So the write must fail, and the job begins with an empty tree.
            Some((_, Entry::Directory)) | None => Ok(None),
        }
    }

    /// Returns the files that must still be written. Blocks.
    pub(super) fn reuse_copies(&self, files: Vec<InputFile>, is_data: bool) -> io::Result<Vec<InputFile>> {
        let top = File::open(&self.own)?;
        let (mut missing, mut reused) = (Vec::new(), Vec::with_capacity(files.len()));
        for input in files {
            let wanted = (input.file.id, input.file.size, input.mode | libc::S_IFREG);
            let is_equal = |entry| matches!(entry, Entry::Copy { version, mode, content } if (content, version.stamp().size(), mode) == wanted);
            let claimed = self.claim(&input.path, |entry| !is_data && is_equal(entry))?;
            let Some((name, Entry::Copy { version, mode, content })) = claimed else {
                missing.push(input);
                continue;
            };
            let modified =
                input.modified.unwrap_or_else(SystemTime::now).duration_since(UNIX_EPOCH).unwrap_or_default();
            let times = Timestamps {
                last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_NOW },
                last_modification: Timespec::try_from(modified).map_err(io::Error::other)?,
            };
            rustix::fs::utimensat(&top, &name, &times, AtFlags::SYMLINK_NOFOLLOW)?;
            reused.push((name, (version.stamp().modified_at(modified), mode, content)));
        }
        // A file system that rounds times does so for each file, so one look tells whether all stamps are true.
        if let Some((name, (stamp, ..))) = reused.first()
            && FileVersion::of_stat(&rustix::fs::statat(&top, name, AtFlags::empty())?).stamp() != *stamp
        {
            for (name, (stamp, ..)) in &mut reused {
                *stamp = FileVersion::of_stat(&rustix::fs::statat(&top, &*name, AtFlags::empty())?).stamp();
            }
        }
        self.copies.lock().extend(reused);
        Ok(missing)
    }

    /// Returns whether the directory `name` has the links to the cached directory `source` already. Removes those to
    /// another one. Blocks.
    pub(super) fn reuse_linked(&self, name: &str, source: Option<&Path>) -> io::Result<bool> {
        let Some(tree) = self.spare.lock().linked.remove(name) else { return Ok(false) };
        if source != Some(&tree.source) {
            return removal::remove(&self.own.join(name)).map(|()| false);
        }
        self.shared.lock().linked.insert(name.to_owned(), tree);
        Ok(true)
    }

    /// Removes the files that no input has asked for, and the directories that are empty then. Blocks.
    pub(super) fn remove_spare(&self) -> io::Result<()> {
        let Inventory { entries, linked } = std::mem::take(&mut *self.spare.lock());
        if !linked.is_empty() {
            return Err(io::Error::other("the links of an earlier job are in the way"));
        }
        let mut spare = Vec::from_iter(entries);
        // A directory follows its entries.
        spare.sort_unstable_by(|(one, _), (other, _)| other.cmp(one));
        for (name, entry) in spare {
            let path = self.own.join(name);
            let removed = if entry == Entry::Directory { fs::remove_dir(path) } else { fs::remove_file(path) };
            removed.or_else(|error| if error.kind() == ErrorKind::DirectoryNotEmpty { Ok(()) } else { Err(error) })?;
        }
        Ok(())
    }
}
