//! Sets the simulated faults of a node, for tests.
//!
//! The node answers 403 unless it was started with `--enable-fault-injection`.

use axum::body::Bytes;
use axum::extract::State;

use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::NoQuery;
use crate::http::json::Json;
use flockwork_io::faults::FaultPlan;
use flockwork_views::ErrorBody;

/// Show the simulated faults
///
/// Only for nodes that were started with `--enable-fault-injection`.
#[utoipa::path(get, path = "/debug/faults", tag = "debug", operation_id = "get_faults", security(("token" = ["admin"])),
    responses((status = 200, body = FaultPlan), (status = 403, description = "The node was started without `--enable-fault-injection`", body = ErrorBody)))]
pub(crate) async fn show(State(app): State<App>, _: NoQuery) -> Result<Json<FaultPlan>, ApiError> {
    app.config().faults.plan().map(Json).ok_or_else(fault_injection_disabled)
}

/// Simulate faults
///
/// The new faults replace all earlier ones. `{}` ends all faults. Only for nodes that were started with
/// `--enable-fault-injection`.
#[utoipa::path(post, path = "/debug/faults", tag = "debug", operation_id = "set_faults", security(("token" = ["admin"])), request_body = FaultPlan,
    responses((status = 200, body = FaultPlan), (status = 403, description = "The node was started without `--enable-fault-injection`", body = ErrorBody)))]
pub(crate) async fn set(State(app): State<App>, _: NoQuery, body: Bytes) -> Result<Json<FaultPlan>, ApiError> {
    let faults = &app.config().faults;
    faults.plan().ok_or_else(fault_injection_disabled)?;
    let plan: FaultPlan =
        serde_json::from_slice(&body).map_err(|error| ApiError::invalid("body", error.to_string()))?;
    if !faults.set(plan.clone()) {
        return Err(fault_injection_disabled());
    }
    Ok(Json(plan))
}

fn fault_injection_disabled() -> ApiError {
    ApiError::forbidden("this node does not simulate faults")
        .with_hint("start the node with --enable-fault-injection, but never in production")
}
