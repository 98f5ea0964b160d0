//! The `Replication` of version 0.2.0, with the released enums.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::id::{Generation, NodeId, ObjectId};
use flockwork_model::job::Version;
use flockwork_model::released::Message;
use flockwork_model::time::Moment;
use flockwork_protocol::blobs::Blobs;
use flockwork_protocol::records::Records;
use flockwork_protocol::replication as inner;
pub use flockwork_protocol::replication::CopyWaitResult;

#[derive(Debug)]
pub struct Replication<W> {
    inner: inner::Replication<W>,
}

impl<W> Replication<W> {
    pub fn new(start: Generation, resend_after: Duration) -> Self {
        Self { inner: inner::Replication::new(start, resend_after) }
    }

    pub fn poll_push(&mut self, now: Moment, records: &Records, blobs: &mut Blobs) -> Option<(NodeId, Message)> {
        self.inner.poll_push(now, records, blobs).and_then(super::released_message)
    }

    delegate! {
        fn forget(self: &mut Self, job: ObjectId);
        fn handle_node_down(self: &mut Self, node: NodeId);
        fn handle_stored(
            self: &mut Self, now: Moment, from: NodeId, seq: u64, versions: &[Option<Version>]
        ) -> Vec<ObjectId>;
        fn handle_stored_here(self: &mut Self, job: ObjectId, revision: u64);
        fn handle_timeout(self: &mut Self, now: Moment) -> Vec<ObjectId>;
        fn handoffs_waiting(self: &Self) -> u64;
        fn is_complete(self: &Self, job: ObjectId) -> bool;
        fn is_spreading(self: &Self, job: ObjectId) -> bool;
        fn known_copies(self: &Self, job: ObjectId, version: Version) -> Option<BTreeSet<NodeId>>;
        fn note_copy(self: &mut Self, job: ObjectId, node: NodeId, revision: u64, version: Version);
        fn poll_timeout(self: &Self) -> Option<Moment>;
        fn push_again(self: &mut Self, jobs: &[ObjectId]);
        fn push_once(self: &mut Self, job: ObjectId, to: NodeId);
        fn pushes_until_confirmed(self: &Self, job: ObjectId) -> bool;
        fn recheck(self: &mut Self, job: ObjectId, node: NodeId);
        fn retarget(self: &mut Self, job: ObjectId, targets: BTreeSet<NodeId>);
        fn satisfied(self: &mut Self, now: Moment, job: ObjectId, me: NodeId) -> Vec<CopyWaitResult<W>>;
        fn spread(self: &mut Self, now: Moment, job: ObjectId, revision: u64, targets: BTreeSet<NodeId>);
        fn spread_first_to(
            self: &mut Self, first: Option<NodeId>, now: Moment, job: ObjectId, revision: u64,
            targets: BTreeSet<NodeId>
        );
        fn spreading(self: &Self) -> impl Iterator<Item = (ObjectId, Moment)> + '_;
        fn take_overdue(self: &mut Self, now: Moment, limit: Duration) -> Vec<ObjectId>;
        fn track(self: &mut Self, now: Moment, job: ObjectId, revision: u64, targets: BTreeSet<NodeId>);
        fn unsent_to(self: &Self, node: NodeId) -> usize;
        fn wait(self: &mut Self, job: ObjectId, revision: u64, wanted: u32, deadline: Moment, token: W);
    }
}
