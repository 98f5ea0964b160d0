//! Describes the ranks of an attempt that runs on several nodes.

use serde::Serialize;

use super::reason::Names;
use flockwork_model::attempt::{Attempt, Exit};
use flockwork_model::id::NodeId;
use flockwork_model::round::{Rank, RankPhase};

/// The part of an attempt that runs on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub(crate) struct RankView {
    /// ID of the node.
    #[schema(value_type = String)]
    node: NodeId,
    /// Name of the node.
    node_name: String,
    /// The IP address at which the other ranks reach the node.
    address: String,
    /// How the rank has ended. Absent if it has not ended, or if its end is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<RankPhase>,
    /// Exit code of the rank, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    exit_code: Option<i32>,
    /// Why the rank has ended in this way.
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
}

impl RankView {
    /// Returns the ranks of an attempt. An attempt that is no round has none.
    pub(super) fn of(attempt: &Attempt, names: Names<'_>) -> Vec<Self> {
        let view = |rank: &Rank| {
            let (node, end) = (rank.executor.node, rank.end.as_ref());
            let exit = end.and_then(|end| end.exit);
            let reason = end.map(|end| end.reason.clone()).filter(|reason| !reason.is_empty());
            Self {
                node,
                node_name: names.of(node),
                address: rank.address.clone(),
                end: rank.phase(),
                exit_code: if let Some(Exit::Code(code)) = exit { Some(code) } else { None },
                reason: reason
                    .or_else(|| exit.filter(|exit| *exit != Exit::Code(0)).map(Exit::text))
                    .unwrap_or_default(),
            }
        };
        attempt.round.iter().flat_map(|round| &round.ranks).map(view).collect()
    }
}
