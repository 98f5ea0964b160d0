//! `Peer` decides which nodes receive a record, which nodes keep it, and which copies are misplaced.
//!
//! - **Targets** receive new writes: the active replicas and the executors of live attempts.
//! - **Permanent targets** are the targets without temporary replicas. They should also hold older records.
//! - A **misplaced copy** is on a node that is neither an active replica nor an executor of the job.
//! - A node drops a misplaced copy only when enough other nodes keep the record. A draining node needs fewer of them.

use std::collections::BTreeSet;

use flockwork_model::id::{NodeId, ObjectId, Partition};
use flockwork_model::member::Status;
use flockwork_model::time::Moment;

use crate::peer::Peer;
use crate::sabotage::Bug;

impl Peer {
    /// Returns the other live nodes that receive new writes to the record: the active replicas and the executors.
    pub(crate) fn targets(&self, job: ObjectId) -> BTreeSet<NodeId> {
        let active = self.ring.other_replicas(self.records.partition_of(job));
        let executors = self.records.get(job).map(|held| held.live_executors()).unwrap_or_default();
        let executors = executors.into_iter().map(|executor| executor.node);
        active.chain(executors).filter(|node| *node != self.me.node && self.membership.is_live(*node)).collect()
    }

    /// Returns the [`targets`](Self::targets) that should hold the record even if it has not changed lately.
    pub(crate) fn permanent_targets(&self, job: ObjectId) -> BTreeSet<NodeId> {
        let partition = self.records.partition_of(job);
        let mut targets = self.targets(job);
        targets.retain(|node| !self.ring.is_temporary_replica(*node, partition));
        targets
    }

    /// Returns whether this node keeps the record as an active replica or as an executor. Also `true` for a record that
    /// has expired here and is no longer held.
    pub(super) fn keeps_record(&self, job: ObjectId) -> bool {
        let Some(held) = self.records.get(job) else {
            return true;
        };
        self.ring.is_replica(self.records.partition_of(job))
            || held.live_executors().iter().any(|executor| executor.node == self.me.node)
    }

    /// Returns whether this node is an active replica of the partition, or will be after its restart. So a restarting
    /// node does not hand off what is on its disk.
    pub(crate) fn is_replica_after_restart(&self, partition: Partition) -> bool {
        let is_back =
            self.status() == Status::Restarting && self.ring.preference_list(partition).contains(&self.me.node);
        is_back || self.ring.is_replica(partition)
    }

    /// Returns whether this node must keep its misplaced copies of the partition, because the partition has fewer
    /// permanent replicas than its preference list has nodes. A node that drains or leaves does not wait for more.
    pub(crate) fn has_too_few_copies(&self, partition: Partition) -> bool {
        let is_leaving = match self.status() {
            Status::Draining | Status::Left => true,
            Status::Joining | Status::Restarting | Status::Serving | Status::ReadOnly => self.is_leaving,
        };
        let active = self.ring.active_replicas(partition).iter();
        let permanent = active.filter(|node| self.ring.should_keep(**node, partition)).count();
        !is_leaving
            && permanent < self.ring.preference_list(partition).len()
            && !self.sabotage.has(Bug::DropCopyTooEarly)
    }

    /// Returns the misplaced copies on this node. Records of jobs that run here are not counted.
    pub(super) fn misplaced_copies(&self) -> impl Iterator<Item = ObjectId> + '_ {
        self.records.partitions_held().iter().flat_map(|partition| self.misplaced_copies_in(partition))
    }

    pub(super) fn misplaced_copies_in(&self, partition: Partition) -> impl Iterator<Item = ObjectId> + '_ {
        let copies =
            if self.is_replica_after_restart(partition) { None } else { Some(self.records.in_partition(partition)) };
        copies.into_iter().flatten().filter(|(_, held)| !held.runs_on(self.membership.me())).map(|(job, _)| job)
    }

    pub(super) fn count_misplaced_copies(&self) -> u64 {
        let left = |partition: &Partition| !self.is_replica_after_restart(*partition);
        let held: u64 =
            self.records.partitions_held().iter().filter(left).map(|p| u64::from(self.records.count_in(p))).sum();
        let with_pods: BTreeSet<ObjectId> = self.pods.iter().map(|key| key.job).collect();
        let stays = |job: &ObjectId| {
            left(&self.records.partition_of(*job))
                && self.records.get(*job).is_some_and(|held| held.runs_on(self.membership.me()))
        };
        held - with_pods.iter().filter(|job| stays(job)).count() as u64
    }

    /// Tracks which nodes have the misplaced copies of `partition`, so that this node can drop them.
    pub(crate) fn track_misplaced_copies(&mut self, now: Moment, partition: Partition) {
        let copies: Vec<(ObjectId, u64)> =
            self.records.in_partition(partition).map(|(job, held)| (job, held.revision)).collect();
        for (job, revision) in copies {
            let targets = self.permanent_targets(job);
            self.replication.track(now, job, revision, targets);
            self.jobs_to_reconcile.insert(job);
        }
    }
}
