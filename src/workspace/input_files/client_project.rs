//! `flockwork client-project` stores the current directory for the jobs of the Python package, by the rules of the command.
//!
//! - By default it works as `--sync` does. The directory then counts as the sender of those jobs, so `fetch` brings their
//!   changes back.
//! - With `--plain` it works as `--project` does. Each line on standard error then becomes a warning in Python.

use std::collections::BTreeSet;
use std::time::SystemTime;

use clap::Args;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::session::Session;
use flockwork_model::file::FileRef;
use serde_json::json;

use super::leases::{is_whole, with_short_lease};
use super::{Project, ProjectKind, TakenOut};

#[derive(Debug, Args)]
pub struct ClientProjectArgs {
    /// Send the files of --project
    #[arg(long)]
    plain: bool,
    /// Only compute the id
    #[arg(long, requires = "plain")]
    dry_run: bool,
    /// Say whether the project has this path
    #[arg(long, requires = "plain", value_name = "PATH")]
    program: Option<String>,
    /// Paths at which the jobs get other inputs
    #[arg(value_name = "PATH")]
    without: Vec<String>,
}

/// Prints the value for `./` in `files_in`. With `--plain`, that value is the field `stored` of the answer.
pub async fn client_project(session: &Session, args: &ClientProjectArgs) -> Outcome {
    let taken_out = TakenOut { inputs: args.without.iter().cloned().collect(), ..TakenOut::default() };
    let answer = if args.plain {
        let project = Project::scan(ProjectKind::Plain, &taken_out)?;
        let stored = if args.dry_run { project.store_quietly(None).await? } else { store(session, &project).await? };
        let has_program = args.program.as_ref().is_some_and(|program| project.has(program));
        json!({"stored": stored, "has_program": has_program, "left_out": project.left_out().collect::<BTreeSet<_>>()})
    } else {
        let client = session.client()?;
        json!(Project::scan(ProjectKind::Synced, &taken_out)?.store_whole(Some(&client)).await?.0)
    };
    session.printer.line(&answer.to_string())?;
    Ok(exit::SUCCESS)
}

/// Stores the project with a short lease, so that the removal of its jobs frees it.
async fn store(session: &Session, project: &Project) -> Result<FileRef, Failure> {
    let client = with_short_lease(session.client()?);
    let began_at = SystemTime::now();
    let stored = project.store_quietly(Some(&client)).await?;
    if is_whole(&client, stored, began_at).await? {
        return Ok(stored);
    }
    // With the lease of a day, the second upload cannot lose a part.
    project.store_quietly(Some(&client.with_lease(None))).await
}
