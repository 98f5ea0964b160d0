//! Finds the names of tasks, `ARRAY.NUMBER`, for answers that contain only their ids.
//!
//! An id does not show its array, so each job is read. A job that cannot be read keeps its id.

use flockwork_model::id::ObjectId;
use flockwork_views::JobView;
use futures_util::future::join_all;

use crate::http::Client;

/// The maximum number of jobs that are read for one text.
const MAX_JOBS_PER_TEXT: usize = 20;

/// Reads the job with this whole id, if it is a task.
pub async fn task_with_id(client: &Client, id: ObjectId) -> Option<JobView> {
    let job = client.job(id).await.ok()?;
    job.number.map(|_| job)
}

/// Replaces the ids of tasks and steps in the reason of a job that waits for others, or that was skipped because of them.
pub async fn with_task_names(client: &Client, job: &JobView, reason: &str) -> String {
    let after = job.spec.after.iter().map(|after| after.job);
    let named = after.filter(|id| reason.contains(&id.to_string())).take(MAX_JOBS_PER_TEXT);
    let mut text = reason.to_owned();
    for awaited in join_all(named.map(|id| client.job(id).into_future())).await.into_iter().flatten() {
        let name = match &awaited.name {
            Some(name) if job.flow.is_some() && awaited.flow == job.flow => name.clone(),
            Some(_) | None => awaited.shown_id(),
        };
        text = text.replace(&awaited.id.to_string(), &name);
    }
    text
}
