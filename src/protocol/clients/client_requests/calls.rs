//! Keeps the calls that wait for an answer, and decides which answer counts.
//!
//! - A call without an answer in time is *overdue*. One or several new calls replace it.
//! - The first answer counts, also a late one. Otherwise a node that is slower than `resend_after` could answer nothing.
//! - An answer ends all calls that overlap with its call, so that no job is counted twice.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::id::{Generation, NodeId};
use flockwork_model::sequence_numbers::SequenceNumbers;
use flockwork_model::time::Moment;

use super::{Part, Requester};

/// How often the wait for an answer doubles while the same node is asked again.
const MAX_DOUBLINGS: usize = 2;

/// One part of a request, with the node that was asked.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) requester: Requester,
    pub(super) part: Part,
    pub(super) asked: NodeId,
    pub(super) earlier: EarlierCalls,
    pub(super) state: CallState,
}

/// What became of the calls that a call replaces.
#[derive(Debug, Clone, Default)]
pub(super) struct EarlierCalls {
    /// The nodes that did not answer, or could not help.
    pub(super) unresponsive: BTreeSet<NodeId>,
    /// The numbers of the overdue calls, and their receivers.
    overdue: BTreeMap<u64, NodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallState {
    /// The answer is due by this time.
    Sent(Moment),
    /// The answer is late, as all answers are at present. It has until this time.
    Lagging(Moment),
    /// No owner is ready. The part is sent again at this time.
    Postponed(Moment),
    Overdue,
}

impl CallState {
    fn resend_at(self) -> Option<Moment> {
        match self {
            Self::Sent(at) | Self::Lagging(at) | Self::Postponed(at) => Some(at),
            Self::Overdue => None,
        }
    }
}

impl EarlierCalls {
    /// Returns how many times longer than usual `node` may take. Each repetition adds to the work of a busy node.
    pub(super) fn backoff(&self, node: NodeId) -> u32 {
        1 << self.overdue.values().filter(|asked| **asked == node).count().min(MAX_DOUBLINGS)
    }
}

/// The calls of all open requests, by their numbers.
#[derive(Debug)]
pub(super) struct Calls {
    numbers: SequenceNumbers,
    by_number: BTreeMap<u64, Call>,
    by_requester: BTreeSet<(Requester, u64)>,
    resends: BTreeSet<(Moment, u64)>,
}

impl Calls {
    pub(super) fn new(start: Generation) -> Self {
        Self {
            numbers: SequenceNumbers::of(start),
            by_number: BTreeMap::new(),
            by_requester: BTreeSet::new(),
            resends: BTreeSet::new(),
        }
    }

    /// Adds a call, and returns its number.
    pub(super) fn add(&mut self, call: Call) -> u64 {
        let number = self.numbers.take();
        self.insert(number, call);
        number
    }

    pub(super) fn get(&self, number: u64) -> Option<&Call> {
        self.by_number.get(&number)
    }

    /// Returns the nodes for which a request waits. It does not wait for overdue calls.
    pub(super) fn awaited_by(&self, requester: Requester) -> impl Iterator<Item = NodeId> {
        self.of(requester).filter(|(_, call)| call.state != CallState::Overdue).map(|(_, call)| call.asked)
    }

    /// Returns the calls to these nodes that are not overdue.
    pub(super) fn to_nodes(&self, is_meant: impl Fn(NodeId) -> bool) -> Vec<u64> {
        let calls = self.by_number.iter().filter(|(_, call)| call.state != CallState::Overdue && is_meant(call.asked));
        calls.map(|(number, _)| *number).collect()
    }

    /// Returns the next call to replace, with its time.
    pub(super) fn next_resend(&self) -> Option<(Moment, u64)> {
        self.resends.first().copied()
    }

    /// Notes that the receiver of a call is no owner.
    pub(super) fn postpone(&mut self, number: u64, until: Moment) {
        if let Some(call) = self.remove(number).filter(|call| call.state != CallState::Overdue) {
            self.insert(number, Call { state: CallState::Postponed(until), ..call });
        }
    }

    pub(super) fn wait_longer(&mut self, number: u64, until: Moment) {
        if let Some(call) = self.remove(number) {
            self.insert(number, Call { state: CallState::Lagging(until), ..call });
        }
    }

