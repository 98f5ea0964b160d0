//! `Repair` reacts to a changed cluster view: it updates the ring, and moves ownership and records.
//!
//! - Any change of a member can change the next action for a job that has attempts, so these jobs are reconciled. If a
//!   majority was gained or lost, all open jobs are.
//! - After a change of the ring this node takes partitions over or gives them up, compares with the nodes that should
//!   hold a copy now, and sends pending pushes to the new replicas.
//!
//! [`Ring`](crate::ring::Ring) says which nodes store a partition, and
//! [`Ownership`](crate::ownership::Ownership) when this node decides for it.

use std::collections::BTreeSet;

use flockwork_model::id::{NodeId, Partition};
use flockwork_model::member::Status;
use flockwork_model::ring::Placement;
use flockwork_model::time::{Moment, Now};

use super::Repair;
use crate::absences::Concerned;
use crate::comparison::Purpose;
use crate::parts::base::Base;
use crate::ring::FormerRing;
use crate::sabotage::Bug;

impl Repair {
    /// Updates the ring if the view has changed, and starts what follows from it. Returns whether the view had changed.
    pub(crate) fn refresh_ring(&mut self, base: &mut Base, now: Now) -> bool {
        let Some(change) = base.cluster.update_ring(now.moment) else { return false };
        base.reconcile_open_jobs(if change.has_majority_changed {
            Concerned::AllJobs
        } else {
            Concerned::JobsWithAttempts
        });
        base.dispatcher.handle_view_change();
        self.comparison.set_scale(base.cluster.scale());
        if let Some(former) = change.former {
            self.handle_ring_change(base, now, &former);
        }
        base.client_requests.handle_view_change(now.moment, base.cluster.routing());
        true
    }

    fn handle_ring_change(&mut self, base: &mut Base, now: Now, former: &FormerRing) {
        base.counters.ring_rebuilds += 1;
        if former.placement.fingerprint() != base.cluster.ring().fingerprint() {
            if base.cluster.status() == Status::Serving && base.cluster.scale().is_small() {
                base.cluster.gossip_at_once();
            }
            self.rebalance.begin(now);
        }
        for partition in base.cluster.ring().all() {
            self.update_owner(base, now.moment, partition, &former.placement);
            base.replica.retain_comparisons(partition, base.cluster.ring().active_replicas(partition));
            if base.replica.records().count_in(partition) > 0 {
                self.compare_with_new_replicas(base, now.moment, partition, former);
            }
        }
        let moved = base.cluster.ring().changed_since(former);
        base.replica.recheck_executor_copies(&base.cluster, &moved, former);
        base.replica.retarget_all(&base.cluster, &mut base.agenda, &moved);
        base.replica.request_unacknowledged_pushes(&base.cluster);
    }

    /// Compares a partition with the nodes that should hold all its records now and did not before.
    fn compare_with_new_replicas(&mut self, base: &mut Base, now: Moment, partition: Partition, former: &FormerRing) {
        let me = base.cluster.id();
        let is_misplaced = !base.cluster.is_replica_after_restart(partition);
        if is_misplaced {
            base.replica.track_misplaced_copies(&base.cluster, &mut base.agenda, now, partition);
        }
        if !is_misplaced && !base.cluster.ring().should_keep(me, partition) {
            return;
        }
        let is_new = |node: NodeId| !former.should_keep(node, partition);
        let is_wanted = |node: &NodeId| {
            base.cluster.ring().should_keep(*node, partition) && (is_misplaced || is_new(*node) || is_new(me))
        };
        for node in base.cluster.ring().other_replicas(partition).filter(is_wanted) {
            self.comparison.request(node, partition, Purpose::Routine);
        }
    }

    /// Ends the delay of repairs for members that have been down for `repair_after`.
    pub(crate) fn end_overdue_delays(&mut self, base: &mut Base, now: Now) {
        let overdue = base.cluster.take_due_repairs(now.moment);
        for partition in overdue.iter() {
            if base.cluster.ring().is_replica(partition) || base.replica.records().count_in(partition) > 0 {
                for node in base.cluster.ring().other_replicas(partition) {
                    self.comparison.request(node, partition, Purpose::Routine);
                }
            }
        }
        if !overdue.is_empty() {
            self.rebalance.begin(now);
            base.replica.retarget_all(&base.cluster, &mut base.agenda, &overdue);
            base.replica.request_unacknowledged_pushes(&base.cluster);
        }
    }

    fn update_owner(&mut self, base: &mut Base, now: Moment, partition: Partition, before: &Placement) {
        if !base.cluster.may_own(partition) {
            if base.cluster.release_partition(partition) {
                self.end_takeover(base, partition);
            }
            return;
        }
        let is_back = |node: &NodeId| !before.active_replicas(partition).contains(node);
        let returned: Vec<NodeId> = base.cluster.ring().other_replicas(partition).filter(is_back).collect();
        if base.cluster.handle_returned_replicas(partition, &returned) {
            base.reconcile_partition(partition);
        }
        if base.cluster.ownership().owned_since(partition).is_some() {
            for node in returned {
                self.comparison.request(node, partition, Purpose::Takeover);
            }
        }
        self.begin_takeover(base, now, partition, before.owner(partition));
    }

    /// Starts to take over `partition`: compares with every live node that may know more. These are the nodes on its
    /// lists, the nodes that gossip that they hold records of it, and `decided`, which owned the partition before and
    /// may not have gossiped yet what it holds.
    pub(crate) fn begin_takeover(
        &mut self,
        base: &mut Base,
        now: Moment,
        partition: Partition,
        decided: Option<NodeId>,
    ) {
        if !base.cluster.ownership().may_take_over(now, partition) || !base.cluster.may_own(partition) {
            return;
        }
        let single =
            [base.cluster.ring().next_candidate(partition), base.cluster.ownership().taken_by(partition), decided];
        let mut waiting_for: BTreeSet<NodeId> = base
            .cluster
            .ring()
            .all_replicas(partition)
            .chain(single.into_iter().flatten())
            .chain(base.cluster.membership().holders(partition))
            .filter(|node| *node != base.cluster.id() && base.cluster.is_live(*node))
            .collect();
        base.counters.takeovers += 1;
        for node in &waiting_for {
            self.comparison.request(*node, partition, Purpose::Takeover);
        }
        if base.cluster.has_bug(Bug::ActBeforeComparing) {
            waiting_for.clear();
        }
        base.cluster.take_over(now, partition, waiting_for);
        if base.cluster.decides_for(partition) {
            base.reconcile_partition(partition);
        }
    }

    pub(super) fn step_down(&mut self, base: &mut Base, now: Moment, partition: Partition, to: NodeId) {
        let until = now + base.cluster.scale().for_news(base.cluster.config().timing.gossip_interval * 4);
        if base.cluster.step_down(partition, to, until) {
            self.end_takeover(base, partition);
        }
    }

    fn end_takeover(&mut self, base: &mut Base, partition: Partition) {
        self.comparison.withdraw_takeover(partition, base.replica.records().count_in(partition) > 0);
        base.reconcile_partition(partition);
    }
}
