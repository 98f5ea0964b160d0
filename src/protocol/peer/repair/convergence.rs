//! `Peer` measures how far this node agrees with the others, and passes that to the [verdict](crate::verdict) on the cluster.
//!
//! This node is in sync if all of these have held for a moment:
//!
//! - All live members see the same ring as this node, and none is suspect.
//! - This node serves, and it has no misplaced copy.
//! - No partition of this node is behind: its copies are equal, its owner is caught up, and no push is overdue.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId, Partition};
use flockwork_model::member::{MemberState, PartitionSet, Status};
use flockwork_model::time::{Moment, Now};

use crate::membership::wall_time;
use crate::peer::Peer;
use crate::snapshot::{Convergence, MissingCopies};
use crate::verdict::{Observation, Wait};

/// A partition is behind if one of its records has waited for confirmation for longer than this. Shorter delays are
/// normal.
const MAX_PUSH_DELAY: Duration = Duration::from_secs(5);

impl Peer {
    /// Returns how far the cluster has converged, as this node sees it.
    pub(crate) fn convergence(&self, now: Now) -> Convergence {
        let live = self.base.cluster.view().values().filter(|member| member.is_live());
        let replicated_partitions = self.base.cluster.ring().replicated().count() as u32;
        let behind = self.partitions_behind(now.moment);
        let (converged, since) = self.convergence.state(now, self.is_converged_now(&behind));
        Convergence {
            converged,
            since: since.wall,
            since_moment: since.moment,
            fingerprints: live.map(|member| (member.info.node, member.info.ring)).collect(),
            replicated_partitions,
            in_sync: replicated_partitions - behind.len() as u32,
            behind: behind.into_iter().collect(),
            misplaced_copies: self.count_misplaced_copies() as u32,
            missing_copies: self.missing_copies(now),
            moving: self.rebalance.progress(self.base.replica.replication().handoffs_waiting()),
        }
    }

    /// Updates how many records are left to move, and returns what the verdict needs.
    pub(crate) fn observe(&mut self, now: Now) -> Observation {
        let behind = self.partitions_behind(now.moment);
        self.convergence.update(now, self.is_converged_now(&behind));
        self.rebalance.update(self.count_misplaced_copies(), behind.len() as u32);
        Observation {
            ring: self.base.cluster.ring().fingerprint(),
            live_members: self.base.cluster.view().values().filter(|member| member.is_live()).count(),
            records: self.base.replica.records().len(),
            commits: self.base.replica.storage_queue().commits(),
            waits: self.waits(),
            differing: self.differing_partitions(behind),
        }
    }

    fn waits(&self) -> Vec<(Wait, u64)> {
        let mut waits = Vec::new();
        if self.base.replica.storage_queue().is_committing() {
            waits.push((Wait::Commit, self.base.replica.storage_queue().commits()));
        }
        if self.base.cluster.status().is_starting() {
            waits.push((Wait::Start, self.base.replica.storage_queue().commits()));
        }
        for (node, answers) in
            self.base.replica.replication().awaited().filter(|(node, _)| self.base.cluster.is_live(*node))
        {
            waits.push((Wait::PushAnswer(node), answers));
        }
        for (node, answers) in self.comparison.awaited().filter(|(node, _)| self.base.cluster.is_live(*node)) {
            waits.push((Wait::ComparisonAnswer(node), answers));
        }
        let ring = self.base.cluster.ring().fingerprint();
        for member in self.base.cluster.view().values().filter(|member| member.is_live() && member.info.ring != ring) {
            waits.push((Wait::SameRing(member.info.node), ring.0 ^ member.info.ring.0));
        }
        waits
    }

    fn differing_partitions(&self, behind: BTreeSet<Partition>) -> BTreeMap<Partition, Option<ObjectId>> {
        let unequal = behind.into_iter().chain(self.comparison.differing());
        let mut differing: BTreeMap<_, _> = unequal.map(|partition| (partition, None)).collect();
        // A node that stops keeps its copies on purpose, and so does one whose partition has too few.
        for partition in
            self.base.replica.records().partitions_held().iter().filter(|_| !self.base.cluster.is_leaving())
        {
            if let Some(job) = self.base.replica.misplaced_copies_in(&self.base.cluster, partition).next()
                && !self.base.cluster.has_too_few_copies(partition)
            {
                differing.insert(partition, Some(job));
            }
        }
        differing
    }

