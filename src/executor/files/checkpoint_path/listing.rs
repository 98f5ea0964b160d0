//! Lists the path of `--checkpoint` and the other files that a job has written, with the job's rights.
//!
//! A newer ctime alone is no change here, because the node itself gives files to other owners.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use super::Obstacle;
use super::scratch::{self, MAX_SCRATCH_BYTES};
use crate::files::access::{JobDir, with_rights_of};
use crate::files::changes::read_clock;
use crate::files::keep::What;
use crate::files::outputs::{MatchingInputs, remove_inputs, search};
use crate::files::search::{Outputs, relative_target};
use crate::files::work_dirs::WorkDir;
use crate::pod::Pod;
use flockwork_io::databases::{JOURNAL_ENDINGS, is_sqlite};
use flockwork_io::file_version::{FileVersion, Stamp};
use flockwork_io::index::{Entry, Index};
use flockwork_model::file::{is_within, link_destination};
use flockwork_model::stored::MAX_TREE_FILES;

/// The limit of Linux for the links in one path.
const MAX_LINKS: usize = 40;

fn size_of(index: &Index) -> u64 {
    index.files.values().map(Entry::size).sum()
}

/// SQLite changes this file through a memory map, and builds it again from the journal.
fn remove_shared_memory(index: &mut Index) {
    let names: Vec<String> =
        index.files.keys().filter_map(|name| Some(format!("{}-shm", name.strip_suffix("-wal")?))).collect();
    for name in names {
        index.files.remove(&name);
    }
}

/// One state of the path.
#[derive(Debug, Clone)]
pub(super) struct Version {
    /// The file or directory to which the path leads.
    pub(super) root: String,
    /// The entries of the root, the links that lead to it, and its journals.
    pub(super) index: Index,
    /// Whether the version has links or journals outside of its root.
    pub(super) exceeds_root: bool,
    pub(super) is_database: bool,
    found: Metadata,
    /// When the newest link of the path was made, in nanoseconds since 1970.
    linked: Option<i64>,
    parent_modified: i64,
}

impl PartialEq for Version {
    fn eq(&self, other: &Self) -> bool {
        self.index == other.index
    }
}

impl Version {
    pub(super) fn is_directory(&self) -> bool {
        self.found.is_dir()
    }

    /// Whether the program may be between two files. A link such as `latest` is moved only after the last one.
    pub(super) fn may_lack_files(&self) -> bool {
        self.is_directory() && self.linked <= Some(self.modified())
    }

    pub(super) fn size(&self) -> u64 {
        size_of(&self.index)
    }

    /// The time of the last write, in nanoseconds since 1970.
    pub(super) fn modified(&self) -> i64 {
        self.index.files.values().map(Entry::modified).max().unwrap_or_default()
    }

    /// Whether a killed writer cannot have torn this version, because it is a database or was renamed into place.
    ///
    /// A rename changes the ctime of a file, and the mtime of its parent. Both can lie in the tick of the last write.
    pub(super) fn is_atomic(&self, saved: Option<&Self>) -> bool {
        let was_touched_later = !self.is_directory() && FileVersion::of(&self.found).changed() > self.modified();
        let has_replaced = saved.is_some_and(|saved| {
            let is_other_file = saved.found.ino() != self.found.ino() && self.parent_modified >= self.modified();
            is_other_file || saved.root != self.root
        });
        self.is_database || was_touched_later || has_replaced
    }

    /// The files that differ from those of the `earlier` version.
    pub(super) fn changes_since(&self, earlier: Option<&Self>) -> BTreeSet<String> {
        let is_new = |(name, entry): &(&String, &Entry)| {
            earlier.and_then(|earlier| earlier.index.files.get(*name)) != Some(*entry)
        };
        self.index.files.iter().filter(is_new).map(|(name, _)| name.clone()).collect()
    }
}

/// The job's directory at one moment.
#[derive(Debug, Clone)]
pub(super) struct Moment {
    pub(super) version: Version,
    /// The entries that the job would leave now, without its unchanged inputs, and its [scratch files](scratch).
    pub(super) kept: Index,
    /// The inputs that are gone. The paths of directories end with `/`.
    pub(super) deleted: Vec<String>,
    pub(super) lacks_scratch: bool,
    /// Whether a directory has changed during the listing, which may therefore lack a file that was being moved.
    pub(super) may_miss_files: bool,
}

impl Moment {
    /// Combines a version of the path with the entries that a later search has `found`. Blocks.
    ///
    /// `begun_at` is the time of the file system before both listings.
    fn new(version: Version, found: Outputs, inputs: &MatchingInputs, begun_at: i64) -> Result<Self, Obstacle> {
        let Outputs { dir, index: mut kept, mut deleted, bad_name, directory_changed, .. } = found;
        if let Some(reason) = bad_name {
            return Err(Obstacle::Other(reason));
        }
        // A pattern may have followed a link of the path, which must stay a link.
        let links: BTreeSet<String> = version.index.links.keys().cloned().collect();
        kept.files.retain(|name, _| !is_within(name, &links));
        kept.directories.retain(|name, _| !is_within(name, &links));
        kept.links.retain(|name, _| links.contains(name) || !is_within(name, &links));
        remove_shared_memory(&mut kept);
        // After `retry --resume`, an old input must not replace the corrected one.
        remove_inputs(&mut kept, inputs);
        deleted.extend(inputs.keys().filter(|name| dir.path.join(name).symlink_metadata().is_err()).cloned());
        Ok(Self { version, kept, deleted, lacks_scratch: false, may_miss_files: directory_changed >= begun_at })
    }

    pub(super) fn files(&self) -> impl Iterator<Item = (&String, &Entry)> {
        let own = &self.version.index.files;
        own.iter().chain(self.kept.files.iter().filter(move |(name, _)| !own.contains_key(*name)))
    }
}

