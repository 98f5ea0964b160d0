//! Defines what nodes and clients exchange about a restart under running pods.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::file::FileRef;
use crate::id::Generation;
use crate::member::NodeInfo;
use crate::time::Timestamp;

/// How long a node waits for the repetition of an order. Afterwards it takes jobs again.
pub const ORDER_LEASE: Duration = Duration::from_secs(15);

/// An order to check a node's next binary with its settings, and perhaps to restart.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RestartOrder {
    /// The start of the node that must end. A later start only reports its state. Without this, the node only checks.
    pub generation: Option<u64>,
    /// Whether jobs that cannot outlast the restart are stopped instead of awaited. They use no retry.
    pub now: bool,
    /// The binary to install. Without it, the node starts its installed one.
    pub binary: Option<NewBinary>,
}

/// A binary that is stored in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NewBinary {
    /// The response of `POST /v1/files`.
    pub file: FileRef,
    /// The SHA-256 of the file, in lower-case hexadecimal digits.
    pub sha256: String,
}

/// A node's response to an order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct RestartState {
    /// The present start of the node.
    pub generation: u64,
    /// The version that runs.
    pub version: String,
    /// Whether the node runs the binary of the order.
    pub has_binary: bool,
    /// Whether the node is in its cluster, and has no restart left to finish.
    pub is_ready: bool,
    /// The number of jobs that have outlasted the last restart.
    pub carried_jobs: usize,
    /// The jobs for which the restart waits.
    pub awaited: Vec<AwaitedJob>,
    /// Why this start has not come from a successful restart. Absent if it has.
    pub failure: Option<String>,
}

/// A job for which a restart waits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AwaitedJob {
    /// ID of the job.
    pub job: String,
    /// Why it cannot outlast the restart now.
    pub reason: String,
}

/// How far a node has come with its restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartStage {
    /// It takes no jobs, and waits for some that it cannot carry.
    Settling,
    /// It may fall silent at any moment, while its pods run on.
    Announced,
}

/// The time by which a node deletes, as it stores it for its next start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedClock {
    pub trusted: Timestamp,
    /// For how long the node has run while the clocks showed another time.
    pub doubted_for: Duration,
}

impl NodeInfo {
    /// The oldest start of the node whose pods may still run.
    pub fn pods_since(&self) -> Generation {
        self.load.sharing.as_ref().and_then(|sharing| sharing.pods_since).unwrap_or(self.generation)
    }

    /// Whether the present start answers for the attempts of this one.
    pub fn continues(&self, start: Generation) -> bool {
        (self.pods_since()..=self.generation).contains(&start)
    }

    pub fn restart_stage(&self) -> Option<RestartStage> {
        self.load.sharing.as_ref()?.restart
    }
}
