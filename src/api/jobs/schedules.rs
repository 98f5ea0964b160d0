//! Handles requests that run a schedule now, or end it without stopping its runs.

use std::time::Duration;

use axum::extract::State;

use super::read::{reason_in, view};
use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::{JobPath, NoQuery, Query};
use crate::http::json::Json;
use flockwork_io::clock::wall;
use flockwork_model::id::JobIdPrefix;
use flockwork_model::schedule::ScheduleAction;
use flockwork_model::time::Timestamp;
use flockwork_views::{ErrorBody, JobView};

/// The owner of a schedule plans no run in its own future, and its clock can be a little behind.
const CLOCK_MARGIN: Duration = Duration::from_millis(100);

/// Run a schedule now
///
/// The answer is the new run. Its planned time is the present second, so all requests of one second get the same run. If
/// that run has already ended, the request waits for the next second. The pause of the schedule and its rule for
/// overlaps apply.
#[utoipa::path(post, path = "/v1/jobs/{id}/trigger", tag = "jobs", operation_id = "trigger_schedule", security(("token" = ["submit"])),
    params(("id" = String, Path, description = "ID of the schedule, or its first digits")),
    responses((status = 200, body = JobView),
        (status = 409, description = "The job is no schedule, or may begin no run now", body = ErrorBody)))]
pub(crate) async fn trigger(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
) -> Result<Json<JobView>, ApiError> {
    let second = wall().to_secs();
    let run = app.job(JobIdPrefix { task: Some(second), ..prefix }).await;
    if run.is_ok_and(|run| run.record.state().is_terminal()) {
        let left = Timestamp::from_secs(u64::from(second) + 1).since(wall());
        // The clock may have been set back meanwhile.
        tokio::time::sleep(left.min(Duration::from_secs(1)) + CLOCK_MARGIN).await;
    }
    act(&app, prefix, ScheduleAction::Trigger { at: wall() }).await
}

/// End a schedule after its runs
///
/// No further run begins. Runs that have begun continue, and the schedule is cancelled when they have ended.
#[utoipa::path(post, path = "/v1/jobs/{id}/retire", tag = "jobs", operation_id = "retire_schedule", security(("token" = ["submit"])),
    params(("id" = String, Path, description = "ID of the schedule, or its first digits"),
        ("reason" = Option<String>, Query, description = "The reason. The schedule shows it to people")),
    responses((status = 200, body = JobView), (status = 409, description = "The job is no schedule", body = ErrorBody)))]
pub(crate) async fn retire(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    query: Query,
) -> Result<Json<JobView>, ApiError> {
    let reason = reason_in(query)?;
    act(&app, prefix, ScheduleAction::Retire { reason }).await
}

async fn act(app: &App, prefix: JobIdPrefix, action: ScheduleAction) -> Result<Json<JobView>, ApiError> {
    let schedule = app.job_to_change(prefix).await?;
    let answer = app.answer(app.handle().act_on_schedule(schedule, action)).await?;
    Ok(Json(view(app, &answer)))
}
