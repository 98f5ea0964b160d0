//! Attaches this program to the terminal of a job that it has submitted, for `run -t` and `srun --pty`.

use std::time::Duration;

use flockwork_client::http::Client;
use flockwork_client::jobs::job_status::show_status;
use flockwork_client::jobs::report::report_end;
use flockwork_client::jobs::watcher::wait_once;
use flockwork_client::output::bars::add_spinner;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::note;
use flockwork_client::signals::ctrl_c::CtrlC;
use flockwork_client::signals::sigterm::cancel_and_die;
use flockwork_client::signals::termination::Termination;
use flockwork_io::tunnel::{Message, Tunnel};
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_views::short_id;
use serde_json::json;

use crate::tunnels::remote_process::{Ending, Streams, connect, lost_connection};
use crate::tunnels::terminal::own_terminal;

/// The first and the longest time between two looks at a pending job.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Returns the exit code of the job.
pub(super) async fn attach(
    client: &Client,
    id: ObjectId,
    has_input: bool,
    mut ctrl_c: CtrlC,
    mut termination: Termination,
) -> Outcome {
    let spinner = add_spinner(format!("{}: starting", short_id(id)));
    let started = tokio::select! {
        started = await_start(client, id) => Some(started),
        never = show_status(client, id, Some(&spinner).filter(|bar| !bar.is_hidden()), None) => never,
        () = ctrl_c.pressed() => None,
        _ = termination.next() => {
            spinner.finish_and_clear();
            cancel_and_die(client, id).await
        }
    };
    spinner.finish_and_clear();
    let Some(started) = started else {
        client.cancel(id, Some("Ctrl-C")).await?;
        note(&format!("Ctrl-C: cancelled {}", short_id(id)));
        return Ok(exit::CANCELLED);
    };
    if let Some(tunnel) = started?
        && let Ending::Interrupted(code) = connect(tunnel, Streams { has_input, has_terminal: true }).await?
    {
        return Ok(code);
    }
    tokio::select! {
        ended = wait_once(client, id, None) => Ok(report_end(&ended?.0)),
        () = ctrl_c.pressed() => Ok(exit::CANCELLED),
    }
}

/// Returns the tunnel when the process runs, or `None` if the job has ended without one.
async fn await_start(client: &Client, id: ObjectId) -> Result<Option<Tunnel>, Failure> {
    let (mut interval, mut refused) = (POLL_INTERVALS.0, None);
    loop {
        let job = wait_once(client, id, Some(interval)).await?.0;
        interval = (interval * 2).min(POLL_INTERVALS.1);
        if job.state.is_terminal() {
            return Ok(None);
        }
        if job.state == JobState::Pending {
            continue;
        }
        match client.tunnel(id, &json!({"terminal": own_terminal()})).await {
            Ok(mut tunnel) => {
                // Another message means that the node could not start the job. A further node may try.
                if tunnel.receiver.next().await.ok_or_else(lost_connection)? == Message::Started {
                    return Ok(Some(tunnel));
                }
            }
            // The attempt may have ended meanwhile, so only a second refusal for the same one counts.
            Err(failure) if failure.kind == Kind::Refused && refused != Some(job.attempts.len()) => {
                refused = Some(job.attempts.len());
            }
            Err(failure) => return Err(failure),
        }
    }
}
