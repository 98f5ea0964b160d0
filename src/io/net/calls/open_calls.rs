//! `OpenCalls` finds the waiting task for each answer that arrives on a link.

use std::collections::BTreeMap;
use std::io;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::CallError;
use flockwork_model::call::Answer;
use flockwork_model::id::{Generation, NodeId};
use flockwork_model::request::RequestError;
use flockwork_model::sequence_numbers::SequenceNumbers;

type Outcome = Result<Answer, RequestError>;

#[derive(Debug)]
pub(super) struct OpenCalls {
    ids: Mutex<SequenceNumbers>,
    waiting: Mutex<BTreeMap<(NodeId, u64), oneshot::Sender<Outcome>>>,
}

/// One entry of the table. Dropping it removes the entry.
pub(super) struct OpenCall<'a> {
    table: &'a OpenCalls,
    node: NodeId,
    id: u64,
    outcome: oneshot::Receiver<Outcome>,
}

impl OpenCalls {
    pub(super) fn new(start: Generation) -> Self {
        Self { ids: Mutex::new(SequenceNumbers::of(start)), waiting: Mutex::default() }
    }

    pub(super) fn insert(&self, node: NodeId) -> OpenCall<'_> {
        let (sender, outcome) = oneshot::channel();
        let id = self.ids.lock().take();
        self.waiting.lock().insert((node, id), sender);
        OpenCall { table: self, node, id, outcome }
    }

    pub(super) fn handle_answer(&self, from: NodeId, id: u64, outcome: Outcome) {
        if let Some(sender) = self.waiting.lock().remove(&(from, id)) {
            // The caller may just have given up.
            let _ = sender.send(outcome);
        }
    }

    pub(super) fn end_all_to(&self, node: NodeId) {
        self.waiting.lock().retain(|(called, _), _| *called != node);
    }
}

impl OpenCall<'_> {
    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) async fn answer(mut self) -> Result<Answer, CallError> {
        Ok((&mut self.outcome).await.map_err(|_| io::Error::other("the node is down"))??)
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.table.waiting.lock().remove(&(self.node, self.id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_called_node_can_answer_or_end_a_call() {
        let table = OpenCalls::new(Generation(1));
        let (to_first, to_second) = (table.insert(NodeId(1)), table.insert(NodeId(2)));
        table.handle_answer(NodeId(2), to_first.id(), Ok(Answer::ReadBlob(false)));
        table.end_all_to(NodeId(2));
        table.handle_answer(NodeId(1), to_first.id(), Ok(Answer::ReadBlob(true)));
        assert_eq!(to_first.answer().await.unwrap(), Answer::ReadBlob(true));
        assert!(matches!(to_second.answer().await, Err(CallError::NoAnswer(_))));
    }

    #[test]
    fn an_abandoned_call_leaves_no_entry() {
        let table = OpenCalls::new(Generation(1));
        drop(table.insert(NodeId(1)));
        assert!(table.waiting.lock().is_empty());
    }
}
