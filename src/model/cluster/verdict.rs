//! The verdict tells users in one word whether the whole cluster agrees.

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// The state of the whole cluster, with its reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClusterVerdict {
    pub state: ClusterState,
    /// The observation that decides the state. The wording may change between versions.
    #[schema(example = "all 3 nodes agree")]
    pub reason: String,
    /// Names of the nodes that the reason is about.
    pub nodes: Vec<String>,
    /// Time since which the answering node has seen this state.
    #[schema(value_type = String, format = DateTime)]
    pub since: Timestamp,
}

/// `converged`: all running nodes have one ring and equal copies. `converging`: they are on their way there. `split`:
/// nodes are out of reach, and may be running. `stuck`: live nodes make no progress, and need an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ClusterState {
    Converged,
    Converging,
    Split,
    Stuck,
}

impl ClusterState {
    pub const ALL: [Self; 4] = [Self::Converged, Self::Converging, Self::Split, Self::Stuck];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Converged => "converged",
            Self::Converging => "converging",
            Self::Split => "split",
            Self::Stuck => "stuck",
        }
    }
}
