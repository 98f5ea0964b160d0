//! Handles requests that list, drain and forget the members of the cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use axum::extract::State;
use axum::http::Method;
use serde::Serialize;

use crate::app::App;
use crate::http::errors::{ApiError, ErrorBody};
use crate::http::input::{NoQuery, NodePath, Query};
use crate::http::json::Json;
use crate::jobs::views::NodeRef;
use flockwork_model::features::RELAYS_LEVEL;
use flockwork_model::id::{Generation, Incarnation, NodeId};
use flockwork_model::member::{DrainOrder, Load, Member, MemberState, NodeInfo, Status};
use flockwork_model::reach::Path;
use flockwork_model::resources::Resources;
use flockwork_model::spec::Driver;
use flockwork_model::time::Timestamp;
use flockwork_protocol::snapshot::Snapshot;

/// All members of the cluster.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct NodesView {
    /// The members in the order of their ids, the answering node included.
    nodes: Vec<NodeView>,
    /// Problems of the cluster that a person should look at, one sentence each, as the answering node sees them.
    warnings: Vec<String>,
}

/// A member of the cluster, as the answering node sees it.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct NodeView {
    /// ID of the node.
    #[schema(value_type = String, example = "a3f19c02")]
    id: NodeId,
    /// Name of the node.
    name: String,
    /// True for the node that answers.
    is_self: bool,
    /// The addresses of the node.
    addresses: AddressesView,
    /// How the answering node reaches the node.
    path: PathView,
    /// State of the node, as the answering node sees it: `alive`, `suspect` (does not answer at the moment), `down`,
    /// `left` (was shut down), or `draining` (alive, but takes no new work).
    #[schema(value_type = String, example = "alive")]
    state: &'static str,
    /// State of the node, as it reports itself: `joining`, `returning`, `serving`, `draining`, `readonly` (its disk is
    /// full) or `left`.
    #[schema(value_type = String, example = "serving")]
    status: Status,
    /// Time of the last change of `state`.
    #[schema(value_type = String, format = DateTime)]
    since: Timestamp,
    /// A number that grows with each start of the node.
    #[schema(value_type = u64)]
    generation: Generation,
    /// A number that the node raises to refute that it is down.
    #[schema(value_type = u64)]
    incarnation: Incarnation,
    /// The resources that the node offers to jobs.
    capacity: ResourcesView,
    /// The resources in use on the node.
    load: LoadView,
    /// The slots of the node. A node runs as many jobs at once as it has slots.
    slots: SlotsView,
    /// The GPUs that the node offers to jobs.
    gpus: Vec<GpuView>,
    /// Number of waiting jobs that this node owns: it decides when and where they run.
    backlog: u32,
    /// Labels of the node. A job can require them with `require`.
    labels: BTreeMap<String, String>,
    /// The kinds of jobs that the node can run.
    drivers: Vec<Driver>,
    /// How many partitions the node gets, relative to other nodes. Zero for a node that was started with `--part-time`.
    weight: u16,
    /// True if the node only runs jobs: it stores no replicas, and does not count for the majority.
    part_time: bool,
    /// Version of flockwork on the node.
    version: String,
    /// A number that grows with each version that older nodes cannot fully work with. Version 0.2.0 has 1.
    feature_level: u16,
    /// The disk of its data directory. Null for a node of version 0.3.0 or older.
    disk: Option<super::disks::DiskView>,
}

/// The addresses of a node.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct AddressesView {
    /// The address for other nodes.
    #[schema(value_type = String, example = "127.0.0.1:7071")]
    cluster: SocketAddr,
    /// The address for clients.
    #[schema(value_type = String, example = "127.0.0.1:7070")]
    http: SocketAddr,
}

/// The path from the answering node to a node.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct PathView {
    /// `direct`, `tcp` (direct, but without UDP), `relayed`, `unused` (no link is open now), `failed`, or `self`.
    #[schema(value_type = String, example = "direct")]
    kind: &'static str,
    /// Name of the member that relays the link.
    through: Option<String>,
    /// What the answering node observed when its last call failed.
    reason: Option<String>,
    /// True if the node cannot be dialled, or has changed its address since its start.
    is_indirect: bool,
}

impl PathView {
    fn new(node: NodeId, snapshot: &Snapshot) -> Self {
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
        Self { kind, through, reason, is_indirect: report.is_some_and(|report| report.is_indirect) }
    }
}

/// Resources of a node, all of them or those in use.
#[derive(Debug, Clone, Serialize, utoipa::ToSchema)]
pub(crate) struct ResourcesView {
    /// Number of processors.
    cpus: f64,
    /// Amount of memory.
    #[schema(example = "512MiB")]
    memory: String,
    /// Number of slots.
    slots: u32,
    /// Number of GPUs. Jobs can share one.
    gpus: f64,
    /// Named resources, with the number of each.
    resources: BTreeMap<String, u32>,
}

/// A GPU that a node offers to jobs.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct GpuView {
    /// The GPU as `CUDA_VISIBLE_DEVICES` names it: its index in the order of the PCI addresses, or its UUID.
    #[schema(example = "0")]
    index: String,
    /// The model, if the node knows it.
    #[schema(example = "NVIDIA H200")]
    model: Option<String>,
    /// The memory of the GPU, if the node knows it.
    #[schema(example = "143771MiB")]
    memory: Option<String>,
    /// Why the node does not give this GPU out.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, example = "other processes use it")]
    withheld: Option<&'static str>,
    /// The part that no job has reserved, from 0 to 1.
    free: f64,
}

