//! `Clients` computes which jobs and copies would be affected if a node failed now.
//!
//! - Each node answers for the partitions that it decides for. The coordinator adds up the answers.
//! - Only confirmed copies count: those that were acknowledged or found equal in a comparison. So the answer never
//!   overstates how safe the records are.

use std::collections::BTreeMap;

use flockwork_model::id::{NodeId, ObjectId, Partition};
use flockwork_model::request::NodeImpact;
use flockwork_model::shape::Shape;

use crate::parts::base::Base;
use crate::records::Held;

/// Returns the jobs and copies that would be affected if `node` failed, in the partitions that this node decides
/// for.
pub(super) fn node_impact(base: &Base, node: NodeId) -> NodeImpact {
    let decided = || base.cluster.ring().owned().filter(|partition| base.cluster.decides_for(*partition));
    let mut found = NodeImpact { partitions: decided().collect(), ..NodeImpact::default() };
    for job in base.replica.records().open() {
        count_if_running(base, &mut found, node, *job);
    }
    let mut spreading: BTreeMap<Partition, Vec<ObjectId>> = BTreeMap::new();
    for (job, _) in base.replica.replication().spreading() {
        spreading.entry(base.replica.records().partition_of(job)).or_default().push(job);
    }
    for partition in decided().filter(|partition| has_copies_at(base, node, *partition)) {
        let spreading = spreading.get(&partition).map(Vec::as_slice).unwrap_or_default();
        count_copies(base, &mut found, node, partition, spreading);
    }
    found
}

fn has_copies_at(base: &Base, node: NodeId, partition: Partition) -> bool {
    base.cluster.ring().active_replicas(partition).contains(&node)
        || base.cluster.membership().holders(partition).any(|holder| holder == node)
}

fn count_if_running(base: &Base, found: &mut NodeImpact, node: NodeId, job: ObjectId) {
    let runs_it = found.partitions.contains(base.replica.records().partition_of(job))
        && base
            .replica
            .records()
            .get(job)
            .is_some_and(|held| held.live_executors().iter().any(|executor| executor.node == node));
    let Some(held) = base.replica.records().get(job).filter(|_| runs_it) else {
        return;
    };
    found.running += 1;
    let shape = Shape::of_job(&held.record());
    if !base.cluster.view().values().any(|other| other.info.node != node && shape.fits(other)) {
        found.stuck += 1;
        if found.stuck_jobs.len() < NodeImpact::MAX_LISTED {
            found.stuck_jobs.push(job);
        }
    }
}

/// Counts the records with too few copies on other nodes. Most records have the same copies as their whole
/// partition.
fn count_copies(base: &Base, found: &mut NodeImpact, node: NodeId, partition: Partition, spreading: &[ObjectId]) {
    let me = base.cluster.id();
    let is_live = |other: &NodeId| *other != node && base.cluster.is_live(*other);
    let others: Vec<NodeId> = base.cluster.ring().other_replicas(partition).filter(is_live).collect();
    let here = usize::from(me != node);
    let wanted = base.cluster.ring().majority_of(partition) as usize;
    let held = u64::from(base.replica.records().count_in(partition));
    let at_rest = held.saturating_sub(spreading.len() as u64);
    let mut add = |records: u64, copies: usize| {
        found.thin += if copies < wanted { records } else { 0 };
        found.only_here += if copies == 0 { records } else { 0 };
    };
    // A record that is not being pushed was acknowledged by all its targets, or a comparison found it equal.
    // Temporary replicas do not count, because they received only recent writes.
    let keepers = others.iter().filter(|other| !base.cluster.ring().is_temporary_replica(**other, partition));
    let complete =
        keepers.clone().filter(|other| !base.replica.lacks_pieces(&base.cluster, **other, partition)).count();
    let keepers = keepers.count();
    let is_here = |held: &Held<'_>| me != node && !held.lacks_blobs;
    let mut pieces = 0;
    // The record of a piece is no copy of its bytes.
    if complete < keepers || base.replica.lacks_pieces(&base.cluster, me, partition) {
        for (job, held) in base.replica.records().in_partition(partition) {
            if held.is_piece() && !base.replica.replication().is_spreading(job) {
                pieces += 1;
                add(1, usize::from(is_here(&held)) + complete);
            }
        }
    }
    add(at_rest.saturating_sub(pieces), here + keepers);
    for job in spreading {
        let version = base.replica.records().get(*job).map(|held| held.version);
        let known =
            version.and_then(|version| base.replica.replication().known_copies(*job, version)).unwrap_or_default();
        let here = usize::from(base.replica.records().get(*job).is_some_and(|held| is_here(&held)));
        add(1, here + others.iter().filter(|other| known.contains(other)).count());
    }
    found.held += held;
}
