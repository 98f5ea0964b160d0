//! Tracks which nodes agree that an ended record can be sealed.
//!
//! **The owner asks twice.** Answers arrive at different times, and a copy may move from a node that has not answered
//! yet to one that has. The second round finds that copy.
//!
//! Sealing is not urgent. The owner asks about many records in one message, and there is no deadline.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::id::{Generation, NodeId, ObjectId};
use flockwork_model::job::Version;
use flockwork_model::time::Moment;
use flockwork_model::wire::{MAX_CHECK_RECORDS, Message};

use crate::records::MAX_LIGHT_WEIGHT;
use flockwork_model::sequence_numbers::SequenceNumbers;

/// Maximum number of ended records that one round checks. This bounds the cost when a million of them wait for a
/// replica that is down.
const MAX_CHECKED_PER_ROUND: usize = 16_384;

/// A round also ends when its records exceed the weight of light ones by so much in all.
const MAX_EXTRA_WEIGHT_PER_ROUND: usize = 2_048;

/// The open questions of an owner, and the answers to earlier ones.
#[derive(Debug)]
pub struct Agreement {
    rounds: SequenceNumbers,
    /// The job ID at which the next round begins.
    next_job: ObjectId,
    /// The open question to each node; at most one per node.
    asked: BTreeMap<NodeId, Question>,
    /// The questions of this round that were not sent yet.
    to_ask: BTreeMap<NodeId, Vec<(ObjectId, Version)>>,
    confirmed: BTreeMap<ObjectId, Confirmation>,
}

#[derive(Debug)]
struct Question {
    round: u64,
    versions: Vec<(ObjectId, Version)>,
    until: Moment,
}

/// The nodes that have confirmed a version of a record.
#[derive(Debug)]
struct Confirmation {
    version: Version,
    by: BTreeSet<NodeId>,
    /// Whether this is the second round: all nodes have confirmed this version once.
    is_second_round: bool,
}

impl Agreement {
    pub fn new(start: Generation) -> Self {
        let (rounds, next_job) = (SequenceNumbers::of(start), ObjectId(0));
        Self { rounds, next_job, asked: BTreeMap::new(), to_ask: BTreeMap::new(), confirmed: BTreeMap::new() }
    }

    /// Begins a round. Returns the records to [`ask`](Self::ask) about. `weight_of` returns the weight of a record.
    pub fn begin_round(
        &mut self,
        now: Moment,
        to_seal: &BTreeSet<ObjectId>,
        weight_of: impl Fn(ObjectId) -> usize,
    ) -> Vec<ObjectId> {
        self.asked.retain(|_, question| question.until > now);
        self.confirmed.retain(|job, _| to_seal.contains(job));
        let mut in_turn = to_seal.range(self.next_job..).chain(to_seal.range(..self.next_job)).copied();
        let (mut jobs, mut extra_weight) = (Vec::new(), 0);
        while jobs.len() < MAX_CHECKED_PER_ROUND
            && extra_weight < MAX_EXTRA_WEIGHT_PER_ROUND
            && let Some(job) = in_turn.next()
        {
            extra_weight += weight_of(job).saturating_sub(MAX_LIGHT_WEIGHT);
            jobs.push(job);
        }
        self.next_job = in_turn.next().unwrap_or(ObjectId(0));
        jobs
    }

    /// Asks the `others` that have not agreed to this version yet. Returns whether all have agreed twice.
    pub fn ask(&mut self, job: ObjectId, version: Version, others: &BTreeSet<NodeId>) -> bool {
        if others.is_empty() || self.is_complete(job, version, others) {
            return true;
        }
        let confirmed = self.confirmed.get(&job).filter(|confirmed| confirmed.version == version);
        let has_agreed = |node: &NodeId| confirmed.is_some_and(|confirmed| confirmed.by.contains(node));
        for node in others.iter().filter(|node| !has_agreed(node) && !self.asked.contains_key(node)) {
            let versions = self.to_ask.entry(*node).or_default();
            if versions.len() < MAX_CHECK_RECORDS {
                versions.push((job, version));
            }
        }
        false
    }

