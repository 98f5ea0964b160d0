//! Decides which waits of a job need a person, for the field `warning` that every client shows.
//!
//! These waits are: no live node fits, the job is paused, or its queue is paused. All others end by themselves.
//! A running job has a warning if its end is delayed, for example by a full disk, or if its `checkpoint` cannot be saved.

use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::spec::Spec;
use flockwork_protocol::pending_reason::{WaitingFor, obstacle_of_tasks, paused_queue_reason, pending_reason};
use futures_util::future::join_all;

use crate::app::App;

/// How long an answer waits for the owner of a queue, which alone knows the queue's pause and limit.
pub(crate) const QUEUE_OWNER_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn of_job(app: &App, record: &Job) -> Option<String> {
    if let Some(warning) = of_running(app, record).await {
        return Some(warning);
    }
    let snapshot = app.handle().snapshot();
    let obstacle = match pending_reason(record, &snapshot.view, snapshot.now.wall, None) {
        Some(reason) => {
            matches!(reason.waiting_for, WaitingFor::FittingNode | WaitingFor::Resume).then_some(reason.sentence)
        }
        None if record.has_tasks() && record.state() == JobState::Running && record.stop.is_none() => {
            obstacle_of_tasks(record, &snapshot.view)
        }
        None => return None,
    };
    if obstacle.is_some() {
        return obstacle;
    }
    of_queue(app, record.id, &queue_of(record.spec())?).await
}

/// The tasks of an array run one program, so the first one stands for all.
async fn of_running(app: &App, record: &Job) -> Option<String> {
    let spec = record.spec();
    // Only the storing of files can fail or delay a task, and other arrays are spared the read.
    let stores_files = spec.checkpoint.is_some() || spec.keeps_files();
    let Some(array) = spec.array.as_ref().filter(|_| stores_files && record.state() == JobState::Running) else {
        return of_attempt(record);
    };
    let first = record.id.of_task(*array.numbers().ok()?.first()?);
    of_attempt(&app.job_as_found(first.into()).await.ok()?.record)
}

fn of_attempt(record: &Job) -> Option<String> {
    let attempt = record.current_attempt()?.1;
    match attempt.reason_for_stopping() {
        Some(why) => Some(format!("its attempt is ending, because {why}")),
        None => attempt.unsaved_checkpoint.clone()?.value,
    }
}

/// Returns the queue in which a job can wait. The record of a queue's setting never runs.
pub(super) fn queue_of(spec: &Spec) -> Option<String> {
    spec.queue.as_ref().filter(|queue| !queue.for_all).map(|queue| queue.name.clone())
}

/// Asks the owner whether a pause of `queue` holds the job back.
pub(super) async fn of_queue(app: &App, job: ObjectId, queue: &str) -> Option<String> {
    let asking = Box::pin(app.handle().explain(job.into()));
    let explanation = tokio::time::timeout(QUEUE_OWNER_TIMEOUT, asking).await.ok()?.ok()?;
    (explanation.waiting_for == Some(WaitingFor::PausedQueue)).then(|| paused_queue_reason(queue))
}

/// Returns the paused queues among those of new jobs, each with its warning. Asks about one job of each queue.
pub(super) async fn of_queues(app: &App, mut jobs: Vec<(String, ObjectId)>) -> Vec<(String, String)> {
    jobs.sort_by(|one, other| one.0.cmp(&other.0));
    jobs.dedup_by(|one, other| one.0 == other.0);
    let mut questions = Vec::new();
    for (queue, job) in jobs.into_iter().take(super::submit::MAX_CONCURRENT_JOBS) {
        questions.push(async move {
            let warning = of_queue(app, job, &queue).await?;
            Some((queue, warning))
        });
    }
    join_all(questions).await.into_iter().flatten().collect()
}
