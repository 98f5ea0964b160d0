//! Fetches blobs from other nodes in parts, and answers such requests from other nodes.
//!
//! Replicas push records to each other, because records are small. Blobs can be large, so a node that lacks one fetches
//! it.
//!
//! - Only a few parts are requested at a time. So a large blob neither fills the peer connection nor delays the records
//!   behind it.
//! - A blob is accepted only if its hash equals the requested id.
//! - Every request has a time limit. Every fetch ends in one of three ways: the blob was found, the other node does not
//!   have it, or fetching has failed.
//!
//! This module does not know which node needs a blob, or why.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;

use super::transport::Transport;
use crate::log::warn;
use crate::store::{BlobError, BlobReader, parts_of};
use crate::tasks::spawn_boxed;
use flockwork_model::blob::BlobFetchResult;
use flockwork_model::blob::{Blob, BlobId, BlobRef, MAX_CHECKPOINT_BYTES};
use flockwork_model::id::{Generation, NodeId};
use flockwork_model::sequence_numbers::SequenceNumbers;
use flockwork_model::wire::{BLOB_PART_BYTES, BlobPart, Frame};

/// The number of parts of one blob that are requested at a time.
const MAX_PARALLEL_PARTS: usize = 4;
/// How long one part may take.
const PART_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a part is requested if it does not arrive, or if the other node is busy.
const MAX_TRIES: u32 = 3;
/// The delay before the second try. The third try waits twice as long.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The number of parts that are read for other nodes at a time. For further requests, this node answers that it is
/// busy.
const MAX_SERVED_PARTS: usize = 64;

/// Another node and its cluster address.
pub type PeerAddress = (NodeId, SocketAddr);

/// Fetches blobs from other nodes, and answers their requests. Cheap to clone.
#[derive(Debug, Clone)]
pub struct BlobExchange {
    reader: BlobReader,
    transport: Transport,
    tracker: TaskTracker,
    calls: Arc<Mutex<Calls>>,
    serving: Arc<Semaphore>,
}

/// The requests without an answer yet.
#[derive(Debug)]
struct Calls {
    numbers: SequenceNumbers,
    open: BTreeMap<u64, (NodeId, oneshot::Sender<BlobPart>)>,
}

/// Why a part could not be fetched.
enum PartError {
    Absent,
    Failed,
}

impl BlobExchange {
    /// Creates the exchange for the run `start` of this node. It reads blobs with `reader`, sends over `transport`, and
    /// runs its tasks in `tracker`.
    pub fn new(start: Generation, reader: BlobReader, transport: Transport, tracker: TaskTracker) -> Self {
        let calls = Arc::new(Mutex::new(Calls { numbers: SequenceNumbers::of(start), open: BTreeMap::new() }));
        let serving = Arc::new(Semaphore::new(MAX_SERVED_PARTS));
        Self { reader, transport, tracker, calls, serving }
    }

    /// Fetches a blob from another node.
    pub async fn fetch(&self, from: PeerAddress, blob: BlobRef) -> BlobFetchResult {
        if blob.size > MAX_CHECKPOINT_BYTES {
            return BlobFetchResult::Failed;
        }
        let parts = stream::iter(0..parts_of(blob))
            .map(|part| self.request_part(from, blob.id, part))
            .buffered(MAX_PARALLEL_PARTS);
        let all = parts.try_fold(Vec::new(), |mut all, part| async move {
            all.extend_from_slice(&part);
            Ok(all)
        });
        match all.await {
            Ok(bytes) => {
                let hashing = tokio::task::spawn_blocking(move || Blob::new(bytes));
                match hashing.await {
                    Ok(found) if found.reference() == blob => BlobFetchResult::Found(found),
                    Ok(found) => {
                        warn!(
                            node = %from.0, blob = %blob.id, received = %found.id(),
                            "rejected a fetched blob: its hash differs from the requested id"
                        );
                        BlobFetchResult::Failed
                    }
                    Err(_) => BlobFetchResult::Failed,
                }
            }
            Err(PartError::Absent) => BlobFetchResult::Absent,
            Err(PartError::Failed) => BlobFetchResult::Failed,
        }
    }

