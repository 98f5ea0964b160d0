//! `MergeTrace` describes one merge of two concurrent copies of a job, for the debug pages.
//!
//! It has only clocks and states. So it is small, and reveals nothing of the job's command, input or output.

use serde::{Deserialize, Serialize};

use crate::attempt::Phase;
use crate::id::{Clock, Dot, NodeId};
use crate::job::{Job, JobState};
use crate::time::Timestamp;

const MAX_ATTEMPTS: usize = 8;

/// One value for each of the two copies, and one for their merge.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Sides<T> {
    pub own: T,
    pub received: T,
    pub merged: T,
}

impl<T> Sides<T> {
    pub fn map<U>(&self, convert: impl Fn(&T) -> U) -> Sides<U> {
        Sides { own: convert(&self.own), received: convert(&self.received), merged: convert(&self.merged) }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MergeTrace {
    pub at: Timestamp,
    pub sender: NodeId,
    /// Tells the job from an expired one with the same idempotency key.
    pub submitted_at: Timestamp,
    pub clocks: Sides<Clock>,
    pub states: Sides<JobState>,
    /// The last attempts, oldest first.
    pub attempts: Vec<AttemptTrace>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AttemptTrace {
    pub number: u32,
    pub executor: NodeId,
    /// `None` for a copy without the attempt.
    pub phases: Sides<Option<Phase>>,
}

impl MergeTrace {
    /// Returns `None` unless each copy has a write that the other lacks. A sealed copy has an empty clock, so it never has.
    pub fn of(at: Timestamp, sender: NodeId, copies: &Sides<&Job>) -> Option<Self> {
        if copies.own.clock.partial_cmp(&copies.received.clock).is_some() {
            return None;
        }
        let phases_of = |claim: &Dot| copies.map(|copy| copy.attempts.get(claim).map(|attempt| attempt.phase()));
        let mut all = Vec::from_iter(&copies.merged.attempts);
        all.sort_by_key(|(_, attempt)| attempt.fence());
        let attempts = all[all.len().saturating_sub(MAX_ATTEMPTS)..].iter().map(|(claim, attempt)| AttemptTrace {
            number: attempt.claim.number,
            executor: attempt.claim.executor.node,
            phases: phases_of(claim),
        });
        Some(Self {
            at,
            sender,
            submitted_at: copies.merged.submission.submitted_at,
            clocks: copies.map(|copy| copy.clock.clone()),
            states: copies.map(|copy| copy.state()),
            attempts: attempts.collect(),
        })
    }
}
