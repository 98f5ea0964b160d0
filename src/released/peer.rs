//! The `Peer` of version 0.2.0, with the released enums.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::effect::Effect;
use flockwork_model::blob::{Blob, BlobId};
use flockwork_model::file::FileContent;
use flockwork_model::id::{KeyId, NodeId, Partition};
use flockwork_model::member::NodeInfo;
use flockwork_model::released::{Message, PodEvent, Request};
use flockwork_model::request::{JobDraft, RequestError};
use flockwork_model::ring::Placement;
use flockwork_model::spec::Driver;
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::Probe;
use flockwork_protocol::client_requests::RequestId;
use flockwork_protocol::effect::BlobFetchResult;
use flockwork_protocol::membership::Membership;
use flockwork_protocol::peer as inner;
pub use flockwork_protocol::peer::PeerStart;
use flockwork_protocol::records::Records;
use flockwork_protocol::snapshot::Snapshot;

#[derive(Debug)]
pub struct Peer {
    inner: inner::Peer,
}

impl Peer {
    pub fn new(now: Now, start: PeerStart) -> Self {
        Self { inner: inner::Peer::new(now, start) }
    }

    pub fn handle_message(&mut self, now: Now, from: NodeId, message: Message) {
        self.inner.handle_message(now, from, message.into());
    }

    pub fn handle_pod(&mut self, now: Now, event: PodEvent) {
        self.inner.handle_pod(now, event.into());
    }

    pub fn handle_request(&mut self, now: Now, id: RequestId, request: Request, to: Option<NodeId>) {
        self.inner.handle_request(now, id, request.into(), to);
    }

    /// Leaves out the effects of later versions, with which nodes free and verify stored files.
    pub fn poll_effect(&mut self, now: Now) -> Option<Effect> {
        std::iter::from_fn(|| self.inner.poll_effect(now)).find_map(Effect::from_inner)
    }

    #[cfg(feature = "sabotage")]
    pub fn plant(&mut self, sabotage: super::sabotage::Sabotage) {
        self.inner.plant(sabotage.inner);
    }

    delegate! {
        fn count_too_few_copies(self: &Self) -> usize;
        fn decides_for(self: &Self, partition: Partition) -> bool;
        fn drain(self: &mut Self, now: Now, on: bool);
        fn forget(self: &mut Self, now: Now, node: NodeId) -> Result<(), RequestError>;
        fn handle_blob(self: &mut Self, now: Now, from: NodeId, id: BlobId, fetched: BlobFetchResult);
        fn handle_blob_damaged(self: &mut Self, id: BlobId);
        fn handle_commit_failed(self: &mut Self, now: Now, number: u64);
        fn handle_committed(self: &mut Self, now: Now, number: u64);
        fn handle_driver(self: &mut Self, driver: Driver, is_available: bool);
        fn handle_file(self: &mut Self, now: Now, request: RequestId, content: FileContent, blob: Option<Blob>);
        fn handle_free_disk(self: &mut Self, bytes: u64);
        fn handle_link_down(self: &mut Self, now: Now, node: NodeId);
        fn handle_link_up(self: &mut Self, now: Now, node: NodeId);
        fn handle_machine_load(self: &mut Self, cpu_permille: u16, memory_available_bytes: u64);
        fn handle_no_connection(self: &mut Self, now: Now, node: NodeId);
        fn handle_node_infos(self: &mut Self, now: Now, node_infos: Vec<NodeInfo>);
        fn handle_probe(self: &mut Self, now: Now, from: SocketAddr, probe: Probe, by_link: bool);
        fn handle_refused(self: &mut Self, now: Now, node: NodeId);
        fn handle_revoked_tokens(self: &mut Self, now: Now, tokens: BTreeSet<KeyId>);
        fn handle_submit(self: &mut Self, now: Now, request: RequestId, drafts: Vec<JobDraft>);
        fn handle_timeout(self: &mut Self, now: Now);
        fn has_handed_off(self: &Self) -> bool;
        fn is_fully_replicated(self: &Self) -> bool;
        fn leave(self: &mut Self, now: Now);
        fn membership(self: &Self) -> &Membership;
        fn note_nearly_full_disk(self: &mut Self, now: Now);
        fn placement(self: &Self) -> &Placement;
        fn poll_timeout(self: &Self) -> Option<Moment>;
        fn records(self: &Self) -> &Records;
        fn refuse_pieces(self: &mut Self, now: Now, number: u64);
        fn say_goodbye(self: &mut Self, now: Now);
        fn set_clock_lead(self: &mut Self, ms: i64);
        fn set_listening(self: &mut Self, now: Now, on: bool);
        fn snapshot(self: &Self, now: Now) -> Snapshot;
        fn unstored_blob(self: &Self, id: BlobId) -> Option<&Blob>;
    }
}
