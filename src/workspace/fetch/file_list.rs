//! `FileList` has the files that one job has left, and gives them to the [writer](super::writer) as [`JobChange`]s.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::SystemTime;

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_model::file::{FileRef, TOP, Tree, check_path};
use flockwork_model::id::ObjectId;
use flockwork_model::spec::Spec;
use flockwork_model::stored::{PackPlace, TimeOrder};
use flockwork_views::{FilesView, OriginalsView};

use super::Source;
use super::path_state::{PathState, has_content, parents_of};
use super::root::Root;

/// No path and no link in it leads out of the directory.
pub(super) struct FileList<'a> {
    pub(super) source: &'a Source,
    pub(super) tree: Tree,
    /// The modes of all directories, also of those that are deselected but get a file.
    pub(super) directory_modes: BTreeMap<String, u32>,
    /// The places of the files that come in packs.
    pub(super) places: BTreeMap<ObjectId, PackPlace>,
    /// For each file, a number that is greater for a later modification. Empty if the order is unknown.
    pub(super) ranks: BTreeMap<String, i64>,
    /// The paths of the files that only the node of the job has.
    pub(super) unstored: BTreeSet<String>,
    pub(super) originals: OriginalsView,
}

impl<'a> FileList<'a> {
    pub(super) async fn read(client: &Client, source: &'a Source) -> Result<Self, Failure> {
        Self::new(source, source.version.list(client, source.id).await?)
    }

    /// Checks the answer of a node.
    pub(super) fn new(source: &'a Source, view: FilesView) -> Result<Self, Failure> {
        let FilesView { files, times, attributes, originals, .. } = view;
        let mut attributes = attributes.unwrap_or_default();
        attributes.directories.remove(TOP);
        let valid = files.iter().try_for_each(|listed| check_path("path", &listed.path));
        valid.and(attributes.validate()).map_err(|invalid| Failure::internal(invalid.to_string()))?;
        Ok(Self {
            source,
            directory_modes: attributes.directories.clone(),
            places: files.iter().filter_map(|listed| Some((listed.file.id, listed.place?))).collect(),
            ranks: files.iter().map(|listed| listed.path.clone()).zip(times).collect(),
            unstored: files.iter().filter(|listed| listed.unstored).map(|listed| listed.path.clone()).collect(),
            tree: Tree { files: files.into_iter().map(|listed| (listed.path, listed.file)).collect(), attributes },
            originals: originals.unwrap_or_default(),
        })
    }

    /// Returns the file or link that a job with `sync` got at this path.
    pub(super) fn sent(&self, name: &str) -> Option<PathState> {
        PathState::of(&self.originals.files, &self.originals.links, name)
    }

    /// Returns the file or link that the job has left at this path.
    pub(super) fn left(&self, name: &str) -> Option<PathState> {
        PathState::of(&self.tree.files, &self.tree.attributes.links, name)
    }

    /// The files and links that a job with `sync` has deleted. This is true only as long as no files are deselected.
    pub(super) fn deleted_files(&self) -> impl Iterator<Item = &str> {
        let sent = self.originals.files.keys().chain(self.originals.links.keys());
        sent.map(String::as_str).filter(|name| self.left(name).is_none())
    }

    /// Whether a deleted entry is in the way, because the job has put a file in place of a directory, or the reverse.
    pub(super) fn is_in_the_way(&self, name: &str) -> bool {
        self.tree.select(name).is_some() || parents_of(name).any(|parent| self.left(parent).is_some())
    }

    pub(super) fn newest_rank(&self) -> i64 {
        self.ranks.values().copied().max().unwrap_or_default()
    }

    /// The entry `name`, for the same path in the local directory.
    pub(super) fn change(&'a self, name: &'a str) -> JobChange<'a> {
        let file = self.tree.files.get(name).copied();
        let mode = file.map_or(0, |file| self.tree.mode_of(name, file));
        let left = self.left(name).unwrap_or(PathState::Directory);
        JobChange { list: self, name, path: name.to_owned(), left, file, mode, modified: None }
    }

    /// All files, and then the directories and links. The newest file gets the present time.
    pub(super) fn changes(&self) -> impl Iterator<Item = JobChange<'_>> {
        let Tree { files, attributes } = &self.tree;
        let newest = self.newest_rank();
        let now = SystemTime::now();
        files.keys().chain(attributes.directories.keys()).chain(attributes.links.keys()).map(move |name| JobChange {
            modified: self.ranks.get(name).map(|rank| TimeOrder::time_of(*rank, newest, now)),
            ..self.change(name)
        })
    }
}

/// A file, link or directory of a job, on its way into a local directory.
pub(super) struct JobChange<'a> {
    pub(super) list: &'a FileList<'a>,
    /// Its path in the job.
    pub(super) name: &'a str,
    /// Its path in the local directory. With `--sync`, both are equal.
    pub(super) path: String,
    pub(super) left: PathState,
    pub(super) file: Option<FileRef>,
    /// The mode of a file.
    pub(super) mode: u32,
    /// Without it, a file keeps the time at which it is written.
    pub(super) modified: Option<SystemTime>,
}

impl JobChange<'_> {
    /// The size of a file, and else 0.
    pub(super) fn bytes(&self) -> u64 {
        self.file.map_or(0, |file| file.size)
    }

    /// Whether the root has the original of a file that the job got read-only. A copy would make that read-only too.
    pub(super) fn is_unchanged_data(&self, spec: &Spec, root: &Root) -> bool {
        spec.data.iter().any(|data| Path::new(self.name).starts_with(data)) && self.file.is_some() && self.is_in(root)
    }

    /// Whether the root has this file or directory, if only behind links.
    pub(super) fn is_in(&self, root: &Root) -> bool {
        let local = root.join(&self.path);
        self.file.map_or(self.left == PathState::Directory && local.is_dir(), |file| has_content(&local, file))
    }
}
