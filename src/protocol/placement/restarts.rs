//! `Restarts` lets a service that has crashed start again on its node, before waiting jobs take its place.
//!
//! - The executor keeps the capacity as a reservation, and the owner offers the job to it once, whatever the order is.
//! - Both read this from the record. If the owner is too old or too late, the reservation expires.
//! - After several crashes in a row, the service waits and moves like any other job that has failed.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{Job, JobState};

/// A service that has run for this long was healthy, so its crash begins a new series.
const STABLE_TIME: Duration = Duration::from_mins(10);
/// After more crashes in a row, the node may be their cause.
const MAX_CRASHES_IN_PLACE: u32 = 3;
/// With a longer backoff, the capacity is of more use to other jobs.
const MAX_KEPT_BACKOFF: Duration = Duration::from_secs(60);

/// The number of failures by which the backoff of a job grows. Of a service, only the present series counts.
pub(crate) fn failures_in_a_row(record: &Job) -> u32 {
    if record.spec().serve.is_empty() {
        return record.failures();
    }
    let was_stable =
        |attempt: &Attempt| attempt.started_at.is_some_and(|at| attempt.outcome.at.since(at) >= STABLE_TIME);
    let attempts = || record.attempts.values().map(|attempt| &**attempt);
    let first = attempts().filter(|attempt| was_stable(attempt)).map(|attempt| attempt.claim.number).max();
    let is_in_series =
        |attempt: &&Attempt| attempt.outcome.phase == Phase::Failed && Some(attempt.claim.number) >= first;
    attempts().filter(is_in_series).count() as u32
}

/// The node on which a crashed service starts again, and the longest wait before that.
pub(super) fn place_of(record: &Job) -> Option<(NodeId, Duration)> {
    let spec = record.spec();
    if spec.serve.is_empty() || spec.nodes.is_some() || record.state() != JobState::Pending {
        return None;
    }
    let last = record.last_attempt()?;
    let has_crashed = last.outcome.phase == Phase::Failed && !last.has_failed_to_start();
    let crashes = failures_in_a_row(record);
    let backoff = spec.backoff.wait_after(crashes);
    (has_crashed && crashes <= MAX_CRASHES_IN_PLACE && backoff <= MAX_KEPT_BACKOFF)
        .then(|| (last.node_of_outcome(), backoff))
}

/// The due services of this owner, each with its node until that has got its offer.
#[derive(Debug, Default)]
pub(super) struct Restarts(BTreeMap<ObjectId, Option<NodeId>>);

impl Restarts {
    pub(super) fn handle_due(&mut self, record: &Job) {
        if let Some((node, _)) = place_of(record) {
            self.0.entry(record.id).or_insert(Some(node));
        }
    }

    /// Handles a job that no longer waits.
    pub(super) fn remove(&mut self, job: ObjectId) {
        self.0.remove(&job);
    }

    /// Returns a service for which `is_ready` holds, and its node. It returns each service once.
    pub(super) fn poll_offer(&mut self, is_ready: impl Fn(ObjectId) -> bool) -> Option<(ObjectId, NodeId)> {
        let mut ready = self.0.iter_mut().filter(|(job, _)| is_ready(**job));
        ready.find_map(|(job, node)| Some((*job, node.take()?)))
    }
}
