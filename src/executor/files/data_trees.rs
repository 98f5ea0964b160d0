//! Builds a large directory of `data` once in the cache, and gives it to jobs: as a mount, or else as hard links.

use std::collections::BTreeMap;
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use futures_util::future::BoxFuture;

use super::inputs::create_directories;
use super::kept_trees::{Entry, TreeReuse};
use super::{JobInputs, cannot_write};
use crate::sandbox::data_mounts::DataMounts;
use flockwork_model::file::{Attributes, FileRef, Tree};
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
        let reuse = self.tree.clone();
        let place = move || {
            is_in_place(reuse.as_deref(), &target, Entry::Directory)?;
            create_directories(&target)?;
            Ok(if is_mountable && (is_container || DataMounts::can_mount_from_cache()) {
                Placed::Mount
            } else if source.check() {
                Placed::Links(link_all(source.path(), &target, reuse.as_deref())?)
            } else {
                Placed::Nothing
            })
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

/// Whether the directory of the job has this entry from an earlier job. Blocks.
fn is_in_place(reuse: Option<&TreeReuse>, path: &Path, entry: Entry) -> io::Result<bool> {
    reuse.map_or(Ok(false), |reuse| reuse.reuse_shared(path, entry))
}

/// Creates hard links to the regular files below `from`, or copies on another file system. Returns the symbolic
/// links. Blocks.
fn link_all(from: &Path, to: &Path, reuse: Option<&TreeReuse>) -> io::Result<BTreeMap<String, String>> {
    let (mut links, mut unread) = (BTreeMap::new(), vec![PathBuf::new()]);
    while let Some(below) = unread.pop() {
        if !is_in_place(reuse, &to.join(&below), Entry::Directory)? {
            create_directories(&to.join(&below))?;
        }
        for entry in fs::read_dir(from.join(&below))? {
            let entry = entry?;
            let (kind, name) = (entry.file_type()?, below.join(entry.file_name()));
            if kind.is_dir() {
                unread.push(name);
            } else if kind.is_symlink() {
                links.insert(name.display().to_string(), fs::read_link(entry.path())?.display().to_string());
            } else if !is_in_place(reuse, &to.join(&name), Entry::Link { inode: entry.ino() })? {
                match fs::hard_link(entry.path(), to.join(&name)) {
                    Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                        _ = fs::copy(entry.path(), to.join(name))?;
                    }
                    linked => linked?,
                }
            }
        }
    }
    Ok(links)
}
