//! Keeps the early downloads of `fetch --follow` in a hidden directory, under their content ids.
//!
//! - The directory is within the destination, so a file reaches its place by a rename.
//! - A file counts only if its bytes have its id. It is read by its path, at which another attempt may count by then.
//! - The directory is deleted at the end. If the command is killed, the next one for this destination deletes it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;
use indicatif::ProgressBar;

use super::cannot_write;
use super::copying::download;
use crate::client::call::Download;
use crate::output::error::Failure;
use crate::submit::input_files::reference_of;

const PREFIX: &str = ".flockwork-fetch-";

/// Hides the directory from Git and `--project`. A running command has a lock on this file.
const MARKER: &str = ".gitignore";

#[derive(Debug)]
pub(super) struct Staging {
    dir: PathBuf,
    /// The directories that were created for `dir`, the deepest first.
    new_parents: Vec<PathBuf>,
    marker: Option<File>,
    entries: RefCell<BTreeMap<ObjectId, Entry>>,
}

#[derive(Debug, Default)]
struct Entry {
    /// The number of paths that still need this content.
    uses: usize,
    is_complete: bool,
}

/// A complete download.
pub(super) struct Staged {
    pub(super) file: File,
    /// Present if no other path needs the file, so that it may be moved.
    pub(super) spare_path: Option<PathBuf>,
}

impl Staging {
    pub(super) fn create(to: &Path) -> io::Result<Self> {
        let mut staging = Self {
            dir: to.join(format!("{PREFIX}{:016x}", rand::random::<u64>())),
            new_parents: to.ancestors().take_while(|dir| !dir.exists()).map(Path::to_owned).collect(),
            marker: None,
            entries: RefCell::default(),
        };
        fs::create_dir_all(to)?;
        delete_abandoned(to);
        DirBuilder::new().mode(0o700).create(&staging.dir)?;
        let marker = staging.marker.insert(File::create_new(staging.dir.join(MARKER))?);
        // On a file system without locks, no directory counts as abandoned.
        let _ = marker.try_lock();
        marker.write_all(b"*\n")?;
        Ok(staging)
    }

    /// Counts a path that needs this content. Returns whether it is the first one.
    pub(super) fn add_use(&self, id: ObjectId) -> bool {
        let mut entries = self.entries.borrow_mut();
        let entry = entries.entry(id).or_default();
        entry.uses += 1;
        entry.uses == 1
    }

    pub(super) async fn download(&self, route: Download<'_>, file: FileRef, bar: &ProgressBar) -> Result<(), Failure> {
        let path = self.dir.join(file.id.to_string());
        let target = File::create_new(&path).map_err(|error| cannot_write(&path, &error))?;
        let outcome = download(&route, file, &mut tokio::fs::File::from_std(target), &path, bar).await;
        if outcome.is_ok() && id_of(path.clone()).await == Some(file.id) {
            self.entries.borrow_mut().entry(file.id).or_default().is_complete = true;
        } else {
            // Otherwise the file goes with its directory.
            let _ = fs::remove_file(&path);
        }
        outcome.map(drop)
    }

    /// Opens a content for one of its uses.
    pub(super) fn take(&self, id: ObjectId) -> Option<Staged> {
        let mut entries = self.entries.borrow_mut();
        let entry = entries.get_mut(&id).filter(|entry| entry.is_complete)?;
        entry.uses = entry.uses.saturating_sub(1);
        let path = self.dir.join(id.to_string());
        Some(Staged { file: File::open(&path).ok()?, spare_path: (entry.uses == 0).then_some(path) })
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // NFS cannot delete a directory with an open file.
        self.marker = None;
        let _ = fs::remove_dir_all(&self.dir);
        // This stops at the first directory that has got files.
        let _ = self.new_parents.iter().try_for_each(fs::remove_dir);
    }
}

async fn id_of(path: PathBuf) -> Option<ObjectId> {
    Some(tokio::task::spawn_blocking(move || reference_of(&path)).await.ok()?.ok()?.id)
}

fn delete_abandoned(to: &Path) {
    for entry in to.read_dir().into_iter().flatten().flatten() {
        let is_abandoned = entry.file_name().to_string_lossy().starts_with(PREFIX)
            && File::open(entry.path().join(MARKER)).is_ok_and(|marker| marker.try_lock_shared().is_ok());
        if is_abandoned {
            // It may belong to another OS user.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}
