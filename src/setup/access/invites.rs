//! Commands that admit machines to a cluster and remove them for ever: `invite` and `revoke`. Also reads the invite of
//! a node that joins.

use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use clap::Args;
use flockwork_client::cluster::members;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::{OutputForm, note, printable};
use flockwork_client::session::Session;
use flockwork_client::settings::node::JOIN_VARIABLE;
use flockwork_client::settings::text;
use flockwork_io::keys::found_cluster;
use flockwork_model::time::duration;
use flockwork_views::RevokedView;

use crate::cluster::nodes::among;

/// `flockwork invite`.
#[derive(Debug, Clone, Args)]
pub struct InviteArgs {
    /// How long the invite is valid [default: 24h]
    #[arg(long = "for", value_name = "TIME", value_parser = duration::parse)]
    valid_for: Option<Duration>,
    /// Make an invite for a cluster that does not exist yet. Its nodes have these cluster addresses. It never ends
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', conflicts_with = "valid_for")]
    new_cluster: Option<Vec<String>>,
}

/// `flockwork revoke`.
#[derive(Debug, Clone, Args)]
pub struct RevokeArgs {
    /// ID or name of a node that is removed for ever. Without it, only the invites end
    node: Option<String>,
}

pub async fn invite(session: &Session, args: &InviteArgs) -> Outcome {
    if let Some(addresses) = &args.new_cluster {
        let invite = found_cluster(addresses.clone()).to_string();
        if matches!(session.printer.form, OutputForm::Table | OutputForm::Wide) {
            note("start every node with this invite; keep it secret, because it never ends:");
        }
        session.printer.line(&invite)?;
        return Ok(exit::SUCCESS);
    }
    let answer = session.client()?.create_invite(args.valid_for).raw().await?;
    let invited = answer.read()?;
    match session.printer.form {
        OutputForm::Json | OutputForm::Jsonl => session.printer.json(&answer.body)?,
        OutputForm::Id => session.printer.line(&invited.invite)?,
        OutputForm::Table | OutputForm::Wide => {
            note(&format!("run this on the new machine until {}:", invited.ends_at));
            // Other users can read the arguments of `sudo` while the node runs, so the invite must not be among them.
            session.printer.line(&format!("echo {} | flockwork node --join -", invited.invite))?;
            let is_local = |text: &String| text.parse().is_ok_and(|addr: SocketAddr| addr.ip().is_loopback());
            if invited.addresses.iter().all(is_local) {
                note(
                    "warning: other machines cannot reach this node; start it with --listen and an address of its machine",
                );
            }
        }
    }
    Ok(exit::SUCCESS)
}

pub async fn revoke(session: &Session, args: &RevokeArgs) -> Outcome {
    let client = session.client()?;
    let Some(name) = &args.node else {
        client.end_invites().await?;
        note("no invite is valid any more; nodes that have joined stay");
        return Ok(exit::SUCCESS);
    };
    let nodes = members(&client).await?;
    let node = among(&nodes, name)?;
    let answer = client.revoke_node(node.id).raw().await?;
    match session.printer.form {
        OutputForm::Table | OutputForm::Wide => {
            session.printer.message(&format!(
                "{} is removed: no node accepts its key any more. All invites and tokens have ended, too",
                printable(&node.name)
            ))?;
            let RevokedView { secrets, .. } = answer.read()?;
            if !secrets.is_empty() {
                session.printer.message(&format!("it knows these secrets, so replace them: {}", secrets.join(", ")))?;
            }
        }
        OutputForm::Json | OutputForm::Jsonl => session.printer.json(&answer.body)?,
        OutputForm::Id => session.printer.line(&node.id.to_string())?,
    }
    Ok(exit::SUCCESS)
}

/// Starts this program again if its arguments contain an invite, with the invite in its environment. Other users can
/// read the arguments of every process. Returns only if there is no invite, or if the start fails.
pub fn hide_from_arguments() -> Result<(), Failure> {
    let mut arguments: Vec<String> = std::env::args().collect();
    let Some(at) = arguments.iter().position(|argument| argument == "--join" || argument.starts_with("--join=")) else {
        return Ok(());
    };
    let option = arguments.remove(at);
    let mut invite = match option.split_once('=') {
        Some((_, value)) => value.to_owned(),
        None if at < arguments.len() => arguments.remove(at),
        None => return Err(Failure::usage("--join needs an invite")),
    };
    if invite == "-" {
        invite = text::read("-", text::SMALL)?.text()?;
    }
    let program = std::env::current_exe();
    let program =
        program.map_err(|error| Failure::internal(format!("the path of this program is unknown: {error}")))?;
    let mut command = Command::new(program);
    if let Some(name) = arguments.first() {
        command.arg0(name);
    }
    let error = command.args(arguments.iter().skip(1)).env(JOIN_VARIABLE, invite.trim()).exec();
    Err(Failure::internal(format!("cannot start this program again: {error}")))
}