    /// Returns a call for its replacement. If it lacks an answer, it stays as an overdue call.
    pub(super) fn take_for_resend(&mut self, number: u64) -> Option<Call> {
        let mut call = self.remove(number)?;
        if matches!(call.state, CallState::Sent(_) | CallState::Lagging(_)) {
            let (part, earlier) = (call.part.clone(), call.earlier.clone());
            self.insert(number, Call { part, earlier, state: CallState::Overdue, ..call });
            call.earlier.overdue.insert(number, call.asked);
        }
        Some(call)
    }

    /// Removes an answered call, the calls that it has replaced, and those that have replaced it.
    pub(super) fn take_answered(&mut self, number: u64) -> Option<Call> {
        let mut call = self.remove(number)?;
        let later = self.of(call.requester).filter(|(_, other)| other.earlier.overdue.contains_key(&number));
        let later: Vec<u64> = later.map(|(number, _)| number).collect();
        for overlapping in std::mem::take(&mut call.earlier.overdue).into_keys().chain(later) {
            self.remove(overlapping);
        }
        Some(call)
    }

    pub(super) fn remove_all_of(&mut self, requester: Requester) {
        for number in self.of(requester).map(|(number, _)| number).collect::<Vec<_>>() {
            self.remove(number);
        }
    }

    fn of(&self, requester: Requester) -> impl Iterator<Item = (u64, &Call)> {
        let numbers = self.by_requester.range((requester, 0)..=(requester, u64::MAX));
        numbers.map(|(_, number)| (*number, &self.by_number[number]))
    }

    fn insert(&mut self, number: u64, call: Call) {
        self.resends.extend(call.state.resend_at().map(|at| (at, number)));
        self.by_requester.insert((call.requester, number));
        self.by_number.insert(number, call);
    }

    fn remove(&mut self, number: u64) -> Option<Call> {
        let call = self.by_number.remove(&number)?;
        self.by_requester.remove(&(call.requester, number));
        if let Some(at) = call.state.resend_at() {
            self.resends.remove(&(at, number));
        }
        Some(call)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client_requests::RequestId;

    const CLIENT: Requester = Requester::Client(RequestId(1));

    fn send(calls: &mut Calls, node: u32, earlier: &EarlierCalls) -> u64 {
        let (asked, state) = (NodeId(node), CallState::Sent(Moment::START));
        calls.add(Call { requester: CLIENT, part: Part::Node(asked), asked, earlier: earlier.clone(), state })
    }

    /// Returns an overdue call to node 1, and its replacement to node 2. Node 3 has the rest, and node 4 another part.
    fn divided_call() -> (Calls, u64, u64) {
        let mut calls = Calls::new(Generation(1));
        let overdue = send(&mut calls, 1, &EarlierCalls::default());
        let earlier = calls.take_for_resend(overdue).unwrap().earlier;
        let replacement = send(&mut calls, 2, &earlier);
        send(&mut calls, 3, &earlier);
        send(&mut calls, 4, &EarlierCalls::default());
        (calls, overdue, replacement)
    }

    #[test]
    fn late_answer_ends_the_replacements() {
        let (mut calls, overdue, replacement) = divided_call();
        assert!(calls.take_answered(overdue).is_some() && calls.take_answered(replacement).is_none());
        assert_eq!(Vec::from_iter(calls.awaited_by(CLIENT)), [NodeId(4)]);
    }

    #[test]
    fn late_answer_is_ignored_after_the_answer_to_a_replacement() {
        let (mut calls, overdue, replacement) = divided_call();
        assert!(calls.take_answered(replacement).is_some() && calls.take_answered(overdue).is_none());
        assert_eq!(Vec::from_iter(calls.awaited_by(CLIENT)), [NodeId(3), NodeId(4)]);
    }

    #[test]
    fn end_of_a_request_leaves_no_call() {
        let (mut calls, overdue, _) = divided_call();
        calls.remove_all_of(CLIENT);
        assert!(calls.get(overdue).is_none() && calls.next_resend().is_none());
    }

    #[test]
    fn wait_grows_only_for_a_node_that_owes_answers() {
        let (mut calls, mut earlier) = (Calls::new(Generation(1)), EarlierCalls::default());
        for (is_answered, backoff) in [(true, 1), (false, 2), (false, 4), (false, 4)] {
            let number = send(&mut calls, 1, &earlier);
            if is_answered {
                calls.postpone(number, Moment::START);
            }
            earlier = calls.take_for_resend(number).unwrap().earlier;
            assert_eq!([1, 2].map(|node| earlier.backoff(NodeId(node))), [backoff, 1]);
        }
    }
}
