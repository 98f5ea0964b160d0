//! `flockwork client-project` stores the current directory as `--sync` does, for the jobs of the Python package.
//!
//! The directory then counts as their sender, so `fetch` brings their changes back by the rules of `--sync`.

use clap::Args;
use serde_json::json;

use super::{Project, ProjectKind, TakenOut};
use crate::output::error::{Outcome, exit};
use crate::session::Session;

#[derive(Debug, Args)]
pub(crate) struct ClientProjectArgs {
    /// Paths at which the jobs get other inputs
    #[arg(value_name = "PATH")]
    without: Vec<String>,
}

/// Prints the value for `./` in `files_in`.
pub(crate) async fn client_project(session: &Session, args: &ClientProjectArgs) -> Outcome {
    let taken_out = TakenOut { inputs: args.without.iter().cloned().collect(), ..TakenOut::default() };
    let client = session.client()?;
    let (stored, _) = Project::scan(ProjectKind::Synced, &taken_out)?.store_whole(Some(&client)).await?;
    session.printer.line(&json!(stored).to_string())?;
    Ok(exit::SUCCESS)
}
