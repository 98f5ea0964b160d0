//! `Restarts` lets a service that has crashed start again on its node, before waiting jobs take its place.
//!
//! - The executor keeps the capacity as a reservation, and the owner offers the job to it once, whatever the order is.
//! - Both read this from the record. If the owner is too late, the reservation expires.
//! - If the node itself restarts, it carries the reservation along, and the owner offers the job when the node is back.
//! - After several crashes in a row, the service waits and moves like any other job that has failed.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::id::{Generation, NodeId, ObjectId};
use flockwork_model::job::{Job, JobState};

/// After more crashes in a row, the node may be their cause.
const MAX_CRASHES_IN_PLACE: u32 = 3;
/// With a longer backoff, the capacity is of more use to other jobs.
const MAX_KEPT_BACKOFF: Duration = Duration::from_secs(60);

/// The node on which a crashed service starts again, and the longest wait before that.
pub(super) fn place_of(record: &Job) -> Option<(NodeId, Duration)> {
    let spec = record.spec();
    if !spec.is_service() || spec.nodes.is_some() || record.state() != JobState::Pending {
        return None;
    }
    let crashes = record.failures_in_a_row();
    let backoff = spec.backoff.wait_after(crashes);
    let crash = last_crash(record)?;
    (crashes <= MAX_CRASHES_IN_PLACE && backoff <= MAX_KEPT_BACKOFF).then(|| (crash.node_of_outcome(), backoff))
}

/// The last attempt, if it has crashed. A node that begins a restart returns the claim that was on its way, so one such
/// attempt may have followed.
fn last_crash(record: &Job) -> Option<&Attempt> {
    let last = record.last_attempt()?;
    if last.outcome.phase == Phase::Failed {
        return Some(last);
    }
    if last.outcome.phase != Phase::Returned || last.started_at.is_some() || last.has_failed_to_start() {
        return None;
    }
    record.recent_attempts().find(|before| {
        before.outcome.phase == Phase::Failed
            && before.claim.number + 1 == last.claim.number
            && before.claim.executor.node == last.claim.executor.node
    })
}

/// The due services of this owner.
#[derive(Debug, Default)]
pub(super) struct Restarts(BTreeMap<ObjectId, Place>);

#[derive(Debug)]
struct Place {
    node: NodeId,
    /// The start of the node that has got the offer.
    offered_to: Option<Generation>,
}

impl Restarts {
    pub(super) fn handle_due(&mut self, record: &Job) {
        if let Some((node, _)) = place_of(record) {
            self.0.entry(record.id).or_insert(Place { node, offered_to: None });
        }
    }

    /// Handles a job that no longer waits.
    pub(super) fn remove(&mut self, job: ObjectId) {
        self.0.remove(&job);
    }

    /// Returns a service and its node, once for each start of that node. `ready_start` gives the node's present start,
    /// if the service can be offered to it now.
    pub(super) fn poll_offer(
        &mut self,
        ready_start: impl Fn(ObjectId, NodeId) -> Option<Generation>,
    ) -> Option<(ObjectId, NodeId)> {
        for (job, place) in &mut self.0 {
            let start = ready_start(*job, place.node);
            if start > place.offered_to {
                place.offered_to = start;
                return Some((*job, place.node));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offer_waits_for_its_node_and_is_repeated_after_a_restart() {
        let (job, node) = (ObjectId(1), NodeId(1));
        let mut restarts = Restarts([(job, Place { node, offered_to: None })].into());
        let offers = [None, Some(1), Some(1), None, Some(2)]
            .map(|start| restarts.poll_offer(|_, _| start.map(Generation)).is_some());
        assert_eq!(offers, [false, true, false, false, true]);
    }
}
