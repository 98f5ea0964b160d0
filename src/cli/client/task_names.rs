//! Finds the names of tasks, `ARRAY.NUMBER`, for answers that contain only their ids.
//!
//! An id does not show its array, so each job is read. A job that cannot be read keeps its id.

use futures_util::future::join_all;

use super::answers::Job;
use super::{Client, Request};

/// The maximum number of jobs that are read for one text.
const MAX_JOBS_PER_TEXT: usize = 20;

/// Reads the job with this whole id, if it is a task.
pub(crate) async fn task_with_id(client: &Client, id: &str) -> Option<Job> {
    let job: Job = client.read(&Request::get(format!("/v1/jobs/{id}"))).await.ok()?;
    job.number.map(|_| job)
}

/// Replaces the ids of tasks in the reason of a job that waits for others, or that was skipped because of them.
pub(crate) async fn with_task_names(client: &Client, job: &Job, reason: &str) -> String {
    let after =
        job.spec["after"].as_array().into_iter().flatten().filter_map(|after| after.as_str()?.split(':').next());
    let reading = after.filter(|id| reason.contains(id)).take(MAX_JOBS_PER_TEXT).map(|id| task_with_id(client, id));
    let tasks = join_all(reading).await.into_iter().flatten();
    tasks.fold(reason.to_owned(), |reason, task| reason.replace(&task.id, &task.shown_id()))
}
