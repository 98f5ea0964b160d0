//! Passes an order to restart on to its node.

use axum::body::Bytes;
use axum::extract::State;

use super::nodes::find_node;
use crate::app::App;
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;
use crate::http::input::{NoQuery, NodePath, read_json};
use crate::http::json::Json;
use flockwork_io::log::info;
use flockwork_model::restart::{RestartOrder, RestartState};
use flockwork_views::ErrorBody;

/// Restart or upgrade a node
///
/// The node checks its next binary with its present settings. With its `generation`, it then executes that binary while its
/// jobs run on. Repeat the request until the response has a later `generation` and `is_ready`. After 15 seconds without a
/// request, a node that still waits gives up. Any node passes the request on.
#[utoipa::path(post, path = "/v1/nodes/{id}/restart", tag = "nodes", operation_id = "restart_node",
    security(("token" = ["admin"])),
    params(("id" = String, Path, description = "ID or name of the node")),
    request_body(content = RestartOrder, description = "The order. `{}` only checks, and returns the generation"),
    responses((status = 200, body = RestartState),
        (status = 409, description = "The node refuses, and runs on unchanged", body = ErrorBody)))]
pub(crate) async fn restart(
    State(app): State<App>,
    NodePath(text): NodePath,
    _: NoQuery,
    body: Bytes,
) -> Result<Json<RestartState>, ApiError> {
    let order: RestartOrder = read_json(&body, r#"{"generation": 1767225600}"#)?;
    let is_hash = |text: &str| text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if order.binary.as_ref().is_some_and(|binary| !is_hash(&binary.sha256)) {
        return Err(ApiError::invalid("binary.sha256", "must have 64 lower-case hexadecimal digits"));
    }
    let snapshot = app.handle().snapshot();
    let (member, _slot) = (find_node(&snapshot, &text)?, app.long_slot()?);
    if let Some(binary) = order.binary.as_ref().filter(|_| order.generation.is_none()) {
        let requester = Requester::current();
        info!(
            by = Some(requester.name()).filter(|name| !name.is_empty()).unwrap_or("the OS user of the node"),
            node = member.info.name,
            sha256 = binary.sha256,
            "order with a binary"
        );
    }
    Ok(Json(app.handle().calls()?.order_restart(&member.info, order).await?))
}
