//! Answers what would happen if a node went down now.
//!
//! The answer covers the jobs that run on the node, and the job records that it stores. For both it says whether other
//! nodes could replace the node.

use axum::extract::State;
use serde::Serialize;

use super::nodes::{find_node, state_word};
use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::{NoQuery, NodePath};
use crate::http::json::Json;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::member::{MemberState, majority_in_reach};
use flockwork_model::request::{JobFilter, NodeImpact};
use flockwork_model::time::Timestamp;
use flockwork_protocol::snapshot::Snapshot;

/// The consequences if a node went down now.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct ImpactView {
    /// ID of the node.
    #[schema(value_type = String, example = "a3f19c02")]
    node: NodeId,
    /// Name of the node.
    name: String,
    /// State of the node, as in the list of nodes.
    #[schema(value_type = String, example = "alive")]
    state: &'static str,
    /// True if no job would be lost, and every running job could run on another node. Also false if some nodes did not
    /// answer.
    safe: bool,
    /// The jobs that run on the node.
    jobs: JobsAtStake,
    /// The partitions that the node serves.
    partitions: PartitionsAtStake,
    /// The job records that the node stores.
    records: RecordsAtStake,
    /// The nodes that would remain.
    members: MembersLeft,
}

/// The jobs that run on a node. If it goes down, they start again on other nodes.
#[derive(Debug, Serialize, utoipa::ToSchema)]
struct JobsAtStake {
    /// Number of jobs that run on the node or are about to start there.
    running: u64,
    /// Number of jobs that no other live node could run, even if it were idle.
    stuck: u64,
    /// IDs of some of the jobs that no other live node could run.
    #[schema(value_type = Vec<String>)]
    stuck_jobs: Vec<ObjectId>,
    /// The work that would be repeated, the longest first. At most 1,000 jobs are listed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unsaved: Vec<UnsavedWork>,
    /// IDs of jobs whose files could not be stored, and are only on the node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    unstored: Vec<ObjectId>,
}

/// The work of a running job since its start, or since its last checkpoint.
#[derive(Debug, Serialize, utoipa::ToSchema)]
struct UnsavedWork {
    /// ID of the job. A task has the form `ARRAY.NUMBER`.
    job: String,
    /// Name of the job, or its command.
    title: String,
    /// Name of the token with which the job was submitted.
    submitted_by: Option<String>,
    /// The time that would be lost.
    seconds: u64,
}

impl UnsavedWork {
    fn of(job: &Job, now: Timestamp) -> Option<Self> {
        let started = job.current_attempt()?.1.started_at?;
        let since = job.checkpoint().map_or(started, |saved| saved.saved_at.max(started));
        let (title, submitted_by) = (job.spec().title(), job.spec().submitted_by.clone());
        Some(Self { job: job.shown_id(), title, submitted_by, seconds: now.since(since).as_secs() })
    }
}

/// The partitions that a node serves. A partition is a fixed part of all job ids.
#[derive(Debug, Serialize, utoipa::ToSchema)]
struct PartitionsAtStake {
    /// Number of partitions in the cluster.
    total: u32,
    /// Number of partitions for which the node decides where jobs run. Other nodes would take over.
    owned: u32,
    /// Number of partitions that the node stores, the owned ones included.
    kept: u32,
    /// Number of partitions about which no node answered. The other numbers do not include their jobs.
    unknown: u32,
}

/// The job records that a node should store.
#[derive(Debug, Serialize, utoipa::ToSchema)]
struct RecordsAtStake {
    /// Number of records.
    kept: u64,
    /// Number of records that would have fewer copies than a majority of the replicas.
    below_majority: u64,
    /// Number of records that would have no copy left.
    only_here: u64,
}

/// The nodes that would remain.
#[derive(Debug, Serialize, utoipa::ToSchema)]
struct MembersLeft {
    /// Number of other nodes that are alive.
    alive: u32,
    /// True if they are a majority of all members. Without a majority, jobs with `on_partition: pause` do not run.
    majority: bool,
}

impl ImpactView {
    fn new(snapshot: &Snapshot, node: NodeId, name: String, state: &'static str, dependents: NodeImpact) -> Self {
        let NodeImpact { partitions, running, stuck, stuck_jobs, held, thin, only_here } = dependents;
        let placement = &snapshot.placement;
        let owned =
            placement.all().filter(|partition| placement.active_replicas(*partition).first() == Some(&node)).count();
        let kept = placement.all().filter(|partition| placement.active_replicas(*partition).contains(&node)).count();
        let (total, answered) = (placement.partitions(), partitions.iter().count() as u32);
        let unknown = total.saturating_sub(answered);
        let mut left = snapshot.view.clone();
        if let Some(member) = left.get_mut(&node).filter(|member| member.is_live()) {
            member.state = MemberState::Down;
        }
        let alive = left.values().filter(|member| member.state == MemberState::Alive).count() as u32;
        Self {
            node,
            name,
            state,
            safe: only_here == 0 && stuck == 0 && unknown == 0,
            jobs: JobsAtStake { running, stuck, stuck_jobs, unsaved: Vec::new(), unstored: Vec::new() },
            partitions: PartitionsAtStake { total, owned: owned as u32, kept: kept as u32, unknown },
            records: RecordsAtStake { kept: held, below_majority: thin, only_here },
            members: MembersLeft { alive, majority: majority_in_reach(&left) },
        }
    }
}

/// Show what depends on a node
///
/// The answer says what would happen if the node went down now: which jobs could not run elsewhere, and how many job
/// records would have too few copies. After a drain nothing depends on the node.
#[utoipa::path(get, path = "/v1/nodes/{id}/impact", tag = "nodes", operation_id = "get_node_impact", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID or name of the node")),
    responses((status = 200, body = ImpactView)))]
pub(crate) async fn impact(
    State(app): State<App>,
    NodePath(text): NodePath,
    _: NoQuery,
) -> Result<Json<ImpactView>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let member = find_node(&snapshot, &text)?;
    let dependents = app.answer(app.handle().dependents(member.info.node)).await?;
    let (node, name, state) = (member.info.node, member.info.name.clone(), state_word(member));
    let mut view = ImpactView::new(&snapshot, node, name, state, dependents);
    if view.jobs.running > 0 {
        let filter = JobFilter { node: Some(node), state: Some(JobState::Running), ..JobFilter::default() };
        let running = app.list(filter, None, 1_000).await?.records;
        view.jobs.unsaved.extend(running.iter().filter_map(|job| UnsavedWork::of(job, snapshot.now.wall)));
        view.jobs.unsaved.sort_by_key(|work| std::cmp::Reverse(work.seconds));
    }
    view.jobs.unstored = crate::status::top::ask(&app, member, None).await.unwrap_or_default().unstored;
    view.safe &= view.jobs.unstored.is_empty();
    Ok(Json(view))
}
