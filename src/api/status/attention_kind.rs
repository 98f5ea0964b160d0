//! Names the kinds of problems, for the attention list and for the index of jobs.

use serde::Serialize;

/// The kind of an entry in the attention list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum AttentionKind {
    /// Jobs that no live node can run.
    NoFittingNode,
    /// Jobs that failed within the last 24 hours.
    Failed,
    /// Jobs whose attempts certainly ran at the same time.
    RanTwice,
    /// A node that is down.
    NodeDown,
    /// A node with a full or nearly full disk.
    DiskFull,
    /// A node whose clock differs by more than 5 seconds from the clock of the answering node.
    ClockDiffers,
    /// Stored job records that are invalid, so the answering node does not use them.
    Quarantined,
    /// Another problem of the cluster.
    Warning,
}
