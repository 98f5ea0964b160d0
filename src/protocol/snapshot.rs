//! Holds one node's state at one moment, for debug pages, metrics and the simulator's checkers.
//!
//! A snapshot is a plain value. Taking one changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::{Generation, NodeId, ObjectId, Partition};
use flockwork_model::member::{ClusterView, DrainProgress, Fingerprint, NodeInfo};
use flockwork_model::reach::PathReport;
use flockwork_model::ring::Placement;
use flockwork_model::time::{Moment, Now, Timestamp};

use super::absences::Absence;
use super::autoscale::{ScalingPlan, plan_scaling};
use super::histogram::Histogram;
use super::job_statistics::JobStatistics;
use super::old_copies::HoldBack;
use super::verdict::Assessment;

/// The state of a node and what it knows of the cluster.
#[derive(Debug, Clone)]
pub struct Snapshot {
    pub now: Now,
    pub node: NodeId,
    /// The generation of the node's present run.
    pub generation: Generation,
    /// The node info that this node gossips.
    pub node_info: NodeInfo,
    /// Why the node does not serve clients yet, or `None` if it does.
    pub not_ready: Option<String>,
    /// Problems that a person should look at, one sentence each.
    pub complaints: Vec<String>,
    /// The number of seed addresses that have not answered. Zero once the node has reached another member.
    pub seeds_unanswered: usize,
    /// How little the node trusts its own timing (Lifeguard): 0 is healthy, 8 is the worst.
    pub local_health: u32,
    /// All members as the node sees them, itself included.
    pub view: ClusterView,
    /// The members that are down, with what decides how long their attempts are awaited.
    pub absences: BTreeMap<NodeId, Absence>,
    /// The jobs that the node holds back, because its copies may be old.
    pub hold_back: Option<HoldBack>,
    /// The ring that the node computes from `view`, with the preference list and the active replicas of each partition.
    pub placement: Arc<Placement>,
    /// How far the node agrees with the other nodes.
    pub convergence: Convergence,
    /// The verdict of the node on the whole cluster.
    pub assessment: Assessment,
    /// Invalid records: stored ones that the node keeps but does not use, and received ones that it rejected.
    pub quarantined: Vec<QuarantinedRecord>,
    /// The number of jobs that the node holds, by its role.
    pub jobs: JobCounts,
    /// How jobs ended, waited and ran, as far as this node observed it.
    pub statistics: JobStatistics,
    /// The times between pings to other nodes and their answers.
    pub round_trips: Histogram,
    /// How long the disk took to store changes. The node loop sets it, because `Peer` has no disk.
    pub commit_times: Histogram,
    /// The counters since the start of the node, by metric name.
    pub counters: Vec<(&'static str, u64)>,
    /// How far the wall clock of each member is ahead of this node's, in milliseconds. Members without a measurement
    /// are missing.
    pub clock_skews_ms: Vec<(NodeId, i64)>,
    /// The path to each member. The node loop sets it, because `Peer` has no links.
    pub paths: BTreeMap<NodeId, PathReport>,
    /// The free space on the disk of the node, in bytes. The node loop sets it, because `Peer` has no disk.
    pub free_disk_bytes: u64,
}

/// An invalid record that is not used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuarantinedRecord {
    /// The ID of the job, or `None` if the ID is damaged too.
    pub job: Option<ObjectId>,
    /// The error in the record.
    pub reason: String,
}

