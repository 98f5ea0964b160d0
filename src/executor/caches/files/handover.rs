//! Carries the cached inputs over a restart of the node. Running pods have links to them, or mounts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::{CachedFile, Entry, FileCache, Original, Place, entries_of};
use flockwork_model::id::ObjectId;

/// Files of the cache by their paths. The cache removes none of them while this value exists.
pub(crate) type FilesByPath = BTreeMap<PathBuf, Arc<CachedFile>>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CarriedCache {
    counter: u64,
    /// The key, the last use and the path of each entry.
    entries: Vec<((ObjectId, bool), u64, PathBuf)>,
    files: Vec<CarriedFile>,
    #[serde(default)]
    outputs: BTreeMap<ObjectId, Vec<ObjectId>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct CarriedFile {
    path: PathBuf,
    bytes: u64,
    original: Original,
    is_damaged: bool,
    parts: Vec<PathBuf>,
}

impl CarriedCache {
    pub(super) fn paths(&self) -> impl Iterator<Item = &Path> {
        self.files.iter().map(|file| file.path.as_path())
    }

    /// Corrects all paths after the directory of the cache has become `dir`.
    pub(super) fn move_to(&mut self, dir: &Path) {
        let of_files = self.files.iter_mut().flat_map(|file| file.parts.iter_mut().chain([&mut file.path]));
        for path in of_files.chain(self.entries.iter_mut().map(|(_, _, path)| path)) {
            *path = dir.join(path.file_name().unwrap_or_default());
        }
    }
}

/// Adds a file with its parts, and returns its path.
pub(crate) fn hold(held: &mut FilesByPath, file: &Arc<CachedFile>) -> PathBuf {
    held.extend(file.parts.iter().chain([file]).map(|file| (file.path().to_owned(), Arc::clone(file))));
    file.path().to_owned()
}

impl FileCache {
    /// `held` has the files of the pods, and gets all others.
    pub(crate) fn hand_over(&self, held: &mut FilesByPath) -> CarriedCache {
        let entry = |(key, entry): (&_, &Entry)| {
            Some((*key, entry.last_use, hold(held, entry.file.try_lock().ok()?.as_ref()?)))
        };
        let entries = self.entries.lock().iter().filter_map(entry).collect();
        let files = held.iter().map(|(path, file)| CarriedFile {
            path: path.clone(),
            bytes: file.place.bytes,
            original: file.original,
            is_damaged: file.is_damaged.load(Ordering::Relaxed),
            parts: file.parts.iter().map(|part| part.path().to_owned()).collect(),
        });
        CarriedCache {
            counter: self.counter.load(Ordering::Relaxed),
            entries,
            files: files.collect(),
            outputs: self.outputs.lock().clone(),
        }
    }

    pub(crate) fn adopt(&self, CarriedCache { counter, entries, mut files, outputs }: CarriedCache) -> FilesByPath {
        self.counter.store(counter, Ordering::Relaxed);
        files.sort_by_key(|file| file.parts.len());
        let mut held = FilesByPath::new();
        for CarriedFile { path, bytes, original, is_damaged, parts } in files {
            let mut place = Place { path: path.clone(), bytes: 0, used_bytes: Arc::clone(&self.used_bytes) };
            place.resize(bytes);
            let parts = parts.iter().filter_map(|part| held.get(part).cloned()).collect();
            held.insert(
                path,
                Arc::new(CachedFile { is_damaged: is_damaged.into(), ..CachedFile::new(place, original, parts) }),
            );
        }
        let entry = |(key, last_use, path)| {
            (key, Entry { last_use, file: Arc::new(held.get::<PathBuf>(&path).cloned().into()) })
        };
        *self.entries.lock() = entries.into_iter().map(entry).collect();
        *self.outputs.lock() = outputs;
        // The restart may have interrupted the copy of an output.
        for path in entries_of(&self.dir).filter(|path| !held.contains_key(path)) {
            let _ = std::fs::remove_file(path);
        }
        held
    }
}
