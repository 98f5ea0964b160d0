//! `flockwork trigger` begins a run of a schedule now.

use flockwork_client::jobs::names::Intent;
use flockwork_client::output::error::{Outcome, exit};
use flockwork_client::output::render::{OutputForm, note};
use flockwork_client::session::Session;

use super::JobArgs;

/// Prints the new run. `last` then means this run.
pub(crate) async fn trigger(session: &Session, args: &JobArgs) -> Outcome {
    let client = session.client()?;
    let answer = client.trigger(session.find_one(&client, &args.job, Intent::Change).await?).raw().await?;
    let run = answer.read()?;
    if let Err(error) = session.state.remember_last(run.id) {
        note(&format!("cannot save the job's id for `last`: {error}"));
    }
    match session.printer.form {
        OutputForm::Json | OutputForm::Jsonl => session.printer.json(&answer.body)?,
        OutputForm::Table | OutputForm::Wide | OutputForm::Id => session.printer.line(&run.id.to_string())?,
    }
    Ok(exit::SUCCESS)
}
