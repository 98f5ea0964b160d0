//! Asks for the members and the state of the cluster, for commands of any kind.

use flockwork_model::verdict::ClusterState;
use flockwork_views::NodeView;

use crate::http::Client;
use crate::output::error::Failure;

/// Returns all members as one node sees them.
pub async fn members(client: &Client) -> Result<Vec<NodeView>, Failure> {
    Ok(client.nodes().await?.nodes)
}

/// Returns the reason if the cluster is split. It only adds to another message, so an error gives `None`.
pub async fn split_reason(client: &Client) -> Option<String> {
    let verdict = client.convergence().await.ok()?.verdict;
    if verdict.state == ClusterState::Split { Some(verdict.reason) } else { None }
}
