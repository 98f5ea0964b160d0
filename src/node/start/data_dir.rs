//! Opens the data directory of a starting node, and reads what it holds.

use std::io;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::mpsc;

use super::Start;
use crate::saved_shares::SavedShares;
use crate::{PODS_DIR, StartError};
use flockwork_executor::remove_work_dirs_of;
use flockwork_io::machine::DiskSpace;
use flockwork_io::store::{BlobReader, CommitDone, Loaded, Store, lock_dir};
use flockwork_model::blob::BlobId;
use flockwork_model::sharing::Sharing;
use flockwork_protocol::snapshot::QuarantinedRecord;

pub(super) struct DataDir {
    pub(super) store: Store,
    pub(super) loaded: Loaded,
    pub(super) quarantined: Vec<QuarantinedRecord>,
    pub(super) commits_done: mpsc::UnboundedReceiver<CommitDone>,
    pub(super) blobs: BlobReader,
    pub(super) damaged_blobs: mpsc::UnboundedReceiver<BlobId>,
    pub(super) saved_shares: SavedShares,
    pub(super) earlier_shares: Option<Arc<Sharing>>,
}

impl DataDir {
    pub(super) async fn open(start: &Start) -> Result<Self, StartError> {
        let (committed, commits_done) = mpsc::unbounded_channel();
        let (dir, name) = (start.options.data_dir.clone(), start.options.name.clone());
        let (wall, has_pods) = (start.clock.now().wall, start.inheritance.is_some());
        let opening = tokio::task::spawn_blocking(move || {
            if !has_pods {
                make_space(&dir);
            }
            // Sending fails if the loop has ended.
            Store::open(&dir, name.as_deref(), wall, move |done| drop(committed.send(done)))
        });
        let (store, mut loaded) = opening.await.map_err(|error| StartError::Executor(io::Error::other(error)))??;
        let quarantined = loaded
            .damaged
            .drain(..)
            .map(|damaged| QuarantinedRecord { job: damaged.id, reason: damaged.reason })
            .collect();
        let (damaged_to, damaged_blobs) = mpsc::unbounded_channel();
        let blobs = store.blob_reader(damaged_to);
        let (saved_shares, earlier_shares) = SavedShares::load(&start.options.data_dir).await;
        Ok(Self { store, loaded, quarantined, commits_done, blobs, damaged_blobs, saved_shares, earlier_shares })
    }
}

/// Removes the work directories of an earlier start, if they have left no space for the first writes.
fn make_space(dir: &Path) {
    let pods = dir.join(PODS_DIR);
    if pods.exists()
        && DiskSpace::at(dir).free_bytes_for_people() == 0
        && let Ok(_lock) = lock_dir(dir)
    {
        remove_work_dirs_of(&pods);
    }
}
