//! Finds the step that holds up a running flow. The record of the flow only counts its steps.

use std::sync::Arc;

use futures_util::stream::{self, StreamExt};
use tokio::time::{Instant, timeout_at};

use super::submit::MAX_CONCURRENT_JOBS;
use super::warnings;
use crate::app::App;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::timeouts::GATHER_TIMEOUT;
use flockwork_protocol::lifecycle::waits_for_jobs;

/// Adds the reason of that step to the reason of a running flow. Other jobs keep theirs.
pub(super) async fn add_to(reason: String, app: &App, job: &Job) -> String {
    if !job.is_flow() || job.state() != JobState::Running {
        return reason;
    }
    let Some((position, step)) = find(app, job).await else { return reason };
    let of_step = match step {
        Ok(step) => {
            app.handle().explain(step.id.into()).await.map_or_else(|error| error.message, |answer| answer.reason)
        }
        Err(message) => message,
    };
    format!("{reason}; step {}: {of_step}", job.spec().steps[position].name)
}

/// Returns the first step that needs a person or cannot be read, or else the first one that has not ended.
async fn find(app: &App, flow: &Job) -> Option<(usize, Result<Arc<Job>, String>)> {
    let deadline = Instant::now() + GATHER_TIMEOUT;
    let ids: Vec<ObjectId> = flow.steps().into_iter().map(|(id, _)| id).collect();
    let mut answers = stream::iter(ids).map(|id| app.job(id.into())).buffered(MAX_CONCURRENT_JOBS).enumerate();
    let mut unfinished = Vec::new();
    while let Ok(Some((position, answer))) = timeout_at(deadline, answers.next()).await {
        match answer {
            Ok(answer) if answer.record.state().is_terminal() => {}
            Ok(answer) => unfinished.push((position, answer.record)),
            Err(error) => return Some((position, Err(error.view.message))),
        }
    }
    drop(answers);
    for (position, step) in &unfinished {
        if Instant::now() < deadline && !waits_for_jobs(step) && warnings::of_job(app, step).await.is_some() {
            return Some((*position, Ok(Arc::clone(step))));
        }
    }
    unfinished.into_iter().next().map(|(position, step)| (position, Ok(step)))
}
