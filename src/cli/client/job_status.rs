//! Shows the pending reason and the progress of one job while a command waits for it.

use std::time::Duration;

use flockwork::model::job::JobState;

use super::answers::{Explained, Job};
use super::{Client, Request};
use crate::cli::output::render::{note, printable, short_id};

/// How often `run` reads the state and progress of the job. Nodes forward progress once a second.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The number of steps of the progress bar.
const PROGRESS_PARTS: u64 = 1_000;

/// Shows why the job is pending and, if the job reports progress, how far it is. Never returns. `shown_reason` is the
/// pending reason that the user has seen already. After an error, the next request is sent one [`POLL_INTERVAL`] later.
pub(crate) async fn show_status(
    client: &Client,
    id: &str,
    bar: Option<&indicatif::ProgressBar>,
    mut shown_reason: Option<String>,
) -> std::convert::Infallible {
    let mut style = indicatif::ProgressStyle::with_template("{wide_bar} {percent}% {msg}, {elapsed}").ok();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(job) = client.read::<Job>(&Request::get(format!("/v1/jobs/{id}"))).await else { continue };
        if job.state == JobState::Pending {
            let asked = client.read::<Explained>(&Request::get(format!("/v1/jobs/{id}/explain"))).await;
            if let Ok(explained) = asked
                && shown_reason.as_ref() != Some(&explained.reason)
            {
                let id = short_id(id);
                let text = format!("{id} is pending: {} (more: `flockwork explain {id}`)", explained.reason);
                match bar.filter(|bar| !bar.is_finished() && bar.length().is_none()) {
                    Some(spinner) => spinner.set_message(text),
                    // Without a spinner, only a reason that will not pass by itself is worth a line.
                    None if explained.is_stuck() => note(&text),
                    None => {}
                }
                shown_reason = Some(explained.reason);
            }
            continue;
        }
        // Progress is shown only with a spinner.
        let Some(bar) = bar else { return std::future::pending().await };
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

pub(crate) fn spinner_text(id: &str) -> String {
    format!("{}: waiting for output", short_id(id))
}
