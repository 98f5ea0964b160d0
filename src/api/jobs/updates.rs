//! Handles requests that change, pause and resume jobs, arrays, flows and schedules.

use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use futures_util::stream::{self, StreamExt};
use serde::{Deserialize, Deserializer};

use super::read::view;
use super::submit::MAX_CONCURRENT_JOBS;
use crate::app::App;
use crate::auth::requester::{Requester, checked_for_change};
use crate::http::errors::ApiError;
use crate::http::input::{JobPath, NoQuery, read_json};
use crate::http::json::Json;
use flockwork_model::id::{JobIdPrefix, ObjectId};
use flockwork_model::job::{Job, JobState, Update};
use flockwork_model::kind::Kind;
use flockwork_model::request::JobSnapshot;
use flockwork_model::roster::Role;
use flockwork_model::time::duration;
use flockwork_views::{ErrorBody, JobView};

/// New values for a job. A field that is left out stays as it is, and null removes a limit.
#[derive(Debug, Default, PartialEq, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct UpdateBody {
    /// The new priority. If an administrator sets a value above 0, the job passes the jobs of other people.
    #[schema(example = 10)]
    priority: Option<i32>,
    /// How long one attempt may run. It also applies to an attempt that runs, and counts from its start.
    #[serde(deserialize_with = "time_limit")]
    #[schema(value_type = Option<String>, example = "2h")]
    timeout: Option<Option<Duration>>,
    /// How long the job may take in all, counted from its submit.
    #[serde(deserialize_with = "time_limit")]
    #[schema(value_type = Option<String>)]
    total_timeout: Option<Option<Duration>>,
    /// How many tasks of an array may run at once. Tasks that run continue.
    #[serde(deserialize_with = "number_limit")]
    #[schema(value_type = Option<u32>)]
    parallel: Option<Option<u32>>,
    /// Keeps the job with its tasks, steps and files for at least this long from now. It may have ended. This field must
    /// be the only one.
    #[serde(with = "duration::option")]
    #[schema(value_type = Option<String>, example = "30days")]
    ttl: Option<Duration>,
}

fn time_limit<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<Duration>>, D::Error> {
    duration::option::deserialize(deserializer).map(Some)
}

fn number_limit<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<u32>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

/// Returns a limit in the form of [`Update`], where zero removes it.
fn limit<T: Default + PartialEq>(field: &str, given: Option<Option<T>>) -> Result<Option<T>, ApiError> {
    if given == Some(Some(T::default())) {
        return Err(ApiError::invalid(field, "must be more than zero").with_hint("null removes the limit"));
    }
    Ok(given.map(Option::unwrap_or_default))
}

