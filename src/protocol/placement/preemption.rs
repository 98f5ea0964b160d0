//! Decides which preemptible jobs give way to a waiting job.
//!
//! 1. Executors gossip the capacity of their preemptible jobs that have run for [`MIN_RUN_TIME`].
//! 2. The owner of a waiting job asks one of them. So one job never displaces work on several nodes.
//! 3. The executor stops the pods with the least work to lose. It [holds](super::holds) their capacity against other preemptible jobs.
//! 4. The [order](super::order) of the cluster gives the free capacity away.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::id::{Dot, NodeId, ObjectId};
use flockwork_model::resources::Resources;
use flockwork_model::sharing::Reclaimable;
use flockwork_model::time::Moment;

/// How long a preemptible job runs at least. A stream of other jobs could otherwise keep it from ever saving work.
pub const MIN_RUN_TIME: Duration = Duration::from_secs(5);
/// How long a job waits before it displaces others, and how often its owner repeats the request.
pub const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// How long an owner leaves out an executor that could not preempt.
const REFUSAL_DELAY: Duration = Duration::from_secs(3);

/// A pod that may be preempted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Victim {
    pub claim: Dot,
    pub resources: Resources,
    /// Its capacity multiplied by the time since its start or its last checkpoint.
    pub unsaved_work: u128,
}

/// Returns the pods to stop so that `need` fits beside `free`, or `None` if all of them are too few.
pub fn choose_victims(mut victims: Vec<Victim>, free: &Resources, need: &Resources) -> Option<Vec<Dot>> {
    victims.sort_by_key(|victim| victim.unsaved_work);
    Some(
        fewest_to_fit(victims, |victim| &victim.resources, free, need)?
            .into_iter()
            .map(|victim| victim.claim)
            .collect(),
    )
}

/// Returns the first of `pods` whose capacity lets `need` fit beside `free`, or `None` if all of them are too few.
pub(super) fn fewest_to_fit<T>(
    mut pods: Vec<T>,
    capacity_of: impl Fn(&T) -> &Resources,
    free: &Resources,
    need: &Resources,
) -> Option<Vec<T>> {
    let mut sum = free.clone();
    pods.retain(|pod| {
        let is_needed = !sum.fits(need);
        if is_needed {
            sum = sum.plus(capacity_of(pod));
        }
        is_needed
    });
    // An early pod may have nothing that the job lacks.
    for at in (0..pods.len()).rev() {
        let without = sum.minus(capacity_of(&pods[at]));
        if without.fits(need) {
            sum = without;
            pods.remove(at);
        }
    }
    sum.fits(need).then_some(pods)
}

/// The requests of this owner, and the executors that it can ask.
#[derive(Debug, Default)]
pub struct PreemptionRequests {
    /// The capacity that the preemptible jobs of each executor would give up, this node included.
    pub executors: BTreeMap<NodeId, Reclaimable>,
    /// The executor that makes room for each job, and the need of the job.
    pub open: BTreeMap<ObjectId, (NodeId, Resources)>,
    refused_at: BTreeMap<NodeId, Moment>,
    sent_at: Option<Moment>,
}

impl PreemptionRequests {
    /// Returns whether requests are to be sent now.
    pub fn poll_round(&mut self, now: Moment) -> bool {
        let is_due = !(self.executors.is_empty() && self.open.is_empty())
            && self.sent_at.is_none_or(|at| now.since(at) >= REQUEST_INTERVAL);
        if is_due {
            self.sent_at = Some(now);
            self.refused_at.retain(|_, at| now.since(*at) < REFUSAL_DELAY);
        }
        is_due
    }

    /// Returns the executors that may be asked, those with the least work to lose first. Each has the capacity that
    /// would be left after its open requests. `free_on` returns the free capacity of a live node.
    pub fn rooms(&self, free_on: impl Fn(NodeId) -> Option<Resources>) -> Vec<(NodeId, Resources)> {
        let mut executors: Vec<_> =
            self.executors.iter().filter(|(node, _)| !self.refused_at.contains_key(node)).collect();
        executors.sort_by_key(|(_, reclaimable)| std::cmp::Reverse(reclaimable.saved_at));
        let room = |(node, reclaimable): (&NodeId, &Reclaimable)| {
            let needs = self.open.values().filter(|(asked, _)| asked == node).map(|(_, need)| need);
            Some((
                *node,
                needs.fold(free_on(*node)?.plus(&reclaimable.resources), |left, need| left.minus(&left.choose(need))),
            ))
        };
        executors.into_iter().filter_map(room).collect()
    }

    /// Handles the answer that `node` cannot make room for the job.
    pub fn handle_refusal(&mut self, now: Moment, node: NodeId, job: ObjectId) {
        if self.open.get(&job).is_some_and(|(asked, _)| *asked == node) {
            self.open.remove(&job);
            self.refused_at.insert(node, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::id::{Actor, Generation};
    use flockwork_model::resources::Memory;

    fn resources(slots: u32, bytes: u64) -> Resources {
        Resources { slots, memory: Memory { bytes }, ..Resources::default() }
    }

    /// Chooses among pods with one slot, each given as its unsaved work and its memory. Returns their positions.
    fn chosen(pods: &[(u128, u64)], need: &Resources) -> Option<Vec<u64>> {
        let actor = Actor { node: NodeId(1), generation: Generation(1) };
        let victims = (0..).zip(pods).map(|(counter, (unsaved_work, bytes))| Victim {
            claim: Dot { actor, counter },
            resources: resources(1, *bytes),
            unsaved_work: *unsaved_work,
        });
        Some(choose_victims(victims.collect(), &Resources::default(), need)?.iter().map(|dot| dot.counter).collect())
    }

    #[test]
    fn only_needed_pods_with_the_least_unsaved_work_are_stopped() {
        let pods = [(900, 8), (10, 0), (50, 8)];
        assert_eq!(chosen(&pods, &resources(1, 0)), Some(vec![1]));
        assert_eq!(chosen(&pods, &resources(2, 0)), Some(vec![1, 2]));
        assert_eq!(chosen(&pods, &resources(1, 8)), Some(vec![2]));
        assert_eq!(chosen(&pods, &resources(4, 0)), None);
    }
}
