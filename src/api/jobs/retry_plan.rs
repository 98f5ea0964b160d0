//! Says which jobs a retry would run again, so that the console can ask first. [`Graph`] decides, as for `flockwork retry`.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::State;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::kind::Kind;
use flockwork_model::request::JobFilter;
use flockwork_model::work::{Fact, Graph};
use serde::Serialize;

use super::work::Works;
use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::{JobPath, NoQuery};
use crate::http::json::Json;

/// What remains to do for a job, an array or a flow.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct RetryPlanView {
    /// Its state after the retries so far.
    state: JobState,
    /// The jobs to name in `POST /v1/jobs/retry`. Empty if a run has not ended, or if retries have repaired the job.
    jobs: Vec<RepeatedJobView>,
    /// The field `flow` of that request.
    flow: bool,
}

/// A job that would run again.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct RepeatedJobView {
    /// ID of the job.
    #[schema(value_type = String)]
    id: ObjectId,
    /// Name of the job, or its command.
    title: String,
    /// The paths of its `files_in`. The retry gets the same copies, unless the request replaces them.
    files_in: Vec<String>,
    /// The field `sync` of its spec.
    sync: bool,
}

/// Show what a retry would run
///
/// For a flow, these are the steps that lack a success, and the jobs after them. For another job, it is the newest run that
/// has all tasks without a success. The request changes nothing.
#[utoipa::path(get, path = "/v1/jobs/{id}/retry", tag = "jobs", operation_id = "plan_retry", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits")),
    responses((status = 200, body = RetryPlanView)))]
pub(crate) async fn plan(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
) -> Result<Json<RetryPlanView>, ApiError> {
    let job = app.job(prefix).await?.record;
    let works = Works::new(&app);
    let (state, ids) = if !job.state().is_terminal() {
        (job.state(), Vec::new())
    } else if job.is_flow() {
        let graph = Box::pin(connected_jobs(&app, &works, &job)).await?;
        match graph.to_retry(&[job.id]) {
            Err(_unfinished) => (JobState::Running, Vec::new()),
            Ok(ids) if graph.has_succeeded(job.id) => (JobState::Succeeded, ids),
            Ok(ids) => (job.state(), ids),
        }
    } else {
        match Box::pin(run_to_repeat(&works, &job)).await? {
            Some((run, state @ (JobState::Failed | JobState::Cancelled))) => (state, vec![run]),
            // The user asks for a job that has itself succeeded, and so wants to run it once more.
            Some((_, JobState::Succeeded)) if job.state() == JobState::Succeeded => (job.state(), vec![job.id]),
            Some((_, state)) => (state, Vec::new()),
            None => (job.state(), vec![job.id]),
        }
    };
    works.check_complete()?;
    let mut jobs = Vec::new();
    for id in ids {
        let record = app.job(id.into()).await?.record;
        let spec = record.spec();
        let files_in = spec.files_in.keys().cloned().collect();
        jobs.push(RepeatedJobView { id, title: spec.title(), files_in, sync: spec.sync });
    }
    Ok(Json(RetryPlanView { state, jobs, flow: job.is_flow() }))
}

/// Returns the run that a retry repeats, and the state after the retries so far.
async fn run_to_repeat(works: &Works<'_>, job: &Job) -> Result<Option<(ObjectId, JobState)>, ApiError> {
    if job.kind() == Kind::Array {
        let mut graph = Graph::default();
        works.add_step(&mut graph, job.id).await?;
        return Ok(graph.to_repeat(job.id));
    }
    let counted = works.rows(job).await?.first().map(|row| *row.counted());
    Ok(counted.map(|run| (if run.is_stored { run.job } else { job.id }, run.state)))
}

/// Reads the jobs that `after` and retries connect with a flow. Only those of its submitter count, because any user can
/// submit a job that connects two unrelated ones.
async fn connected_jobs(app: &App, works: &Works<'_>, flow: &Job) -> Result<Graph, ApiError> {
    let is_of_submitter = |job: &Job| job.spec().submitted_by == flow.spec().submitted_by;
    let mut later: BTreeMap<ObjectId, Vec<ObjectId>> = BTreeMap::new();
    let listing = app.for_each_job(JobFilter { dependent: true, ..JobFilter::default() }, |job| {
        if job.is_listed() && is_of_submitter(job) && job.submission.retry_of.is_none() {
            for after in &job.spec().after {
                later.entry(after.job).or_default().push(job.id);
            }
        }
    });
    if !listing.await? {
        return Err(ApiError::unavailable("no node answered for some jobs, which may belong to the flow"));
    }
    let mut graph = Graph::default();
    let mut seen = BTreeSet::new();
    let mut next = vec![flow.id];
    while let Some(id) = next.pop() {
        if !seen.insert(id) {
            continue;
        }
        next.extend(later.remove(&id).unwrap_or_default());
        if graph.contains(id) {
            continue;
        }
        let Some(job) = works.stored(id).await?.filter(|job| is_of_submitter(job)) else { continue };
        if job.is_flow() {
            graph.add_flow(Fact::of(&job, None));
        } else {
            works.add_step(&mut graph, id).await?;
        }
        next.extend(graph.earlier(id));
        next.extend(graph.runs_and_flows(id));
    }
    Ok(graph)
}