/// Change a job
///
/// The job keeps its id and its attempts. The change of an array applies to its tasks that have not ended, and that of a
/// flow to its steps.
#[utoipa::path(post, path = "/v1/jobs/{id}/update", tag = "jobs", operation_id = "update_job",
    security(("token" = ["submit"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits")),
    request_body = UpdateBody,
    responses((status = 200, body = JobView),
        (status = 409, description = "The job has ended, or the change does not apply to it", body = ErrorBody),
        (status = 422, description = "A value is invalid", body = ErrorBody)))]
pub(crate) async fn update(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
    body: Bytes,
) -> Result<Json<JobView>, ApiError> {
    let body: UpdateBody = read_json(&body, r#"{"priority": 10, "timeout": "2h"}"#)?;
    if body == UpdateBody::default() {
        return Err(ApiError::invalid("body", "must have one of priority, timeout, total_timeout, parallel and ttl"));
    }
    if let Some(ttl) = body.ttl {
        // Otherwise one part could be refused after the other was carried out.
        if body != (UpdateBody { ttl: body.ttl, ..UpdateBody::default() }) {
            return Err(ApiError::invalid("ttl", "must be the only field: send the others in a request of their own"));
        }
        let record = app.job(prefix).await?.record;
        checked_for_change(&record, prefix)?;
        super::keeping::keep(&app, &record, ttl).await?;
        return Ok(Json(view(&app, &app.job(record.id.into()).await?)));
    }
    let update = Update {
        priority: body.priority,
        by_admin: Requester::current().role() == Some(Role::Admin),
        timeout: limit("timeout", body.timeout)?,
        total_timeout: limit("total_timeout", body.total_timeout)?,
        parallel: limit("parallel", body.parallel)?,
        hold: None,
    };
    match apply(&app, prefix, update).await {
        // A request is repeated if its answer is lost, and a shorter time limit may have ended the job meanwhile.
        Err(refusal) if refusal.status == StatusCode::CONFLICT => {
            let found = app.job(prefix).await?;
            let record = &found.record;
            checked_for_change(record, prefix)?;
            prefix.task.map_or(Ok(()), |number| record.check_own_number(number, "change"))?;
            let is_over = record.state().is_terminal() || record.stop.is_some();
            if is_over && record.has_update(&update) { Ok(Json(view(&app, &found))) } else { Err(refusal) }
        }
        answer => answer,
    }
}

/// Pause a waiting job, an array, a flow or a schedule
///
/// No further attempt, task, step or run begins until it is resumed. Those that have begun continue.
#[utoipa::path(post, path = "/v1/jobs/{id}/pause", tag = "jobs", operation_id = "pause_schedule",
    security(("token" = ["submit"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits")),
    responses((status = 200, body = JobView),
        (status = 409, description = "The job runs or has ended", body = ErrorBody)))]
pub(crate) async fn pause(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
) -> Result<Json<JobView>, ApiError> {
    apply(&app, prefix, Update { hold: Some(true), ..Update::default() }).await
}

/// Resume a job that was paused, or submitted with `hold`
///
/// The next run of a schedule begins at the next planned time. The times that have passed since the pause are left out.
#[utoipa::path(post, path = "/v1/jobs/{id}/resume", tag = "jobs", operation_id = "resume_schedule",
    security(("token" = ["submit"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits")),
    responses((status = 200, body = JobView),
        (status = 409, description = "The job has ended", body = ErrorBody)))]
pub(crate) async fn resume(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
) -> Result<Json<JobView>, ApiError> {
    apply(&app, prefix, Update { hold: Some(false), ..Update::default() }).await
}

async fn apply(app: &App, prefix: JobIdPrefix, update: Update) -> Result<Json<JobView>, ApiError> {
    let found = app.job(prefix).await?;
    let record = &found.record;
    checked_for_change(record, prefix)?;
    if let Some(is_paused) = update.hold.filter(|_| record.kind() == Kind::Schedule) {
        return Ok(Json(view(app, &app.answer(app.handle().pause(record.id.into(), is_paused)).await?)));
    }
    if record.is_flow() && !record.state().is_terminal() && record.stop.is_none() {
        return apply_to_steps(app, &found, update).await;
    }
    prefix.task.map_or(Ok(()), |number| record.check_own_number(number, "change"))?;
    record.check_update(&update)?;
    if let Some(task) = record.submission.task_of.filter(|_| record.is_uncreated()) {
        return Err(ApiError::conflict(format!(
            "task {task} is created only shortly before it runs, so it cannot change yet"
        ))
        .with_hint(format!("name its array {}", task.array)));
    }
    Ok(Json(view(app, &app.answer(app.handle().update(record.id.into(), update)).await?)))
}

/// Returns the part of the update of a flow that concerns this step, if there is any.
fn part_for_step(step: &Job, update: Update) -> Option<Update> {
    let part = Update { parallel: update.parallel.filter(|_| step.kind() == Kind::Array), ..update };
    let has_effect = part != Update { by_admin: update.by_admin, ..Update::default() };
    let can_change = step.stop.is_none() && !step.state().is_terminal() && step.kind().is_work();
    let is_too_late = update.hold == Some(true) && step.kind() == Kind::Job && step.state() == JobState::Running;
    (has_effect && can_change && !is_too_late).then_some(part)
}

/// Checks all steps of a flow first, and then changes those that the update concerns.
async fn apply_to_steps(app: &App, flow: &JobSnapshot, update: Update) -> Result<Json<JobView>, ApiError> {
    let id = flow.record.id;
    if !flow.record.has_stored_steps() {
        return Err(ApiError::conflict(format!("the steps of flow {id} do not exist yet"))
            .with_hint("try again when the flow runs"));
    }
    let steps: Vec<ObjectId> = flow.record.steps().into_iter().map(|(step, _)| step).collect();
    let (all, mut parts) = (steps.len(), Vec::new());
    let mut reading = stream::iter(steps).map(|step| app.job(step.into())).buffered(MAX_CONCURRENT_JOBS);
    while let Some(answer) = reading.next().await {
        let step = match answer {
            // The step has ended and expired.
            Err(error) if error.status == StatusCode::NOT_FOUND => continue,
            answer => answer?.record,
        };
        if let Some(part) = part_for_step(&step, update) {
            checked_for_change(&step, step.id.into())?;
            step.check_update(&part)?;
            parts.push((step.id, part));
        }
    }
    if parts.is_empty() {
        return Err(ApiError::conflict(format!("flow {id} has no step to which this applies"))
            .with_hint("only waiting steps can be paused, and only arrays have `parallel`"));
    }
    let change = |(step, part): (ObjectId, Update)| app.answer(app.handle().update(step.into(), part));
    let (mut changing, mut changed) = (stream::iter(parts).map(change).buffered(MAX_CONCURRENT_JOBS), 0);
    while let Some(answer) = changing.next().await {
        match answer {
            Ok(_) => changed += 1,
            // The step has started or ended meanwhile.
            Err(error) if error.status == StatusCode::CONFLICT => {}
            Err(error) => return Err(error.with_hint("other steps of the flow may have changed: repeat the request")),
        }
    }
    let verb = update.hold.map_or("changed", |is_held| if is_held { "paused" } else { "resumed" });
    Ok(Json(JobView { reason: format!("{verb} {changed} of its {all} steps"), ..view(app, flow) }))
}
