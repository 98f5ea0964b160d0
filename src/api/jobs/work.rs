//! Reads jobs together with their retries for other handlers, and serves the rows of a sweep.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use tokio::sync::Mutex;

use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::kind::Kind;
use flockwork_model::schedule::id_of_retry;
use flockwork_model::spec::Spec;
use flockwork_model::work::{Fact, Graph, Reach, Row, Work};
use flockwork_node::work::WorkReader;
use flockwork_views::{ErrorBody, RowView, RowsView};

use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::{JobPath, NoQuery};
use crate::http::json::Json;
use crate::limits::turns;

/// The works that one request concerns. They share one list of retries, and each read takes a turn of the sender.
pub(super) struct Works<'a> {
    app: &'a App,
    reader: Mutex<WorkReader>,
}

impl<'a> Works<'a> {
    pub(super) fn new(app: &'a App) -> Self {
        let reader = WorkReader::new(app.handle());
        Self { app, reader: Mutex::new(reader) }
    }

    pub(super) async fn members(&self, job: &Job, reach: Reach) -> Result<Work, ApiError> {
        let (mut reader, _turn) = (self.reader.lock().await, self.app.turn(turns::Work::ManyJobs).await);
        Ok(Box::pin(reader.members(job, reach)).await?)
    }

    pub(super) async fn with_tasks(&self, job: &Job, reach: Reach) -> Result<Work, ApiError> {
        let (mut reader, _turn) = (self.reader.lock().await, self.app.turn(turns::Work::ManyJobs).await);
        Ok(Box::pin(reader.with_tasks(job, reach, &mut |_| {})).await?)
    }

    /// Returns `None` if the job has expired.
    pub(super) async fn stored(&self, job: ObjectId) -> Result<Option<Arc<Job>>, ApiError> {
        match self.app.job(job.into()).await {
            Err(error) if error.status == StatusCode::NOT_FOUND => Ok(None),
            found => Ok(Some(found?.record)),
        }
    }

    /// Adds a job with its retries to a graph, unless it is a flow.
    pub(super) async fn add_step(&self, graph: &mut Graph, job: ObjectId) -> Result<(), ApiError> {
        if graph.contains(job) {
            return Ok(());
        }
        let Some(job) = self.stored(job).await?.filter(|job| !job.is_flow()) else { return Ok(()) };
        let mut work = self.members(&job, Reach::Retries).await?;
        if work.is_spread() {
            work = self.with_tasks(&job, Reach::Retries).await?;
        }
        graph.add_step(Fact::of(&job, None), &work);
        Ok(())
    }

    /// Returns all rows of an array, and only its own row for another job.
    pub(super) async fn rows(&self, job: &Job) -> Result<Vec<Row>, ApiError> {
        if job.kind() == Kind::Array {
            return Ok(self.with_tasks(job, Reach::Retries).await?.rows());
        }
        let (mut reader, _turn) = (self.reader.lock().await, self.app.turn(turns::Work::ManyJobs).await);
        Ok(Vec::from_iter(Box::pin(reader.row(job)).await?))
    }

    /// Returns the retry of `old` that has the key of `new`. A repeated request must choose as the first one did.
    pub(super) async fn retry_with_key(&self, old: &Job, new: &Spec) -> Result<Option<Arc<Job>>, ApiError> {
        let Some(key) = &new.key else { return Ok(None) };
        let id = new.in_its_queue(new.id_with_key(key));
        let keys = [id, id_of_retry(id, new, old.id)].map(ObjectId::key_range);
        let work = self.members(old, Reach::Retries).await?;
        let mut facts = work.members().iter().map(|member| &member.fact);
        match facts.find(|fact| fact.retry_of == Some(old.id) && keys.contains(&fact.id.key_range())) {
            Some(retry) => Ok(Some(self.app.job(retry.id.into()).await?.record)),
            None => Ok(None),
        }
    }

    /// Stops a job or step with `cache` from reusing an equal one, if its key misses a change of the work that it waits for.
    pub(super) async fn renew_cache(&self, spec: &mut Spec) -> Result<(), ApiError> {
        // A step does not know for which jobs its flow has waited.
        let has_flow_waited = !spec.after.is_empty();
        for step in &mut spec.steps {
            if step.spec.cache && (has_flow_waited || self.awaits_retried_work(&step.spec).await?) {
                step.spec.renews_cache = true;
            }
        }
        if spec.cache && self.awaits_retried_work(spec).await? {
            spec.renews_cache = true;
        }
        Ok(())
    }

    async fn awaits_retried_work(&self, spec: &Spec) -> Result<bool, ApiError> {
        let only_awaited = spec.only_awaited();
        for after in &spec.after {
            let job = self.app.job(after.job.into()).await?.record;
            // The reader of a single job gets the files of just that job.
            if job.kind() == Kind::Array || only_awaited.contains(&job.id) {
                let work = self.members(&job, Reach::Retries).await?;
                let has_retried_step = job.is_flow() && work.members().len() > job.spec().steps.len() + 1;
                if has_retried_step || work.newer_retry(job.id).is_some() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    pub(super) fn check_complete(self) -> Result<(), ApiError> {
        Ok(self.reader.into_inner().check_complete()?)
    }
}

/// List the run that counts for each task
///
/// That is the newest run if it has not ended, else the newest success, else the newest. An array and each array that
/// retries it give the same response.
#[utoipa::path(get, path = "/v1/jobs/{id}/rows", tag = "jobs", operation_id = "list_rows", security(("token" = ["read"])),
    params(("id" = String, Path, description = "ID of the array, or its first digits")),
    responses((status = 200, body = RowsView), (status = 409, description = "The job is no array", body = ErrorBody)))]
pub(crate) async fn rows(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
) -> Result<Json<RowsView>, ApiError> {
    let (array, works) = (app.job(prefix).await?.record, Works::new(&app));
    if array.kind() != Kind::Array {
        return Err(ApiError::conflict(format!("job {} is no array", array.shown_id())));
    }
    let versions = super::code_versions::of(&works, &array).await?;
    let view = |row: &Row| {
        let run = row.counted();
        Some(RowView {
            number: row.number?,
            job: run.is_stored.then_some(run.job),
            source: run.member,
            state: run.state,
            code: versions.get(&run.member).copied(),
        })
    };
    let rows = works.rows(&array).await?.iter().filter_map(view).collect();
    works.check_complete()?;
    Ok(Json(RowsView { rows }))
}
