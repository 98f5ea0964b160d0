//! Describes a whole stored directory: its [`Tree`], the places of its packed files, and the order of their times.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use std::time::SystemTime;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::file::{
    Attributes, FileRef, MAX_DIRECTORY_FILES, MAX_DIRECTORY_PATH_BYTES, MAX_INPUT_FILES, Tree, check_path,
};
use crate::id::ObjectId;
use crate::spec::InvalidField;
use crate::stored::{PackPlace, Packing};

/// The maximum number of files and links in a directory, with all its subdirectories.
pub const MAX_TREE_FILES: usize = 1_000_000;
/// The maximum number of input files of a job, with their directories. A disk can hold only a limited number.
pub const MAX_JOB_PATHS: usize = 2_000_000;

/// Whether a directory with these files is too large for one record. A smaller one has the same id in all versions.
pub fn needs_packs<'a>(paths: impl Iterator<Item = &'a String>) -> bool {
    let (files, bytes) = paths
        .filter(|path| !path.starts_with('/'))
        .fold((0, 0), |(files, bytes), path| (files + 1, bytes + path.len()));
    files > MAX_DIRECTORY_FILES || bytes > MAX_DIRECTORY_PATH_BYTES
}

/// For each file of a directory, in the order of the paths, the rank of its modification time: four bytes, little-endian.
///
/// It is no part of the directory's id, so times do not count for `cache` and `key`. Equal directories share the newest order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeOrder(Bytes);

impl TimeOrder {
    /// Returns `None` for fewer than two files.
    pub fn of(times: &[i64]) -> Option<Self> {
        let mut sorted = times.to_vec();
        sorted.sort_unstable();
        sorted.dedup();
        let ranks = times.iter().flat_map(|time| (sorted.partition_point(|other| other < time) as u32).to_le_bytes());
        (times.len() > 1).then(|| Self(ranks.collect()))
    }

    pub fn ranks(&self) -> impl Iterator<Item = i64> + '_ {
        self.0.as_chunks().0.iter().map(|rank| u32::from_le_bytes(*rank).into())
    }

    /// The modification time for a file with this rank, if the newest file gets `now`.
    pub fn time_of(rank: i64, newest: i64, now: SystemTime) -> SystemTime {
        now - Duration::from_millis(newest.abs_diff(rank).min(u32::MAX.into()))
    }
}

/// A directory with all that is needed to write its files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Contents {
    pub tree: Tree,
    /// The places of the files that are no stored files themselves.
    pub places: BTreeMap<ObjectId, PackPlace>,
    /// Whether some of `places` come from a directory with shards. A part of such a directory has shards too.
    pub has_coarse_packs: bool,
    /// For each path, a number that is greater for a later modification. Empty if the order is unknown.
    pub times: BTreeMap<String, i64>,
}

impl From<Tree> for Contents {
    fn from(tree: Tree) -> Self {
        Self { tree, ..Self::default() }
    }
}

impl Contents {
    /// The files without a large result and the outputs.
    pub fn named_files(&self) -> impl Iterator<Item = (&String, &FileRef)> {
        self.tree.files.iter().filter(|(path, _)| !path.starts_with('/'))
    }

    /// Whether the directory is stored as [shards](super::shards).
    pub fn needs_shards(&self) -> bool {
        self.has_coarse_packs
            || needs_packs(self.tree.files.keys())
            || self.tree.entries() > MAX_INPUT_FILES + MAX_DIRECTORY_FILES
    }

    pub fn packed_files(&self) -> Vec<FileRef> {
        self.named_files().map(|(_, file)| *file).filter(|file| self.places.contains_key(&file.id)).collect()
    }

    /// The first place of a content counts.
    pub fn add_place(&mut self, file: ObjectId, place: PackPlace, packing: Packing) {
        self.places.entry(file).or_insert(place);
        self.has_coarse_packs |= packing == Packing::Coarse;
    }

    fn add_places_of(&mut self, other: &Self) {
        self.places.extend(&other.places);
        self.has_coarse_packs |= other.has_coarse_packs;
    }

    pub fn time_order(&self) -> Option<TimeOrder> {
        // Both maps have the order of the paths, and mostly the same ones.
        let mut known = self.times.iter().peekable();
        let times = self.named_files().map(|(path, _)| {
            while known.next_if(|(other, _)| *other < path).is_some() {}
            known.next_if(|(other, _)| *other == path).map_or(0, |(_, time)| *time)
        });
        TimeOrder::of(&times.take_while(|_| !self.times.is_empty()).collect::<Vec<_>>())
    }

    /// Takes one time for each file, in the order of the paths.
    pub fn set_times(&mut self, times: impl Iterator<Item = i64>) {
        self.times = self.named_files().zip(times).map(|((path, _), time)| (path.clone(), time)).collect();
    }

    /// See [`Tree::select`].
    pub fn select(&self, path: &str) -> Option<Self> {
        let tree = self.tree.select(path)?;
        let places = tree.files.values().filter_map(|file| Some((file.id, *self.places.get(&file.id)?))).collect();
        let times = tree.files.keys().filter_map(|path| Some((path.clone(), *self.times.get(path)?))).collect();
        Some(Self { tree, places, times, ..*self })
    }

