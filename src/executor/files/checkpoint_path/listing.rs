//! Lists the path of `--checkpoint` and the other files that a job has written, with the job's rights.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::Obstacle;
use super::scratch::{self, MAX_SCRATCH_BYTES};
use crate::files::access::{View, with_rights_of};
use crate::files::changes::read_clock;
use crate::files::outputs::{Opener, Stamp, modified, search};
use crate::files::search::{EVERYTHING, Links, Outputs, find_all, relative_target};
use crate::files::work_dirs::WorkDir;
use crate::launch::account::Rights;
use crate::pod::Pod;
use flockwork_io::databases::{JOURNAL_ENDINGS, is_sqlite};
use flockwork_io::file_version::FileVersion;
use flockwork_model::file::{is_within, link_destination};

/// The limit of Linux for the links in one path.
const MAX_LINKS: usize = 40;

/// One state of a file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub(super) stamp: Stamp,
    pub(super) links: Links,
    pub(super) mode: u32,
    pub(super) modified: i64,
    /// Its ctime is no part of the state, because the node itself gives files to other owners.
    pub(super) version: FileVersion,
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.stamp == other.stamp && self.mode == other.mode
    }
}

impl Entry {
    fn of(file: &Metadata, links: Links) -> Self {
        let version = FileVersion::of(file);
        Self { stamp: Stamp::of(file), links, mode: file.mode(), modified: modified(file), version }
    }

    /// Whether this is the same file with more bytes. Only its content tells if the earlier bytes have stayed.
    pub(super) fn is_longer_than(&self, earlier: &Self) -> bool {
        self.stamp.inode() == earlier.stamp.inode() && self.stamp.size() > earlier.stamp.size()
    }
}

/// Entries by their paths in the job's directory.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Listing {
    pub(super) files: BTreeMap<String, Entry>,
    pub(super) links: BTreeMap<String, String>,
    pub(super) directories: BTreeMap<String, u32>,
    /// The inputs that are gone. The paths of directories end with `/`.
    pub(super) deleted: Vec<String>,
}

impl Listing {
    fn size(&self) -> u64 {
        self.files.values().map(|entry| entry.stamp.size()).sum()
    }

    /// Adds the entries that a search has found below `prefix`. Blocks.
    fn add(&mut self, own: &Path, prefix: &str, found: Outputs) -> io::Result<()> {
        for (name, links) in found.files {
            let name = format!("{prefix}{name}");
            let entry = Entry::of(&own.join(&name).metadata()?, links);
            self.files.insert(name, entry);
        }
        self.links.extend(found.links.into_iter().map(|(name, target)| (format!("{prefix}{name}"), target)));
        self.directories.extend(found.directories.into_iter().map(|(name, mode)| (format!("{prefix}{name}"), mode)));
        self.deleted = found.deleted;
        // SQLite changes this index through a memory map, and builds it again from the journal.
        let indexes: Vec<String> =
            self.files.keys().filter_map(|name| Some(format!("{}-shm", name.strip_suffix("-wal")?))).collect();
        for index in indexes {
            self.files.remove(&index);
        }
        Ok(())
    }
}

/// One state of the path.
#[derive(Debug, Clone)]
pub(super) struct Version {
    /// The file or directory to which the path leads.
    pub(super) root: String,
    /// The entries of the root, the links that lead to it, and its journals.
    pub(super) listing: Listing,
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
        self.listing == other.listing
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
        self.listing.size()
    }

    /// The time of the last write, in nanoseconds since 1970.
    pub(super) fn modified(&self) -> i64 {
        self.listing.files.values().map(|entry| entry.modified).max().unwrap_or_default()
    }

    /// Whether a killed writer cannot have torn this version, because it is a database or was renamed into place.
    ///
    /// A rename changes the ctime of a file, and the mtime of its parent. Both can lie in the tick of the last write.
    pub(super) fn is_atomic(&self, saved: Option<&Self>) -> bool {
        let changed = self.found.ctime().saturating_mul(1_000_000_000).saturating_add(self.found.ctime_nsec());
        let was_touched_later = !self.is_directory() && changed > self.modified();
        let has_replaced = saved.is_some_and(|saved| {
            let is_other_file = saved.found.ino() != self.found.ino() && self.parent_modified >= self.modified();
            is_other_file || saved.root != self.root
        });
        self.is_database || was_touched_later || has_replaced
    }

    /// The files that differ from those of the `earlier` version.
    pub(super) fn changes_since(&self, earlier: Option<&Self>) -> BTreeSet<String> {
        let is_new = |(name, entry): &(&String, &Entry)| {
            earlier.and_then(|earlier| earlier.listing.files.get(*name)) != Some(*entry)
        };
        self.listing.files.iter().filter(is_new).map(|(name, _)| name.clone()).collect()
    }
}

