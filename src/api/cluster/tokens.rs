//! Handles requests that create, list and revoke the tokens of people and programs.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;

use crate::app::App;
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;
use crate::http::input::{NoQuery, NodePath, Query};
use crate::http::json::Json;
use flockwork_io::clock;
use flockwork_model::file::listed;
use flockwork_model::invite::Token;
use flockwork_model::member::Member;
use flockwork_model::roster::{Permission, Role, TokenSelection};
use flockwork_model::spec::check_user;
use flockwork_model::time::{Timestamp, duration};
use flockwork_protocol::schedules::clock_lead;
use flockwork_protocol::snapshot::Snapshot;
use flockwork_views::{ErrorBody, NewTokenView, TokenView, TokensView};

/// The time for which a token is valid if the request names none.
const DEFAULT_VALIDITY: Duration = Duration::from_secs(90 * 24 * 3_600);

/// Longest name of a token.
const MAX_NAME_BYTES: usize = 64;

/// Most addresses in a token. A client with one address that answers finds all others.
const MAX_ADDRESSES: usize = 3;

/// Create a token
///
/// A person or program on another machine needs it to use the cluster. It is valid on all nodes.
#[utoipa::path(post, path = "/v1/tokens", tag = "nodes", operation_id = "create_token", security(("token" = ["admin"])),
    params(("name" = String, Query, description = "Name of the person or program"),
        ("role" = Option<Role>, Query, description = "What the token permits. The default is `submit`. Required while a node runs without root"),
        ("valid_for" = Option<String>, Query, description = "How long the token is valid. The default is `90days`"),
        ("os_user" = Option<String>, Query, description = "The OS user of jobs that were submitted with the token, on nodes that run as root. By default, each attempt has a user of its own")),
    responses((status = 200, body = NewTokenView),
        (status = 409, description = "The node runs with --insecure", body = ErrorBody)))]
pub(crate) async fn create(State(app): State<App>, mut query: Query) -> Result<Json<NewTokenView>, ApiError> {
    let name = query.take("name", check_name)?.ok_or_else(|| ApiError::invalid("name", "it must be set"))?;
    let role = query.take("role", str::parse)?;
    let valid_for = query.take("valid_for", duration::parse)?.unwrap_or(DEFAULT_VALIDITY);
    let os_user = query.take("os_user", |text| check_user(text).map(|()| text.to_owned()))?;
    query.finish()?;
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let without_root = nodes_without_root(&snapshot);
    let role = match (role, &without_root) {
        (Some(role), _) => role,
        (None, None) => Role::Submit,
        (None, Some(nodes)) => return Err(missing_role(&name, nodes)),
    };
    let ends_at = time_of_cluster(clock::wall(), &snapshot) + valid_for;
    let permission = Permission { name, role, ends_at, os_user, token_id: None };
    let created = app.handle().create_token(permission.clone(), client_addresses(&snapshot));
    let token: Token = app.answer(created).await?;
    Ok(Json(NewTokenView {
        login: token.to_string(),
        token: token.to_header(),
        is_isolated: permission.role < Role::Admin && without_root.is_none(),
        permission: permission.into(),
    }))
}

/// Names the members whose jobs share the OS user of the node. An absent member counts, because it can return.
fn nodes_without_root(snapshot: &Snapshot) -> Option<String> {
    let members = snapshot.view.values().filter(|member| member.info.lacks_root);
    listed(members.clone().map(|member| member.info.name.clone()), members.count())
}

fn missing_role(name: &str, nodes: &str) -> ApiError {
    let message = format!(
        "must be named, because these nodes run without root: {nodes}. A job there has the account of the node's owner, \
         so it can read the owner's files and control the cluster"
    );
    ApiError::invalid("role", message).with_hint(format!(
        "if you trust {name} with that, add `--role submit`. With `--role read`, {name} can run no jobs"
    ))
}

/// List the tokens
#[utoipa::path(get, path = "/v1/tokens", tag = "nodes", operation_id = "list_tokens", security(("token" = ["admin"])),
    responses((status = 200, body = TokensView)))]