    /// See [`Tree::overlay`]. The files of `newer` count as modified later.
    pub fn overlay(&mut self, newer: &Self) -> Vec<String> {
        let first = self.times.values().max().map_or(0, |last| last.saturating_add(1));
        let time_of = |path| first.saturating_add(newer.times.get(path).copied().unwrap_or_default());
        self.times.extend(newer.named_files().map(|(path, _)| (path.clone(), time_of(path))));
        self.add_places_of(newer);
        self.tree.overlay(&newer.tree)
    }

    /// See [`Tree::merge`].
    ///
    /// # Errors
    /// The path at which both directories have different files.
    pub fn merge(&mut self, other: &Self, contested: &mut BTreeSet<String>) -> Result<(), String> {
        self.add_places_of(other);
        self.times.extend(other.times.clone());
        self.tree.merge(&other.tree, contested)
    }

    /// See [`Tree::moved_below`].
    pub fn moved_below(&self, name: &str) -> Self {
        let times = self.times.iter().map(|(path, time)| (format!("{name}/{path}"), *time)).collect();
        Self { tree: self.tree.moved_below(name), places: self.places.clone(), times, ..*self }
    }

    /// Adds the entries of a further shard.
    pub fn extend(&mut self, shard: Self) {
        self.add_places_of(&shard);
        let Tree { files, attributes } = shard.tree;
        self.tree.files.extend(files);
        self.tree.attributes.directories.extend(attributes.directories);
        self.tree.attributes.links.extend(attributes.links);
        self.tree.attributes.modes.extend(attributes.modes);
    }
}

/// A directory that a client stores.
#[derive(Debug, Clone, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DirectoryBody {
    /// Stored files, by their paths in the directory. They must not be directories.
    #[serde(deserialize_with = "crate::encoding::sorted_map")]
    pub files: BTreeMap<String, FileRef>,
    /// Links, empty directories and modes.
    #[serde(default, skip_serializing_if = "Attributes::is_empty")]
    pub attributes: Attributes,
    /// Stored files that list a large directory, in the order of their paths. `files` and `attributes` must be empty then.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<FileRef>,
    /// Stored files of up to 320 KiB that hold the contents of small files. These need not be stored themselves.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packs: Vec<FileRef>,
    /// With `packs`: for each file, in the order of the paths, the index of its pack and its offset there, or null.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<Option<Vec<u32>>>)]
    pub places: Vec<Option<(usize, u32)>>,
    /// For each file, in the order of the paths, a number that is greater for a later modification. It is no part of the id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub times: Vec<i64>,
}

impl DirectoryBody {
    /// Describes a directory. A large one is listed by its stored `shards`.
    pub fn of(contents: &Contents, shards: Vec<FileRef>) -> Self {
        let times = contents.time_order().iter().flat_map(TimeOrder::ranks).collect();
        let Tree { files, attributes } = if shards.is_empty() { contents.tree.clone() } else { Tree::default() };
        let places = || files.values().map(|file| contents.places.get(&file.id));
        let packs = Vec::from_iter(places().flatten().map(|place| place.pack).collect::<BTreeSet<_>>());
        let numbered = |place: &PackPlace| Some((packs.binary_search(&place.pack).ok()?, place.offset));
        let places = if packs.is_empty() { Vec::new() } else { places().map(|place| numbered(place?)).collect() };
        Self { files, attributes, shards, packs, places, times }
    }

    /// Returns the directory of a body without `shards`.
    ///
    /// # Errors
    /// A place names no pack, or a file or a pack is too large for it.
    pub fn into_contents(self) -> Result<Contents, InvalidField> {
        let mut contents = Contents::default();
        for ((path, file), place) in self.files.iter().zip(self.places) {
            let Some((at, offset)) = place else { continue };
            let is_small = !path.starts_with('/') && file.size <= Packing::Fine.max_file_bytes();
            let pack = self.packs.get(at).filter(|pack| is_small && pack.size <= Packing::Fine.max_pack_bytes());
            let invalid = || {
                InvalidField::new("places", format!("`{path}` must have at most 64 KiB, in a pack of at most 320 KiB"))
            };
            contents.add_place(file.id, PackPlace { pack: *pack.ok_or_else(invalid)?, offset }, Packing::Fine);
        }
        contents.tree = Tree { files: self.files, attributes: self.attributes };
        contents.set_times(self.times.into_iter());
        Ok(contents)
    }

    /// # Errors
    /// The fields contradict each other.
    pub fn validate(&self) -> Result<(), InvalidField> {
        if !self.shards.is_empty() && (!self.files.is_empty() || !self.attributes.is_empty()) {
            return Err(InvalidField::new("shards", "must be absent with files or attributes"));
        }
        if self.places.len() != if self.packs.is_empty() { 0 } else { self.files.len() } {
            return Err(InvalidField::new("places", "must have one entry for each file with packs, and none without"));
        }
        if self.times.len() > MAX_TREE_FILES
            || self.shards.is_empty() && ![0, self.files.len()].contains(&self.times.len())
        {
            return Err(InvalidField::new("times", "must have one number for each file"));
        }
        self.files.keys().filter(|path| super::shards::is_key(path)).try_for_each(|path| check_path("files", path))
    }
}
