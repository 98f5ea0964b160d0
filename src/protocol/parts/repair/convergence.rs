//! `Repair` measures how far this node agrees with the others, for the [verdict](crate::verdict) on the cluster.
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
use flockwork_model::stored::RepairBacklog;
use flockwork_model::sync_report::{Defects, MAX_LISTED_PATHS};
use flockwork_model::time::{Moment, Now};

use super::Repair;
use crate::membership::wall_time;
use crate::parts::base::Base;
use crate::pods::Pods;
use crate::snapshot::{Convergence, MissingCopies};
use crate::verdict::{Observation, Wait};

/// A partition is behind if one of its records has waited for confirmation for longer than this. Shorter delays are
/// normal.
const MAX_PUSH_DELAY: Duration = Duration::from_secs(5);

impl Repair {
    /// Returns how far the cluster has converged, as this node sees it.
    pub(crate) fn convergence(&self, base: &Base, pods: &Pods, now: Now) -> Convergence {
        let live = base.cluster.view().values().filter(|member| member.is_live());
        let replicated_partitions = base.cluster.ring().replicated().count() as u32;
        let behind = partitions_behind(base, now.moment);
        let (converged, since) = self.convergence.state(now, is_converged_now(base, &behind));
        Convergence {
            converged,
            since: since.wall,
            since_moment: since.moment,
            fingerprints: live.map(|member| (member.info.node, member.info.ring)).collect(),
            replicated_partitions,
            in_sync: replicated_partitions - behind.len() as u32,
            behind: behind.into_iter().collect(),
            misplaced_copies: count_misplaced_copies(base, pods) as u32,
            missing_copies: missing_copies(base, now),
            moving: self.rebalance.progress(base.replica.replication().handoffs_waiting()),
        }
    }

    /// Updates how many records are left to move, and returns what the verdict needs.
    pub(crate) fn observe(&mut self, base: &Base, pods: &Pods, now: Now, backlog: RepairBacklog) -> Observation {
        let behind = partitions_behind(base, now.moment);
        self.convergence.update(now, is_converged_now(base, &behind));
        self.rebalance.update(count_misplaced_copies(base, pods), behind.len() as u32);
        Observation {
            ring: base.cluster.ring().fingerprint(),
            live_members: base.cluster.view().values().filter(|member| member.is_live()).count(),
            records: base.replica.records().len(),
            commits: base.replica.storage_queue().commits(),
            waits: self.waits(base),
            defects: Defects {
                disk: base.replica.disk_pace(),
                without_path: base.cluster.without_path().take(MAX_LISTED_PATHS).collect(),
                ..Defects::default()
            },
            backlog,
            is_stopping: base.cluster.is_leaving(),
            differing: self.differing_partitions(base, behind),
        }
    }

    fn waits(&self, base: &Base) -> Vec<(Wait, u64)> {
        let mut waits = Vec::new();
        if base.replica.storage_queue().is_committing() {
            waits.push((Wait::Commit, base.replica.storage_queue().commits()));
        }
        if base.cluster.status().is_starting() {
            waits.push((Wait::Start, base.replica.storage_queue().commits()));
        }
        for (node, answers) in base.replica.replication().awaited().filter(|(node, _)| base.cluster.is_live(*node)) {
            waits.push((Wait::PushAnswer(node), answers));
        }
        for (node, answers) in self.comparison.awaited().filter(|(node, _)| base.cluster.is_live(*node)) {
            waits.push((Wait::ComparisonAnswer(node), answers));
        }
        let ring = base.cluster.ring().fingerprint();
        for member in base.cluster.view().values().filter(|member| member.is_live() && member.info.ring != ring) {
            waits.push((Wait::SameRing(member.info.node), ring.0 ^ member.info.ring.0));
        }
        waits
    }

    fn differing_partitions(&self, base: &Base, behind: BTreeSet<Partition>) -> BTreeMap<Partition, Option<ObjectId>> {
        let unequal = behind.into_iter().chain(self.comparison.differing());
        let mut differing: BTreeMap<_, _> = unequal.map(|partition| (partition, None)).collect();
        // A node that stops keeps its copies on purpose, and so does one whose partition has too few.
        for partition in base.replica.records().partitions_held().iter().filter(|_| !base.cluster.is_leaving()) {
            if let Some(job) = base.replica.misplaced_copies_in(&base.cluster, partition).next()
                && !base.cluster.has_too_few_copies(partition)
            {
                differing.insert(partition, Some(job));
            }
        }
        differing
    }
}

