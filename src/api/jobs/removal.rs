//! Removes the files, logs and checkpoints of an ended job, with those of its tasks and steps.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::State;

use super::work::Works;
use crate::app::App;
use crate::auth::requester::Requester;
use crate::cluster::disks::{absent_nodes, stored_by};
use crate::http::errors::ApiError;
use crate::http::input::{JobPath, NoQuery};
use crate::http::json::Json;
use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::kind::Kind;
use flockwork_model::request::{ErrorCode, JobFilter};
use flockwork_model::work::{Reach, Row, Run};
use flockwork_node::work::MAX_JOBS_PER_CALL;
use flockwork_views::{ErrorBody, RemovalView};

/// Remove the files of a job
///
/// Deletes the files, logs and checkpoints of an ended job, and of its tasks and steps. Its record stays, with a small result.
/// Only the submitter and administrators may do this, and it cannot be undone.
#[utoipa::path(delete, path = "/v1/jobs/{id}/files", tag = "files", operation_id = "remove_job_files", security(("token" = ["submit"])),
    params(("id" = String, Path, description = "ID of the job, or its first digits")),
    responses((status = 200, body = RemovalView),
        (status = 409, description = "The job has not ended, or another job waits for its files", body = ErrorBody)))]
pub(crate) async fn remove(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
) -> Result<Json<RemovalView>, ApiError> {
    let job = app.job(prefix).await?.record;
    Requester::current().check_change(job.shown_id(), job.spec())?;
    prefix.task.map_or(Ok(()), |number| job.check_own_number(number, "rm"))?;
    let mut parts = Parts::default();
    parts.add_with_tasks(&app, &job).await?;
    for (step, _) in job.steps() {
        match app.job(step.into()).await {
            Err(error) if error.status == axum::http::StatusCode::NOT_FOUND => {}
            found => parts.add_with_tasks(&app, &found?.record).await?,
        }
    }
    if let Some(reader) = reader_of(&app, &job, &parts.ids).await? {
        return Err(not_yet(&reader, &format!("needs the files of job {}", job.shown_id())));
    }
    for jobs in Vec::from_iter(parts.ids).chunks(MAX_JOBS_PER_CALL) {
        let outcomes = app.in_time(app.handle().remove(jobs)).await?;
        if let Some(error) = outcomes.into_iter().filter_map(Result::err).find(|it| it.code != ErrorCode::NotFound) {
            return Err(ApiError::from(error).with_hint("a part may be removed already: repeat the request"));
        }
    }
    let [input_bytes, left_bytes] = parts.stored.map(|files| files.into_values().fold(0, u64::saturating_add));
    Ok(Json(RemovalView { id: job.id, left_bytes, input_bytes, waits_for: absent_nodes(&app) }))
}

/// Returns an unfinished job that gets the files of one of the `parts` of `job`, also through a retry.
async fn reader_of(app: &App, job: &Job, parts: &BTreeSet<ObjectId>) -> Result<Option<String>, ApiError> {
    let mut readers: BTreeMap<ObjectId, String> = BTreeMap::new();
    let note = |other: &Job| readers.extend(other.spec().sources().map(|source| (source, other.shown_id())));
    app.for_each_job(JobFilter { unfinished: true, dependent: true, ..JobFilter::default() }, note).await?;
    let array = job.submission.task_of.map(|task| task.array);
    let direct = parts.iter().chain(&array).find_map(|source| readers.get(source));
    if direct.is_some() || readers.is_empty() {
        return Ok(direct.cloned());
    }
    let works = Works::new(app);
    for source in works.members(job, Reach::Retries).await?.arrays() {
        let Some(reader) = readers.remove(&source) else { continue };
        let source = app.job(source.into()).await?.record;
        if runs_for_reader(&works, &source).await?.iter().any(|run| parts.contains(&run.job)) {
            return Ok(Some(reader));
        }
    }
    Ok(None)
}

/// Returns the runs whose files a reader of `array` gets, as far as they are known before the array ends.
async fn runs_for_reader(works: &Works<'_>, array: &Job) -> Result<Vec<Run>, ApiError> {
    let run_of = |row: &Row| {
        let unfinished = row.runs().iter().find(|run| run.member == array.id && !run.state.is_terminal());
        *unfinished.unwrap_or_else(|| row.for_reader(array.id, array.state()))
    };
    Ok(works.with_tasks(array, Reach::Retries).await?.rows().iter().map(run_of).collect())
}

/// The records to which a removal applies.
#[derive(Default)]
struct Parts {
    ids: BTreeSet<ObjectId>,
    stored: [BTreeMap<ObjectId, u64>; 2],
    unfinished: Option<String>,
}

impl Parts {
    fn add(&mut self, job: &Job) {
        self.ids.insert(job.id);
        self.stored.iter_mut().zip(stored_by(job)).for_each(|(all, own)| all.extend(own));
        if !job.state().is_terminal() {
            self.unfinished.get_or_insert_with(|| job.shown_id());
        }
    }

    async fn add_with_tasks(&mut self, app: &App, job: &Job) -> Result<(), ApiError> {
        self.add(job);
        if job.has_tasks() && self.unfinished.is_none() {
            app.for_each_job(JobFilter { array: Some(job.id), ..JobFilter::default() }, |task| self.add(task)).await?;
        }
        self.unfinished.as_ref().map_or(Ok(()), |id| Err(not_yet(id, "has not ended")))
    }
}

fn not_yet(job: &str, why: &str) -> ApiError {
    ApiError::conflict(format!("job {job} {why}"))
        .with_hint(format!("wait for its end, or end it with `flockwork cancel {job}`"))
}

/// Returns the id of the job if it was removed, or else that of a removed run that a reader would get.
pub(super) async fn removed_part(app: &App, works: &Works<'_>, job: &Job) -> Option<String> {
    let mut removed = job.is_removed().then(|| job.shown_id());
    // A node that does not answer must not stop a submit.
    if removed.is_none() && job.kind() == Kind::Array {
        removed = runs_for_reader(works, job).await.ok()?.iter().find(|run| run.is_removed).map(Run::shown_id);
    } else if removed.is_none() && job.has_tasks() {
        let note = |task: &Job| removed = removed.take().or_else(|| task.is_removed().then(|| task.shown_id()));
        let _ = app.for_each_job(JobFilter { array: Some(job.id), ..JobFilter::default() }, note).await;
    }
    removed
}

pub(super) fn refuse_removed(job: &Job) -> Result<(), ApiError> {
    if job.is_removed() {
        return Err(ApiError::not_found(format!(
            "the files, logs and checkpoints of job {} were removed by `flockwork rm`",
            job.shown_id()
        )));
    }
    Ok(())
}
