//! `flockwork trigger` begins a run of a schedule now.

use super::JobArgs;
use crate::client::answers::Job;
use crate::client::{Request, RetrySafety};
use crate::job_names::Intent;
use crate::output::error::{Outcome, exit};
use crate::output::render::{OutputForm, note};
use crate::session::Session;

/// Prints the new run. `last` then means this run.
pub(crate) async fn trigger(session: &Session, args: &JobArgs) -> Outcome {
    let path = format!("/v1/jobs/{}/trigger", session.find_one(&session.client()?, &args.job, Intent::Change).await?);
    // A later request would begin a second run.
    let answer = session.client()?.ask(&Request::post(path, RetrySafety::OnlyIfUnsent)).await?;
    let run: Job = answer.read()?;
    if let Err(error) = session.state.remember_last(&run.id) {
        note(&format!("cannot save the job's id for `last`: {error}"));
    }
    match session.printer.form {
        OutputForm::Json | OutputForm::Jsonl => session.printer.json(&answer.body)?,
        OutputForm::Table | OutputForm::Wide | OutputForm::Id => session.printer.line(&run.id)?,
    }
    Ok(exit::SUCCESS)
}
