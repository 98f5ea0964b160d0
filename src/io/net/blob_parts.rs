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

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::calls::{Caller, PeerAddress};
use crate::log::warn;
use crate::store::{BlobError, BlobReader, parts_of};
use flockwork_model::blob::{Blob, BlobFetchResult, BlobRef, MAX_CHECKPOINT_BYTES};
use flockwork_model::call::ReadBlobPart;
use flockwork_model::wire::{BLOB_PART_BYTES, BlobPart};

/// The number of parts of one blob that are requested at a time.
const MAX_PARALLEL_PARTS: usize = 4;
/// How often a part is requested if it does not arrive, or if the other node is busy.
const MAX_TRIES: u32 = 3;
/// The delay before the second try. The third try waits twice as long.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The number of parts that are read for other nodes at a time. For further requests, this node answers that it is
/// busy.
const MAX_SERVED_PARTS: usize = 64;

/// Why a part could not be fetched.
enum PartError {
    Absent,
    Failed,
}

/// Fetches a blob from another node.
pub async fn fetch(caller: &Caller, from: PeerAddress, blob: BlobRef) -> BlobFetchResult {
    if blob.size > MAX_CHECKPOINT_BYTES {
        return BlobFetchResult::Failed;
    }
    let parts = stream::iter(0..parts_of(blob))
        .map(|part| request_part(caller, from, ReadBlobPart { blob: blob.id, part }))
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

async fn request_part(caller: &Caller, from: PeerAddress, wanted: ReadBlobPart) -> Result<Bytes, PartError> {
    for attempt in 0..MAX_TRIES {
        if attempt > 0 {
            sleep(RETRY_DELAY * attempt).await;
        }
        match caller.call(from, wanted).await {
            Ok(BlobPart::Bytes(bytes)) if bytes.len() > BLOB_PART_BYTES => return Err(PartError::Failed),
            Ok(BlobPart::Bytes(bytes)) => return Ok(bytes),
            Ok(BlobPart::Absent) => return Err(PartError::Absent),
            Ok(BlobPart::Busy) | Err(_) => {}
        }
    }
    Err(PartError::Failed)
}

/// Returns a part of a blob that is in memory.
pub fn part_of(blob: &Blob, part: u32) -> BlobPart {
    let bytes = blob.bytes();
    let begin = usize::try_from(part).unwrap_or(usize::MAX).saturating_mul(BLOB_PART_BYTES);
    match bytes.len().checked_sub(begin) {
        // An empty blob has one part too.
        Some(left) if left > 0 || part == 0 => BlobPart::Bytes(bytes.slice(begin..begin + left.min(BLOB_PART_BYTES))),
        Some(_) | None => BlobPart::Absent,
    }
}

/// Reads parts from this node's disk for other nodes. Clones share one limit.
#[derive(Debug, Clone)]
pub struct PartReader {
    reader: BlobReader,
    places: Arc<Semaphore>,
}

impl PartReader {
    pub fn new(reader: BlobReader) -> Self {
        Self { reader, places: Arc::new(Semaphore::new(MAX_SERVED_PARTS)) }
    }

    pub async fn read(&self, ReadBlobPart { blob, part }: ReadBlobPart) -> BlobPart {
        let Ok(_place) = self.places.try_acquire() else { return BlobPart::Busy };
        match self.reader.read_part(blob, part).await {
            Ok(bytes) => BlobPart::Bytes(bytes),
            Err(BlobError::Absent | BlobError::Damaged) => BlobPart::Absent,
            Err(BlobError::Closed) => BlobPart::Busy,
        }
    }
}
