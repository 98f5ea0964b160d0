//! `Index` describes a directory at one moment, and tells commands and nodes what has changed since then.
//!
//! [`Entry::change_since`] is the one answer to "has this file changed?". Its callers differ only in how they treat
//! [`Change::Doubtful`], because that depends on what a mistake costs them:
//!
//! | a mistake would | so a doubtful file | by |
//! |---|---|---|
//! | lose a result, or invent one | is read | [`Entry::has_content_of`] |
//! | cost only another copy | counts as changed | `== Change::None` |
//! | be corrected by the next look | counts as unchanged | `==` of two entries |
//!
//! Paths are relative to the directory, and have no `/` at either end.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, FileType, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, FileRef, PIECE_BYTES};
use flockwork_model::id::ObjectId;
use rustix::fs::Stat;
use serde::{Deserialize, Serialize};

use crate::file_version::{FileVersion, Stamp};

/// One state of a regular file. Nodes store it in work directories, so it passes from one release to the next.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Entry {
    pub version: FileVersion,
    /// With the bits for the type of the file.
    pub mode: u32,
    /// The id of the bytes, if they are known. Set it only if each later write gives the file another version.
    pub content: Option<ObjectId>,
}

/// How a file differs from an earlier state at the same path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    None,
    /// Only the ctime is newer. A new owner or hard link does that, but so does a write that sets the mtime back.
    Doubtful,
    /// The same file has more bytes. Only its content tells whether the earlier bytes have stayed.
    Grown,
    Other,
}

impl Entry {
    pub fn of(file: &Metadata) -> Self {
        Self { version: FileVersion::of(file), mode: file.mode(), content: None }
    }

    pub fn of_stat(file: &Stat) -> Self {
        Self { version: FileVersion::of_stat(file), mode: file.st_mode, content: None }
    }

    pub fn stamp(&self) -> Stamp {
        self.version.stamp()
    }

    pub fn inode(&self) -> u64 {
        self.stamp().inode()
    }

    pub fn size(&self) -> u64 {
        self.stamp().size()
    }

    /// The mtime, in nanoseconds since 1970.
    pub fn modified(&self) -> i64 {
        self.stamp().modified()
    }

    pub fn change_since(&self, earlier: &Self) -> Change {
        if self.stamp() == earlier.stamp() && self.mode == earlier.mode {
            if self.version.is_unchanged_since(earlier.version) { Change::None } else { Change::Doubtful }
        } else if self.inode() == earlier.inode() && self.size() > earlier.size() {
            Change::Grown
        } else {
            Change::Other
        }
    }

    /// Whether the file was neither written nor touched since `earlier`. In doubt, this reads the file from `open`. If the
    /// earlier content is unknown, the size and the mtime decide alone. Blocks.
    ///
    /// `has_true_times` is false [in a tmpfs](crate::file_version::is_in_memory).
    pub fn has_content_of(
        &self,
        earlier: &Self,
        has_true_times: bool,
        open: impl FnOnce() -> io::Result<File>,
    ) -> bool {
        match (self.change_since(earlier), earlier.content) {
            (Change::Grown | Change::Other, _) => false,
            // With times in whole seconds, a write can lie in the same tick as the earlier look.
            (Change::None, _) if has_true_times && self.version.has_fine_times() => true,
            (_, None) => true,
            (_, Some(content)) => open().is_ok_and(|file| begins_with(file, self.size(), content)),
        }
    }
}

/// A [doubtful](Change::Doubtful) change makes no difference here.
impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        matches!(self.change_since(other), Change::None | Change::Doubtful)
    }
}

/// The entries of a directory and of those below it, by their paths. `F` describes a file.
#[derive(Debug, Clone, PartialEq)]
pub struct Index<F = Entry> {
    pub files: BTreeMap<String, F>,
    /// The symbolic links, with their targets.
    pub links: BTreeMap<String, String>,
    /// The directories, with their modes.
    pub directories: BTreeMap<String, u32>,
}

impl<F> Default for Index<F> {
    fn default() -> Self {
        Self { files: BTreeMap::new(), links: BTreeMap::new(), directories: BTreeMap::new() }
    }
}

impl<F> Index<F> {
    /// The paths of the files and links.
    pub fn leaves(&self) -> impl Iterator<Item = &String> {
        self.files.keys().chain(self.links.keys())
    }

    /// The paths of the files, links and directories.
    pub fn paths(&self) -> impl Iterator<Item = &String> {
        self.leaves().chain(self.directories.keys())
    }

    pub fn entry_count(&self) -> usize {
        self.files.len() + self.links.len() + self.directories.len()
    }

    pub fn has_leaf(&self, path: &str) -> bool {
        self.files.contains_key(path) || self.links.contains_key(path)
    }

    pub fn contains(&self, path: &str) -> bool {
        self.has_leaf(path) || self.directories.contains_key(path)
    }

