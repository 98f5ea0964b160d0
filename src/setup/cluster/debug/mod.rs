//! `flockwork debug` shows the verdict on the cluster, with the nodes or the copies of a job below it.

pub(crate) mod cluster;
pub(crate) mod copies;

use std::io::IsTerminal;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::jobs::names::Intent;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::{OutputForm, Printer, Tone, printable};
use flockwork_client::session::Session;
use flockwork_model::time::duration;
use flockwork_model::verdict::ClusterVerdict;

use self::cluster::format_convergence;
use self::copies::format_copies;

const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// How long `--watch` waits for an answer until it removes the last verdict from the screen.
const STALE_AFTER: Duration = Duration::from_secs(4);
/// Clears the screen and moves the cursor to the top left corner.
const CLEAR_SCREEN: &str = "\x1b[2J\x1b[H";

/// `flockwork debug`.
#[derive(Debug, Clone, Args)]
pub struct DebugArgs {
    /// Compare the copies of this job: an id, a name, or `last`
    #[arg(value_name = "JOB")]
    job: Option<String>,
    /// Repeat until Ctrl-C
    #[arg(short, long)]
    watch: bool,
    /// Time between two updates
    #[arg(long, value_name = "TIME", value_parser = duration::parse, default_value = "1s", requires = "watch")]
    interval: Duration,
}

pub async fn debug(session: &Session, args: &DebugArgs) -> Outcome {
    let mut client = session.client()?;
    let job = match &args.job {
        Some(job) => Some(session.find_one(&client, job, Intent::Read).await?),
        None => None,
    };
    if args.watch {
        client = client.persistent();
    }
    let (printer, is_terminal) = (session.printer, std::io::stdout().is_terminal());
    loop {
        let mut asking = pin!(read_screen(&client, printer, job.as_deref()));
        let Screen { text, id, raw, code } = tokio::select! {
            answer = &mut asking => answer?,
            () = tokio::time::sleep(STALE_AFTER), if args.watch && is_terminal && printer.is_for_people() => {
                printer.line(&format!("{CLEAR_SCREEN}{}", printer.paint("no verdict: the node does not answer", Tone::Bad)))?;
                asking.await?
            }
        };
        match printer.form {
            OutputForm::Json | OutputForm::Jsonl => printer.json(&raw)?,
            OutputForm::Id => printer.line(&id)?,
            OutputForm::Table | OutputForm::Wide if !args.watch => printer.line(&text)?,
            OutputForm::Table | OutputForm::Wide if is_terminal => printer.line(&format!("{CLEAR_SCREEN}{text}"))?,
            OutputForm::Table | OutputForm::Wide => printer.line(&format!("{text}\n"))?,
        }
        if !args.watch {
            return Ok(code);
        }
        tokio::time::sleep(args.interval.max(MIN_INTERVAL)).await;
    }
}

fn format_verdict(printer: Printer, verdict: &ClusterVerdict) -> String {
    let ClusterVerdict { state, reason, .. } = verdict;
    printer.paint(&printer.wrapped(&format!("{}: {}", state.as_str(), printable(reason))), Tone::of_cluster(*state))
}

/// One answer in each form of output, with the exit code.
struct Screen {
    text: String,
    id: String,
    raw: serde_json::Value,
    code: u8,
}

async fn read_screen(client: &Client, printer: Printer, job: Option<&str>) -> Result<Screen, Failure> {
    if let Some(job) = job {
        let answer = client.copies(job).raw().await?;
        let copies = answer.read()?;
        let text = format_copies(&copies, printer);
        return Ok(Screen { text, id: copies.id.to_string(), raw: answer.body, code: exit::SUCCESS });
    }
    let answer = client.convergence().raw().await?;
    let seen = answer.read()?;
    let is_compact = std::io::stdout().is_terminal() && printer.form == OutputForm::Table;
    Ok(Screen {
        text: format_convergence(&seen, printer, is_compact),
        id: seen.node.to_string(),
        raw: answer.body,
        code: if seen.converged { exit::SUCCESS } else { exit::FAILED },
    })
}