/// The job's directory at one moment.
#[derive(Debug, Clone)]
pub(super) struct Moment {
    pub(super) version: Version,
    /// The entries that the job would leave now, without its unchanged inputs, and its [scratch files](scratch).
    pub(super) kept: Listing,
    pub(super) lacks_scratch: bool,
    /// Whether a directory has changed during the listing, which may therefore lack a file that was being moved.
    pub(super) may_miss_files: bool,
}

impl Moment {
    pub(super) fn files(&self) -> impl Iterator<Item = (&String, &Entry)> {
        let own = &self.version.listing.files;
        own.iter().chain(self.kept.files.iter().filter(move |(name, _)| !own.contains_key(*name)))
    }
}

/// The path within the directory of one pod.
#[derive(Clone)]
pub(super) struct Place {
    pub(super) work_dir: PathBuf,
    /// Whether its moments leave out the scratch files.
    pub(super) omits_scratch: bool,
    own: PathBuf,
    path: String,
    rights: Option<Rights>,
    view: View,
    opener: Arc<Opener>,
}

impl Place {
    pub(super) fn new(pod: &Pod, work_dir: PathBuf, path: &str) -> Self {
        let own = WorkDir::kept(work_dir.clone()).own();
        let opener = Arc::new(Opener::new(pod, &own));
        Self {
            work_dir,
            omits_scratch: false,
            own,
            path: path.to_owned(),
            rights: pod.sandbox.rights().cloned(),
            view: View::of(pod),
            opener,
        }
    }

