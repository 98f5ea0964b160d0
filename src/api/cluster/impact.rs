//! Answers what would happen if a node went down now.
//!
//! The answer covers the jobs that run on the node, and the job records and long logs that it stores. It says whether other
//! nodes could replace the node.

use std::collections::BTreeSet;

use axum::extract::State;
use tokio::time::timeout;

use super::nodes::{find_node, state_word};
use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::{NoQuery, NodePath};
use crate::http::json::Json;
use flockwork_model::id::NodeId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::member::{MemberState, majority_in_reach};
use flockwork_model::request::{JobFilter, NodeImpact};
use flockwork_model::time::Timestamp;
use flockwork_protocol::snapshot::Snapshot;
use flockwork_views::{ImpactView, JobsAtStake, MembersLeft, PartitionsAtStake, RecordsAtStake, UnsavedWork};

fn unsaved_work(job: &Job, now: Timestamp) -> Option<UnsavedWork> {
    let started = job.current_attempt()?.1.started_at?;
    let since = job.checkpoint().map_or(started, |saved| saved.saved_at.max(started));
    let (title, submitted_by) = (job.spec().title(), job.spec().submitted_by.clone());
    Some(UnsavedWork { job: job.shown_id(), title, submitted_by, seconds: now.since(since).as_secs() })
}

fn impact_view(
    snapshot: &Snapshot,
    node: NodeId,
    name: String,
    state: &'static str,
    dependents: NodeImpact,
) -> ImpactView {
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
    ImpactView {
        node,
        name,
        state: state.to_owned(),
        safe: only_here == 0 && stuck == 0 && unknown == 0,
        warning: None,
        jobs: JobsAtStake {
            running,
            stuck,
            stuck_jobs,
            unsaved: Vec::new(),
            unstored: Vec::new(),
            long_logs: Vec::new(),
        },
        partitions: PartitionsAtStake { total, owned: owned as u32, kept: kept as u32, unknown },
        records: RecordsAtStake { kept: held, below_majority: thin, only_here },
        members: MembersLeft { alive, majority: majority_in_reach(&left) },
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
    let mut view = impact_view(&snapshot, node, name, state, dependents);
    if view.jobs.running > 0 {
        let filter = JobFilter { node: Some(node), state: Some(JobState::Running), ..JobFilter::default() };
        let running = app.list(filter, None, 1_000).await?.records;
        view.jobs.unsaved.extend(running.iter().filter_map(|job| unsaved_work(job, snapshot.now.wall)));
        view.jobs.unsaved.sort_by_key(|work| std::cmp::Reverse(work.seconds));
    }
    let long_logs = async {
        // A handle without a node has no executor, and so no logs.
        let Ok(calls) = app.handle().calls() else { return Some(BTreeSet::new()) };
        timeout(app.config().answer_timeout / 2, calls.jobs_with_long_logs(member)).await.ok()?.ok()
    };
    let (activity, long_logs) = tokio::join!(crate::status::top::ask(&app, member, None), long_logs);
    view.jobs.unstored = activity.unwrap_or_default().unstored;
    // A node that does not answer in time may have such logs.
    view.safe &= long_logs.as_ref().is_some_and(BTreeSet::is_empty);
    view.jobs.long_logs.extend(long_logs.unwrap_or_default());
    // The owners count only the records that they have.
    view.warning = snapshot.assessment.unreached.loss_without(node);
    view.safe &= view.jobs.unstored.is_empty() && view.warning.is_none();
    Ok(Json(view))
}