    /// Whether all `others` have agreed twice to this version. Begins the second round when all have agreed once.
    pub fn is_complete(&mut self, job: ObjectId, version: Version, others: &BTreeSet<NodeId>) -> bool {
        let confirmed = self.confirmed.get_mut(&job);
        let Some(confirmed) = confirmed.filter(|one| one.version == version && others.is_subset(&one.by)) else {
            return false;
        };
        if !confirmed.is_second_round {
            *confirmed = Confirmation { version, by: BTreeSet::new(), is_second_round: true };
            return false;
        }
        true
    }

    /// Returns the messages of this round. A node that does not answer until then is asked again.
    pub fn take_questions(&mut self, until: Moment) -> Vec<(NodeId, Message)> {
        let mut messages = Vec::new();
        for (node, versions) in std::mem::take(&mut self.to_ask) {
            let round = self.rounds.take();
            messages.push((node, Message::Check { round, versions: versions.clone() }));
            self.asked.insert(node, Question { round, versions, until });
        }
        messages
    }

    /// Handles an answer. Returns the records of the question, in its order.
    pub fn handle_answer(&mut self, from: NodeId, round: u64) -> Vec<(ObjectId, Version)> {
        let is_answered = |question: &Question| question.round == round;
        if !self.asked.get(&from).is_some_and(is_answered) {
            return Vec::new();
        }
        self.asked.remove(&from).map(|question| question.versions).unwrap_or_default()
    }

    pub fn confirm(&mut self, job: ObjectId, version: Version, by: NodeId) {
        let fresh = || Confirmation { version, by: BTreeSet::new(), is_second_round: false };
        let confirmed = self.confirmed.entry(job).or_insert_with(fresh);
        if confirmed.version != version {
            *confirmed = fresh();
        }
        confirmed.by.insert(by);
    }

    /// Forgets the answers about a record that has changed or was sealed.
    pub fn forget(&mut self, job: ObjectId) {
        self.confirmed.remove(&job);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const JOB: ObjectId = ObjectId(5);

    /// Runs a round. Returns the nodes that are asked, or `None` if the record can be sealed.
    fn round(agreement: &mut Agreement, version: u128, others: &[NodeId]) -> Option<Vec<(NodeId, u64)>> {
        let others = others.iter().copied().collect();
        assert_eq!(agreement.begin_round(Moment::START, &[JOB].into(), |_| 0), [JOB]);
        let is_complete = agreement.ask(JOB, Version(version), &others);
        let questions = agreement.take_questions(Moment::START + Duration::from_secs(1)).into_iter();
        let round_of = |(node, message)| {
            let Message::Check { round, .. } = message else { unreachable!("{message:?}") };
            (node, round)
        };
        (!is_complete).then(|| questions.map(round_of).collect())
    }

    fn agree(agreement: &mut Agreement, asked: &[(NodeId, u64)]) {
        for (node, round) in asked {
            for (job, version) in agreement.handle_answer(*node, *round) {
                agreement.confirm(job, version, *node);
            }
        }
    }

    #[test]
    fn all_nodes_must_agree_twice_to_the_same_version() {
        let (mut agreement, others) = (Agreement::new(Generation(1)), [NodeId(2), NodeId(3)]);
        for _ in 0..2 {
            let asked = round(&mut agreement, 1, &others).unwrap();
            assert_eq!(asked.len(), 2);
            agree(&mut agreement, &asked[..1]);
            assert_eq!(round(&mut agreement, 1, &others), Some(vec![]), "the other question is still open");
            agree(&mut agreement, &asked[1..]);
        }
        assert_eq!(round(&mut agreement, 1, &others), None);
        assert_eq!(round(&mut agreement, 2, &others).map(|asked| asked.len()), Some(2), "the record has changed");
        assert_eq!(round(&mut agreement, 2, &[]), None, "no other node may have a copy");
    }

    #[test]
    fn large_records_are_checked_in_several_rounds() {
        let (mut agreement, to_seal) = (Agreement::new(Generation(1)), [1, 2, 3].map(ObjectId).into());
        let mut round = || agreement.begin_round(Moment::START, &to_seal, |_| MAX_EXTRA_WEIGHT_PER_ROUND);
        assert_eq!([round(), round()], [[1, 2].map(ObjectId), [3, 1].map(ObjectId)]);
    }
}
