//! Handles requests that list, drain and forget the members of the cluster.

use axum::extract::State;
use axum::http::Method;

use crate::app::App;
use crate::cluster::disks::disk_view;
use crate::http::errors::ApiError;
use crate::http::input::{NoQuery, NodePath, Query};
use crate::http::json::Json;
use flockwork_model::id::NodeId;
use flockwork_model::member::{DrainOrder, Load, Member, MemberState, NodeInfo, Status};
use flockwork_model::reach::Path;
use flockwork_model::time::Timestamp;
use flockwork_protocol::snapshot::Snapshot;
use flockwork_views::{
    AddressesView, DrainView, ErrorBody, ForgottenNodeView, GpuView, LoadView, NodeView, NodesView, PathView,
    SlotsView, Word,
};

fn path_view(node: NodeId, snapshot: &Snapshot) -> PathView {
    let report = snapshot.paths.get(&node);
    let name = |hub: &NodeId| snapshot.view.get(hub).map_or_else(|| hub.to_string(), |hub| hub.info.name.clone());
    let has_left = snapshot.view.get(&node).is_some_and(|member| member.state == MemberState::Left);
    let (kind, through, reason) = match report.map(|report| &report.path) {
        _ if node == snapshot.node => ("self", None, None),
        Some(Path::Direct) => ("direct", None, None),
        Some(Path::TcpOnly) => ("tcp", None, None),
        Some(Path::Through(hub)) => ("relayed", Some(name(hub)), None),
        Some(Path::Unused) | None => ("unused", None, None),
        Some(Path::Failed(_)) if has_left => ("unused", None, None),
        Some(Path::Failed(reason)) => ("failed", None, Some(reason.clone())),
    };
    PathView { kind: kind.to_owned(), through, reason, is_indirect: report.is_some_and(|report| report.is_indirect) }
}

fn node_view(member: &Member, snapshot: &Snapshot) -> NodeView {
    let NodeInfo {
        node,
        name,
        generation,
        incarnation,
        cluster_addr,
        http_addr,
        status,
        capacity,
        gpus,
        weight,
        load,
        labels,
        drivers,
        version,
        ..
    } = member.info.clone();
    let free = member.info.free();
    let gpus = gpus.into_iter().enumerate().map(|(position, gpu)| GpuView {
        index: gpu.index,
        withheld: member
            .info
            .load
            .sharing
            .as_ref()
            .and_then(|sharing| sharing.withheld_gpus.reason(position))
            .map(str::to_owned),
        model: gpu.model,
        memory: gpu.memory.map(|memory| memory.to_string()),
        free: f64::from(free.gpus.share(position).millis) / 1_000.0,
    });
    let Load { used, backlog, cpu_permille, memory_available_bytes, .. } = load;
    NodeView {
        id: node,
        name,
        disk: disk_view(member),
        is_self: node == snapshot.node,
        addresses: AddressesView { cluster: cluster_addr.to_string(), http: http_addr.to_string() },
        path: path_view(node, snapshot),
        state: state_word(member).to_owned(),
        status: status.into(),
        since: since(member, snapshot),
        generation: generation.0,
        incarnation: incarnation.0,
        slots: SlotsView { total: capacity.slots, used: used.slots, free: capacity.slots.saturating_sub(used.slots) },
        gpus: gpus.collect(),
        capacity: capacity.into(),
        load: LoadView { used: used.into(), cpu: f64::from(cpu_permille) / 1_000.0, memory_available_bytes },
        backlog,
        labels,
        drivers: drivers.into_iter().map(Word::Known).collect(),
        weight,
        part_time: snapshot.placement.is_part_time(node),
        version,
        feature_level: member.info.feature_level,
    }
}

/// Returns the state of a member for the API: `draining` if the member is alive and drains.
pub(crate) fn state_word(member: &Member) -> &'static str {
    match (member.state, member.info.status) {
        (MemberState::Alive, Status::Draining) => "draining",
        (
            MemberState::Alive,
            Status::Joining | Status::Restarting | Status::Serving | Status::ReadOnly | Status::Left,
        ) => "alive",
        (MemberState::Suspect, _) => "suspect",
        (MemberState::Down, _) => "down",
        (MemberState::Left, _) => "left",
    }
}

/// Returns the wall clock time since when the member has its state.
pub(crate) fn since(member: &Member, snapshot: &Snapshot) -> Timestamp {
    let for_ms = u64::try_from(snapshot.now.moment.since(member.since).as_millis()).unwrap_or(u64::MAX);
    Timestamp(snapshot.now.wall.unix_ms().saturating_sub(for_ms))
}

