//! `Outbox` has the records that wait for their push to each node, and finds the next node without reading all.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::time::Moment;

use super::replication::MAX_UNCONFIRMED_PUSHES;

#[derive(Debug, Default)]
pub(super) struct Outbox {
    queues: BTreeMap<NodeId, SendQueues>,
    /// The nodes whose queues have changed since they were not ready, or have a handoff.
    to_check: BTreeSet<NodeId>,
    /// The `later_until` of each node.
    delays: BTreeSet<(Moment, NodeId)>,
}

impl Outbox {
    pub(super) fn get(&self, node: NodeId) -> Option<&SendQueues> {
        self.queues.get(&node)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&NodeId, &SendQueues)> {
        self.queues.iter()
    }

    pub(super) fn of(&mut self, node: NodeId) -> &mut SendQueues {
        self.to_check.insert(node);
        self.queues.entry(node).or_default()
    }

    /// Lets a record wait for the next urgent one, at most until `until`.
    pub(super) fn delay(&mut self, node: NodeId, job: ObjectId, until: Moment) {
        let queues = self.queues.entry(node).or_default();
        queues.later.insert(job);
        if queues.later_until.is_none_or(|known| until < known) {
            if let Some(known) = queues.later_until.replace(until) {
                self.delays.remove(&(known, node));
            }
            self.delays.insert((until, node));
        }
    }

    fn end_delay(&mut self, node: NodeId) {
        let queues = self.of(node);
        queues.urgent.extend(std::mem::take(&mut queues.later));
        if let Some(until) = queues.later_until.take() {
            self.delays.remove(&(until, node));
        }
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        self.end_delay(node);
        self.to_check.remove(&node);
        self.queues.remove(&node);
    }

    /// Returns a node that may get a push now. Its delayed records join its urgent ones.
    pub(super) fn poll_ready(&mut self, now: Moment) -> Option<(NodeId, &mut SendQueues)> {
        let mut from = NodeId(0);
        loop {
            let node = *self.to_check.range(from..).next()?;
            let queues = &self.queues[&node];
            if queues.is_ready(now) {
                if !queues.urgent.is_empty() {
                    self.end_delay(node);
                }
                return Some((node, self.queues.get_mut(&node)?));
            }
            if queues.is_idle(now) {
                self.remove(node);
            } else if !queues.can_hand_off() {
                self.to_check.remove(&node);
            }
            from = NodeId(node.0.checked_add(1)?);
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Moment> {
        let waits = |queues: &&SendQueues| queues.can_hand_off() && queues.unconfirmed < MAX_UNCONFIRMED_PUSHES;
        let handoffs =
            self.to_check.iter().map(|node| &self.queues[node]).filter(waits).map(|queues| queues.next_handoff_at);
        handoffs.chain(self.delays.first().map(|(until, _)| *until)).min()
    }

    pub(super) fn handle_timeout(&mut self, now: Moment) {
        while let Some(&(_, node)) = self.delays.first().filter(|(until, _)| *until <= now) {
            self.end_delay(node);
        }
    }
}

/// The records that wait to be pushed to one node.
#[derive(Debug, Default)]
pub(super) struct SendQueues {
    /// Records that this node has changed. Clients may wait for them.
    pub(super) urgent: BTreeSet<ObjectId>,
    /// Some of the urgent records, for whose copies a client or a claim waits. They leave first, also behind a backlog.
    pub(super) with_waiters: BTreeSet<ObjectId>,
    /// Changed records that wait for the next urgent one, or until `later_until`.
    pub(super) later: BTreeSet<ObjectId>,
    later_until: Option<Moment>,
    /// Records that the node lacks according to a comparison.
    pub(super) handoff: BTreeSet<ObjectId>,
    /// The number of pushes that the node has not confirmed yet.
    pub(super) unconfirmed: usize,
    /// Whether one of them is a handoff.
    pub(super) handoff_unconfirmed: bool,
    /// When the next handoff may be sent.
    pub(super) next_handoff_at: Moment,
}

impl SendQueues {
    fn is_idle(&self, now: Moment) -> bool {
        !self.is_busy() && self.later.is_empty() && self.next_handoff_at <= now
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.urgent.is_empty() || !self.handoff.is_empty() || self.unconfirmed > 0
    }

    fn is_ready(&self, now: Moment) -> bool {
        self.unconfirmed < MAX_UNCONFIRMED_PUSHES
            && (!self.urgent.is_empty() || (self.can_hand_off() && self.next_handoff_at <= now))
    }

    /// Removes the next urgent record.
    pub(super) fn take_urgent(&mut self) -> Option<ObjectId> {
        std::iter::from_fn(|| self.with_waiters.pop_first())
            .find(|job| self.urgent.remove(job))
            .or_else(|| self.urgent.pop_first())
    }

    fn can_hand_off(&self) -> bool {
        !self.handoff.is_empty() && !self.handoff_unconfirmed
    }
}
