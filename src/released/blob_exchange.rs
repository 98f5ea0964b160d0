//! The `BlobExchange` of version 0.2.0, on top of calls.

use tokio_util::task::TaskTracker;

use flockwork_io::blob_parts::{self, PartReader};
use flockwork_io::calls::Caller;
pub use flockwork_io::calls::PeerAddress;
use flockwork_io::store::BlobReader;
use flockwork_io::transport::Transport;
use flockwork_model::blob::{Blob, BlobFetchResult, BlobId, BlobRef};
use flockwork_model::call::{Answer, ReadBlobPart};
use flockwork_model::id::{Generation, NodeId};
use flockwork_model::released::Frame;
use flockwork_model::wire::BlobPart;

#[derive(Debug, Clone)]
pub struct BlobExchange {
    caller: Caller,
    parts: PartReader,
    reader: BlobReader,
    transport: Transport,
    tracker: TaskTracker,
}

impl BlobExchange {
    pub fn new(start: Generation, reader: BlobReader, transport: Transport, tracker: TaskTracker) -> Self {
        Self {
            caller: Caller::new(start, transport.clone()),
            parts: PartReader::new(reader.clone()),
            reader,
            transport,
            tracker,
        }
    }

    pub async fn fetch(&self, from: PeerAddress, blob: BlobRef) -> BlobFetchResult {
        blob_parts::fetch(&self.caller, from, blob).await
    }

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

    pub fn answer_from_memory(&self, (node, addr): PeerAddress, call: u64, unstored: &Blob, part: u32) {
        self.transport.send(node, addr, &Frame::BlobResponse { call, part: blob_parts::part_of(unstored, part) });
    }

    pub fn handle_request(&self, (node, addr): PeerAddress, call: u64, blob: BlobId, part: u32) {
        let (parts, transport) = (self.parts.clone(), self.transport.clone());
        self.tracker.spawn(async move {
            let part = parts.read(ReadBlobPart { blob, part }).await;
            transport.send(node, addr, &Frame::BlobResponse { call, part });
        });
    }

    pub fn handle_response(&self, from: NodeId, call: u64, part: BlobPart) {
        self.caller.handle_answer(from, call, Ok(Answer::ReadBlobPart(part)));
    }
}
