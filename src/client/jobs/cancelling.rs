//! Cancels any number of jobs, the waiting ones first, so that none starts in the place of a cancelled one.

use std::io::IsTerminal;
use std::time::Duration;

use flockwork_model::job::JobState;
use flockwork_views::CancelOutcomeView;
use indicatif::{ProgressBar, ProgressStyle};

use crate::http::Client;
use crate::output::error::Failure;
use crate::output::render::add_bar;

/// The maximum number of jobs in one request.
pub const MAX_JOBS_PER_REQUEST: usize = 1_000;

/// Cancels jobs, and returns why some of them were refused.
pub async fn cancel_all(client: &Client, jobs: &[String], reason: &str) -> Result<Vec<Failure>, Failure> {
    let mut outcomes = Vec::new();
    cancel_waiting_first(client, jobs, Some(reason), &mut outcomes).await?;
    let refusal = |outcome| match outcome {
        CancelOutcomeView::Refused { error, .. } => Some(error.into()),
        CancelOutcomeView::Cancelled(_) => None,
    };
    Ok(outcomes.into_iter().flatten().filter_map(refusal).collect())
}

/// Cancels jobs. `outcomes` gets an entry for each job, which stays `None` if a request fails before its cancel.
///
/// The node orders the jobs of one request. With several requests, a first pass leaves out the running jobs.
pub async fn cancel_waiting_first(
    client: &Client,
    ids: &[String],
    reason: Option<&str>,
    outcomes: &mut Vec<Option<CancelOutcomeView>>,
) -> Result<(), Failure> {
    outcomes.resize_with(ids.len(), || None);
    let is_long = ids.len() > MAX_JOBS_PER_REQUEST;
    let bar = if is_long { cancel_bar(ids.len()) } else { ProgressBar::hidden() };
    for skip_running in [true, false].into_iter().filter(|skips| is_long || !skips) {
        let left: Vec<usize> = (0..ids.len()).filter(|at| outcomes[*at].is_none()).collect();
        for positions in left.chunks(MAX_JOBS_PER_REQUEST) {
            let jobs: Vec<String> = positions.iter().map(|at| ids[*at].clone()).collect();
            let answers = client.cancel_many(&jobs, reason, skip_running).await?;
            for (at, outcome) in positions.iter().zip(answers.jobs) {
                let is_running =
                    matches!(&outcome, CancelOutcomeView::Cancelled(job) if job.state == JobState::Running);
                if !(skip_running && is_running) {
                    outcomes[*at] = Some(outcome);
                    bar.inc(1);
                }
            }
        }
    }
    Ok(())
}

/// Returns a progress bar that disappears when it is dropped. It is hidden if standard error is no terminal.
fn cancel_bar(jobs: usize) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{wide_bar} {pos} of {len} cancelled, {elapsed}")
        .expect("the template is a valid constant");
    let bar = add_bar(ProgressBar::new(jobs as u64).with_style(style));
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}
