//! Keeps the early downloads of `fetch --follow` in a hidden directory, under their content ids.
//!
//! - The directory is within the destination, so a file reaches its place by a rename.
//! - A file counts only if its bytes have its id. It is read by its path, at which another attempt may count by then.
//! - The directory is deleted at the end, unless the command loses the cluster or is killed. The next command for the
//!   same job and destination then continues with it, also within a file.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use flockwork_client::http::call::Download;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::note;
use flockwork_model::blob::MAX_CHECKPOINT_BYTES;
use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;
use flockwork_views::FilesView;
use indicatif::ProgressBar;

use super::cannot_write;
use super::copying::download;
use super::destination::Partial;
use crate::input_files::reference_of;
use crate::input_files::temporary_names::STAGING_PREFIX;

/// A command deletes the downloads of other jobs that no command has continued for so long.
const MAX_ABANDONED_AGE: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Hides the directory from Git and `--project`. A running command has a lock on this file.
const MARKER: &str = ".gitignore";

#[derive(Debug)]
pub(super) struct Staging {
    dir: PathBuf,
    /// The directories that were created for `dir`, the deepest first.
    new_parents: Vec<PathBuf>,
    marker: Option<File>,
    entries: RefCell<BTreeMap<ObjectId, Entry>>,
    /// The lists of files that were read after the ends of their jobs.
    lists: RefCell<BTreeMap<ObjectId, FilesView>>,
    is_kept: bool,
}

#[derive(Debug, Default)]
struct Entry {
    /// The number of paths that still need this content.
    uses: usize,
    state: State,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum State {
    /// There may be a file from a download that broke off, or from an earlier command.
    #[default]
    Unchecked,
    Downloading,
    Complete,
}

/// A complete download.
pub(super) struct Staged {
    pub(super) file: File,
    /// Present if no other path needs the file, so that it may be moved.
    pub(super) spare_path: Option<PathBuf>,
}

impl Staging {
    pub(super) fn create(to: &Path, job: ObjectId) -> io::Result<Self> {
        let prefix = format!("{STAGING_PREFIX}{job}-");
        let mut staging = Self {
            dir: to.join(format!("{prefix}{:016x}", rand::random::<u64>())),
            new_parents: to.ancestors().take_while(|dir| !dir.exists()).map(Path::to_owned).collect(),
            marker: None,
            entries: RefCell::default(),
            lists: RefCell::default(),
            is_kept: false,
        };
        fs::create_dir_all(to)?;
        if let Some((dir, marker)) = take_abandoned(to, &prefix) {
            staging.dir = dir;
            staging.marker = Some(marker);
            return Ok(staging);
        }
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

    fn path_of(&self, id: ObjectId) -> PathBuf {
        self.dir.join(id.to_string())
    }

    /// Downloads what is missing of a content.
    pub(super) async fn download(&self, route: &Download<'_>, file: FileRef, bar: &ProgressBar) -> Result<(), Failure> {
        let path = self.path_of(file.id);
        let target = open_to_continue(&path, file.size).map_err(|error| cannot_write(&path, &error))?;
        let set_state = |state| self.entries.borrow_mut().entry(file.id).or_default().state = state;
        set_state(State::Downloading);
        let outcome = download(route, file, &mut tokio::fs::File::from_std(target), &path, bar).await;
        let is_complete = outcome.is_ok() && id_of(path.clone()).await == Some(file.id);
        set_state(if is_complete { State::Complete } else { State::Unchecked });
        let can_continue = outcome.as_ref().is_err_and(|failure| failure.kind == Kind::Unreachable);
        if !is_complete && !can_continue {
            // Otherwise the file goes with its directory.
            let _ = fs::remove_file(&path);
        }
        outcome.map(drop)
    }

    /// Opens a content for one of its uses. If a download has broken off, the rest comes by `route`.
    pub(super) async fn take(
        &self,
        route: &Download<'_>,
        file: FileRef,
        bar: &ProgressBar,
    ) -> Result<Option<Staged>, Failure> {
        let path = self.path_of(file.id);
        if !path.exists() {
            return Ok(None);
        }
        let state = self.entries.borrow_mut().entry(file.id).or_default().state;
        match state {
            State::Unchecked => self.download(route, file, bar).await?,
            State::Downloading => {}
            State::Complete => bar.inc(file.size),
        }
        let mut entries = self.entries.borrow_mut();
        let Some(entry) = entries.get_mut(&file.id).filter(|entry| entry.state == State::Complete) else {
            return Ok(None);
        };
        entry.uses = entry.uses.saturating_sub(1);
        let opened = File::open(&path).ok();
        Ok(opened.map(|file| Staged { file, spare_path: (entry.uses == 0).then_some(path) }))
    }

    /// Keeps the beginning of a content whose download to its final place has broken off.
    pub(super) fn add_unfinished(&self, id: ObjectId, partial: &Partial<'_>) {
        let path = self.path_of(id);
        if !path.exists() && partial.move_to(&path).is_ok() {
            self.entries.borrow_mut().entry(id).or_default().state = State::Unchecked;
        }
    }

    pub(super) fn add_list(&self, job: ObjectId, list: FilesView) {
        self.lists.borrow_mut().insert(job, list);
    }

    pub(super) fn take_list(&self, job: ObjectId) -> Option<FilesView> {
        self.lists.borrow_mut().remove(&job)
    }

    /// Leaves the downloads for the next command, if there are any.
    pub(super) fn keep(mut self) {
        let mut files = self.dir.read_dir().into_iter().flatten().flatten();
        self.is_kept =
            files.any(|file| file.file_name() != MARKER && file.metadata().is_ok_and(|found| found.len() > 0));
        if self.is_kept {
            note(&format!(
                "the downloads so far stay in {}, and the same command continues from there",
                self.dir.display()
            ));
        }
    }
}

/// Opens the download of a content of `size` bytes, at the position from which a node can send the rest.
fn open_to_continue(path: &Path, size: u64) -> io::Result<File> {
    // An unfinished file can have its final mode.
    let _ = fs::set_permissions(path, Permissions::from_mode(0o600));
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    if file.metadata()?.len() != size && size <= MAX_CHECKPOINT_BYTES {
        file.set_len(0)?;
    }
    file.seek(SeekFrom::End(0))?;
    Ok(file)
}

impl Drop for Staging {
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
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

/// Returns a directory of this OS user whose name has `prefix` and whose command has ended, with its locked marker.
/// Deletes further ones, and the old ones of other jobs.
fn take_abandoned(to: &Path, prefix: &str) -> Option<(PathBuf, File)> {
    let mut taken = None;
    for entry in to.read_dir().into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(STAGING_PREFIX)
            && let Ok(found) = entry.metadata()
            && found.is_dir()
            && found.uid() == rustix::process::geteuid().as_raw()
            && let Ok(marker) = File::options().write(true).open(entry.path().join(MARKER))
            // A new command writes the marker after it has locked it.
            && marker.metadata().is_ok_and(|marker| marker.len() > 0)
            && marker.try_lock().is_ok()
        {
            let is_old = found.modified().is_ok_and(|time| time.elapsed().is_ok_and(|age| age > MAX_ABANDONED_AGE));
            if name.starts_with(prefix) && taken.is_none() {
                taken = Some((entry.path(), marker));
            } else if name.starts_with(prefix) || is_old {
                drop(marker);
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }
    taken
}
