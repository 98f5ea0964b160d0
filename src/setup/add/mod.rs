//! `flockwork add` makes other machines nodes of the cluster, over SSH. `uninstall` and `login --ssh` use the same connection.
//!
//! ```text
//! this machine                         the host, over one connection
//! command, with ssh and program  <-->  a shell script: describes the machine, receives the program
//! messages                       <-->  installer: stores the settings, starts the service (systemd or detached)
//!                                      launcher: runs `flockwork node` with these settings, at each start
//! ```
//!
//! - Invites and tokens travel on standard input and output, and are in no command line.
//! - A repeated command ends no job. It restarts a running node only if that has lost its cluster, and then keeps its jobs.
//! - A host counts as added only when the cluster sees its node alive.

pub mod command;
mod detached;
mod footprint;
mod host;
mod host_addresses;
pub mod installer;
pub mod launcher;
mod login_shell;
mod membership;
mod messages;
mod new_cluster;
mod node_options;
pub mod own_machine;
mod own_node;
pub(crate) mod program;
mod program_files;
mod reload;
mod repeat;
mod service_files;
pub(crate) mod ssh;
pub(crate) mod ssh_login;
mod systemd;
mod tools;
pub mod uninstall;
mod uninstaller;

use clap::Subcommand;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::note;
use flockwork_client::runtime::block_on;
use flockwork_client::session::Session;
use flockwork_client::settings::node::NodeFlags;
use futures_util::FutureExt;

use self::service_files::ServiceFiles;
use super::node::options::NodePlan;

/// The commands that run on a host of `flockwork add`. Services on such hosts contain these names, so they must stay.
#[derive(Debug, Clone, Subcommand)]
pub enum AddedNodeCommand {
    /// Answer the requests on standard input, and start the node as a service
    Install,
    /// Become the node, with the stored settings
    Run,
    /// Restart the node of this unit, and keep its jobs; for `systemctl reload`
    Reload(Box<NodeFlags>),
    /// Run the node, and restart it after a failure; for machines without systemd
    Supervise {
        /// End if the node fails before it is ready
        #[arg(long)]
        first_start: bool,
    },
}

pub fn added_node(
    command: AddedNodeCommand,
    session: impl Fn() -> Result<Session, Failure>,
    plan: impl FnOnce(&NodeFlags) -> Result<NodePlan, Failure>,
) -> Outcome {
    match command {
        AddedNodeCommand::Install => Ok(installer::install(&session)),
        AddedNodeCommand::Run => Err(launcher::become_node(&ServiceFiles::of_user()?)),
        AddedNodeCommand::Reload(flags) => {
            let reload = reload::reload(session()?, || plan(&flags)).boxed_local();
            block_on(tokio::runtime::Builder::new_current_thread(), reload)
        }
        AddedNodeCommand::Supervise { first_start } => {
            let files = ServiceFiles::of_user()?;
            let supervisor = detached::supervise(&files, first_start).boxed_local();
            block_on(tokio::runtime::Builder::new_current_thread(), supervisor)
        }
    }
}

/// Runs a command that changes hosts. If the user interrupts it, `advice` says what remains, and how to go on.
async fn until_ctrl_c(command: impl Future<Output = Outcome>, advice: &str) -> Outcome {
    tokio::select! {
        outcome = command => outcome,
        _ = tokio::signal::ctrl_c() => {
            note(&format!("Ctrl-C: {advice}"));
            Ok(exit::CANCELLED)
        }
    }
}
