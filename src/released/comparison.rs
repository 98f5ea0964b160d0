//! The `Comparison` of version 0.2.0, with the released enums.

use std::time::Duration;

use flockwork_model::id::{Generation, NodeId, ObjectId, Partition};
use flockwork_model::job::Version;
use flockwork_model::released::Message;
use flockwork_model::time::Moment;
use flockwork_protocol::comparison as inner;
pub use flockwork_protocol::comparison::{ComparisonAnswer, ComparisonResult, Difference, Purpose};
use flockwork_protocol::records::Records;

/// The next action of a round.
#[derive(Debug)]
pub enum ComparisonAction {
    /// Send this message to this peer.
    Ask(NodeId, Message),
    Done(ComparisonResult),
}

#[derive(Debug)]
pub struct Comparison {
    inner: inner::Comparison,
}

impl Comparison {
    pub fn new(start: Generation, answer_timeout: Duration) -> Self {
        Self { inner: inner::Comparison::new(start, answer_timeout) }
    }

    pub fn poll_action(&mut self) -> Option<ComparisonAction> {
        Some(match self.inner.poll_action()? {
            inner::ComparisonAction::Ask(to, message) => ComparisonAction::Ask(to, message.into_released()?),
            inner::ComparisonAction::Done(result) => ComparisonAction::Done(result),
        })
    }

    pub fn poll_message(&mut self, now: Moment, hour: u32, records: &Records) -> Option<(NodeId, Message)> {
        self.inner.poll_message(now, hour, records).and_then(super::released_message)
    }

    delegate! {
        fn handle_differences(
            self: &mut Self, now: Moment, peer: NodeId, answer: ComparisonAnswer, records: &Records,
            wants: impl Fn(ObjectId) -> bool
        ) -> Difference;
        fn handle_fetched(
            self: &mut Self, now: Moment, peer: NodeId, number: u64, arrived: impl IntoIterator<Item = (ObjectId,
            Version)>, last: bool
        );
        fn handle_node_down(self: &mut Self, peer: NodeId);
        fn handle_timeout(self: &mut Self, now: Moment);
        fn is_pending(self: &Self, peer: NodeId, partition: Partition) -> bool;
        fn poll_timeout(self: &Self) -> Option<Moment>;
        fn request(self: &mut Self, peer: NodeId, partition: Partition, purpose: Purpose);
        fn start_over(self: &mut Self);
    }
}