/// Returns the member with this id or name. A live member has priority over members of the same name that are down.
pub(crate) fn find_node<'a>(snapshot: &'a Snapshot, text: &str) -> Result<&'a Member, ApiError> {
    find_preferred(snapshot, text, Member::is_live)
}

/// Returns the member with this id or name. Members for which `is_preferred` is true have priority over others of the
/// same name.
fn find_preferred<'a>(
    snapshot: &'a Snapshot,
    text: &str,
    is_preferred: impl Fn(&Member) -> bool,
) -> Result<&'a Member, ApiError> {
    if let Some(member) = text.parse::<NodeId>().ok().and_then(|node| snapshot.view.get(&node)) {
        return Ok(member);
    }
    let has_name =
        |member: &&Member| member.info.name == text || member.info.node.is_long_name(&member.info.name, text);
    let named = snapshot.view.values().filter(has_name);
    let (preferred, others): (Vec<&Member>, Vec<&Member>) = named.partition(|member| is_preferred(member));
    match if preferred.is_empty() { others } else { preferred }.as_slice() {
        [only] => Ok(only),
        [] => Err(ApiError::not_found(format!("no node has the id or name `{text}`"))
            .with_hint("GET /v1/nodes lists all nodes")),
        several => {
            let ids: Vec<String> = several.iter().map(|member| member.info.node.to_string()).collect();
            Err(ApiError::conflict(format!("several nodes have the name `{text}`: {}", ids.join(", ")))
                .with_hint("use the id of the node"))
        }
    }
}

/// List the nodes
///
/// The answer has all members that the answering node knows, as that node sees them.
#[utoipa::path(get, path = "/v1/nodes", tag = "nodes", operation_id = "list_nodes", security(("token" = ["read"])), responses((status = 200, body = NodesView)))]
pub(crate) async fn list(State(app): State<App>, _: NoQuery) -> Result<Json<NodesView>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let nodes = snapshot.view.values().map(|member| node_view(member, &snapshot)).collect();
    let insecure = "the answering node runs with --insecure: everyone who can reach it can run commands on it, and its \
                    connections are not encrypted";
    let insecure = app.config().insecure.then(|| insecure.to_owned());
    Ok(Json(NodesView {
        nodes,
        retention_seconds: app.handle().retention().map(|retention| retention.as_secs()),
        warnings: insecure
            .into_iter()
            .chain(snapshot.complaints.iter().cloned())
            .chain(snapshot.view.values().filter_map(super::disks::warning))
            .collect(),
    }))
}

/// Drain a node
///
/// The node finishes its jobs, hands off its job records to other nodes, and takes no new work. Any node passes the
/// request on.
#[utoipa::path(post, path = "/v1/nodes/{id}/drain", tag = "nodes", operation_id = "drain_node",
    security(("token" = ["admin"])),
    params(("id" = String, Path, description = "ID or name of the node"),
        ("now" = Option<bool>, Query, description = "`true`: the node stops its jobs, and they continue elsewhere without using a retry")),
    responses((status = 200, description = "The node is draining", body = NodeView),
        (status = 409, description = "The node is down, so it cannot get the request from another one. `hint` has its address", body = ErrorBody)))]
pub(crate) async fn drain(
    State(app): State<App>,
    NodePath(text): NodePath,
    mut query: Query,
) -> Result<Json<NodeView>, ApiError> {
    let is_now = query.take_flag("now")?;
    query.finish()?;
    set_draining(&app, &text, if is_now { DrainOrder::BeginNow } else { DrainOrder::Begin }).await
}

/// Stop draining a node
///
/// The node takes new work again.
#[utoipa::path(delete, path = "/v1/nodes/{id}/drain", tag = "nodes", operation_id = "undrain_node", security(("token" = ["admin"])),
    params(("id" = String, Path, description = "ID or name of the node")),
    responses((status = 200, description = "The node takes new work", body = NodeView),
        (status = 409, description = "The node is down, so it cannot get the request from another one. `hint` has its address", body = ErrorBody)))]
pub(crate) async fn undrain(
    State(app): State<App>,
    NodePath(text): NodePath,
    _: NoQuery,
) -> Result<Json<NodeView>, ApiError> {
    set_draining(&app, &text, DrainOrder::End).await
}