    pub(super) async fn with_job_rights<T: Send + 'static>(
        &self,
        action: impl FnOnce(&Self) -> Result<T, Obstacle> + Send + 'static,
    ) -> Result<T, Obstacle> {
        let place = self.clone();
        with_rights_of(self.rights.as_ref(), move || Ok(action(&place))).await?
    }

    /// Returns `None` if the file does not belong to the job. Blocks.
    pub(super) fn open(&self, name: &str, links: Links) -> io::Result<Option<File>> {
        Ok(self.opener.open(name, links, None)?.map(|(file, _)| file))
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
        let found = search(pod).await?.into_iter().next().map(|(_, found)| found).unwrap_or_default();
        let inputs = pod.outputs.inputs.get().cloned().unwrap_or_default();
        let is_sync = pod.spec().sync;
        let changes = if is_sync { None } else { scratch::find_changes(pod).await };
        let list = move |place: &Self| {
            let may_miss_files = found.directory_changed >= begun_at;
            let kept = place.list_kept(&version, found.clone(), &inputs)?;
            let mut moment = Moment { version, kept, lacks_scratch: !is_sync, may_miss_files };
            if let Some(changes) = changes {
                place.add_scratch(&mut moment, found, changes, &inputs, begun_at)?;
            }
            Ok(moment)
        };
        self.with_job_rights(list).await
    }

    /// Adds the `changes` to the outputs that were `found`, unless the scratch files must be left out. Blocks.
    fn add_scratch(
        &self,
        moment: &mut Moment,
        mut found: Outputs,
        mut changes: Outputs,
        inputs: &BTreeMap<String, Stamp>,
        begun_at: i64,
    ) -> Result<(), Obstacle> {
        changes.files.retain(|(name, _)| {
            !moment.kept.files.contains_key(name) && !moment.version.listing.files.contains_key(name)
        });
        let is_readable =
            changes.bad_name.is_none() && changes.unreadable(&self.own, &[EVERYTHING.to_owned()]).is_empty();
        if !is_readable || self.omits_scratch && !changes.files.is_empty() {
            return Ok(());
        }
        found.deleted.clone_from(&changes.deleted);
        found.add(changes);
        moment.may_miss_files = found.directory_changed >= begun_at;
        let all = self.list_kept(&moment.version, found, inputs)?;
        if all.size() <= moment.kept.size() + MAX_SCRATCH_BYTES {
            moment.kept = all;
            moment.lacks_scratch = false;
        }
        Ok(())
    }

    /// `inputs` are those that match `files_out`. Blocks.
    fn list_kept(
        &self,
        version: &Version,
        mut found: Outputs,
        inputs: &BTreeMap<String, Stamp>,
    ) -> Result<Listing, Obstacle> {
        if let Some(reason) = found.bad_name.take() {
            return Err(Obstacle::Other(reason));
        }
        // A pattern may have followed a link of the path, which must stay a link.
        let links: BTreeSet<String> = version.listing.links.keys().cloned().collect();
        found.files.retain(|(name, _)| !is_within(name, &links));
        found.directories.retain(|(name, _)| !is_within(name, &links));
        found.links.retain(|(name, _)| links.contains(name) || !is_within(name, &links));
        let mut kept = Listing::default();
        kept.add(&self.own, "", found)?;
        // After `retry --resume`, an old input must not replace the corrected one.
        kept.files.retain(|name, entry| inputs.get(name) != Some(&entry.stamp));
        kept.deleted.extend(inputs.keys().filter(|name| self.own.join(name).symlink_metadata().is_err()).cloned());
        Ok(kept)
    }

    /// Blocks.
    fn list_path(&self) -> Result<Version, Obstacle> {
        let mut listing = Listing::default();
        let root = self.resolve(&mut listing.links)?;
        let mut exceeds_root = !listing.links.is_empty();
        let links = listing.links.keys().filter_map(|link| self.own.join(link).symlink_metadata().ok());
        let linked = links.map(|link| modified(&link)).max();
        let path = self.own.join(&root);
        let found = path.symlink_metadata()?;
        let parent_modified = modified(&path.parent().unwrap_or(&self.own).metadata()?);
        let mut is_database = false;
        if found.is_dir() {
            let entries = find_all(&path, &self.view, &mut |_| true, &CancellationToken::new())?;
            if let Some(reason) = entries.first_loss() {
                return Err(Obstacle::Other(format!("it has {reason}")));
            }
            listing.add(&self.own, &format!("{root}/"), entries)?;
        } else {
            listing.files.insert(root.clone(), Entry::of(&found, Links::Refuse));
            is_database = self.open(&root, Links::Refuse)?.is_some_and(is_sqlite);
            for journal in JOURNAL_ENDINGS.map(|ending| format!("{root}{ending}")) {
                if let Some(found) = self.own.join(&journal).symlink_metadata().ok().filter(Metadata::is_file) {
                    listing.files.insert(journal, Entry::of(&found, Links::Refuse));
                    exceeds_root = true;
                }
            }
        }
        // Programs create the directory long before their first save.
        if listing.files.is_empty() {
            return Err(Obstacle::Missing);
        }
        Ok(Version { root, listing, exceeds_root, is_database, found, linked, parent_modified })
    }

    /// Follows the links of the path within the job's directory, and adds them to `links`. Blocks.
    fn resolve(&self, links: &mut BTreeMap<String, String>) -> Result<String, Obstacle> {
        let mut path = self.path.clone();
        for _ in 0..MAX_LINKS {
            let ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]);
            let mut first_link = None;
            for end in ends {
                match self.own.join(&path[..end]).symlink_metadata() {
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
            let target = fs::read_link(self.own.join(link))?.to_string_lossy().into_owned();
            let target = relative_target(&self.own, link, &target).unwrap_or(target);
            let Some(destination) = link_destination(link, &target).filter(|name| !name.is_empty()) else { break };
            links.insert(link.to_owned(), target);
            path = format!("{destination}{rest}");
        }
        Err(Obstacle::Other("its link leads to no place within the job's directory".to_owned()))
    }
}
