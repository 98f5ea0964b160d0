//! Keeps a job for longer, with its tasks and steps. The owners of these records keep their files.

use std::time::Duration;

use axum::http::StatusCode;

use flockwork_model::config::MIN_RETENTION;
use flockwork_model::features::{SAVED_WORK_LEVEL, require_of_all};
use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::kind::Kind;
use flockwork_model::request::ErrorCode;
use flockwork_model::spec::Spec;
use flockwork_model::time::{MAX_DURATION, Timestamp};

use crate::app::App;
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;

/// The number of records that one request to their owner names.
pub(super) const MAX_JOBS_PER_CALL: usize = 1_000;

const MS_PER_HOUR: u64 = 3_600_000;

/// Returns when the job is deleted at the earliest, if that is known. `retention` is that of this node.
pub(crate) fn kept_until(job: &Job, retention: Option<Duration>) -> Option<Timestamp> {
    let planned = || job.ended_at().zip(job.spec().ttl.or(retention)).map(|(end, ttl)| end + ttl).max(job.kept_until);
    let last_hour = job.expires_hour().or_else(|| planned().map(Timestamp::hour))?;
    Some(Timestamp((u64::from(last_hour) + 1) * MS_PER_HOUR))
}

/// Keeps the job for at least `ttl` from now. The caller has checked that the client may change it.
pub(super) async fn keep(app: &App, job: &Job, ttl: Duration) -> Result<(), ApiError> {
    if !(MIN_RETENTION..=MAX_DURATION).contains(&ttl) {
        return Err(ApiError::invalid("ttl", "must be from 10 minutes to 36500 days"));
    }
    require_of_all(&app.handle().snapshot().view, SAVED_WORK_LEVEL, "a new ttl")?;
    let refuse =
        |why: &str, hint: &str| Err(ApiError::conflict(format!("job {} {why}", job.shown_id())).with_hint(hint));
    match job.kind() {
        Kind::Schedule => {
            return refuse("is a schedule", "name a run, or give the schedule a --ttl with `submit --replace`");
        }
        Kind::QueueSetting | Kind::File => return refuse("never runs", "name a job"),
        Kind::Flow if !job.has_stored_steps() && job.stop.is_none() => {
            return refuse("has no steps yet", "try again when the flow runs");
        }
        Kind::Job if job.is_uncreated() => return refuse("is not created yet", "name its array"),
        Kind::Job | Kind::Array | Kind::Flow => {}
    }
    let request = Requester::current().sign(Spec { ttl: Some(ttl), ..Spec::default() })?;
    // A task is found by the id of its array.
    let first: Vec<ObjectId> = [job.id].into_iter().chain(job.submission.task_of.map(|task| task.array)).collect();
    keep_records(app, &first, &request).await?;
    let parts = keep_parts(app, job.id, &request).await;
    parts.map_err(|error| error.with_hint("some of its tasks or steps may not be kept yet: repeat the request"))
}

async fn keep_parts(app: &App, job: ObjectId, request: &Spec) -> Result<(), ApiError> {
    let mut open = vec![job];
    while let Some(job) = open.pop() {
        let job = match app.job(job.into()).await {
            Err(error) if error.status == StatusCode::NOT_FOUND => continue,
            found => found?.record,
        };
        let mut parts: Vec<ObjectId> = job.steps().into_iter().map(|(step, _)| step).collect();
        if job.kind() == Kind::Array {
            // Later tasks get the time of their array. The results of a retry include those of the array before it.
            keep_records(app, &app.tasks(job.id, None, |task| Some(task.id)).await?, request).await?;
            parts.extend(job.submission.retry_of);
        }
        keep_records(app, &parts, request).await?;
        open.extend(parts);
    }
    Ok(())
}

/// Leaves out the records that have expired.
async fn keep_records(app: &App, jobs: &[ObjectId], request: &Spec) -> Result<(), ApiError> {
    for jobs in jobs.chunks(MAX_JOBS_PER_CALL) {
        let outcomes = app.in_time(app.handle().keep(jobs, request.clone())).await?;
        if let Some(error) =
            outcomes.into_iter().filter_map(Result::err).find(|error| error.code != ErrorCode::NotFound)
        {
            return Err(error.into());
        }
    }
    Ok(())
}
