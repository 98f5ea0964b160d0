//! The `StorageQueue` of version 0.2.0, with the released enums.

use super::effect::Effect;
use flockwork_model::blob::BlobId;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::member::NodeInfo;
use flockwork_model::request::Response;
use flockwork_model::time::{Moment, Now};
use flockwork_protocol::blobs::Blobs;
use flockwork_protocol::effect::Commit;
use flockwork_protocol::records::Records;
use flockwork_protocol::storage_queue as inner;
pub use flockwork_protocol::storage_queue::{Durable, StoredHere};

/// Something that waits to leave the `Peer`. Answers and acknowledgements are completed only when they leave, because
/// the records that they describe may change while they wait.
#[derive(Debug)]
pub enum Outgoing {
    Effect(Effect),
    /// An answer to a client request of this node.
    Answer {
        call: u64,
        response: Response,
    },
    /// The acknowledgement of a push. It covers only records that this node still holds when it leaves.
    Stored {
        to: NodeId,
        seq: u64,
        /// One entry for each record of the push. `None` if this node does not keep the record.
        copies: Vec<Option<StoredHere>>,
    },
}

impl From<Effect> for Outgoing {
    fn from(effect: Effect) -> Self {
        Self::Effect(effect)
    }
}

impl Outgoing {
    fn into_inner(self) -> Option<inner::Outgoing> {
        Some(match self {
            Self::Effect(effect) => inner::Outgoing::Effect(effect.into_inner()?),
            Self::Answer { call, response } => inner::Outgoing::Answer { call, response },
            Self::Stored { to, seq, copies } => inner::Outgoing::Stored { to, seq, copies },
        })
    }
}

#[derive(Debug, Default)]
pub struct StorageQueue {
    inner: inner::StorageQueue,
}

impl StorageQueue {
    pub fn poll(&mut self) -> Option<Outgoing> {
        Some(match self.inner.poll()? {
            inner::Outgoing::Effect(effect) => Outgoing::Effect(Effect::from_inner(effect)?),
            inner::Outgoing::Answer { call, response } => Outgoing::Answer { call, response },
            inner::Outgoing::Stored { to, seq, copies } => Outgoing::Stored { to, seq, copies },
        })
    }

    pub fn send(&mut self, outgoing: impl Into<Outgoing>) {
        if let Some(outgoing) = outgoing.into().into_inner() {
            self.inner.send(outgoing);
        }
    }

    pub fn send_when_stored(&mut self, outgoing: impl Into<Outgoing>) {
        if let Some(outgoing) = outgoing.into().into_inner() {
            self.inner.send_when_stored(outgoing);
        }
    }

    delegate! {
        fn end_delay(self: &mut Self);
        fn handle_commit_failed(self: &mut Self, number: u64);
        fn handle_committed(self: &mut Self, number: u64) -> Durable;
        fn handle_timeout(self: &mut Self, now: Moment);
        fn is_settled(self: &Self) -> bool;
        fn is_stored(self: &Self, job: ObjectId) -> bool;
        fn poll_commit(self: &mut Self, now: Now, records: &Records, blobs: &Blobs) -> Option<Commit>;
        fn poll_timeout(self: &Self) -> Option<Moment>;
        fn resume(self: &mut Self);
        fn save(self: &mut Self, job: ObjectId);
        fn save_blob(self: &mut Self, id: BlobId);
        fn save_by(self: &mut Self, deadline: Moment, job: ObjectId);
        fn save_members(self: &mut Self, members: Vec<NodeInfo>);
        fn uncommitted(self: &Self) -> usize;
        fn unsaved(self: &Self) -> impl Iterator<Item = ObjectId> + '_;
    }
}
