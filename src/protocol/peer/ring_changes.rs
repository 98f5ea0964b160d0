//! `Peer` reacts to a changed cluster view: it updates the ring, and moves ownership and records.
//!
//! - Any change of a member can change the next action for a job that has attempts, so these jobs are reconciled. If a
//!   majority was gained or lost, all open jobs are.
//! - After a change of the ring this node takes partitions over or gives them up, compares with the nodes that should
//!   hold a copy now, and sends pending pushes to the new replicas.
//!
//! [`Ring`](super::super::ring::Ring) says which nodes store a partition, and
//! [`Ownership`](super::super::ownership::Ownership) when this node decides for it.

use std::collections::BTreeSet;

use flockwork_model::id::{NodeId, ObjectId, Partition};
use flockwork_model::member::{PartitionSet, Status};
use flockwork_model::ring::Placement;
use flockwork_model::time::{Moment, Now};

use super::Peer;
use crate::absences::Concerned;
use crate::comparison::Purpose;
use crate::ring::{FormerRing, ViewChange};
use crate::sabotage::Bug;

impl Peer {
    /// Updates the ring if the view has changed, and starts what follows from it. Returns whether the view had changed.
    pub(super) fn refresh_ring(&mut self, now: Now) -> bool {
        let Some(change) = self.update_ring(now.moment) else { return false };
        self.reconcile_open_jobs(if change.has_majority_changed {
            Concerned::AllJobs
        } else {
            Concerned::JobsWithAttempts
        });
        self.dispatcher.handle_view_change();
        self.comparison.set_scale(self.membership.scale());
        if let Some(former) = change.former {
            self.handle_ring_change(now, &former);
        }
        self.client_requests.handle_view_change(now.moment, self.ring.routing(self.membership.view()));
        true
    }

    fn handle_ring_change(&mut self, now: Now, former: &FormerRing) {
        if former.placement.fingerprint() != self.ring.fingerprint() {
            if self.status() == Status::Serving && self.membership.scale().is_small() {
                self.gossip_at_once();
            }
            self.rebalance.begin(now);
        }
        for partition in self.ring.all() {
            self.update_owner(now.moment, partition, &former.placement);
            self.in_sync_replicas.retain(partition, self.ring.active_replicas(partition));
            if self.records.count_in(partition) > 0 {
                self.compare_with_new_replicas(now.moment, partition, former);
            }
        }
        let moved = self.ring.changed_since(former);
        self.recheck_executor_copies(&moved, former);
        self.retarget_all(&moved);
        self.request_unacknowledged_pushes();
    }

    /// Compares a partition with the nodes that should hold all its records now and did not before.
    fn compare_with_new_replicas(&mut self, now: Moment, partition: Partition, former: &FormerRing) {
        let me = self.me.node;
        let is_misplaced = !self.is_replica_after_restart(partition);
        if is_misplaced {
            self.track_misplaced_copies(now, partition);
        }
        if !is_misplaced && !self.ring.should_keep(me, partition) {
            return;
        }
        let is_new = |node: NodeId| !former.should_keep(node, partition);
        let is_wanted =
            |node: &NodeId| self.ring.should_keep(*node, partition) && (is_misplaced || is_new(*node) || is_new(me));
        for node in self.ring.other_replicas(partition).filter(is_wanted) {
            self.comparison.request(node, partition, Purpose::Routine);
        }
    }

    /// Marks copies on new active replicas as unconfirmed. Such a node was no target of pushes before, or was one as
    /// the executor of the job. An executor may have dropped its copy when its attempt ended.
    fn recheck_executor_copies(&mut self, moved: &PartitionSet, former: &FormerRing) {
        let spreading = self.replication.spreading().map(|(job, _)| job);
        for job in spreading.collect::<Vec<_>>() {
            let partition = self.records.partition_of(job);
            if moved.contains(partition) {
                let before = former.placement.active_replicas(partition);
                for node in self.ring.active_replicas(partition).iter().filter(|node| !before.contains(node)) {
                    self.replication.recheck(job, *node);
                }
            }
        }
    }

    /// Updates the targets of pending pushes in these partitions, and of jobs with attempts, because an executor may be
    /// down.
    fn retarget_all(&mut self, moved: &PartitionSet) {
        let is_run = |job: &ObjectId| {
            self.records.get(*job).is_some_and(|held| !held.state().is_terminal() && held.summary.has_attempts())
        };
        let is_concerned = |job: &ObjectId| moved.contains(self.records.partition_of(*job)) || is_run(job);
        let spreading = self.replication.spreading().map(|(job, _)| job);
        for job in spreading.filter(is_concerned).collect::<Vec<_>>() {
            self.retarget(job);
            self.jobs_to_reconcile.insert(job);
        }
    }