    pub fn retain(&mut self, keeps: impl Fn(&str) -> bool) {
        self.files.retain(|path, _| keeps(path));
        self.links.retain(|path, _| keeps(path));
        self.directories.retain(|path, _| keeps(path));
    }

    /// Adds the entries of `other`, which replace those with the same path and type.
    pub fn append(&mut self, mut other: Self) {
        self.files.append(&mut other.files);
        self.links.append(&mut other.links);
        self.directories.append(&mut other.directories);
    }

    /// Returns the entries with `prefix` in front of their paths.
    #[must_use]
    pub fn with_prefix(self, prefix: &str) -> Self {
        fn prefixed<T>(entries: BTreeMap<String, T>, prefix: &str) -> BTreeMap<String, T> {
            entries.into_iter().map(|(path, entry)| (format!("{prefix}{path}"), entry)).collect()
        }
        Self {
            files: prefixed(self.files, prefix),
            links: prefixed(self.links, prefix),
            directories: prefixed(self.directories, prefix),
        }
    }
}

/// What turns one state of a directory into a later one: first delete, and then write.
#[derive(Debug)]
pub struct Changes<F = Entry> {
    /// The new entries, and the files and links that have changed.
    pub written: Index<F>,
    /// The paths that are gone, also if a file has replaced a directory or the reverse. Those of directories end with
    /// `/`, and precede their entries.
    pub deleted: Vec<String>,
}

/// Compares two states of a directory. `is_same` gets the path of a file that both have, and its entries in `base` and `now`.
///
/// A new mode of a directory is no change.
pub fn diff<B, F>(base: &Index<B>, mut now: Index<F>, mut is_same: impl FnMut(&str, &B, &F) -> bool) -> Changes<F> {
    let mut gone: BTreeSet<(&String, &str)> = BTreeSet::new();
    gone.extend(base.leaves().filter(|path| !now.has_leaf(path)).map(|path| (path, "")));
    gone.extend(base.directories.keys().filter(|path| !now.directories.contains_key(*path)).map(|path| (path, "/")));
    now.files.retain(|path, file| !base.files.get(path).is_some_and(|earlier| is_same(path, earlier, file)));
    now.links.retain(|path, target| base.links.get(path) != Some(target));
    now.directories.retain(|path, _| !base.directories.contains_key(path));
    Changes { written: now, deleted: gone.into_iter().map(|(path, ending)| format!("{path}{ending}")).collect() }
}

/// Lists the files, links and directories below `root` that `includes` accepts. No link is followed. Blocks.
///
/// The caller vouches for the files in `known`, which saves a system call for each.
/// Another process could replace a directory by a link meanwhile, so a node lists no running job in this way.
///
/// # Errors
/// An entry cannot be read, or its name is not UTF-8.
pub fn scan(
    root: &Path,
    known: &BTreeMap<String, Entry>,
    mut includes: impl FnMut(&str, FileType) -> bool,
) -> io::Result<Index> {
    let mut index = Index::default();
    let mut unread = vec![String::new()];
    while let Some(below) = unread.pop() {
        for found in fs::read_dir(root.join(&below))? {
            let found = found?;
            let kind = found.file_type()?;
            let path = below.clone() + &text_of(found.file_name().into())?;
            if !includes(&path, kind) {
                continue;
            }
            if kind.is_dir() {
                unread.push(format!("{path}/"));
                index.directories.insert(path, found.metadata()?.mode());
            } else if kind.is_symlink() {
                index.links.insert(path, text_of(found.path().read_link()?)?);
            } else if let Some(entry) = known.get(&path) {
                index.files.insert(path, *entry);
            } else if kind.is_file() {
                index.files.insert(path, Entry::of(&found.metadata()?));
            }
        }
    }
    Ok(index)
}

fn text_of(name: PathBuf) -> io::Result<String> {
    name.into_os_string().into_string().map_err(|name| io::Error::other(format!("the name {name:?} is not UTF-8")))
}

/// The reference that the first `length` bytes of `content` have as a stored file. Blocks.
///
/// # Errors
/// The content cannot be read.
pub fn reference_of(content: impl Read, length: u64) -> io::Result<FileRef> {
    let mut content = content.take(length);
    let mut pieces = Vec::new();
    for _ in 0..length.div_ceil(PIECE_BYTES as u64).max(1) {
        let mut bytes = Vec::new();
        (&mut content).take(PIECE_BYTES as u64).read_to_end(&mut bytes)?;
        pieces.push(FileContent::Piece(Blob::new(bytes).reference()).reference());
    }
    Ok(if let [only] = pieces[..] { only } else { FileContent::Pieces(pieces).reference() })
}

/// Whether the first `length` bytes of `content` have this id. Blocks.
pub fn begins_with(content: impl Read, length: u64, id: ObjectId) -> bool {
    reference_of(content, length).is_ok_and(|found| found.id == id)
}

#[cfg(test)]
mod tests;
