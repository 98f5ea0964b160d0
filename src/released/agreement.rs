//! The `Agreement` of version 0.2.0, with the released enums.

use std::collections::BTreeSet;

use flockwork_model::id::{Generation, NodeId, ObjectId};
use flockwork_model::job::Version;
use flockwork_model::released::Message;
use flockwork_model::time::Moment;
use flockwork_protocol::agreement as inner;

#[derive(Debug)]
pub struct Agreement {
    inner: inner::Agreement,
}

impl Agreement {
    pub fn new(start: Generation) -> Self {
        Self { inner: inner::Agreement::new(start) }
    }

    pub fn take_questions(&mut self, until: Moment) -> Vec<(NodeId, Message)> {
        self.inner.take_questions(until).into_iter().filter_map(super::released_message).collect()
    }

    delegate! {
        fn ask(self: &mut Self, job: ObjectId, version: Version, others: &BTreeSet<NodeId>) -> bool;
        fn begin_round(
            self: &mut Self, now: Moment, to_seal: &BTreeSet<ObjectId>, weight_of: impl Fn(ObjectId) -> usize
        ) -> Vec<ObjectId>;
        fn confirm(self: &mut Self, job: ObjectId, version: Version, by: NodeId);
        fn forget(self: &mut Self, job: ObjectId);
        fn handle_answer(self: &mut Self, from: NodeId, round: u64) -> Vec<(ObjectId, Version)>;
        fn is_complete(self: &mut Self, job: ObjectId, version: Version, others: &BTreeSet<NodeId>) -> bool;
    }
}
