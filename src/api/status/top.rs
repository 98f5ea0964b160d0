//! Lists the running attempts with what they use now, by asking their executors.

use std::time::Duration;

use axum::extract::State;
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::app::App;
use crate::cluster::nodes::find_node;
use crate::http::errors::ApiError;
use crate::http::input::Query;
use crate::http::json::Json;
use crate::jobs::reason::Names;
use crate::jobs::views::node_ref;
use flockwork_model::activity::{AttemptActivity, GpuSample, NodeActivity, Sample};
use flockwork_model::id::ObjectId;
use flockwork_model::member::{Member, MemberState};
use flockwork_views::{GpuUseView, NodeRef, RunningView, SampleView, TopView, UnansweredNodeView};

/// How long a node may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The most attempts in an answer.
const MAX_ATTEMPTS: usize = 5_000;

fn running_view(activity: AttemptActivity, node: NodeRef) -> RunningView {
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
    RunningView {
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
        let node = node_ref(member.info.node, Names(&snapshot.view));
        match answer {
            Ok(NodeActivity { attempts, omitted, .. }) => {
                view.attempts.extend(attempts.into_iter().map(|attempt| running_view(attempt, node.clone())));
                view.omitted = view.omitted.saturating_add(omitted);
            }
            Err(reason) => view.missing.push(UnansweredNodeView { node, reason }),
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
        MemberState::Alive | MemberState::Suspect => {
            let answer = timeout(ANSWER_TIMEOUT, app.handle().activity(member.info.node, job)).await;
            answer.map_err(|_| "it has not answered in time".to_owned())?.map_err(|error| error.message)
        }
    }
}