    pub(super) fn retarget(&mut self, job: ObjectId) {
        let targets =
            if self.replication.pushes_until_confirmed(job) { self.targets(job) } else { self.permanent_targets(job) };
        self.replication.retarget(job, targets);
    }

    /// Ends the delay of repairs for members that have been down for `repair_after`.
    pub(super) fn end_overdue_delays(&mut self, now: Now) {
        let overdue = self.ring.handle_timeout(now.moment);
        for partition in overdue.iter() {
            if self.ring.is_replica(partition) || self.records.count_in(partition) > 0 {
                for node in self.ring.other_replicas(partition) {
                    self.comparison.request(node, partition, Purpose::Routine);
                }
            }
        }
        if !overdue.is_empty() {
            self.rebalance.begin(now);
            self.retarget_all(&overdue);
            self.request_unacknowledged_pushes();
        }
    }

    fn update_owner(&mut self, now: Moment, partition: Partition, before: &Placement) {
        if !self.may_own(partition) {
            if self.ownership.release(partition) {
                self.end_takeover(partition);
            }
            return;
        }
        let is_back = |node: &NodeId| !before.active_replicas(partition).contains(node);
        let returned: Vec<NodeId> = self.ring.other_replicas(partition).filter(is_back).collect();
        if self.handle_returned_replicas(partition, &returned) {
            self.reconcile_partition(partition);
        }
        if self.ownership.owned_since(partition).is_some() {
            for node in returned {
                self.comparison.request(node, partition, Purpose::Takeover);
            }
        }
        self.begin_takeover(now, partition, before.owner(partition));
    }

    fn may_own(&self, partition: Partition) -> bool {
        let serves = match self.status() {
            Status::Serving | Status::Draining => true,
            Status::Joining | Status::Restarting | Status::ReadOnly | Status::Left => false,
        };
        serves && self.ring.owner(partition) == Some(self.me.node) && self.membership.conflict().is_none()
    }

    /// Starts to take over `partition`: compares with every live node that may know more. These are the nodes on its
    /// lists, the nodes that gossip that they hold records of it, and `decided`, which owned the partition before and
    /// may not have gossiped yet what it holds.
    pub(super) fn begin_takeover(&mut self, now: Moment, partition: Partition, decided: Option<NodeId>) {
        if !self.ownership.may_take_over(now, partition) || !self.may_own(partition) {
            return;
        }
        let single = [self.ring.next_candidate(partition), self.ownership.taken_by(partition), decided];
        let mut waiting_for: BTreeSet<NodeId> = self
            .ring
            .all_replicas(partition)
            .chain(single.into_iter().flatten())
            .chain(self.membership.holders(partition))
            .filter(|node| *node != self.me.node && self.membership.is_live(*node))
            .collect();
        self.counters.takeovers += 1;
        for node in &waiting_for {
            self.comparison.request(*node, partition, Purpose::Takeover);
        }
        if self.sabotage.has(Bug::ActBeforeComparing) {
            waiting_for.clear();
        }
        self.ownership.take_over(now, partition, waiting_for);
        if self.decides_for(partition) {
            self.reconcile_partition(partition);
        }
    }

    /// Reconciles the jobs of a partition that are open or owe hooks, because this node has begun or stopped deciding.
    pub(super) fn reconcile_partition(&mut self, partition: Partition) {
        let with_hooks = !self.sabotage.has(Bug::ForgetHooksAtTakeover);
        let jobs = self.records.in_partition(partition);
        let open = jobs.filter(|(_, held)| !held.state().is_terminal() || with_hooks && held.summary.owes_hooks());
        self.jobs_to_reconcile.extend(open.map(|(job, _)| job));
    }

    pub(super) fn step_down(&mut self, now: Moment, partition: Partition, to: NodeId) {
        let until = now + self.membership.scale().for_news(self.config.timing.gossip_interval * 4);
        if self.ownership.step_down(partition, to, until) {
            self.end_takeover(partition);
        }
    }

    fn end_takeover(&mut self, partition: Partition) {
        self.comparison.withdraw_takeover(partition, self.records.count_in(partition) > 0);
        self.reconcile_partition(partition);
    }

    /// Returns `None` if the view is unchanged.
    fn update_ring(&mut self, now: Moment) -> Option<ViewChange> {
        self.ring.handle_view(now, self.membership.view_epoch(), self.membership.view())
    }

    /// Handles the active replicas of an owned partition that are new. Returns whether its jobs must be reconciled.
    fn handle_returned_replicas(&mut self, partition: Partition, returned: &[NodeId]) -> bool {
        self.ownership.handle_replicas(partition, returned, |node| self.membership.is_live(node))
    }
}
