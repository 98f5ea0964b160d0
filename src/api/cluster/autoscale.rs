//! Tells how many nodes the jobs need, for programs that start and stop machines.

use std::time::Duration;

use axum::extract::State;

use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::Query;
use crate::http::json::Json;
use crate::jobs::reason::Names;
use flockwork_model::time::duration;
use flockwork_protocol::autoscale::ScalingPlan;
use flockwork_views::AutoscaleView;

/// Default time after which an idle node can be removed.
const DEFAULT_IDLE: Duration = Duration::from_secs(600);

/// Show how many nodes the jobs need
///
/// The answer is an absolute number: a program that starts and stops machines can ask as often as it wants. A side of a
/// network partition without a majority of the members answers with their number from before.
///
/// While a program asks regularly, jobs fill the nodes that stay before those that could be removed.
#[utoipa::path(get, path = "/v1/autoscale", tag = "nodes", operation_id = "get_autoscale", security(("token" = ["read"])),
    params(("idle" = Option<String>, Query, description = "How long a node must have been idle until it can be removed. The default is 10 minutes", example = "10m"),
        ("without_gpus" = Option<bool>, Query, description = "New nodes have no GPUs, so jobs that need GPUs do not count"),
        ("min" = Option<u32>, Query, description = "The number of nodes that the program always keeps. These share the jobs evenly"),
        ("preview" = Option<bool>, Query, description = "The program only looks, so the request does not change where jobs run")),
    responses((status = 200, body = AutoscaleView)))]
pub(crate) async fn autoscale(State(app): State<App>, mut query: Query) -> Result<Json<AutoscaleView>, ApiError> {
    let idle = query.take("idle", duration::parse)?.unwrap_or(DEFAULT_IDLE);
    let without_gpus = query.take_flag("without_gpus")?;
    let min_nodes = query.take("min", |text| text.parse().map_err(|_| format!("`{text}` is invalid: use a number")))?;
    let is_preview = query.take_flag("preview")?;
    query.finish()?;
    if !is_preview {
        app.handle().note_scaling_request(min_nodes.unwrap_or(0));
    }
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let ScalingPlan { nodes, joining, needed, has_majority, reason, removable } =
        snapshot.plan_scaling(idle, !without_gpus);
    let names = Names(&snapshot.view);
    let removable = removable.into_iter().map(|node| names.of(node)).collect();
    Ok(Json(AutoscaleView { nodes, joining, needed, has_majority, reason, removable }))
}
