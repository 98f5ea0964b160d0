//! Changes how long a job stays, with its tasks, steps and retries. The owners of these records keep their files.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;
use flockwork_model::config::MIN_RETENTION;
use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::kind::Kind;
use flockwork_model::spec::Spec;
use flockwork_model::time::{MAX_DURATION, Timestamp};
use flockwork_model::work::{Fact, Reach, Row};
use flockwork_node::work;
use flockwork_node::work::keep_records;
use serde::Serialize;

use super::work::Works;
use crate::app::App;
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;
use crate::http::input::{JobPath, NoQuery};
use crate::http::json::Json;
use crate::limits::turns;

const MS_PER_HOUR: u64 = 3_600_000;

/// Returns when the job is deleted at the earliest, if that is known. `retention` is that of this node.
pub(crate) fn kept_until(job: &Job, retention: Option<Duration>) -> Option<Timestamp> {
    let last_hour = job.last_hour(retention)?;
    Some(Timestamp((u64::from(last_hour) + 1) * MS_PER_HOUR))
}

/// The confirmation that some work counts as collected.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct CollectedView {
    /// ID of the job that the request has named.
    #[schema(value_type = String)]
    id: ObjectId,
}

/// Mark the files of a job as collected
///
/// Work with files, a checkpoint or a result stays for 90 days, unless a client has copied them. The mark covers the whole array
/// or flow, with its retries. Only the submitter and administrators may set it.
#[utoipa::path(post, path = "/v1/jobs/{id}/collect", tag = "files", operation_id = "collect_job_files", security(("token" = ["submit"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits")),
    responses((status = 200, body = CollectedView)))]
pub(crate) async fn collect(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
) -> Result<Json<CollectedView>, ApiError> {
    let job = app.job(prefix).await?.record;
    Requester::current().check_change(job.shown_id(), job.spec())?;
    let _turn = if job.kind() == Kind::Job { None } else { Some(app.turn(turns::Work::ManyJobs).await) };
    app.in_time(work::collect(app.handle(), &job)).await?;
    Ok(Json(CollectedView { id: job.id }))
}

/// Keeps the job for at least `ttl` from now. The caller has checked that the client may change it.
pub(super) async fn keep(app: &App, job: &Job, ttl: Duration) -> Result<(), ApiError> {
    if !(MIN_RETENTION..=MAX_DURATION).contains(&ttl) {
        return Err(ApiError::invalid("ttl", "must be from 10 minutes to 36500 days"));
    }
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
    app.in_time(keep_records(app.handle(), &first, &request)).await?;
    let rest = keep_work(app, job, &request).await;
    rest.map_err(|error| error.with_hint("some of its tasks, steps or retries may not be kept yet: repeat the request"))
}

/// Keeps all runs of the job's rows.
async fn keep_work(app: &App, job: &Job, request: &Spec) -> Result<(), ApiError> {
    let works = Works::new(app);
    if matches!(job.kind(), Kind::Array | Kind::Flow) {
        let reach = if job.is_flow() { Reach::Whole } else { Reach::Retries };
        // An administrator can retry the jobs of several users as one flow.
        let is_own = |fact: &Fact| Requester::current().owns_jobs_of(fact.submitted_by.as_ref());
        let work = works.members(job, reach).await?;
        let own: Vec<ObjectId> =
            work.members().iter().filter(|member| is_own(&member.fact)).map(|member| member.fact.id).collect();
        // Later tasks get the date of their array, so the arrays come before the lists of their tasks.
        keep_records(app.handle(), &own, request).await?;
        for array in work.arrays().into_iter().filter(|array| own.contains(array)) {
            keep_records(app.handle(), &app.tasks(array, None, |task| Some(task.id)).await?, request).await?;
        }
    } else {
        let rows = works.rows(job).await?;
        let runs: BTreeSet<ObjectId> = rows.iter().flat_map(Row::runs).flat_map(|run| [run.member, run.job]).collect();
        keep_records(app.handle(), &Vec::from_iter(runs), request).await?;
    }
    works.check_complete()
}
