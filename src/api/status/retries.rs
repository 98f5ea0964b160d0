//! Applies the rules of [`Work`] to the job index, so that counters and lists show jobs as they are after their retries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::State;
use flockwork_model::array::TaskCounts;
use flockwork_model::id::ObjectId;
use flockwork_model::work::Work;
use flockwork_views::RetriedView;

use super::job_index::{IndexedJob, Jobs};
use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::Query;
use crate::http::json::Json;

/// The effects of all retries in the index.
#[derive(Debug, Default)]
pub(super) struct Retries {
    pub(super) views: BTreeMap<ObjectId, RetriedView>,
    /// The retries whose first job is listed too. That job stands for them.
    pub(super) continuations: BTreeSet<ObjectId>,
    /// The jobs and tasks that do not count, because another run does.
    pub(super) replaced: TaskCounts,
}

impl Retries {
    pub(super) fn of(jobs: &Jobs) -> Self {
        let work = retried_work(jobs);
        let members: BTreeMap<_, _> = work.members().iter().map(|member| (member.fact.id, member)).collect();
        let mut retries = Self::default();
        let mut arrays: BTreeMap<ObjectId, (TaskCounts, u32)> = BTreeMap::new();
        for row in work.rows() {
            let counted = row.counted();
            for run in row.runs().iter().filter(|run| run.job != counted.job) {
                *retries.replaced.of(run.state) += 1;
            }
            let view = RetriedView { state: counted.state, run: Some(counted.job), tasks: None, retried: 1 };
            let earlier = row.runs().iter().take_while(|run| run.job != counted.job);
            retries.views.extend(earlier.map(|run| (run.job, view)));
            if row.number.is_some() {
                let first = members[&counted.member].first;
                let (tasks, retried) = arrays.entry(first).or_default();
                *tasks.of(counted.state) += 1;
                *retried += u32::from(counted.member != first);
            }
        }
        for member in work.members() {
            let id = member.fact.id;
            if let (Some(&(tasks, retried)), None) = (arrays.get(&member.first), member.number) {
                retries.views.insert(id, RetriedView { state: tasks.state(), run: None, tasks: Some(tasks), retried });
            }
            if member.first != id && members.get(&member.first).is_some_and(|first| first.fact.task_of.is_none()) {
                retries.continuations.insert(id);
            }
        }
        retries
    }
}

/// Returns all retries, the jobs that they repeat, and the tasks of both.
fn retried_work(jobs: &Jobs) -> Work {
    let mut members: BTreeSet<ObjectId> =
        jobs.iter().filter_map(|job| Some([job.id, job.retry_of?])).flatten().collect();
    let arrays: BTreeSet<ObjectId> = jobs.iter().filter(|job| job.is_array()).map(|job| job.id).collect();
    let array_of = |job: &IndexedJob| job.task_of.map(|task| task.array).filter(|array| arrays.contains(array));
    // A task that was retried alone belongs to the work of its array.
    for job in jobs.iter() {
        if let Some(array) = array_of(job)
            && members.remove(&job.id)
        {
            members.insert(array);
        }
    }
    // A task without an entry would count as cancelled.
    for array in jobs.iter().filter(|job| jobs.lacks_tasks_of(job)) {
        members.remove(&array.id);
    }
    let mut work = Work::of(jobs.iter().filter(|job| members.contains(&job.id)).map(|job| Arc::new(job.fact())));
    for task in jobs.iter().filter(|job| array_of(job).is_some_and(|array| members.contains(&array))) {
        work.add_task(task.fact());
    }
    work
}

/// Read the states of jobs after their retries
///
/// The response has an entry for each of the jobs for which a later retry counts, and for each array that has or is a retry.
/// Like the numbers of `/v1/summary`, it can lack jobs while the node still counts them.
#[utoipa::path(get, path = "/v1/retries", tag = "jobs", operation_id = "get_retries", security(("token" = ["read"])),
    params(("jobs" = String, Query, description = "Up to 200 whole IDs, separated by commas")),
    responses((status = 200, description = "The entries by the IDs of their jobs", body = BTreeMap<String, RetriedView>)))]
pub(crate) async fn read(
    State(app): State<App>,
    query: Query,
) -> Result<Json<BTreeMap<String, RetriedView>>, ApiError> {
    let wanted = query.finish_with_jobs()?;
    if wanted.iter().any(|job| job.low != job.high || job.task.is_some()) {
        return Err(ApiError::invalid("jobs", "must have whole IDs of 32 digits"));
    }
    let select = move |jobs: &Jobs| {
        let views = Retries::of(jobs).views;
        wanted.iter().filter_map(|job| Some((job.low.to_string(), *views.get(&job.low)?))).collect()
    };
    Ok(Json(app.index().read(&app, select).await))
}
