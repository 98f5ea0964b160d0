//! Keeps the directories of ended jobs in the cache, for the next jobs of the same user and project.
//!
//! - A tree counts towards the limit of the cache, and goes before any cached file.
//! - It also goes with its last job, and with each of that job's inputs.
//! - The lists of the trees are only in memory. So each start of the node has a new folder for them, and removes the others.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{BLOCK_BYTES, FileCache, Place, bytes_on_disk};
use crate::files::kept_trees::{Inventory, Listing};
use flockwork_io::log::debug;
use flockwork_io::private::{self, Access};
use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;
use flockwork_model::spec::Spec;

/// The number of entries of all trees. Each takes about 200 bytes of memory.
const MAX_ENTRIES: usize = 500_000;

/// A heuristic, because a spec does not name its project: the sizes of two versions differ by at most this fraction.
const SIZE_DIVISOR: u64 = 4;

#[derive(Debug)]
pub(super) struct KeptTree {
    pub(super) job: ObjectId,
    user: User,
    pub(super) inputs: BTreeMap<String, FileRef>,
    entry_count: usize,
    /// Locked while the tree is tidied. `None` if it was discarded or given to a job.
    tree: Mutex<Option<(Place, Listing)>>,
}

/// The name of the token, the OS user of the submitter, and that of the job.
type User = [Option<String>; 3];

fn user_of(spec: &Spec) -> User {
    [&spec.submitted_by, &spec.submitter_os_user, &spec.user].map(Clone::clone)
}

fn size_of_inputs(inputs: &BTreeMap<String, FileRef>) -> u64 {
    inputs.values().fold(0, |sum, file| sum.saturating_add(file.size))
}

fn bytes_of(listing: &Listing) -> u64 {
    let Inventory { index, linked } = &listing.inventory;
    let directories = index.directories.len() + linked.values().map(|tree| tree.index.directories.len()).sum::<usize>();
    let copies = index.files.values().filter(|entry| entry.content.is_some());
    directories as u64 * BLOCK_BYTES + copies.map(|entry| bytes_on_disk(entry.size())).sum::<u64>()
}

/// Tidies a tree, or deletes it after any doubt. Blocks.
fn tidied((place, mut listing): (Place, Listing), is_wanted: impl Fn(&str) -> bool) -> Option<(Place, Listing)> {
    listing.tidy(&place.path, is_wanted).inspect_err(|error| debug!(%error, "a kept tree is discarded")).ok()?;
    Some((place, listing))
}

impl FileCache {
    /// Moves the directory `own` of an ended job into the cache, if possible. Call [`trim_trees`](Self::trim_trees) soon. Blocks.
    pub(crate) fn keep_tree(&self, own: &Path, listing: Listing, job: ObjectId, spec: &Spec) {
        let (bytes, entry_count) = (bytes_of(&listing), listing.inventory.entry_count());
        let path = self.trees_dir.join(format!("{:032x}", rand::random::<u128>()));
        let move_tree = || private::create_dir(&self.trees_dir, Access::Owner).and_then(|()| fs::rename(own, &path));
        if bytes >= self.limit_bytes || entry_count > MAX_ENTRIES || !listing.is_at(own) || move_tree().is_err() {
            return;
        }
        let mut place = Place { path, bytes: 0, used_bytes: Arc::clone(&self.used_bytes) };
        place.resize(bytes);
        let tree = Mutex::new(Some((place, listing)));
        let kept = KeptTree { job, user: user_of(spec), inputs: spec.files_in.clone(), entry_count, tree };
        self.trees.lock().push(Arc::new(kept));
    }

    /// Replaces the empty directory `own` by the tree that suits the job best, and returns its entries. Blocks.
    pub(crate) fn take_tree(&self, own: &Path, spec: &Spec) -> Option<Inventory> {
        let (user, size) = (user_of(spec), size_of_inputs(&spec.files_in));
        let distance = |kept: &KeptTree| size_of_inputs(&kept.inputs).abs_diff(size);
        let suits = |kept: &KeptTree| {
            kept.user == user && kept.inputs.keys().eq(spec.files_in.keys()) && distance(kept) <= size / SIZE_DIVISOR
        };
        let mut trees = self.trees.lock();
        let best = (0..trees.len()).rev().filter(|at| suits(&trees[*at])).min_by_key(|at| distance(&trees[*at]))?;
        let kept = trees.remove(best);
        drop(trees);
        let tree = kept.tree.lock().take()?;
        let has_same_data = |name: &str| {
            let key = format!("{name}/");
            spec.data.contains(&key) && spec.files_in.get(&key) == kept.inputs.get(&key)
        };
        let (place, listing) = tidied(tree, has_same_data)?;
        fs::rename(&place.path, own).ok()?;
        Some(listing.inventory)
    }

    /// Takes trees out of the cache. Dropping the result deletes them, and blocks.
    pub(super) fn extract_trees(&self, is_chosen: impl Fn(&KeptTree) -> bool) -> Vec<Arc<KeptTree>> {
        self.trees.lock().extract_if(.., |kept| is_chosen(kept)).collect()
    }

    /// Returns `false` if there is no tree. Blocks.
    pub(super) fn remove_oldest_tree(&self) -> bool {
        let oldest = self.trees.lock().extract_if(.., |_| true).next();
        oldest.is_some()
    }

    /// Removes the oldest trees until the cache is within its limits. Blocks.
    pub(crate) fn trim_trees(&self) {
        let entry_count = || self.trees.lock().iter().map(|kept| kept.entry_count).sum::<usize>();
        while entry_count() > MAX_ENTRIES && self.remove_oldest_tree() {}
        if entry_count() > 0 {
            self.make_space(0);
        }
    }

    /// Deletes what their last jobs have added to the trees, because it does not count towards the limit. Blocks.
    pub(crate) fn tidy_trees(&self) {
        let all: Vec<_> = self.trees.lock().iter().map(Arc::downgrade).collect();
        for kept in all.iter().filter_map(std::sync::Weak::upgrade) {
            let mut tree = kept.tree.lock();
            if let Some(untidy) = tree.take_if(|(_, listing)| !listing.is_tidied()) {
                *tree = tidied(untidy, |_| true);
            }
            if tree.is_none() {
                self.trees.lock().retain(|other| !Arc::ptr_eq(other, &kept));
            }
        }
    }
}
