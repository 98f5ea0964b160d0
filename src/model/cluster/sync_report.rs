//! A sync report tells all members how far one node agrees with them, and what it waits for.
//!
//! A report has no times, so it does not change while the cluster is idle.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::encoding::is_default;
use crate::id::{Generation, NodeId};
use crate::stored::RepairBacklog;

/// The most members that a [`Problem`] names.
pub const MAX_NAMED_MEMBERS: usize = 3;

/// The most members in each list of [`Defects`].
pub const MAX_LISTED_PATHS: usize = 16;

/// The part of one node in the verdict on the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncReport {
    /// The start of the node that wrote the report.
    pub generation: Generation,
    /// The number of live members that the node sees, itself included.
    pub members: u32,
    pub records: u64,
    /// The number of partitions whose copies differ from those of other nodes, or belong to other nodes.
    pub differing: u32,
    /// The worst problem of the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub defects: Defects,
    #[serde(default, skip_serializing_if = "is_default")]
    pub backlog: RepairBacklog,
    /// Whether the node shuts down, and keeps its copies. Its status is that of a drain, in which it would drop them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_stopping: bool,
}

/// The faults that a node works around until an operator repairs them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Defects {
    pub disk: DiskPace,
    /// Whether several commits in a row have lately taken seconds.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_slow_writes: bool,
    /// The members to which the direct link fails, each with the member that relays it.
    pub relayed: BTreeMap<NodeId, NodeId>,
    /// The members whose probes arrive, and to which no path carries records.
    pub without_path: BTreeSet<NodeId>,
}

/// How quickly the disk of a node commits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskPace {
    #[default]
    Quick,
    /// A recent commit took seconds.
    Slow,
    /// The disk is so much slower than those of the other members that the node is read-only.
    Stalled,
}

/// A wait that takes longer than in a healthy cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub kind: ProblemKind,
    /// The members for which the node waits.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<NodeId>,
    /// Whether the wait has made no progress for so long that it needs an operator.
    pub is_stuck: bool,
    /// Whether the copies differ only in large pieces that are arriving. That is no progress for other differences.
    #[serde(default, skip_serializing_if = "is_default")]
    pub awaits_pieces: bool,
}

/// The subject of a wait. A kind can cause the later kinds, so the first one explains most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// The disk does not finish a commit.
    Commit,
    /// The node does not begin to serve.
    Start,
    /// A live member answers no push, or no comparison.
    Unanswered,
    /// A live member computes another ring.
    Ring,
    /// Copies differ.
    Copies,
    /// A kind of a newer version.
    #[serde(other)]
    Unknown,
}
