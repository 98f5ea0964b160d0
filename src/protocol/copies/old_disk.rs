//! `OldDisk` finds the unfinished jobs on an old disk that may have ended and expired since.
//!
//! A disk is old if it comes from a snapshot, or if its node was off for long. Such a node asks the live members which of its
//! unfinished jobs they hold, before it serves or sends a record. A job that none holds has either expired, or was never copied.
//! Nobody can tell which, so it is paused for its user to decide.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::time::{Moment, Timestamp};
use flockwork_model::wire::MAX_KEPT_FILES;

const RESEND_DELAY: Duration = Duration::from_millis(500);

/// How long one round waits for a live member.
const ROUND_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct OldDisk {
    written_at: Timestamp,
    /// The jobs that no member has named yet. Those up to `asked_until` had their round.
    unknown: BTreeSet<ObjectId>,
    asked_until: Option<ObjectId>,
    round: u64,
    question: Vec<ObjectId>,
    answered: BTreeSet<NodeId>,
    ask_at: Moment,
    round_ends: Moment,
    /// Until when the node waits for any member.
    alone_at: Moment,
    /// The latest hour up to which a member has deleted.
    horizon: u32,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Wait,
    Ask { nodes: Vec<NodeId>, round: u64, jobs: Vec<ObjectId> },
    Done,
}

impl OldDisk {
    /// `round` differs between the starts of the node.
    pub(crate) fn new(written_at: Timestamp, open: BTreeSet<ObjectId>, round: u64, alone_at: Moment) -> Self {
        let (asked_until, question, answered, ask_at, round_ends, horizon) = Default::default();
        Self {
            written_at,
            unknown: open,
            asked_until,
            round,
            question,
            answered,
            ask_at,
            round_ends,
            alone_at,
            horizon,
        }
    }

    pub(crate) fn poll(&mut self, now: Moment, live: &[NodeId]) -> Step {
        let has_all =
            live.iter().all(|node| self.answered.contains(node)) && (!self.answered.is_empty() || now >= self.alone_at);
        if self.question.is_empty() || has_all || now >= self.round_ends {
            self.question =
                self.unknown.iter().copied().filter(|job| Some(*job) > self.asked_until).take(MAX_KEPT_FILES).collect();
            let Some(last) = self.question.last() else { return Step::Done };
            (self.asked_until, self.round) = (Some(*last), self.round.wrapping_add(1));
            (self.answered, self.ask_at, self.round_ends) = (BTreeSet::new(), now, now + ROUND_TIMEOUT);
        }
        if now < self.ask_at {
            return Step::Wait;
        }
        self.ask_at = now + RESEND_DELAY;
        let silent = live.iter().copied().filter(|node| !self.answered.contains(node)).collect();
        Step::Ask { nodes: silent, round: self.round, jobs: self.question.clone() }
    }

    pub(crate) fn handle_known(&mut self, from: NodeId, round: u64, horizon: u32, jobs: &[ObjectId]) {
        self.answered.extend((round == self.round).then_some(from));
        self.horizon = self.horizon.max(horizon);
        jobs.iter().for_each(|job| _ = self.unknown.remove(job));
    }

    pub(crate) fn unknown(&self) -> &BTreeSet<ObjectId> {
        &self.unknown
    }

    /// Whether a job with this retention can have ended and expired since the disk was written.
    pub(crate) fn may_have_expired(&self, retention: Duration) -> bool {
        (self.written_at + retention).hour() < self.horizon
    }
}
