//! Handles requests that admit nodes to the cluster, and remove them for ever.

use std::time::Duration;

use axum::extract::State;

use super::nodes::find_node;
use super::secrets;
use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::{NoQuery, NodePath, Query};
use crate::http::json::Json;
use flockwork_model::time::duration;
use flockwork_views::{ErrorBody, InviteView, NodeRef, RevokedView};

/// The time for which an invite is valid if the request names none.
const DEFAULT_VALIDITY: Duration = Duration::from_secs(24 * 3_600);

/// Create an invite
///
/// An invite admits any number of machines until its end.
#[utoipa::path(post, path = "/v1/invites", tag = "nodes", operation_id = "create_invite", security(("token" = ["admin"])),
    params(("valid_for" = Option<String>, Query, description = "How long the invite is valid. The default is `24h`")),
    responses((status = 200, body = InviteView),
        (status = 409, description = "The node runs with --insecure", body = ErrorBody)))]
pub(crate) async fn create(State(app): State<App>, mut query: Query) -> Result<Json<InviteView>, ApiError> {
    let valid_for = query.take("valid_for", duration::parse)?;
    query.finish()?;
    let (invite, ends_at) = app.answer(app.handle().invite(valid_for.unwrap_or(DEFAULT_VALIDITY))).await?;
    Ok(Json(InviteView { invite: invite.to_string(), addresses: invite.addresses, ends_at }))
}

/// End all invites
///
/// Nodes that have joined stay.
#[utoipa::path(delete, path = "/v1/invites", tag = "nodes", operation_id = "end_invites", security(("token" = ["admin"])),
    responses((status = 204, description = "No invite is valid any more"),
        (status = 409, description = "The node runs with --insecure", body = ErrorBody)))]
pub(crate) async fn end_all(State(app): State<App>, _: NoQuery) -> Result<axum::http::StatusCode, ApiError> {
    app.answer(app.handle().revoke(None)).await?;
    Ok(axum::http::StatusCode::NO_CONTENT)
}

/// Revoke the key of a node
///
/// The other nodes close their connections to it and never accept its key again. Use this for a stolen machine. All
/// invites and tokens end, too, because the machine may know them.
#[utoipa::path(delete, path = "/v1/nodes/{id}/key", tag = "nodes", operation_id = "revoke_node_key", security(("token" = ["admin"])),
    params(("id" = String, Path, description = "ID or name of the node")),
    responses((status = 200, description = "The node no longer belongs to the cluster", body = RevokedView),
        (status = 409, description = "The node runs with --insecure, or several nodes match `id`", body = ErrorBody)))]
pub(crate) async fn revoke(
    State(app): State<App>,
    NodePath(text): NodePath,
    _: NoQuery,
) -> Result<Json<RevokedView>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let member = find_node(&snapshot, &text)?;
    if member.info.node == snapshot.node {
        return Err(ApiError::conflict("a node cannot revoke its own key").with_hint("ask another node"));
    }
    app.answer(app.handle().revoke(Some(member.info.node))).await?;
    let node = NodeRef { node: member.info.node, name: member.info.name.clone() };
    Ok(Json(RevokedView { node, secrets: secrets::names(&app)?.into_iter().collect() }))
}