    /// Reads a blob from this node's disk, or fetches it from the first node of `others` that has it.
    pub async fn find(&self, blob: BlobRef, others: Vec<PeerAddress>) -> Option<Blob> {
        if let Ok(found) = self.reader.read(blob).await {
            return Some(found);
        }
        for from in others {
            if let BlobFetchResult::Found(found) = self.fetch(from, blob).await {
                return Some(found);
            }
        }
        None
    }

    async fn request_part(&self, (node, addr): PeerAddress, blob: BlobId, part: u32) -> Result<Bytes, PartError> {
        for attempt in 0..MAX_TRIES {
            if attempt > 0 {
                sleep(RETRY_DELAY * attempt).await;
            }
            let (answer, answered) = oneshot::channel();
            let call = {
                let mut calls = self.calls();
                let call = calls.numbers.take();
                calls.open.insert(call, (node, answer));
                call
            };
            let open = OpenCall { calls: &self.calls, call };
            self.transport.send(node, addr, &Frame::BlobRequest { call, blob, part });
            let response = timeout(PART_TIMEOUT, answered).await;
            drop(open);
            match response {
                Ok(Ok(BlobPart::Bytes(bytes))) if bytes.len() > BLOB_PART_BYTES => return Err(PartError::Failed),
                Ok(Ok(BlobPart::Bytes(bytes))) => return Ok(bytes),
                Ok(Ok(BlobPart::Absent)) => return Err(PartError::Absent),
                Ok(Ok(BlobPart::Busy) | Err(_)) | Err(_) => {}
            }
        }
        Err(PartError::Failed)
    }

    /// Answers a request for a part of a blob that is still in memory: `unstored` is not on the disk yet.
    pub fn answer_from_memory(&self, (node, addr): PeerAddress, call: u64, unstored: &Blob, part: u32) {
        let bytes = unstored.bytes();
        let begin = usize::try_from(part).unwrap_or(usize::MAX).saturating_mul(BLOB_PART_BYTES);
        let part = match bytes.len().checked_sub(begin) {
            // An empty blob has one part too.
            Some(left) if left > 0 || part == 0 => {
                BlobPart::Bytes(bytes.slice(begin..begin + left.min(BLOB_PART_BYTES)))
            }
            Some(_) | None => BlobPart::Absent,
        };
        self.transport.send(node, addr, &Frame::BlobResponse { call, part });
    }

    /// Answers a request for a part of a blob from this node's disk.
    pub fn handle_request(&self, (node, addr): PeerAddress, call: u64, blob: BlobId, part: u32) {
        let Ok(place) = Arc::clone(&self.serving).try_acquire_owned() else {
            return self.transport.send(node, addr, &Frame::BlobResponse { call, part: BlobPart::Busy });
        };
        let this = self.clone();
        spawn_boxed(&self.tracker, async move {
            let part = match this.reader.read_part(blob, part).await {
                Ok(bytes) => BlobPart::Bytes(bytes),
                Err(BlobError::Absent | BlobError::Damaged) => BlobPart::Absent,
                Err(BlobError::Closed) => BlobPart::Busy,
            };
            this.transport.send(node, addr, &Frame::BlobResponse { call, part });
            drop(place);
        });
    }

    /// Handles the answer of another node to a request.
    pub fn handle_response(&self, from: NodeId, call: u64, part: BlobPart) {
        let mut calls = self.calls();
        if calls.open.get(&call).is_some_and(|(asked, _)| *asked == from)
            && let Some((_, answer)) = calls.open.remove(&call)
        {
            // The fetch may have ended already.
            let _ = answer.send(part);
        }
    }

    fn calls(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock()
    }
}

/// Removes a request when its answer is no longer expected.
struct OpenCall<'a> {
    calls: &'a Mutex<Calls>,
    call: u64,
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.calls.lock().open.remove(&self.call);
    }
}