impl From<Resources> for ResourcesView {
    fn from(resources: Resources) -> Self {
        Self {
            cpus: f64::from(resources.cpus.millis) / 1_000.0,
            memory: resources.memory.to_string(),
            slots: resources.slots,
            gpus: f64::from(resources.gpus.total().millis) / 1_000.0,
            resources: resources.named,
        }
    }
}

/// The resources in use on a node.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct LoadView {
    /// The resources that jobs have reserved, because they run or are about to start.
    used: ResourcesView,
    /// Processor use of the whole machine, from 0 to 1.
    cpu: f64,
    /// Available memory of the whole machine, in bytes.
    memory_available_bytes: u64,
}

/// The slots of a node.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct SlotsView {
    /// Number of all slots.
    total: u32,
    /// Number of slots in use.
    used: u32,
    /// Number of free slots.
    free: u32,
}

impl NodeView {
    fn new(member: &Member, snapshot: &Snapshot) -> Self {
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
            withheld: member.info.load.sharing.as_ref().and_then(|sharing| sharing.withheld_gpus.reason(position)),
            model: gpu.model,
            memory: gpu.memory.map(|memory| memory.to_string()),
            free: f64::from(free.gpus.share(position).millis) / 1_000.0,
        });
        let Load { used, backlog, cpu_permille, memory_available_bytes, .. } = load;
        Self {
            id: node,
            name,
            disk: super::disks::DiskView::of(member),
            is_self: node == snapshot.node,
            addresses: AddressesView { cluster: cluster_addr, http: http_addr },
            path: PathView::new(node, snapshot),
            state: state_word(member),
            status,
            since: since(member, snapshot),
            generation,
            incarnation,
            slots: SlotsView {
                total: capacity.slots,
                used: used.slots,
                free: capacity.slots.saturating_sub(used.slots),
            },
            gpus: gpus.collect(),
            capacity: capacity.into(),
            load: LoadView { used: used.into(), cpu: f64::from(cpu_permille) / 1_000.0, memory_available_bytes },
            backlog,
            labels,
            drivers: drivers.into_iter().collect(),
            weight,
            part_time: snapshot.placement.is_part_time(node),
            version,
            feature_level: member.info.feature_level,
        }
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
    let named = snapshot.view.values().filter(|member| member.info.name == text);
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
    let nodes = snapshot.view.values().map(|member| NodeView::new(member, &snapshot)).collect();
    let insecure = "the answering node runs with --insecure: everyone who can reach it can run commands on it, and its \
                    connections are not encrypted";
    let insecure = app.config().insecure.then(|| insecure.to_owned());
    Ok(Json(NodesView {
        nodes,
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
        (status = 409, description = "The node is down or too old to get the request from another one. `hint` has its address", body = ErrorBody)))]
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
        (status = 409, description = "The node is down or too old to get the request from another one. `hint` has its address", body = ErrorBody)))]
pub(crate) async fn undrain(
    State(app): State<App>,
    NodePath(text): NodePath,
    _: NoQuery,
) -> Result<Json<NodeView>, ApiError> {
    set_draining(&app, &text, DrainOrder::End).await
}

/// The progress of draining a node.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct DrainView {
    /// True if the node is draining.
    draining: bool,
    /// True if the node can be shut down: no job runs on it, and other nodes have all of its records.
    done: bool,
    /// Number of jobs that run on the node.
    running: u64,
    /// Number of job records that the node has not handed off yet.
    to_hand_over: u32,
    /// Number of partitions that the node still serves. It keeps a partition as long as no other node can take it.
    partitions: u32,
}

/// Show the progress of draining
#[utoipa::path(get, path = "/v1/nodes/{id}/drain", tag = "nodes", operation_id = "get_drain_progress", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID or name of the node")),
    responses((status = 200, body = DrainView),
        (status = 409, description = "The node is down or too old to get the request from another one. `hint` has its address", body = ErrorBody)))]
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
    responses((status = 200, description = "The node is forgotten", body = NodeRef),
        (status = 409, description = "The node is alive, or several nodes match `id`", body = ErrorBody)))]
pub(crate) async fn forget(
    State(app): State<App>,
    NodePath(text): NodePath,
    _: NoQuery,
) -> Result<Json<NodeRef>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    // Only a node that is down or has left can be forgotten. If a live node has the same name, the request means the
    // other one.
    let member = find_preferred(&snapshot, &text, |member| !member.is_live())?;
    app.answer(app.handle().forget(member.info.node)).await?;
    Ok(Json(NodeRef { node: member.info.node, name: member.info.name.clone() }))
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
    let understands = member.is_live() && member.info.feature_level >= RELAYS_LEVEL;
    Ok(((is_indirect || understands) && member.info.node != snapshot.node).then_some(member))
}

async fn set_draining(app: &App, text: &str, order: DrainOrder) -> Result<Json<NodeView>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    if let Some(mut member) = indirect_member(&snapshot, text)?.cloned() {
        member.info.status = app.answer(app.handle().drain_other(member.info.node, Some(order))).await?.status;
        return Ok(Json(NodeView::new(&member, &snapshot)));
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
    Ok(Json(NodeView::new(member, &snapshot)))
}
