//! Lists the running attempts with what they use now, by asking their executors.

use std::time::Duration;

use axum::extract::State;
use futures_util::future::join_all;
use serde::Serialize;
use tokio::time::timeout;

use crate::app::App;
use crate::cluster::nodes::find_node;
use crate::http::errors::ApiError;
use crate::http::input::Query;
use crate::http::json::Json;
use crate::jobs::reason::Names;
use crate::jobs::views::NodeRef;
use flockwork_model::activity::{AttemptActivity, GpuSample, NodeActivity, Sample};
use flockwork_model::features::ACTIVITY_LEVEL;
use flockwork_model::id::ObjectId;
use flockwork_model::member::{Member, MemberState};

/// How long a node may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The most attempts in an answer.
const MAX_ATTEMPTS: usize = 5_000;

/// The running attempts.
#[derive(Debug, Default, Serialize, utoipa::ToSchema)]
pub(crate) struct TopView {
    /// The attempts that use most processors come first.
    attempts: Vec<RunningView>,
    /// Number of further attempts that are left out.
    omitted: usize,
    /// The nodes whose attempts are unknown.
    missing: Vec<SilentNodeView>,
}

/// A node whose attempts are unknown.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct SilentNodeView {
    /// The node.
    node: NodeRef,
    /// Why its attempts are unknown.
    #[schema(example = "it has not answered in time")]
    reason: String,
}

/// A running attempt, and what it uses.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct RunningView {
    /// ID of the job.
    #[schema(value_type = String)]
    id: ObjectId,
    /// ID of the array or schedule to which the job belongs.
    #[schema(value_type = Option<String>)]
    array: Option<ObjectId>,
    /// Number of the task in its array, or of the run in its schedule.
    number: Option<u32>,
    /// Number of the attempt.
    attempt: u32,
    /// Beginning of the job's name or command.
    title: String,
    /// Name of the token with which the job was submitted.
    submitted_by: Option<String>,
    /// The node that runs the attempt.
    node: NodeRef,
    /// Time since the start of the attempt.
    running_seconds: f64,
    /// Mean number of busy processors in the last seconds. Null for a handler, and in the first second.
    cpus: Option<f64>,
    /// Memory in use. Null if `cpus` is.
    memory_bytes: Option<u64>,
    /// The GPUs of the attempt.
    gpus: Vec<GpuUseView>,
    /// The use since the start, oldest first. Empty unless the parameter `job` names this job.
    history: Vec<SampleView>,
}

/// The use of an attempt since the previous sample.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct SampleView {
    /// End of the period, counted from the start of the attempt.
    seconds: f64,
    /// Mean number of busy processors.
    cpus: f64,
    /// Most memory that was seen in the period.
    memory_bytes: u64,
}

/// The use of a whole GPU, including that of other jobs which share it.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct GpuUseView {
    /// The GPU, as `CUDA_VISIBLE_DEVICES` names it.
    index: String,
    /// Part of the time in which the GPU works, from 0 to 1. Null if `nvidia-smi` does not tell.
    busy: Option<f64>,
    /// Memory in use. Null if `nvidia-smi` does not tell.
    memory_bytes: Option<u64>,
}

impl RunningView {
    fn new(activity: AttemptActivity, node: NodeRef) -> Self {
        let whole = |thousandths: u64| thousandths as f64 / 1_000.0;
        let sample = |Sample { at_ms, cpu_millis, memory_bytes }| SampleView {
            seconds: whole(at_ms),
            cpus: whole(cpu_millis),
            memory_bytes,
        };
        let gpu = |GpuSample { index, busy_percent, memory_bytes }| GpuUseView {
            index,
            busy: busy_percent.map(|percent| f64::from(percent) / 100.0),
            memory_bytes,
        };
        Self {
            id: activity.job,
            array: activity.task_of.map(|task| task.array),
            number: activity.task_of.map(|task| task.number),
            attempt: activity.number,
            title: activity.title,
            submitted_by: activity.submitted_by,
            node,
            running_seconds: whole(activity.running_ms),
            cpus: activity.latest.map(|sample| whole(sample.cpu_millis)),
            memory_bytes: activity.latest.map(|sample| sample.memory_bytes),
            gpus: activity.gpus.into_iter().map(gpu).collect(),
            history: activity.history.into_iter().map(sample).collect(),
        }
    }
}

/// Show what the running jobs use
///
/// The answering node asks the nodes that run the jobs. The figures can be five seconds old.
#[utoipa::path(get, path = "/v1/top", tag = "jobs", operation_id = "get_top", security(("token" = ["read"])),
    params(
        ("node" = Option<String>, Query, description = "Ask only the node with this id or name"),
        ("job" = Option<String>, Query, description = "Only the job with this whole id, or its tasks"),
    ),
    responses((status = 200, body = TopView)))]
pub(crate) async fn list(State(app): State<App>, mut query: Query) -> Result<Json<TopView>, ApiError> {
    let node = query.take("node", |text| Ok(text.to_owned()))?;
    let job = query.take("job", |text| {
        text.parse::<ObjectId>().map_err(|_| format!("`{text}` is invalid: use the 32 digits of a job's id"))
    })?;
    query.finish()?;
    let snapshot = app.handle().snapshot();
    let is_expected = |member: &&Member| {
        member.is_live() || member.state == MemberState::Down && !snapshot.placement.is_part_time(member.info.node)
    };
    let members: Vec<&Member> = match &node {
        Some(name) => vec![find_node(&snapshot, name)?],
        None => snapshot.view.values().filter(is_expected).collect(),
    };
    let answers = join_all(members.iter().map(|member| ask(&app, member, job))).await;
    let mut view = TopView::default();
    for (member, answer) in members.into_iter().zip(answers) {
        let node = NodeRef::new(member.info.node, Names(&snapshot.view));
        match answer {
            Ok(NodeActivity { attempts, omitted, .. }) => {
                view.attempts.extend(attempts.into_iter().map(|attempt| RunningView::new(attempt, node.clone())));
                view.omitted = view.omitted.saturating_add(omitted);
            }
            Err(reason) => view.missing.push(SilentNodeView { node, reason }),
        }
    }
    view.attempts.sort_by(|one, other| other.cpus.unwrap_or(0.0).total_cmp(&one.cpus.unwrap_or(0.0)));
    view.omitted = view.omitted.saturating_add(view.attempts.len().saturating_sub(MAX_ATTEMPTS));
    view.attempts.truncate(MAX_ATTEMPTS);
    Ok(Json(view))
}

/// Returns the attempts of a member, or the reason why they are unknown.
pub(crate) async fn ask(app: &App, member: &Member, job: Option<ObjectId>) -> Result<NodeActivity, String> {
    match member.state {
        MemberState::Left => Ok(NodeActivity::default()),
        MemberState::Down => Err("it is down".to_owned()),
        MemberState::Alive | MemberState::Suspect if member.info.feature_level < ACTIVITY_LEVEL => {
            Err(format!("it runs version {}, which does not tell what jobs use", member.info.version))
        }
        MemberState::Alive | MemberState::Suspect => {
            let answer = timeout(ANSWER_TIMEOUT, app.handle().activity(member.info.node, job)).await;
            answer.map_err(|_| "it has not answered in time".to_owned())?.map_err(|error| error.message)
        }
    }
}