pub(crate) async fn list(State(app): State<App>, _: NoQuery) -> Json<TokensView> {
    let tokens = app.config().credentials.as_ref().map_or_else(Vec::new, |credentials| credentials.tokens());
    Json(TokensView { tokens: tokens.into_iter().map(TokenView::from).collect() })
}

/// Revoke a token
///
/// All nodes refuse it from then on. If it has the role `submit`, the nodes cancel the unfinished jobs and
/// schedules that were submitted with it, or with an earlier token of this name. So this also works for a token that is
/// revoked already.
#[utoipa::path(delete, path = "/v1/tokens/{id}", tag = "nodes", operation_id = "revoke_token", security(("token" = ["admin"])),
    params(("id" = String, Path, description = "Name of the token. If several have it, all of them are revoked"),
        ("keep_jobs" = Option<bool>, Query, description = "`true`: its jobs continue. They can use secrets, but no longer the HTTP interface")),
    responses((status = 204, description = "No token with this name is valid any more"),
        (status = 404, description = "No token has this name", body = ErrorBody),
        (status = 409, description = "The node runs with --insecure", body = ErrorBody)))]
pub(crate) async fn revoke(
    State(app): State<App>,
    NodePath(name): NodePath,
    mut query: Query,
) -> Result<StatusCode, ApiError> {
    let keeps_jobs = query.take_flag("keep_jobs")?;
    query.finish()?;
    app.answer(app.handle().revoke_token(TokenSelection::Named(name), !keeps_jobs)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Revoke the token of this request
///
/// Other tokens with the same name stay valid, and the jobs of this one continue. `flockwork logout` sends this request.
#[utoipa::path(delete, path = "/v1/token", tag = "nodes", operation_id = "revoke_own_token", security(("token" = ["admin"])),
    responses((status = 204, description = "The token is not valid any more"),
        (status = 409, description = "The request has no token", body = ErrorBody)))]
pub(crate) async fn revoke_own(State(app): State<App>, _: NoQuery) -> Result<StatusCode, ApiError> {
    let Requester::Token(Permission { token_id: Some(id), .. }) = Requester::current() else {
        return Err(ApiError::conflict("this request has no token that could be revoked"));
    };
    app.answer(app.handle().revoke_token(TokenSelection::WithId(id), false)).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn check_name(name: &str) -> Result<String, String> {
    let is_valid = name.len() <= MAX_NAME_BYTES && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/');
    let message = || format!("it must have 1 to {MAX_NAME_BYTES} visible ASCII characters, and no slash");
    is_valid.then(|| name.to_owned()).ok_or_else(message)
}

/// Returns the addresses of some nodes for clients: first this node, then others that can be reached from outside.
fn client_addresses(snapshot: &Snapshot) -> Vec<String> {
    let is_other = |member: &&Member| {
        // A node on another machine has a loopback address if only that machine can use it.
        let is_elsewhere = member.info.http_addr.ip().is_loopback() && !member.info.cluster_addr.ip().is_loopback();
        member.is_live() && member.info.node != snapshot.node && !is_elsewhere
    };
    let mut others: Vec<&Member> = snapshot.view.values().filter(is_other).collect();
    // Only the clients in its own network reach a node behind NAT, and two such nodes can have the same address.
    others.sort_by_key(|member| snapshot.paths.get(&member.info.node).is_some_and(|report| report.is_indirect));
    let all = std::iter::once(snapshot.node_info.http_addr).chain(others.iter().map(|member| member.info.http_addr));
    let mut seen = BTreeSet::new();
    all.filter(|address| seen.insert(*address)).take(MAX_ADDRESSES).map(|address| address.to_string()).collect()
}

/// Returns the time by the median clock of the members, so that one wrong clock changes the end of no token. `now` is the
/// time of this node.
pub(crate) fn time_of_cluster(now: Timestamp, snapshot: &Snapshot) -> Timestamp {
    let lead = clock_lead(snapshot.clock_skews_ms.iter().map(|(_, ahead)| *ahead));
    Timestamp(now.0.saturating_add_signed(-lead))
}
