//! Turns the directory of an ended job into that of the next one, so that a job pays only for the files that differ.
//!
//! The next job must find exactly what it would find in a new directory:
//!
//! 1. A [`Listing`] notes the inputs before the first job starts.
//! 2. [`Listing::tidy`] removes all that differs from it, including caches such as `__pycache__`, and all symbolic links.
//!    It need not enter an unchanged [`LinkedTree`](super::linked_trees::LinkedTree).
//! 3. The inputs of the next job are written as usual, except that [`TreeReuse`] leaves equal files in place. These get the
//!    times of new ones, because a build tool may compare them with its results in the cache directory.
//! 4. [`TreeReuse::remove_spare`] removes the files that the next job does not have.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File, FileTimes, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirEntryExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, IFlags, Timespec, Timestamps, UTIME_NOW};

use super::has_user_of_node;
use super::linked_trees::LinkedTrees;
use super::placing::InputFile;
use crate::reaping::directory_users::may_be_in_use;
use flockwork_io::file_version::{FileVersion, STAMP_TICK, Stamp};
use flockwork_io::index::{Change, Entry, Index};
use flockwork_io::procfs::{self, ListedProcess};
use flockwork_io::removal;
use flockwork_model::file::DIRECTORY_MODE;
use flockwork_model::spec::{Driver, Spec};

/// A tree with fewer files is written in a few milliseconds.
pub(super) const MIN_FILES: usize = 256;

/// The inputs that the directory of a job has.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    /// All but those of `linked`, and no symbolic links. A file without a content is a [`hard_link`].
    pub(crate) index: Index,
    pub(crate) linked: LinkedTrees,
}

impl Inventory {
    pub(crate) fn entry_count(&self) -> usize {
        self.index.entry_count() + self.linked.values().map(|tree| tree.index.entry_count()).sum::<usize>()
    }

    /// Adds the directories of a snapshot, and the files whose contents are known and whose versions show each change.
    pub(super) fn add_copies(&mut self, mut inputs: Index) {
        let after_tick = SystemTime::now() + STAMP_TICK;
        inputs.links.clear();
        inputs.files.retain(|_, Entry { version, content, .. }| {
            content.is_some() && version.has_fine_times() && version.is_settled_at(after_tick)
        });
        self.index.append(inputs);
    }
}

/// The entry for a hard link to shared data. The inode is enough, because the cache checks the content.
pub(super) fn hard_link(inode: u64) -> Entry {
    Entry { version: FileVersion::as_of(Stamp::of_inode(inode), 0), ..Entry::default() }
}

/// Whether the directory of this job can come from an earlier one, and go to a later one.
pub(super) fn is_possible_for(spec: &Spec) -> bool {
    // A new owner changes the version of each file. The removal of the jobs of `files_from` would not reach the tree.
    has_user_of_node(spec) && spec.driver == Driver::Process && spec.files_from.is_empty() && !spec.files_in.is_empty()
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
        let Inventory { index: mut listed, mut linked } = std::mem::take(&mut self.inventory);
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
                    Some(tree) => listed.append(tree.index),
                    None => {}
                }
                if kind.is_dir() {
                    if listed.directories.contains_key(&path) && self.reset_directory(&found.path(), usual_mode)? {
                        unread.push(format!("{path}/"));
                        self.inventory.index.directories.insert(path, usual_mode);
                    } else {
                        removal::remove(&found.path())?;
                    }
                    continue;
                }
                let is_intact = match listed.files.get(&path) {
                    Some(link) if link.content.is_none() => kind.is_file() && found.ino() == link.inode(),
                    Some(copy) => Entry::of(&found.metadata()?).change_since(copy) == Change::None,
                    None => false,
                };
                if is_intact {
                    self.inventory.index.files.extend(listed.files.remove_entry(&path));
                } else {
                    fs::remove_file(found.path())?;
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
    /// The copies that the job has got from the earlier one. Their ctimes are unknown.
    pub(super) copies: Mutex<BTreeMap<String, Entry>>,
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

    /// Returns the spare file at `path` with its name if it `fits`, and removes it otherwise. Blocks.
    ///
    /// A directory at `path` stays, because another input may have written into it. So the write of a file fails there, and the
    /// job begins with an empty tree.
    pub(super) fn claim(&self, path: &Path, fits: impl FnOnce(&Entry) -> bool) -> io::Result<Option<(String, Entry)>> {
        match self.name_of(path).and_then(|name| self.spare.lock().index.files.remove_entry(name)) {
            Some((_, entry)) if !fits(&entry) => fs::remove_file(path).map(|()| None),
            claimed => Ok(claimed),
        }
    }

    /// Returns whether `name` is a spare directory. Blocks.
    pub(super) fn claim_directory(&self, name: &str) -> io::Result<bool> {
        self.claim(&self.own.join(name), |_| false)?;
        Ok(self.spare.lock().index.directories.remove(name).is_some())
    }

    /// Returns the files that must still be written. Blocks.
    pub(super) fn reuse_copies(&self, files: Vec<InputFile>, is_data: bool) -> io::Result<Vec<InputFile>> {
        let top = File::open(&self.own)?;
        let (mut missing, mut reused) = (Vec::new(), Vec::with_capacity(files.len()));
        for input in files {
            let wanted = (Some(input.file.id), input.file.size, input.mode | libc::S_IFREG);
            let claimed =
                self.claim(&input.path, |spare| !is_data && (spare.content, spare.size(), spare.mode) == wanted)?;
            let Some((name, mut entry)) = claimed else {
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
            entry.version = FileVersion::as_of(entry.stamp().modified_at(modified), 0);
            reused.push((name, entry));
        }
        // A file system that rounds times does so for each file, so one look tells whether all stamps are true.
        let look =
            |name: &str| rustix::fs::statat(&top, name, AtFlags::empty()).map(|found| FileVersion::of_stat(&found));
        if let Some((name, entry)) = reused.first()
            && look(name)?.stamp() != entry.stamp()
        {
            for (name, entry) in &mut reused {
                entry.version = look(name)?;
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
        let Inventory { index, linked } = std::mem::take(&mut *self.spare.lock());
        if !linked.is_empty() {
            return Err(io::Error::other("the links of an earlier job are in the way"));
        }
        for name in index.files.keys() {
            fs::remove_file(self.own.join(name))?;
        }
        // A directory follows its entries.
        for name in index.directories.keys().rev() {
            let removed = fs::remove_dir(self.own.join(name));
            removed.or_else(|error| if error.kind() == ErrorKind::DirectoryNotEmpty { Ok(()) } else { Err(error) })?;
        }
        Ok(())
    }
}
