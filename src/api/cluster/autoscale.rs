//! Tells how many nodes the jobs need, for programs that start and stop machines.

use std::time::Duration;

use axum::extract::State;
use serde::Serialize;

use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::Query;
use crate::http::json::Json;
use crate::jobs::reason::Names;
use flockwork_model::time::duration;
use flockwork_protocol::autoscale::ScalingPlan;

/// Default time after which an idle node can be removed.
const DEFAULT_IDLE: Duration = Duration::from_secs(600);

/// How many nodes the cluster has and needs.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct AutoscaleView {
    /// Number of nodes that run jobs or could.
    #[schema(example = 3)]
    nodes: usize,
    /// Number of nodes that are starting.
    #[schema(example = 1)]
    joining: usize,
    /// Number of nodes that the jobs need, at least 1. Nodes that are starting are included.
    #[schema(example = 6)]
    needed: usize,
    /// False if the answering node reaches no majority of the members. The number of nodes must then stay as it is, and
    /// `needed` is the number of members.
    has_majority: bool,
    /// Why so many are needed, in a sentence.
    #[schema(example = "12 jobs wait for up to 52s; that is work for 3 more nodes")]
    reason: String,
    /// Names of the nodes that can be removed, in the order in which to remove them. Drain a node before you stop it.
    removable: Vec<String>,
}

/// Show how many nodes the jobs need
///
/// The answer is an absolute number: a program that starts and stops machines can ask as often as it wants. A side of a
/// network partition without a majority of the members answers with their number from before.
#[utoipa::path(get, path = "/v1/autoscale", tag = "nodes", operation_id = "get_autoscale", security(("token" = ["read"])),
    params(("idle" = Option<String>, Query, description = "How long a node must have been idle until it can be removed. The default is 10 minutes", example = "10m"),
        ("without_gpus" = Option<bool>, Query, description = "New nodes have no GPUs, so jobs that need GPUs do not count")),
    responses((status = 200, body = AutoscaleView)))]
pub(crate) async fn autoscale(State(app): State<App>, mut query: Query) -> Result<Json<AutoscaleView>, ApiError> {
    let idle = query.take("idle", duration::parse)?.unwrap_or(DEFAULT_IDLE);
    let without_gpus = query.take_flag("without_gpus")?;
    query.finish()?;
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let ScalingPlan { nodes, joining, needed, has_majority, reason, removable } =
        snapshot.plan_scaling(idle, !without_gpus);
    let names = Names(&snapshot.view);
    let removable = removable.into_iter().map(|node| names.of(node)).collect();
    Ok(Json(AutoscaleView { nodes, joining, needed, has_majority, reason, removable }))
}
