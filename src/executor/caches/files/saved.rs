//! Saves the cached inputs at an orderly stop of the node, for its next start.
//!
//! - The directory gets the name [`SAVED`] only after its files and their index are synced.
//! - The next start takes that name away before any file changes. So a crash never leaves a cache that looks saved.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::handover::{CarriedCache, FilesByPath};
use super::{FileCache, entries_of, paths_below, remove_dir};
use flockwork_io::log::warn;
use flockwork_io::{private, written};

pub(super) const SAVED: &str = "saved";

/// Another format needs another name. A release that finds no index begins with an empty cache.
const INDEX: &str = "index-1.json";

#[derive(Debug, Serialize, Deserialize)]
struct Index {
    cache: CarriedCache,
    /// Shows whether files were deleted while the node was off. A job would not notice that in a directory.
    path_count: usize,
}

impl FileCache {
    /// Makes [`close`](Self::close) save the files.
    pub(crate) fn keep(&self) {
        self.is_kept.store(true, Ordering::Relaxed);
    }

    /// Saves or removes all files, after the last pod has ended. Blocks.
    pub(crate) fn close(&self) {
        drop(self.extract_trees(|_| true));
        remove_dir(&self.trees_dir);
        if self.is_kept.load(Ordering::Relaxed)
            && self.used_bytes() > 0
            && let Err(error) = self.save()
        {
            warn!(%error, "cannot keep the cached inputs for the next start");
        }
        drop(std::mem::take(&mut *self.entries.lock()));
        remove_dir(&self.dir);
    }

    fn save(&self) -> io::Result<()> {
        let mut held = FilesByPath::new();
        let cache = self.hand_over(&mut held);
        let mut paths = existing_paths(&cache);
        private::write(&self.dir.join(INDEX), serde_json::to_vec(&Index { cache, path_count: paths.len() })?)?;
        paths.push(self.dir.join(INDEX));
        written::sync_paths(&paths)?;
        fs::rename(&self.dir, self.dir.with_file_name(SAVED))
    }

    /// Continues with the files that the last stop has saved, if any. Blocks.
    pub(crate) fn restore(&self) {
        if fs::rename(self.dir.with_file_name(SAVED), &self.dir).is_ok()
            && let Err(error) = self.adopt_saved()
        {
            warn!(%error, "the cached inputs of the last start are discarded");
            // Under another name, the files are removed in the background.
            if fs::rename(&self.dir, self.dir.with_extension("discarded")).is_err() {
                remove_dir(&self.dir);
            }
        }
    }

    fn adopt_saved(&self) -> io::Result<()> {
        written::sync(&File::open(self.dir.join(".."))?)?;
        let Index { mut cache, path_count } = serde_json::from_slice(&fs::read(self.dir.join(INDEX))?)?;
        cache.move_to(&self.dir);
        if existing_paths(&cache).len() != path_count {
            return Err(io::Error::other("files were added or deleted while the node was off"));
        }
        let held = self.adopt(cache);
        for unfinished in entries_of(&self.dir).filter(|path| !held.contains_key(path)) {
            remove_dir(&unfinished);
        }
        Ok(())
    }
}

fn existing_paths(cache: &CarriedCache) -> Vec<PathBuf> {
    cache
        .paths()
        .filter(|path| path.exists())
        .flat_map(|path| paths_below(path).into_iter().chain([path.to_owned()]))
        .collect()
}
