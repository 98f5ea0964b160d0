//! `OutputCacher` copies the large outputs of a job into the cache, for later jobs that read them on this node.
//!
//! - The copy is made in the background after the file is stored. A job that needs the file meanwhile waits for the copy.
//! - The job's user may still change the original. So the copy counts only if its bytes have the id of the stored file.
//! - A cached output is no replica. It goes like any cached file, and also with its job.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::{StreamExt, stream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{Entry, FileCache, Slot, Use};
use crate::context::Core;
use crate::files::download::Parts;
use flockwork_io::log::debug;
use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, FileRef, PIECE_BYTES};
use flockwork_model::file_layers::LARGE_OUTPUT_BYTES;
use flockwork_model::id::ObjectId;
use flockwork_model::request::{ErrorCode, RequestError};

/// The number of copies of one job at a time. Each has two open files, and one piece in memory.
const MAX_PARALLEL_COPIES: usize = 2;

#[derive(Debug)]
pub(crate) struct OutputCacher {
    job: ObjectId,
    cache: Arc<FileCache>,
    copies: Arc<Semaphore>,
    tracker: TaskTracker,
    closing: CancellationToken,
}

impl OutputCacher {
    pub(crate) fn new(core: &Core, job: ObjectId) -> Self {
        Self {
            job,
            cache: Arc::clone(&core.caches.files),
            copies: Arc::new(Semaphore::new(MAX_PARALLEL_COPIES)),
            tracker: core.tasks.tracker().clone(),
            closing: core.tasks.closing.clone(),
        }
    }

    /// Begins to copy `original`, which was stored as `stored`.
    pub(crate) async fn add(&self, stored: FileRef, original: File) {
        if !(LARGE_OUTPUT_BYTES..=self.cache.limit_bytes).contains(&stored.size) {
            return;
        }
        let turn = Arc::clone(&self.copies).acquire_owned().await;
        let Some(slot) = self.cache.add_output(self.job, stored.id) else { return };
        let cache = Arc::clone(&self.cache);
        let job = self.job;
        self.tracker.spawn(self.closing.clone().run_until_cancelled_owned(async move {
            if let Err(error) = cache.fill(slot, stored.size, Use::Copy, || verified_parts(original, stored)).await {
                debug!(%job, %error, "an output is not cached");
            }
            drop(turn);
        }));
    }
}

impl FileCache {
    /// Returns the locked slot of a new entry, or `None` if the cache knows the file already.
    fn add_output(&self, job: ObjectId, file: ObjectId) -> Option<Slot> {
        let mut entries = self.entries.lock();
        let entry = entries.entry((file, false)).or_default();
        entry.last_use = self.counter.fetch_add(1, Ordering::Relaxed);
        let slot = Arc::clone(&entry.file).try_lock_owned().ok().filter(|slot| slot.is_none())?;
        self.outputs.lock().entry(job).or_default().push(file);
        Some(slot)
    }

    pub(crate) fn jobs_with_outputs(&self) -> Vec<ObjectId> {
        let mut jobs: Vec<ObjectId> = self.outputs.lock().keys().copied().collect();
        jobs.extend(self.trees.lock().iter().map(|kept| kept.job));
        jobs
    }

    /// Takes the outputs and the tree of a job out of the cache. Dropping the result deletes those that no job uses, and blocks.
    pub(crate) fn take_outputs(&self, job: ObjectId) -> Option<impl Send + use<>> {
        let trees = self.extract_trees(|kept| kept.job == job);
        let files = self.outputs.lock().remove(&job).unwrap_or_default();
        let mut entries = self.entries.lock();
        let taken: Vec<Entry> = files.into_iter().filter_map(|file| entries.remove(&(file, false))).collect();
        (!trees.is_empty() || !taken.is_empty()).then_some((trees, taken))
    }
}

/// Reads `original`, and ends with an error unless the bytes were those of `stored`.
fn verified_parts(original: File, stored: FileRef) -> Parts {
    let read_next = move |(original, mut pieces): (File, Vec<FileRef>)| {
        let offset = pieces.len() as u64 * PIECE_BYTES as u64;
        if offset >= stored.size {
            let found = if pieces.len() == 1 { pieces[0].id } else { FileContent::Pieces(pieces).id() };
            return if found == stored.id { Ok(None) } else { Err(unreadable("it has changed since it was stored")) };
        }
        let mut bytes = vec![0; (stored.size - offset).min(PIECE_BYTES as u64) as usize];
        original.read_exact_at(&mut bytes, offset).map_err(unreadable)?;
        let piece = Blob::new(bytes);
        pieces.push(FileContent::Piece(piece.reference()).reference());
        Ok(Some((piece.bytes().clone(), (original, pieces))))
    };
    let parts = stream::try_unfold((original, Vec::new()), move |state| async move {
        tokio::task::spawn_blocking(move || read_next(state)).await.map_err(unreadable)?
    });
    parts.boxed()
}

fn unreadable(reason: impl std::fmt::Display) -> RequestError {
    RequestError::new(ErrorCode::Internal, reason.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn output_that_has_changed_since_it_was_stored_is_not_cached() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(FileCache::new(dir.path().join("now"), 1 << 20));
        let stored = FileContent::Piece(Blob::new("right").reference()).reference();
        for (content, is_cached) in [("wrong", false), ("cut", false), ("right", true)] {
            let original = tempfile::tempfile().unwrap();
            original.write_all_at(content.as_bytes(), 0).unwrap();
            let slot = cache.add_output(ObjectId(1), stored.id).unwrap();
            let filled = cache.fill(slot, stored.size, Use::Copy, || verified_parts(original, stored)).await;
            assert_eq!((filled.is_ok(), cache.used_bytes() > 0), (is_cached, is_cached), "{content}");
        }
        drop(cache.take_outputs(ObjectId(1)));
        assert_eq!(cache.used_bytes(), 0);
    }
}
