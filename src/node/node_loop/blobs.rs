//! Starts the tasks that fetch, read and verify blobs for the node loop, and hands their results to the `Peer`.

use std::sync::Arc;

use super::{NodeLoop, send_reply};
use crate::handle::ReplySender;
use crate::scrubbing::find_damaged;
use crate::transfers::not_in_reach;
use flockwork_io::calls::PeerAddress;
use flockwork_io::tasks::spawn_boxed;
use flockwork_model::blob::{Blob, BlobFetchResult, BlobId, BlobRef};
use flockwork_model::id::NodeId;
use flockwork_model::stored::RepairPace;

/// The result of such a task.
#[derive(Debug)]
pub(crate) enum BlobNews {
    Fetched(NodeId, BlobId, BlobFetchResult),
    /// A client has read a blob that a record of this node lacks.
    Read(Blob),
    /// These blobs are damaged among those about which a draining node has asked.
    Verified(NodeId, Vec<BlobId>),
}

impl NodeLoop {
    pub(super) fn handle_blob_news(&mut self, news: BlobNews) {
        let now = self.services.clock.now();
        match news {
            BlobNews::Fetched(from, blob, fetched) => self.peer.handle_blob(now, from, blob, fetched),
            BlobNews::Read(blob) => self.peer.handle_read_blob(now, blob),
            BlobNews::Verified(node, damaged) => self.peer.handle_verified(node, &damaged),
        }
    }

    /// Runs a task, but no longer than the loop.
    pub(super) fn spawn(&self, task: impl Future<Output = Option<BlobNews>> + Send + 'static) {
        let news = self.services.fetched.clone();
        spawn_boxed(&self.services.tracker, async move {
            tokio::select! {
                result = task => drop(result.map(|result| news.send(result))),
                () = news.closed() => {}
            }
        });
    }

    pub(super) fn fetch_blob(&self, from: NodeId, blob: BlobRef, repair: Option<RepairPace>) {
        let (transfers, addr) = (Arc::clone(&self.services.transfers), self.addr_of(from));
        self.spawn(async move {
            let fetched = match addr {
                Some(addr) => transfers.copy((from, addr), blob, repair).await,
                None => BlobFetchResult::Failed,
            };
            Some(BlobNews::Fetched(from, blob.id, fetched))
        });
    }

    /// Reads a blob for a client of this node, from this node or from one of `nodes`.
    pub(super) fn read_blob(&self, blob: BlobRef, nodes: &[NodeId], mut answer: ReplySender<Blob>) {
        if let Some(unstored) = self.peer.unstored_blob(blob.id) {
            return send_reply(answer, Ok(unstored.clone()));
        }
        let others = nodes.iter().filter(|node| **node != self.peer.membership().me().node);
        let others: Vec<PeerAddress> = others.filter_map(|node| Some((*node, self.addr_of(*node)?))).collect();
        let (transfers, is_missing) = (Arc::clone(&self.services.transfers), self.peer.misses_blob(blob.id));
        self.spawn(async move {
            let found = tokio::select! {
                found = transfers.find(blob, others) => found,
                () = answer.closed() => None,
            };
            send_reply(answer, found.clone().ok_or_else(not_in_reach));
            Some(BlobNews::Read(transfers.reader.stage(found.filter(|_| is_missing)?).await))
        });
    }

    pub(super) fn verify_blobs(&self, asker: NodeId, blobs: Vec<BlobRef>) {
        let damaged = find_damaged(self.services.transfers.reader.clone(), blobs);
        self.spawn(async move { Some(BlobNews::Verified(asker, damaged.await)) });
    }

    /// Does the work that is due every two seconds.
    pub(super) fn care_for_blobs(&mut self) {
        let disk =
            self.measure_disk().describe(self.peer.blobs().stored_bytes(), self.services.executor.cached_bytes());
        self.peer.handle_disk(disk);
        self.scrubbing.step(self.peer.blobs(), &self.services.transfers.reader, &self.services.tracker);
        self.services.transfers.clean_up();
    }
}
