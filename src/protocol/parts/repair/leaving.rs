//! `Repair` hands off the records of a node that leaves the cluster.
//!
//! - A record counts as handed off when a node that sees the same ring has the same copy.
//! - The node counts the records that have too few copies elsewhere, to warn before it stops.

use flockwork_model::id::{ObjectId, Partition};
use flockwork_model::member::{Member, MemberState};
use flockwork_model::part_time::full_time_members;
use flockwork_model::time::Moment;

use super::Repair;
use crate::comparison::Purpose;
use crate::handoff::{Handoff, TooFewCopies};
use crate::parts::base::Base;
use crate::records::Held;
use crate::sabotage::Bug;

impl Repair {
    pub(crate) fn begin_handoff(&mut self, base: &Base) {
        self.leaving = Some(Handoff::new(find_too_few_copies(base)));
    }

    /// Returns how many records of this leaving node have too few copies on other nodes.
    pub(crate) fn count_too_few_copies(&self, base: &Base) -> usize {
        let before = self.leaving.as_ref().map(|leaving| &leaving.too_few_copies);
        let may_have_too_few = |job: ObjectId, held: &Held<'_>| {
            before.is_none_or(|TooFewCopies { partitions, jobs, revision }| {
                held.revision > *revision
                    || jobs.contains(&job)
                    || partitions.contains(base.replica.records().partition_of(job))
            })
        };
        base.replica
            .records()
            .iter()
            .filter(|(job, held)| may_have_too_few(*job, held) && job_has_too_few_copies(base, *job))
            .count()
    }

    /// Returns whether all records of this leaving node are on its disk and on other nodes.
    pub(crate) fn has_handed_off(&self, base: &Base) -> bool {
        // A node acknowledges a record only if it would keep it by its own view of the ring. So all nodes that
        // acknowledged know that this node leaves.
        base.cluster.has_bug(Bug::LeaveWithoutHandoff)
            || base.replica.is_safely_replicated() && self.is_every_partition_handed_off(base)
    }

    /// Returns whether another active replica has the same copy of each partition. A partition without one is ready if
    /// no member can take it later.
    fn is_every_partition_handed_off(&self, base: &Base) -> bool {
        let ring = base.cluster.ring().fingerprint();
        base.replica.records().partitions_held().iter().all(|partition| {
            let mut others = base.cluster.ring().other_replicas(partition).peekable();
            let holds = |node| self.leaving.as_ref().is_some_and(|leaving| leaving.is_copied_to(ring, partition, node));
            match others.peek() {
                // This node tracks each misplaced copy until the replicas have confirmed it.
                Some(_) if !base.cluster.ring().is_replica(partition) => true,
                Some(_) => others.any(holds),
                None => !handoff_may_become_possible(base),
            }
        })
    }

    /// While this node leaves: compares its partitions with the other active replicas, as soon as they see the same
    /// ring.
    pub(crate) fn compare_with_handoff_targets(&mut self, base: &Base, now: Moment) {
        let Some(leaving) = &mut self.leaving else { return };
        let ring = base.cluster.ring().fingerprint();
        let agrees = |member: &&Member| member.state == MemberState::Alive && member.info.ring == ring;
        let agreeing = base.cluster.view().values().filter(agrees).map(|member| member.info.node).collect();
        leaving.handle_ring(now, ring, &agreeing);
        for partition in base
            .replica
            .records()
            .partitions_held()
            .iter()
            .filter(|partition| base.cluster.ring().is_replica(*partition))
        {
            for node in base.cluster.ring().other_replicas(partition) {
                if leaving.needs_comparison(partition, node) && !self.comparison.is_pending(node, partition) {
                    self.comparison.request(node, partition, Purpose::Routine);
                }
            }
        }
    }
}

fn find_too_few_copies(base: &Base) -> TooFewCopies {
    let at_rest =
        |partition: &Partition| count_other_copies(base, *partition) < copies_wanted_elsewhere(base, *partition);
    let spreading = base.replica.replication().spreading().map(|(job, _)| job);
    TooFewCopies {
        partitions: base.replica.records().partitions_held().iter().filter(at_rest).collect(),
        jobs: spreading.filter(|job| job_has_too_few_copies(base, *job)).collect(),
        revision: base.replica.records().latest_revision(),
    }
}

fn job_has_too_few_copies(base: &Base, job: ObjectId) -> bool {
    let partition = base.replica.records().partition_of(job);
    let version = base.replica.records().get(job).map(|held| held.version);
    let known = version.and_then(|version| base.replica.replication().known_copies(job, version));
    // A record that is not being pushed has reached all nodes that should keep it.
    let copies = known.map_or_else(|| count_other_copies(base, partition), |nodes| nodes.len());
    copies < copies_wanted_elsewhere(base, partition)
}

fn count_other_copies(base: &Base, partition: Partition) -> usize {
    base.cluster
        .ring()
        .other_replicas(partition)
        .filter(|node| base.cluster.ring().should_keep(*node, partition))
        .filter(|node| !base.replica.lacks_pieces(&base.cluster, *node, partition))
        .count()
}

/// Returns how many copies other nodes must have: a majority of the replicas, or as many as there are other
/// full-time nodes, and at least one.
fn copies_wanted_elsewhere(base: &Base, partition: Partition) -> usize {
    let others = full_time_members(base.cluster.view())
        .filter(|member| member.takes_work() && member.info.node != base.cluster.id());
    (base.cluster.ring().majority_of(partition) as usize).min(others.count()).max(1)
}

/// Returns whether another full-time member has not left. Such a member may be able to take records soon, even if it
/// is out of reach, still joining or read-only now.
fn handoff_may_become_possible(base: &Base) -> bool {
    full_time_members(base.cluster.view()).any(|member| member.info.node != base.cluster.id())
}