/// How far a node agrees with the other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Convergence {
    /// True if all live members gossip this node's ring fingerprint, and if no partition has been behind for longer
    /// than the settling time. Copies that are missing because members are down do not count.
    pub converged: bool,
    /// When `converged` took its present value.
    pub since: Timestamp,
    /// The same time on the local monotonic clock.
    pub since_moment: Moment,
    /// The ring fingerprint that each live member gossips.
    pub fingerprints: Vec<(NodeId, Fingerprint)>,
    /// The number of partitions of which this node is an active replica.
    pub replicated_partitions: u32,
    /// The number of those partitions that were equal on all live replicas in the last comparison.
    pub in_sync: u32,
    /// The other ones of those partitions.
    pub behind: Vec<Partition>,
    /// The number of misplaced copies: records that this node holds although it is neither active replica nor executor.
    pub misplaced_copies: u32,
    /// The number of objects that have fewer copies than wanted although all live nodes agree.
    pub missing_copies: MissingCopies,
    /// The progress of this node after a change of the ring, or `None` if nothing is left to move.
    pub moving: Option<Moving>,
}

/// The objects of a node that have fewer copies than wanted because members are down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MissingCopies {
    pub objects: u64,
    /// When other nodes begin to make new copies, unless the missing members return earlier. A time in the past means
    /// that copying has begun. `None` if no other node can take a copy.
    pub copied_from: Option<Timestamp>,
}

impl Snapshot {
    /// Returns the nodes that may have a copy of the job: its preference list, its active replicas, and the nodes that
    /// gossip that they hold records of its partition.
    pub fn possible_holders(&self, job: ObjectId) -> BTreeSet<NodeId> {
        let partition = self.placement.partition_of(job);
        let holders = self.view.values().filter(|member| member.info.held_partitions.contains(partition));
        let holders = holders.map(|member| &member.info.node);
        let lists = self.placement.preference_list(partition).iter().chain(self.placement.active_replicas(partition));
        lists.chain(holders).copied().collect()
    }

    /// Returns how many nodes the jobs need. A node can be removed when it has been idle for `idle`.
    pub fn plan_scaling(&self, idle: Duration, new_nodes_have_gpus: bool) -> ScalingPlan {
        plan_scaling(&self.view, idle, new_nodes_have_gpus, |node| {
            let skew = self.clock_skews_ms.iter().find(|(of, _)| *of == node).map_or(0, |(_, skew)| *skew);
            Timestamp(self.now.wall.unix_ms().saturating_add_signed(skew))
        })
    }

    /// Whether the node has drained: no job runs on it, and other nodes have all of its records.
    pub fn has_drained(&self) -> bool {
        self.drain_progress().is_done()
    }

    /// The work that the node has left until it has drained.
    pub fn drain_progress(&self) -> DrainProgress {
        let Convergence { misplaced_copies, replicated_partitions: partitions, .. } = self.convergence;
        let to_hand_off = misplaced_copies.saturating_add(self.jobs.has_logs_to_hand_off.into());
        DrainProgress { status: self.node_info.status, running: self.jobs.pods, to_hand_off, partitions }
    }
}

/// How many records have moved since the ring changed.
///
/// The remaining work is counted by [`Convergence::misplaced_copies`] on the sending nodes, and by
/// [`Convergence::behind`] on the receiving nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Moving {
    /// When the ring changed. A further change during the move does not reset this time.
    pub since: Timestamp,
    /// The same time on the local monotonic clock.
    pub since_moment: Moment,
    /// The number of records that this node has to hand off in all.
    pub records: u64,
    /// The number of those records that it has handed off.
    pub handed_off: u64,
    /// The highest number of this node's partitions that were behind at the same time.
    pub partitions: u32,
    /// The number of records that wait to be sent to nodes that lack them, counted once for each receiving node.
    /// Sending is limited to a fixed rate for each node.
    pub waiting_to_be_sent: u64,
}

/// The number of jobs on a node, by the node's role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct JobCounts {
    /// All records that the node holds.
    pub held: u64,
    /// Held records whose job has not ended.
    pub open: u64,
    /// Open jobs that this node owns.
    pub owned: u64,
    /// Owned jobs that are due and wait for free capacity.
    pub waiting: u64,
    /// Waiting jobs that no live node can run.
    pub impossible: u64,
    pub pods: u64,
    /// Whether a drain still waits for the long logs of ended jobs.
    pub has_logs_to_hand_off: bool,
}