/// Show the progress of draining
#[utoipa::path(get, path = "/v1/nodes/{id}/drain", tag = "nodes", operation_id = "get_drain_progress", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID or name of the node")),
    responses((status = 200, body = DrainView),
        (status = 409, description = "The node is down, so it cannot get the request from another one. `hint` has its address", body = ErrorBody)))]
pub(crate) async fn drain_progress(
    State(app): State<App>,
    NodePath(text): NodePath,
    _: NoQuery,
) -> Result<Json<DrainView>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let progress = match indirect_member(&snapshot, &text)? {
        Some(member) => app.answer(app.handle().drain_other(member.info.node, None)).await?,
        None => own_node(&app, &snapshot, &text, &Method::GET).map(|_| snapshot.drain_progress())?,
    };
    Ok(Json(DrainView {
        draining: progress.status == Status::Draining,
        done: progress.is_done(),
        running: progress.running,
        to_hand_over: progress.to_hand_off,
        partitions: progress.partitions,
    }))
}

/// Forget a node
///
/// Removes a node that is down or has left, and that will not return. Without this request, the other nodes wait for it
/// until the time `forget_after` is over. Jobs that only this node stored are lost, unless the node returns after all.
/// A node that is alive cannot be forgotten: drain it and shut it down first.
#[utoipa::path(delete, path = "/v1/nodes/{id}", tag = "nodes", operation_id = "forget_node", security(("token" = ["admin"])),
    params(("id" = String, Path, description = "ID or name of the node")),
    responses((status = 200, description = "The node is forgotten", body = ForgottenNodeView),
        (status = 409, description = "The node is alive, or several nodes match `id`", body = ErrorBody)))]
pub(crate) async fn forget(
    State(app): State<App>,
    NodePath(text): NodePath,
    _: NoQuery,
) -> Result<Json<ForgottenNodeView>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    // Only a node that is down or has left can be forgotten. If a live node has the same name, the request means the
    // other one.
    let member = find_preferred(&snapshot, &text, |member| !member.is_live())?;
    let warning = snapshot.assessment.unreached.loss_without(member.info.node);
    app.answer(app.handle().forget(member.info.node)).await?;
    Ok(Json(ForgottenNodeView { node: member.info.node, name: member.info.name.clone(), warning }))
}

/// Returns the id of this node if `text` is its id or name. Otherwise the error has the address of the right node.
fn own_node(app: &App, snapshot: &Snapshot, text: &str, method: &Method) -> Result<NodeId, ApiError> {
    let member = find_node(snapshot, text)?;
    let node = member.info.node;
    if node == snapshot.node {
        return Ok(node);
    }
    let (address, name) = (member.info.http_addr, &member.info.name);
    let is_elsewhere = address.ip().is_loopback() && !member.info.cluster_addr.ip().is_loopback();
    let hint = if is_elsewhere {
        format!("run the command on the machine of {name}")
    } else {
        let scheme = if address.ip().is_loopback() || app.config().insecure { "http" } else { "https" };
        format!("{method} {scheme}://{address}/v1/nodes/{node}/drain")
    };
    Err(ApiError::conflict(format!("this is not the node {name}: send the request to {name} itself")).with_hint(hint))
}

/// Returns the member that `text` names, if it is another node to which this one can pass a request on.
fn indirect_member<'a>(snapshot: &'a Snapshot, text: &str) -> Result<Option<&'a Member>, ApiError> {
    let member = find_node(snapshot, text)?;
    let is_indirect = snapshot.paths.get(&member.info.node).is_some_and(|report| report.is_indirect);
    Ok(((is_indirect || member.is_live()) && member.info.node != snapshot.node).then_some(member))
}

async fn set_draining(app: &App, text: &str, order: DrainOrder) -> Result<Json<NodeView>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    if let Some(mut member) = indirect_member(&snapshot, text)?.cloned() {
        member.info.status = app.answer(app.handle().drain_other(member.info.node, Some(order))).await?.status;
        return Ok(Json(node_view(&member, &snapshot)));
    }
    let on = order != DrainOrder::End;
    let node = own_node(app, &snapshot, text, if on { &Method::POST } else { &Method::DELETE })?;
    app.answer(app.handle().drain(on)).await?;
    if order == DrainOrder::BeginNow {
        app.answer(app.handle().drain_now()).await?;
    }
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let member =
        snapshot.view.get(&node).ok_or_else(|| ApiError::internal("the node is missing in its own list of members"))?;
    Ok(Json(node_view(member, &snapshot)))
}