/// Returns whether all conditions hold at this moment.
fn is_converged_now(base: &Base, behind: &BTreeSet<Partition>) -> bool {
    let mine = base.cluster.ring().fingerprint();
    let agreed = base.cluster.view().values().all(|member| match member.state {
        MemberState::Alive => member.info.ring == mine,
        MemberState::Suspect => false,
        MemberState::Down | MemberState::Left => true,
    });
    agreed
        && base.cluster.status() == Status::Serving
        && behind.is_empty()
        && base.replica.misplaced_copies(&base.cluster).next().is_none()
}

/// Returns the partitions of this node whose copies, as far as it knows, are not equal everywhere.
fn partitions_behind(base: &Base, now: Moment) -> BTreeSet<Partition> {
    let spreading = base.replica.replication().spreading();
    let lagging = spreading.filter(|(_, since)| now.since(*since) > MAX_PUSH_DELAY);
    let lagging: PartitionSet = lagging.map(|(job, _)| base.replica.records().partition_of(job)).collect();
    let lagging = lagging.iter().filter(|partition| base.cluster.ring().is_replica(*partition));
    let not_caught_up = base.cluster.ring().owned().filter(|partition| !base.cluster.decides_for(*partition));
    let differing = base.replica.in_sync_replicas().differing();
    // A temporary replica receives only new writes at first. The older records count as missing copies, not as
    // differences.
    let is_permanent_replica = |node: NodeId, partition| {
        base.cluster.ring().should_keep(node, partition)
            && base.cluster.ring().preference_list(partition).contains(&node)
    };
    let differing = differing.filter(|(partition, peer)| {
        is_permanent_replica(*peer, *partition)
            && is_permanent_replica(base.cluster.id(), *partition)
            && !is_busy(base, *partition)
    });
    let differing = differing.map(|(partition, _)| partition);
    lagging.chain(not_caught_up).chain(differing).collect()
}

/// Returns whether the partition has open jobs. Their records change often, so copies differ for a moment.
fn is_busy(base: &Base, partition: Partition) -> bool {
    base.replica.records().in_partition(partition).any(|(_, held)| !held.state().is_terminal())
}

fn count_misplaced_copies(base: &Base, pods: &Pods) -> u64 {
    let left = |partition: &Partition| !base.cluster.is_replica_after_restart(*partition);
    let held: u64 = base
        .replica
        .records()
        .partitions_held()
        .iter()
        .filter(left)
        .map(|p| u64::from(base.replica.records().count_in(p)))
        .sum();
    let with_pods: BTreeSet<ObjectId> = pods.iter().map(|key| key.job).collect();
    let stays = |job: &ObjectId| {
        left(&base.replica.records().partition_of(*job))
            && base.replica.records().get(*job).is_some_and(|held| held.runs_on(base.cluster.info()))
    };
    held - with_pods.iter().filter(|job| stays(job)).count() as u64
}

/// Returns how many records of this node have fewer copies than wanted because members are down.
fn missing_copies(base: &Base, now: Now) -> MissingCopies {
    let mut missing = MissingCopies::default();
    let mut copied_from = None;
    for partition in base.cluster.ring().replicated() {
        let (preferred, active) =
            (base.cluster.ring().preference_list(partition), base.cluster.ring().active_replicas(partition));
        let objects = u64::from(base.replica.records().count_in(partition));
        if objects == 0 || active.iter().filter(|node| has_all(base, **node, partition)).count() >= preferred.len() {
            continue;
        }
        missing.objects += objects;
        if active.iter().any(|node| !preferred.contains(node)) {
            let from = base.cluster.ring().repaired_from(partition).unwrap_or(now.moment);
            copied_from = copied_from.max(Some(if base.cluster.ring().is_delayed(partition) {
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
fn has_all(base: &Base, node: NodeId, partition: Partition) -> bool {
    let preferred = base.cluster.ring().preference_list(partition);
    let has_copied = || match node == base.cluster.id() {
        true => preferred.iter().any(|other| base.replica.in_sync_replicas().agrees(partition, *other)),
        false => base.replica.in_sync_replicas().agrees(partition, node),
    };
    base.cluster.ring().should_keep(node, partition) && (preferred.contains(&node) || has_copied())
}
