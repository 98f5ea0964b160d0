//! `flockwork client-project` stores the current directory as `--sync` does, for the jobs of the Python package.
//!
//! The directory then counts as their sender, so `fetch` brings their changes back by the rules of `--sync`.

use clap::Args;
use flockwork_client::output::error::{Outcome, exit};
use flockwork_client::session::Session;
use serde_json::json;

use super::{Project, ProjectKind, TakenOut};

#[derive(Debug, Args)]
pub struct ClientProjectArgs {
    /// Paths at which the jobs get other inputs
    #[arg(value_name = "PATH")]
    without: Vec<String>,
}

/// Prints the value for `./` in `files_in`.
pub async fn client_project(session: &Session, args: &ClientProjectArgs) -> Outcome {
    let taken_out = TakenOut { inputs: args.without.iter().cloned().collect(), ..TakenOut::default() };
    let client = session.client()?;
    let (stored, _) = Project::scan(ProjectKind::Synced, &taken_out)?.store_whole(Some(&client)).await?;
    session.printer.line(&json!(stored).to_string())?;
    Ok(exit::SUCCESS)
}
