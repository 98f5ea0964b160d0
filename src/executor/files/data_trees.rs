//! Builds a large directory of `data` once in the cache, and gives it to jobs: as a mount, or else as hard links.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use rustix::fs::{AtFlags, linkat};
use rustix::io::Errno;

use super::inputs::create_directories;
use super::kept_trees::{TreeReuse, hard_link};
use super::linked_trees::{DirectoryVersions, LinkedTree};
use super::{JobInputs, cannot_write};
use crate::sandbox::data_mounts::DataMounts;
use flockwork_io::index::Index;
use flockwork_model::file::{Attributes, DIRECTORY_MODE, FileRef, Tree};
use flockwork_model::request::RequestError;

/// Writes a stored directory to a path, with the given inputs.
type WriteTree<'a> = &'a (dyn for<'b> Fn(&'b JobInputs, &'b Path) -> BoxFuture<'b, Result<(), RequestError>> + Sync);

impl JobInputs {
    /// Puts the directory of the entry `name` at `path`.
    ///
    /// # Errors
    /// The directory cannot be read or written.
    pub async fn share_tree(
        &self,
        directory: FileRef,
        name: &str,
        path: &Path,
        write: WriteTree<'_>,
    ) -> Result<(), RequestError> {
        let Some(cache) = self.cache.as_ref().filter(|_| self.may_link) else { return write(self, path).await };
        let build = |dir: PathBuf| async move {
            let inputs = self.for_cache();
            write(&inputs, &dir).await?;
            inputs.complete(PathBuf::new()).await.map_err(|(path, error)| cannot_write(&path, &error))?;
            Ok(inputs.linked.into_inner())
        };
        let tree = cache.get_tree(directory, build).await?;
        let (is_mountable, is_container) = (self.mountable.contains(name), self.is_container);
        let (source, target) = (Arc::clone(&tree), path.to_owned());
        let (reuse, name) = (self.tree.clone(), name.to_owned());
        let place = move || {
            let mut linker = Linker { reuse: reuse.as_deref(), index: Index::default(), has_copies: false };
            let is_mounted = is_mountable && (is_container || DataMounts::can_mount_from_cache());
            let intact = (!is_mounted && source.check_unless_recent()).then_some(source.path());
            if linker.reuse.map_or(Ok(false), |reuse| reuse.reuse_linked(&name, intact))? {
                return Ok(Placed::Links(BTreeMap::new()));
            }
            let placed = match intact {
                Some(source) => Placed::Links(linker.link_all(source, &target)?),
                None => linker.directory(&target).map(|()| if is_mounted { Placed::Mount } else { Placed::Nothing })?,
            };
            if let Some(mut shared) = linker.reuse.map(|reuse| reuse.shared.lock()) {
                match intact.filter(|_| is_mountable && !linker.has_copies) {
                    Some(source) => {
                        let versions = DirectoryVersions::default();
                        shared
                            .linked
                            .insert(name, LinkedTree { source: source.to_owned(), index: linker.index, versions });
                    }
                    None => shared.index.append(linker.index),
                }
            }
            Ok(placed)
        };
        match self.create(place).await.map_err(|error| cannot_write(path, &error))? {
            Placed::Mount => _ = self.mounted.lock().insert(path.to_owned(), tree),
            Placed::Links(links) => {
                self.add_tree(
                    &Tree { attributes: Attributes { links, ..Attributes::default() }, ..Tree::default() },
                    path,
                )?;
                self.linked.lock().push(tree);
            }
            Placed::Nothing => write(self, path).await?,
        }
        Ok(())
    }
}

enum Placed {
    Mount,
    /// The symbolic links, which are created after all inputs.
    Links(BTreeMap<String, String>),
    /// A process has changed the cached directory.
    Nothing,
}

/// Fills a directory of a job with hard links. All its methods block.
struct Linker<'a> {
    reuse: Option<&'a TreeReuse>,
    /// The entries that the directory has now. Empty unless it can pass to a later job.
    index: Index,
    has_copies: bool,
}

impl Linker<'_> {
    /// Notes a hard link, and returns whether an earlier job has left it at `path`.
    fn is_in_place(&mut self, path: &Path, inode: u64) -> io::Result<bool> {
        let Some(reuse) = self.reuse else { return Ok(false) };
        let link = hard_link(inode);
        self.index.files.extend(reuse.name_of(path).map(|name| (name.to_owned(), link)));
        Ok(reuse.claim(path, |spare| *spare == link)?.is_some())
    }

    fn directory(&mut self, path: &Path) -> io::Result<()> {
        if let Some(reuse) = self.reuse
            && let Some(name) = reuse.name_of(path)
        {
            self.index.directories.insert(name.to_owned(), DIRECTORY_MODE);
            if reuse.claim_directory(name)? {
                return Ok(());
            }
        }
        create_directories(path)
    }

    /// Links the regular files below `from`, or copies them on another file system. Returns the symbolic links.
    fn link_all(&mut self, from: &Path, to: &Path) -> io::Result<BTreeMap<String, String>> {
        let (mut links, mut unread) = (BTreeMap::new(), vec![PathBuf::new()]);
        while let Some(below) = unread.pop() {
            let (source, target) = (from.join(&below), to.join(&below));
            self.directory(&target)?;
            // A whole path has some twenty parts, which take longer than the link.
            let (open_source, open_target) = (File::open(&source)?, File::open(&target)?);
            for entry in fs::read_dir(&source)? {
                let entry = entry?;
                let (kind, name) = (entry.file_type()?, entry.file_name());
                if kind.is_dir() {
                    unread.push(below.join(name));
                } else if kind.is_symlink() {
                    let destination = fs::read_link(entry.path())?;
                    links.insert(below.join(name).display().to_string(), destination.display().to_string());
                } else if !self.is_in_place(&target.join(&name), entry.ino())? {
                    match linkat(&open_source, &name, &open_target, &name, AtFlags::empty()) {
                        Err(error) if error != Errno::EXIST => {
                            fs::copy(entry.path(), target.join(name))?;
                            self.has_copies = true;
                        }
                        linked => linked?,
                    }
                }
            }
        }
        Ok(links)
    }
}