/// The path within the directory of one pod.
#[derive(Clone)]
pub(super) struct Place {
    pub(super) work_dir: PathBuf,
    /// Whether its moments leave out the scratch files.
    pub(super) omits_scratch: bool,
    pub(super) own: JobDir,
    path: String,
}

impl Place {
    pub(super) fn new(pod: &Pod, work_dir: PathBuf, path: &str) -> Self {
        let own = JobDir::new(pod, &work_dir, WorkDir::kept(work_dir.clone()).own());
        Self { work_dir, omits_scratch: false, own, path: path.to_owned() }
    }

    pub(super) async fn with_job_rights<T: Send + 'static>(
        &self,
        action: impl FnOnce(&Self) -> Result<T, Obstacle> + Send + 'static,
    ) -> Result<T, Obstacle> {
        let place = self.clone();
        with_rights_of(self.own.rights.as_ref(), move || Ok(action(&place))).await?
    }

    pub(super) async fn version(&self) -> Result<Version, Obstacle> {
        self.with_job_rights(Self::list_path).await
    }

    /// Lists the path first, so that no log is behind it.
    pub(super) async fn moment(&self, pod: &Pod) -> Result<Moment, Obstacle> {
        let work_dir = self.work_dir.clone();
        let begun_at = with_rights_of(None, move || read_clock(&work_dir)).await?;
        let version = self.version().await?;
        // A further directory is `TMPDIR`, which no attempt gets back.
        let mut found = search(pod).await?.into_iter().next().unwrap_or_else(|| Outputs::new(&self.own));
        let inputs = pod.matching_inputs.get().cloned().unwrap_or_default();
        let has_scratch = pod.keep().what != What::Changes;
        let changes = if has_scratch { scratch::find_changes(pod).await } else { None };
        let list = move |place: &Self| {
            let outputs = Moment::new(version.clone(), found.clone(), &inputs, begun_at)?;
            let outputs = Moment { lacks_scratch: has_scratch, ..outputs };
            let Some(mut changes) = changes else { return Ok(outputs) };
            let scratch = &mut changes.index.files;
            scratch.retain(|name, _| !outputs.kept.files.contains_key(name) && !version.index.files.contains_key(name));
            let is_omitted = place.omits_scratch && !scratch.is_empty();
            if is_omitted || changes.bad_name.is_some() || !changes.unreadable().is_empty() {
                return Ok(outputs);
            }
            found.deleted.clone_from(&changes.deleted);
            found.add(changes);
            let all = Moment::new(version, found, &inputs, begun_at)?;
            Ok(if size_of(&all.kept) <= size_of(&outputs.kept) + MAX_SCRATCH_BYTES { all } else { outputs })
        };
        self.with_job_rights(list).await
    }

    /// Blocks.
    fn list_path(&self) -> Result<Version, Obstacle> {
        let own = &self.own.path;
        let mut index = Index::default();
        let root = self.resolve(&mut index.links)?;
        let mut exceeds_root = !index.links.is_empty();
        let links = index.links.keys().filter_map(|link| own.join(link).symlink_metadata().ok());
        let linked = links.map(|link| Stamp::of(&link).modified()).max();
        let path = own.join(&root);
        let found = path.symlink_metadata()?;
        let parent_modified = Stamp::of(&path.parent().unwrap_or(own).metadata()?).modified();
        let mut is_database = false;
        if found.is_dir() {
            let entries = self.own.at(path).find_all(MAX_TREE_FILES, |_| true)?;
            if let Some(reason) = entries.first_loss() {
                return Err(Obstacle::Other(format!("it has {reason}")));
            }
            index.append(entries.index.with_prefix(&format!("{root}/")));
            remove_shared_memory(&mut index);
        } else {
            index.files.insert(root.clone(), Entry::of(&found));
            is_database = self.own.open(&root)?.is_some_and(|(file, _)| is_sqlite(file));
            for journal in JOURNAL_ENDINGS.map(|ending| format!("{root}{ending}")) {
                if let Some(found) = own.join(&journal).symlink_metadata().ok().filter(Metadata::is_file) {
                    index.files.insert(journal, Entry::of(&found));
                    exceeds_root = true;
                }
            }
        }
        // Programs create the directory long before their first save.
        if index.files.is_empty() {
            return Err(Obstacle::Missing);
        }
        Ok(Version { root, index, exceeds_root, is_database, found, linked, parent_modified })
    }

    /// Follows the links of the path within the job's directory, and adds them to `links`. Blocks.
    fn resolve(&self, links: &mut BTreeMap<String, String>) -> Result<String, Obstacle> {
        let (own, mut path) = (&self.own.path, self.path.clone());
        for _ in 0..MAX_LINKS {
            let ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]);
            let mut first_link = None;
            for end in ends {
                match own.join(&path[..end]).symlink_metadata() {
                    Err(error) if error.kind() == ErrorKind::NotFound => return Err(Obstacle::Missing),
                    Err(error) => return Err(error.into()),
                    Ok(found) if found.is_symlink() => {
                        first_link = Some(end);
                        break;
                    }
                    Ok(_) => {}
                }
            }
            let Some(end) = first_link else { return Ok(path) };
            let (link, rest) = path.split_at(end);
            let target = fs::read_link(own.join(link))?.to_string_lossy().into_owned();
            let target = relative_target(own, link, &target).unwrap_or(target);
            let Some(destination) = link_destination(link, &target).filter(|name| !name.is_empty()) else { break };
            links.insert(link.to_owned(), target);
            path = format!("{destination}{rest}");
        }
        Err(Obstacle::Other("its link leads to no place within the job's directory".to_owned()))
    }
}
