//! Reads all stored blobs slowly, so that damage is found while another node has a good copy.
//!
//! A pass begins at a random blob, because a machine may never be up for a whole one. The reader reports damage by itself.

use std::time::Duration;
use std::time::Instant;

use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use flockwork_io::store::{BlobError, BlobReader};
use flockwork_model::blob::{BlobId, BlobRef};
use flockwork_protocol::blobs::Blobs;

/// The bytes that one step reads. With a step every two seconds, a terabyte takes three days.
const STEP_BYTES: u64 = 8 << 20;
const STEP_BLOBS: usize = 64;
/// The shortest time between the beginnings of two passes.
const PASS_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3_600);

#[derive(Debug)]
pub(super) struct Scrubbing {
    last: BlobId,
    unread_bytes: u64,
    next_pass: Instant,
    step: Option<JoinHandle<Vec<BlobId>>>,
}

impl Scrubbing {
    pub(super) fn new() -> Self {
        Self { last: BlobId(rand::random()), unread_bytes: 0, next_pass: Instant::now(), step: None }
    }

    /// Begins the next step, if the last one has ended.
    pub(super) fn step(&mut self, blobs: &Blobs, reader: &BlobReader, tracker: &TaskTracker) {
        if self.unread_bytes == 0 && self.next_pass <= Instant::now() {
            (self.unread_bytes, self.next_pass) = (blobs.stored_bytes(), Instant::now() + PASS_INTERVAL);
        }
        self.unread_bytes = self.unread_bytes.min(blobs.stored_bytes());
        if self.unread_bytes == 0 || self.step.as_ref().is_some_and(|step| !step.is_finished()) {
            return;
        }
        let (mut batch, until) = (Vec::new(), self.unread_bytes.saturating_sub(STEP_BYTES));
        for blob in blobs.stored_after(self.last).take(STEP_BLOBS) {
            (self.last, self.unread_bytes) = (blob.id, self.unread_bytes.saturating_sub(blob.size));
            batch.push(blob);
            if self.unread_bytes <= until {
                break;
            }
        }
        self.step = Some(tracker.spawn(find_damaged(reader.clone(), batch)));
    }
}

pub(super) async fn find_damaged(reader: BlobReader, blobs: Vec<BlobRef>) -> Vec<BlobId> {
    let mut damaged = Vec::new();
    for blob in blobs {
        if reader.read(blob).await == Err(BlobError::Damaged) {
            damaged.push(blob.id);
        }
    }
    damaged
}
