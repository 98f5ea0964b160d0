//! `flockwork exec` runs a command inside a running job.

use clap::Args;
use flockwork_client::jobs::names::Intent;
use flockwork_client::output::error::Outcome;
use flockwork_client::session::Session;
use serde_json::json;

use super::remote_process::{Ending, Streams, connect};
use super::terminal::own_terminal;

/// `flockwork exec`.
#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Pass this command's standard input on
    #[arg(short, long)]
    interactive: bool,
    /// Give the command a terminal; use -it for a shell or an editor
    #[arg(short, long)]
    tty: bool,
    /// The job: its id or the first digits, ID.N for a task, or `last`
    #[arg(value_name = "ID")]
    job: String,
    /// The program and its arguments
    #[arg(value_name = "CMD", required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

pub async fn exec(session: &Session, args: &ExecArgs) -> Outcome {
    let target = json!({"command": args.command, "terminal": args.tty.then(own_terminal)});
    let client = session.client()?;
    let tunnel = client.tunnel(&session.find_one(&client, &args.job, Intent::Change).await?, &target).await?;
    connect(tunnel, Streams { has_input: args.interactive, has_terminal: args.tty }).await.map(Ending::code)
}
