//! `Repair` measures how far this node agrees with the others, for the [verdict](crate::verdict) on the cluster.
//!
//! This node is in sync if all of these have held for a moment:
//!
//! - All live members see the same ring as this node, and none is suspect.
//! - This node serves, and it has no misplaced copy.
//! - No partition of this node is behind: its copies are equal, its owner is caught up, and no push is overdue.
//!
//! Pieces that wait for the return of a member are missing copies, and no difference.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId, Partition};
use flockwork_model::member::{MemberState, Status};
use flockwork_model::stored::RepairBacklog;
use flockwork_model::sync_report::{Defects, MAX_LISTED_PATHS};
use flockwork_model::time::{Moment, Now};

use super::Repair;
use crate::copies::piece_repair::DifferenceCause;
use crate::membership::wall_time;
use crate::parts::base::Base;
use crate::pods::Pods;
use crate::snapshot::{Convergence, MissingCopies};
use crate::verdict::{Observation, Wait};

/// A partition is behind if one of its records has waited for confirmation for longer than this. Shorter delays are
/// normal.
const MAX_PUSH_DELAY: Duration = Duration::from_secs(5);

/// The partitions whose copies differ.
#[derive(Debug, Default)]
struct Differences(BTreeMap<Partition, DifferenceCause>);

impl Differences {
    fn add(&mut self, partition: Partition, cause: DifferenceCause) {
        if cause != DifferenceCause::DeferredPieces {
            let known = self.0.entry(partition).or_insert(cause);
            *known = cause.max(*known);
        }
    }
}

impl Repair {
    /// Returns how far the cluster has converged, as this node sees it.
    pub(crate) fn convergence(&self, base: &Base, pods: &Pods, now: Now) -> Convergence {
        let live = base.cluster.view().values().filter(|member| member.is_live());
        let replicated_partitions = base.cluster.ring().replicated().count() as u32;
        let behind = self.partitions_behind(base, now.moment);
        let (converged, since) = self.convergence.state(now, is_converged_now(base, &behind));
        Convergence {
            converged,
            since: since.wall,
            since_moment: since.moment,
            fingerprints: live.map(|member| (member.info.node, member.info.ring)).collect(),
            replicated_partitions,
            in_sync: replicated_partitions - behind.0.len() as u32,
            behind: behind.0.into_keys().collect(),
            misplaced_copies: count_misplaced_copies(base, pods) as u32,
            missing_copies: missing_copies(base, now),
            moving: self.rebalance.progress(base.replica.replication().handoffs_waiting()),
        }
    }

    /// Updates how many records are left to move, and returns what the verdict needs.
    pub(crate) fn observe(&mut self, base: &Base, pods: &Pods, now: Now, backlog: RepairBacklog) -> Observation {
        let behind = self.partitions_behind(base, now.moment);
        self.convergence.update(now, is_converged_now(base, &behind));
        self.rebalance.update(count_misplaced_copies(base, pods), behind.0.len() as u32);
        let misplaced = first_misplaced_copies(base);
        let Differences(differing) = self.differing_partitions(base, behind, &misplaced);
        let moving = differing.iter().filter(|(_, cause)| **cause == DifferenceCause::MovingPieces);
        Observation {
            ring: base.cluster.ring().fingerprint(),
            live_members: base.cluster.view().values().filter(|member| member.is_live()).count(),
            records: base.replica.records().len(),
            commits: base.replica.storage_queue().commits(),
            waits: self.waits(base),
            defects: Defects {
                disk: base.replica.disk_pace(),
                has_slow_writes: base.replica.has_slow_writes(),
                without_path: base.cluster.without_path().take(MAX_LISTED_PATHS).collect(),
                ..Defects::default()
            },
            backlog,
            is_stopping: base.cluster.is_leaving(),
            awaiting_pieces: moving.map(|(partition, _)| *partition).collect(),
            differing: differing.keys().map(|partition| (*partition, misplaced.get(partition).copied())).collect(),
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

    fn differing_partitions(
        &self,
        base: &Base,
        behind: Differences,
        misplaced: &BTreeMap<Partition, ObjectId>,
    ) -> Differences {
        let mut differing = behind;
        for (partition, peer) in self.comparison.differing() {
            differing.add(partition, self.cause_of_difference(base, partition, peer));
        }
        for (partition, job) in misplaced {
            // A handoff ends the wait for a member.
            differing.add(*partition, cause_of_delay(base, *job).max(DifferenceCause::MovingPieces));
        }
        differing
    }

    /// Returns the partitions of this node whose copies, as far as it knows, are not equal everywhere.
    fn partitions_behind(&self, base: &Base, now: Moment) -> Differences {
        let ring = base.cluster.ring();
        let mut behind = Differences::default();
        for (job, since) in base.replica.replication().spreading() {
            let partition = base.replica.records().partition_of(job);
            if now.since(since) > MAX_PUSH_DELAY && ring.is_replica(partition) {
                behind.add(partition, cause_of_delay(base, job));
            }
        }
        for partition in ring.owned().filter(|partition| !base.cluster.decides_for(*partition)) {
            behind.add(partition, DifferenceCause::Unexplained);
        }
        for (partition, peer) in base.replica.in_sync_replicas().differing() {
            // A temporary replica receives only new writes at first. The older records count as missing copies, not as
            // differences.
            let is_permanent =
                |node: NodeId| ring.should_keep(node, partition) && ring.preference_list(partition).contains(&node);
            if is_permanent(peer) && is_permanent(base.cluster.id()) && !is_busy(base, partition) {
                behind.add(partition, self.cause_of_difference(base, partition, peer));
            }
        }
        behind
    }

    fn cause_of_difference(&self, base: &Base, partition: Partition, peer: NodeId) -> DifferenceCause {
        if self.comparison.differs_only_in_pieces(partition, peer) {
            base.replica.cause_of_missing_pieces(&base.cluster, partition)
        } else {
            DifferenceCause::Unexplained
        }
    }
}

/// Returns why the replicas have not confirmed a record.
fn cause_of_delay(base: &Base, job: ObjectId) -> DifferenceCause {
    let records = base.replica.records();
    if records.get(job).is_some_and(|held| held.is_piece()) {
        base.replica.cause_of_missing_pieces(&base.cluster, records.partition_of(job))
    } else {
        DifferenceCause::Unexplained
    }
}

fn first_misplaced_copies(base: &Base) -> BTreeMap<Partition, ObjectId> {
    let mut misplaced = BTreeMap::new();
    // A node that stops keeps its copies on purpose, and so does one whose partition has too few.
    for partition in base.replica.records().partitions_held().iter().filter(|_| !base.cluster.is_leaving()) {
        if let Some(job) = base.replica.misplaced_copies_in(&base.cluster, partition).next()
            && !base.cluster.has_too_few_copies(partition)
        {
            misplaced.insert(partition, job);
        }
    }
    misplaced
}

/// Returns whether all conditions hold at this moment.
fn is_converged_now(base: &Base, behind: &Differences) -> bool {
    let mine = base.cluster.ring().fingerprint();
    let agreed = base.cluster.view().values().all(|member| match member.state {
        MemberState::Alive => member.info.ring == mine,
        MemberState::Suspect => false,
        MemberState::Down | MemberState::Left => true,
    });
    agreed
        && base.cluster.status() == Status::Serving
        && behind.0.is_empty()
        && base.replica.misplaced_copies(&base.cluster).next().is_none()
}

/// Returns whether the partition has open jobs. Their records change often, so copies differ for a moment.
fn is_busy(base: &Base, partition: Partition) -> bool {
    base.replica.records().open_in(partition) > 0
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
