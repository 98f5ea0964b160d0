//! Shows the pending reason and the progress of one job while a command waits for it.

use std::time::Duration;

use flockwork_model::attempt::Phase;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_views::{JobView, short_id};

use super::job_warnings;
use crate::http::Client;
use crate::output::render::{note, printable};

/// How often `run` reads the state and progress of the job. Nodes forward progress once a second.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Without a spinner, a running job has little news: a warning, or a wait for its next attempt.
const QUIET_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Without a spinner, the owner is asked only after so many polls whether a pending job avoids nodes, because that costs it more.
const FIRST_QUESTION: u32 = 2;
const POLLS_BETWEEN_QUESTIONS: u32 = 10;

/// The number of steps of the progress bar.
const PROGRESS_PARTS: u64 = 1_000;

/// Shows why the job is pending and, if the job reports progress, how far it is. Never returns. `shown_reason` is the
/// pending reason that the user has seen already. After an error, the next request is sent one [`POLL_INTERVAL`] later.
pub async fn show_status(
    client: &Client,
    id: ObjectId,
    bar: Option<&indicatif::ProgressBar>,
    mut shown_reason: Option<String>,
) -> ! {
    let mut style = indicatif::ProgressStyle::with_template("{wide_bar} {percent}% {msg}, {elapsed}").ok();
    let mut shown_fault = None;
    let mut polls_until_question = Some(FIRST_QUESTION);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(job) = client.job(id).await else { continue };
        if let Some(fault) = repeated_fault(&job).filter(|fault| shown_fault.as_ref() != Some(fault)) {
            note(&format!("{} cannot start yet, and tries again: {fault}", short_id(id)));
            shown_fault = Some(fault);
        }
        if job.state == JobState::Pending {
            let Some(spinner) = bar.filter(|bar| !bar.is_hidden() && !bar.is_finished() && bar.length().is_none())
            else {
                job_warnings::show(&job);
                polls_until_question = match polls_until_question {
                    Some(0) => (!show_avoidance(client, id).await).then_some(POLLS_BETWEEN_QUESTIONS),
                    polls => polls.map(|polls| polls - 1),
                };
                continue;
            };
            if let Ok(explained) = client.explain(id).await
                && shown_reason.as_ref() != Some(&explained.reason)
            {
                let id = short_id(id);
                spinner.set_message(format!("{id} is pending: {} (more: `flockwork explain {id}`)", explained.reason));
                shown_reason = Some(explained.reason);
            }
            continue;
        }
        job_warnings::show(&job);
        // Progress is shown only with a spinner.
        let Some(bar) = bar else {
            // A node can still return an attempt that has not started.
            if !job.attempts.iter().any(|attempt| attempt.phase == Phase::Claimed) {
                tokio::time::sleep(QUIET_POLL_INTERVAL).await;
            }
            continue;
        };
        if shown_reason.take().is_some() && bar.length().is_none() {
            bar.set_message(spinner_text(id));
        }
        if let Some(progress) = job.progress
            && (!bar.is_finished() || bar.length().is_none())
        {
            if bar.is_finished() {
                // The first output removed the spinner. A progress bar is shown below the output.
                bar.reset();
            }
            if let Some(style) = style.take() {
                bar.set_length(PROGRESS_PARTS);
                bar.set_style(style);
            }
            bar.set_position((progress.fraction * PROGRESS_PARTS as f64) as u64);
            bar.set_message(printable(&progress.message).into_owned());
        }
    }
}

/// Says why a job leaves out nodes with room. Returns whether it does.
async fn show_avoidance(client: &Client, id: ObjectId) -> bool {
    let avoidance = client.explain(id).await.ok().and_then(|answer| answer.avoidance);
    avoidance.inspect(|why| note(&format!("{}: {}", short_id(id), printable(why)))).is_some()
}

/// The node and the reason of the last returned attempt, if the job has not started although nodes have tried twice.
/// Returned attempts count against no limit, so such a job can wait for ever.
fn repeated_fault(job: &JobView) -> Option<String> {
    let returned = || job.attempts.iter().filter(|attempt| attempt.phase == Phase::Returned);
    let has_started = job.attempts.iter().any(|attempt| attempt.started_at.is_some());
    if returned().count() < 2 || has_started || job.state.is_terminal() {
        return None;
    }
    let last = returned().max_by_key(|attempt| attempt.number)?;
    Some(format!("{}: {}", last.node_name, last.reason))
}

pub fn spinner_text(id: ObjectId) -> String {
    format!("{}: waiting for output", short_id(id))
}
