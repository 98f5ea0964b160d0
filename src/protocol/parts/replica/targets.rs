//! `Replica` decides which nodes receive a record, which nodes keep it, and which copies are misplaced.
//!
//! - **Targets** receive new writes: the active replicas and the executors of live attempts.
//! - **Permanent targets** are the targets without temporary replicas. They should also hold older records.
//! - A **misplaced copy** is on a node that is neither an active replica nor an executor of the job.
//! - A node drops a misplaced copy only when enough other nodes keep the record. A draining node needs fewer of them.

use std::collections::BTreeSet;

use flockwork_model::id::{NodeId, ObjectId, Partition};
use flockwork_model::member::PartitionSet;
use flockwork_model::time::Moment;

use super::Replica;
use crate::parts::agenda::Agenda;
use crate::parts::cluster::Cluster;
use crate::ring::FormerRing;

impl Replica {
    /// Returns the other live nodes that receive new writes to the record: the active replicas and the executors.
    pub(crate) fn targets(&self, cluster: &Cluster, job: ObjectId) -> BTreeSet<NodeId> {
        let active = cluster.ring().other_replicas(self.records.partition_of(job));
        let executors = self.records.get(job).map(|held| held.live_executors()).unwrap_or_default();
        let executors = executors.into_iter().map(|executor| executor.node);
        active.chain(executors).filter(|node| *node != cluster.id() && cluster.is_live(*node)).collect()
    }

    /// Returns the [`targets`](Self::targets) that should hold the record even if it has not changed lately.
    pub(crate) fn permanent_targets(&self, cluster: &Cluster, job: ObjectId) -> BTreeSet<NodeId> {
        let partition = self.records.partition_of(job);
        let mut targets = self.targets(cluster, job);
        targets.retain(|node| !cluster.ring().is_temporary_replica(*node, partition));
        targets
    }

    /// Returns whether this node keeps the record as an active replica or as an executor. Also `true` for a record that
    /// has expired here and is no longer held.
    pub(super) fn keeps_record(&self, cluster: &Cluster, job: ObjectId) -> bool {
        let Some(held) = self.records.get(job) else {
            return true;
        };
        cluster.ring().is_replica(self.records.partition_of(job))
            || held.live_executors().iter().any(|executor| executor.node == cluster.id())
    }

    /// Returns the misplaced copies on this node. Records of jobs that run here are not counted.
    pub(crate) fn misplaced_copies(&self, cluster: &Cluster) -> impl Iterator<Item = ObjectId> {
        self.records.partitions_held().iter().flat_map(|partition| self.misplaced_copies_in(cluster, partition))
    }

    pub(crate) fn misplaced_copies_in(
        &self,
        cluster: &Cluster,
        partition: Partition,
    ) -> impl Iterator<Item = ObjectId> {
        let copies =
            if cluster.is_replica_after_restart(partition) { None } else { Some(self.records.in_partition(partition)) };
        copies.into_iter().flatten().filter(|(_, held)| !held.runs_on(cluster.info())).map(|(job, _)| job)
    }

    /// Tracks which nodes have the misplaced copies of `partition`, so that this node can drop them.
    pub(crate) fn track_misplaced_copies(
        &mut self,
        cluster: &Cluster,
        agenda: &mut Agenda,
        now: Moment,
        partition: Partition,
    ) {
        let copies: Vec<(ObjectId, u64)> =
            self.records.in_partition(partition).map(|(job, held)| (job, held.revision)).collect();
        for (job, revision) in copies {
            let targets = self.permanent_targets(cluster, job);
            self.replication.track(now, job, revision, targets);
            agenda.reconsider(job);
        }
    }

    /// Marks copies on new active replicas as unconfirmed. Such a node was no target of pushes before, or was one as
    /// the executor of the job. An executor may have dropped its copy when its attempt ended.
    pub(crate) fn recheck_executor_copies(&mut self, cluster: &Cluster, moved: &PartitionSet, former: &FormerRing) {
        let spreading = self.replication.spreading().map(|(job, _)| job);
        for job in spreading.collect::<Vec<_>>() {
            let partition = self.records.partition_of(job);
            if moved.contains(partition) {
                let before = former.placement.active_replicas(partition);
                for node in cluster.ring().active_replicas(partition).iter().filter(|node| !before.contains(node)) {
                    self.replication.recheck(job, *node);
                }
            }
        }
    }

    /// Updates the targets of pending pushes in these partitions, and of jobs with attempts, because an executor may be
    /// down.
    pub(crate) fn retarget_all(&mut self, cluster: &Cluster, agenda: &mut Agenda, moved: &PartitionSet) {
        let is_run = |job: &ObjectId| {
            self.records.get(*job).is_some_and(|held| !held.state().is_terminal() && held.summary.has_attempts())
        };
        let is_concerned = |job: &ObjectId| moved.contains(self.records.partition_of(*job)) || is_run(job);
        let spreading = self.replication.spreading().map(|(job, _)| job);
        for job in spreading.filter(is_concerned).collect::<Vec<_>>() {
            self.retarget(cluster, job);
            agenda.reconsider(job);
        }
    }

    fn retarget(&mut self, cluster: &Cluster, job: ObjectId) {
        let targets = if self.replication.pushes_until_confirmed(job) {
            self.targets(cluster, job)
        } else {
            self.permanent_targets(cluster, job)
        };
        self.replication.retarget(job, targets);
    }

    /// Pushes records again that have waited for confirmation for longer than `compare_interval`. A comparison does not
    /// confirm a record that changed meanwhile, so such records remain.
    pub(crate) fn resend_overdue_objects(&mut self, cluster: &Cluster, agenda: &mut Agenda, now: Moment) {
        let overdue = self.replication.take_overdue(now, cluster.config().timing.compare_interval);
        for job in &overdue {
            self.retarget(cluster, *job);
            agenda.reconsider(*job);
        }
        self.replication.push_again(&overdue);
    }
}