    /// Returns whether all conditions hold at this moment.
    fn is_converged_now(&self, behind: &BTreeSet<Partition>) -> bool {
        let mine = self.base.cluster.ring().fingerprint();
        let agreed = self.base.cluster.view().values().all(|member| match member.state {
            MemberState::Alive => member.info.ring == mine,
            MemberState::Suspect => false,
            MemberState::Down | MemberState::Left => true,
        });
        agreed
            && self.base.cluster.status() == Status::Serving
            && behind.is_empty()
            && self.base.replica.misplaced_copies(&self.base.cluster).next().is_none()
    }

    /// Returns the partitions of this node whose copies, as far as it knows, are not equal everywhere.
    fn partitions_behind(&self, now: Moment) -> BTreeSet<Partition> {
        let spreading = self.base.replica.replication().spreading();
        let lagging = spreading.filter(|(_, since)| now.since(*since) > MAX_PUSH_DELAY);
        let lagging: PartitionSet = lagging.map(|(job, _)| self.base.replica.records().partition_of(job)).collect();
        let lagging = lagging.iter().filter(|partition| self.base.cluster.ring().is_replica(*partition));
        let not_caught_up =
            self.base.cluster.ring().owned().filter(|partition| !self.base.cluster.decides_for(*partition));
        let differing = self.base.replica.in_sync_replicas().differing();
        // A temporary replica receives only new writes at first. The older records count as missing copies, not as
        // differences.
        let is_permanent_replica = |node: NodeId, partition| {
            self.base.cluster.ring().should_keep(node, partition)
                && self.base.cluster.ring().preference_list(partition).contains(&node)
        };
        let differing = differing.filter(|(partition, peer)| {
            is_permanent_replica(*peer, *partition)
                && is_permanent_replica(self.base.cluster.id(), *partition)
                && !self.is_busy(*partition)
        });
        let differing = differing.map(|(partition, _)| partition);
        lagging.chain(not_caught_up).chain(differing).collect()
    }

    /// Returns whether the partition has open jobs. Their records change often, so copies differ for a moment.
    fn is_busy(&self, partition: Partition) -> bool {
        self.base.replica.records().in_partition(partition).any(|(_, held)| !held.state().is_terminal())
    }

    fn count_misplaced_copies(&self) -> u64 {
        let left = |partition: &Partition| !self.base.cluster.is_replica_after_restart(*partition);
        let held: u64 = self
            .base
            .replica
            .records()
            .partitions_held()
            .iter()
            .filter(left)
            .map(|p| u64::from(self.base.replica.records().count_in(p)))
            .sum();
        let with_pods: BTreeSet<ObjectId> = self.pods.iter().map(|key| key.job).collect();
        let stays = |job: &ObjectId| {
            left(&self.base.replica.records().partition_of(*job))
                && self.base.replica.records().get(*job).is_some_and(|held| held.runs_on(self.base.cluster.info()))
        };
        held - with_pods.iter().filter(|job| stays(job)).count() as u64
    }

    /// Returns how many records of this node have fewer copies than wanted because members are down.
    fn missing_copies(&self, now: Now) -> MissingCopies {
        let mut missing = MissingCopies::default();
        let mut copied_from = None;
        for partition in self.base.cluster.ring().replicated() {
            let (preferred, active) = (
                self.base.cluster.ring().preference_list(partition),
                self.base.cluster.ring().active_replicas(partition),
            );
            let objects = u64::from(self.base.replica.records().count_in(partition));
            if objects == 0 || active.iter().filter(|node| self.has_all(**node, partition)).count() >= preferred.len() {
                continue;
            }
            missing.objects += objects;
            if active.iter().any(|node| !preferred.contains(node)) {
                let from = self.base.cluster.ring().repaired_from(partition).unwrap_or(now.moment);
                copied_from = copied_from.max(Some(if self.base.cluster.ring().is_delayed(partition) {
                    from
                } else {
                    from.min(now.moment)
                }));
            }
        }
        missing.copied_from = copied_from.map(|at| wall_time(now, at));
        missing
    }

    /// Returns whether an active replica has a copy of every record in the partition. A temporary replica has one as
    /// soon as a comparison found it equal to a node of the preference list.
    fn has_all(&self, node: NodeId, partition: Partition) -> bool {
        let preferred = self.base.cluster.ring().preference_list(partition);
        let has_copied = || match node == self.base.cluster.id() {
            true => preferred.iter().any(|other| self.base.replica.in_sync_replicas().agrees(partition, *other)),
            false => self.base.replica.in_sync_replicas().agrees(partition, node),
        };
        self.base.cluster.ring().should_keep(node, partition) && (preferred.contains(&node) || has_copied())
    }
}
