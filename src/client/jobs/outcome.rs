//! Waits for named jobs, and turns their ends into one exit code, for `wait`, `retry --wait` and `fetch --follow`.

use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_views::JobView;
use serde_json::Value;

use super::advice::suggest_retry;
use super::facts::exit_code_for_shell;
use super::failure_summary::Failures;
use super::job_status::show_status;
use super::notes;
use super::waiting::wait_for;
use crate::http::Client;
use crate::jobs::flow_steps::is_skipped_within;
use crate::output::error::{Failure, Outcome, exit};
use crate::output::render::note;

/// Like `wait`, but writes only to standard error.
pub async fn wait_and_report(client: &Client, ids: &[ObjectId]) -> Outcome {
    let jobs = wait_with_status(client, ids, None).await.map_err(|failure| failure.while_waiting_for(ids))?;
    for (job, _) in &jobs {
        note(&format!("{} {}: {}", job.short_id(), job.state.as_str(), notes::plain_reason(job)));
        suggest_retry(job);
        if job.state == JobState::Failed && job.tasks.is_some() {
            Failures::of_array(client, job.id).await?.explain(client, &job.short_id()).await;
        } else if job.state == JobState::Failed {
            Failures::of_flow(client, job).await.explain(client, &job.short_id()).await;
        }
    }
    Ok(exit_code_of(&jobs))
}

/// Like [`wait_for`]. For a single job, it also says why the job does not start or end.
pub async fn wait_with_status(
    client: &Client,
    ids: &[ObjectId],
    timeout: Option<Duration>,
) -> Result<Vec<(JobView, Value)>, Failure> {
    let waiting = wait_for(client, ids, timeout);
    let &[only] = ids else { return waiting.await };
    let job = client.job(only).await?;
    if !job.next_runs.is_empty() {
        note(&format!("{} is a schedule, which ends when it is cancelled", job.short_id()));
    }
    tokio::select! {
        never = show_status(client, only, None, None), if job.tasks.is_none() => never,
        jobs = waiting => jobs,
    }
}

pub fn exit_code_of(jobs: &[(JobView, Value)]) -> u8 {
    match jobs {
        [(job, _)] => exit_code_for_shell(job),
        several => {
            let judged = several.iter().map(|(job, _)| job.id).collect();
            let code_of = |(job, _): &(JobView, Value)| match job.state {
                _ if is_skipped_within(job, &judged) => exit::SUCCESS,
                JobState::Succeeded | JobState::Cancelled => exit_code_for_shell(job),
                JobState::Failed | JobState::Pending | JobState::Running => exit::FAILED,
            };
            // A failure outranks a cancel, which it may have caused. A cancel outranks an incomplete result.
            several.iter().map(code_of).max_by_key(|code| (*code == exit::FAILED, *code)).unwrap_or(exit::SUCCESS)
        }
    }
}
