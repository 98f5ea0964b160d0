//! Remembers the outcomes of this node's attempts after the node has dropped their job records.
//!
//! An executor that is no replica drops a job record when the attempt has ended and the replicas have confirmed the
//! record. An older copy may remain on a node that was away at that time, and it may return here during a network
//! partition. In that copy the attempt still runs, has yet to start or does not exist. Without a memory, this node
//! would return the attempt, start it again, or claim the job a second time.
//!
//! Therefore this node remembers the latest outcomes, with the stop request of the job and the outcomes of the job's
//! other attempts, which count against the same limits. When an older copy arrives, the node merges them into it. The
//! writes are the same as the first time, so repeating them is harmless.

use std::collections::{BTreeMap, VecDeque};

use flockwork_model::attempt::Attempt;
use flockwork_model::id::{Dot, NodeId, ObjectId};
use flockwork_model::job::{Job, StopRequest};
use flockwork_model::time::Timestamp;
use flockwork_model::unknown::Extended;

/// Maximum number of outcomes that are remembered; the oldest is forgotten first. A higher value covers copies of older
/// jobs and costs memory.
const MAX_OUTCOMES: usize = 1 << 14;

/// The outcomes of this node's attempts whose job records it has dropped.
#[derive(Debug, Default)]
pub struct ReportedOutcomes {
    jobs: BTreeMap<ObjectId, JobOutcomes>,
    in_order: VecDeque<(ObjectId, Dot)>,
}

/// The outcomes of one job.
#[derive(Debug, Clone)]
pub struct JobOutcomes {
    pub(crate) submission: (Timestamp, NodeId),
    stop: Option<Box<Extended<StopRequest>>>,
    /// The attempts by claim, without progress and usage. They name their result and log tails, because the older copy may
    /// name earlier ones, which would pass for the last.
    attempts: BTreeMap<Dot, Attempt>,
}

/// Distinguishes two submissions with the same job ID: an idempotency key may have been used again.
fn submission_of(record: &Job) -> (Timestamp, NodeId) {
    (record.submission.submitted_at, record.submission.coordinator)
}

impl JobOutcomes {
    /// Whether these are outcomes of the same submission, and the record can still change.
    pub fn concern(&self, record: &Job) -> bool {
        !record.is_final() && submission_of(record) == self.submission
    }

    /// Merges the outcomes into an older copy of the record.
    pub fn repeat_in(self, record: &mut Job) {
        self.attempts.into_iter().for_each(|(claim, attempt)| record.recall(claim, attempt));
        self.stop.into_iter().for_each(|stop| record.request_stop(*stop));
    }
}

impl ReportedOutcomes {
    pub fn of(&self, job: ObjectId) -> Option<&JobOutcomes> {
        self.jobs.get(&job)
    }

    /// Remembers the outcomes of a job if node `me` has reported one of them. A sealed record needs none of this, because
    /// it replaces every older copy.
    pub fn remember(&mut self, record: &Job, me: NodeId) {
        let has_own_rank =
            |it: &Attempt| it.followers().iter().any(|it| it.executor.node == me && it.reported.is_some());
        let ended = || record.attempts.iter().filter(|(_, attempt)| !attempt.is_live() || has_own_rank(attempt));
        let is_own = |it: &Attempt| it.claim.executor.node == me && it.outcome.reported_by_executor || has_own_rank(it);
        if ended().any(|(_, attempt)| is_own(attempt)) {
            ended().for_each(|(claim, attempt)| self.add(record, *claim, attempt));
        }
    }

    fn add(&mut self, record: &Job, claim: Dot, attempt: &Attempt) {
        let (job, submission) = (record.id, submission_of(record));
        let empty = || JobOutcomes { submission, stop: None, attempts: BTreeMap::new() };
        let known = self.jobs.entry(job).or_insert_with(empty);
        if known.submission != submission {
            *known = empty();
        }
        if record.stop > known.stop {
            known.stop.clone_from(&record.stop);
        }
        let end = Attempt { progress: None, usage: None, ..attempt.clone() };
        if known.attempts.insert(claim, end).is_none() {
            self.in_order.push_back((job, claim));
        }
        if self.in_order.len() > MAX_OUTCOMES
            && let Some((job, oldest)) = self.in_order.pop_front()
            && let Some(known) = self.jobs.get_mut(&job)
        {
            known.attempts.remove(&oldest);
            if known.attempts.is_empty() {
                self.jobs.remove(&job);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use flockwork_model::attempt::{AttemptOutcome, Phase};
    use flockwork_model::id::{Actor, Generation};
    use flockwork_model::job::{JobState, Submission};
    use flockwork_model::spec::Spec;

    const ME: Actor = Actor { node: NodeId(1), generation: Generation(1) };

    fn dot(counter: usize) -> Dot {
        Dot { actor: ME, counter: counter as u64 }
    }

    /// A record with one attempt that has ended.
    fn ended(id: usize, claim: usize) -> Job {
        let spec = Spec { command: vec!["true".into()], ..Spec::default() };
        let submission = Submission::new(spec, Timestamp(0), ME.node, vec![ME.node]);
        let mut record = Job::new(ObjectId(id as u128), Arc::new(submission), dot(1));
        record.claim(dot(claim), ME, Timestamp(0));
        let (phase, at, exit) = (Phase::Succeeded, Timestamp(1), None);
        let outcome =
            AttemptOutcome { phase, reported_by_executor: true, dot: dot(claim), at, exit, reason: String::new() };
        record.advance(dot(claim), outcome);
        record
    }

    #[test]
    fn older_copy_gets_the_remembered_outcome() {
        let (mut outcomes, record) = (ReportedOutcomes::default(), ended(1, 2));
        outcomes.remember(&record, NodeId(2));
        assert!(outcomes.of(record.id).is_none(), "another node ran the attempt");
        outcomes.remember(&record, ME.node);
        let mut older = Job::new(record.id, Arc::clone(&record.submission), dot(1));
        let known = outcomes.of(record.id).filter(|known| known.concern(&older)).unwrap();
        known.clone().repeat_in(&mut older);
        assert_eq!(older.state(), JobState::Succeeded);
    }

    #[test]
    fn older_copy_gets_the_failures_of_other_nodes_too() {
        let mut record = ended(1, 2);
        let other = Actor { node: NodeId(2), ..ME };
        record.claim(dot(3), other, Timestamp(0));
        let (phase, at, exit, reason) = (Phase::Failed, Timestamp(1), None, String::new());
        record.advance(dot(3), AttemptOutcome { phase, reported_by_executor: true, dot: dot(4), at, exit, reason });
        let mut outcomes = ReportedOutcomes::default();
        outcomes.remember(&record, ME.node);
        let mut older = Job::new(record.id, Arc::clone(&record.submission), dot(1));
        outcomes.of(record.id).unwrap().clone().repeat_in(&mut older);
        assert_eq!(older.failures(), 1);
    }

    #[test]
    fn oldest_outcomes_are_forgotten_first() {
        let mut outcomes = ReportedOutcomes::default();
        for nth in (0..=MAX_OUTCOMES).chain(1..10) {
            outcomes.remember(&ended(nth, nth), ME.node);
        }
        assert_eq!((outcomes.jobs.len(), outcomes.in_order.len()), (MAX_OUTCOMES, MAX_OUTCOMES));
        assert!(outcomes.of(ObjectId(0)).is_none() && outcomes.of(ObjectId(1)).is_some());
    }
}
