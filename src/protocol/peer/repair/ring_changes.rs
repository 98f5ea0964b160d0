//! `Peer` reacts to a changed cluster view: it updates the ring, and moves ownership and records.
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

use crate::absences::Concerned;
use crate::comparison::Purpose;
use crate::peer::Peer;
use crate::ring::FormerRing;
use crate::sabotage::Bug;

impl Peer {
    /// Updates the ring if the view has changed, and starts what follows from it. Returns whether the view had changed.
    pub(crate) fn refresh_ring(&mut self, now: Now) -> bool {
        let Some(change) = self.base.cluster.update_ring(now.moment) else { return false };
        self.base.reconcile_open_jobs(if change.has_majority_changed {
            Concerned::AllJobs
        } else {
            Concerned::JobsWithAttempts
        });
        self.base.dispatcher.handle_view_change();
        self.comparison.set_scale(self.base.cluster.scale());
        if let Some(former) = change.former {
            self.handle_ring_change(now, &former);
        }
        self.base.client_requests.handle_view_change(now.moment, self.base.cluster.routing());
        true
    }

    fn handle_ring_change(&mut self, now: Now, former: &FormerRing) {
        if former.placement.fingerprint() != self.base.cluster.ring().fingerprint() {
            if self.base.cluster.status() == Status::Serving && self.base.cluster.scale().is_small() {
                self.base.cluster.gossip_at_once();
            }
            self.rebalance.begin(now);
        }
        for partition in self.base.cluster.ring().all() {
            self.update_owner(now.moment, partition, &former.placement);
            self.base.replica.retain_comparisons(partition, self.base.cluster.ring().active_replicas(partition));
            if self.base.replica.records().count_in(partition) > 0 {
                self.compare_with_new_replicas(now.moment, partition, former);
            }
        }
        let moved = self.base.cluster.ring().changed_since(former);
        self.base.replica.recheck_executor_copies(&self.base.cluster, &moved, former);
        self.base.replica.retarget_all(&self.base.cluster, &mut self.base.agenda, &moved);
        self.base.replica.request_unacknowledged_pushes(&self.base.cluster);
    }

    /// Compares a partition with the nodes that should hold all its records now and did not before.
    fn compare_with_new_replicas(&mut self, now: Moment, partition: Partition, former: &FormerRing) {
        let me = self.base.cluster.id();
        let is_misplaced = !self.base.cluster.is_replica_after_restart(partition);
        if is_misplaced {
            self.base.replica.track_misplaced_copies(&self.base.cluster, &mut self.base.agenda, now, partition);
        }
        if !is_misplaced && !self.base.cluster.ring().should_keep(me, partition) {
            return;
        }
        let is_new = |node: NodeId| !former.should_keep(node, partition);
        let is_wanted = |node: &NodeId| {
            self.base.cluster.ring().should_keep(*node, partition) && (is_misplaced || is_new(*node) || is_new(me))
        };
        for node in self.base.cluster.ring().other_replicas(partition).filter(is_wanted) {
            self.comparison.request(node, partition, Purpose::Routine);
        }
    }

    /// Ends the delay of repairs for members that have been down for `repair_after`.
    pub(crate) fn end_overdue_delays(&mut self, now: Now) {
        let overdue = self.base.cluster.take_due_repairs(now.moment);
        for partition in overdue.iter() {
            if self.base.cluster.ring().is_replica(partition) || self.base.replica.records().count_in(partition) > 0 {
                for node in self.base.cluster.ring().other_replicas(partition) {
                    self.comparison.request(node, partition, Purpose::Routine);
                }
            }
        }
        if !overdue.is_empty() {
            self.rebalance.begin(now);
            self.base.replica.retarget_all(&self.base.cluster, &mut self.base.agenda, &overdue);
            self.base.replica.request_unacknowledged_pushes(&self.base.cluster);
        }
    }

    fn update_owner(&mut self, now: Moment, partition: Partition, before: &Placement) {
        if !self.base.cluster.may_own(partition) {
            if self.base.cluster.release_partition(partition) {
                self.end_takeover(partition);
            }
            return;
        }
        let is_back = |node: &NodeId| !before.active_replicas(partition).contains(node);
        let returned: Vec<NodeId> = self.base.cluster.ring().other_replicas(partition).filter(is_back).collect();
        if self.base.cluster.handle_returned_replicas(partition, &returned) {
            self.base.reconcile_partition(partition);
        }
        if self.base.cluster.ownership().owned_since(partition).is_some() {
            for node in returned {
                self.comparison.request(node, partition, Purpose::Takeover);
            }
        }
        self.begin_takeover(now, partition, before.owner(partition));
    }

    /// Starts to take over `partition`: compares with every live node that may know more. These are the nodes on its
    /// lists, the nodes that gossip that they hold records of it, and `decided`, which owned the partition before and
    /// may not have gossiped yet what it holds.
    pub(crate) fn begin_takeover(&mut self, now: Moment, partition: Partition, decided: Option<NodeId>) {
        if !self.base.cluster.ownership().may_take_over(now, partition) || !self.base.cluster.may_own(partition) {
            return;
        }
        let single = [
            self.base.cluster.ring().next_candidate(partition),
            self.base.cluster.ownership().taken_by(partition),
            decided,
        ];
        let mut waiting_for: BTreeSet<NodeId> = self
            .base
            .cluster
            .ring()
            .all_replicas(partition)
            .chain(single.into_iter().flatten())
            .chain(self.base.cluster.membership().holders(partition))
            .filter(|node| *node != self.base.cluster.id() && self.base.cluster.is_live(*node))
            .collect();
        self.base.counters.takeovers += 1;
        for node in &waiting_for {
            self.comparison.request(*node, partition, Purpose::Takeover);
        }
        if self.base.cluster.has_bug(Bug::ActBeforeComparing) {
            waiting_for.clear();
        }
        self.base.cluster.take_over(now, partition, waiting_for);
        if self.base.cluster.decides_for(partition) {
            self.base.reconcile_partition(partition);
        }
    }

    pub(super) fn step_down(&mut self, now: Moment, partition: Partition, to: NodeId) {
        let until = now + self.base.cluster.scale().for_news(self.base.cluster.config().timing.gossip_interval * 4);
        if self.base.cluster.step_down(partition, to, until) {
            self.end_takeover(partition);
        }
    }

    fn end_takeover(&mut self, partition: Partition) {
        self.comparison.withdraw_takeover(partition, self.base.replica.records().count_in(partition) > 0);
        self.base.reconcile_partition(partition);
    }
}
