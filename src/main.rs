//! Starts the `flockwork` program: the command line, with the two commands that need the node.
#![allow(clippy::disallowed_methods, reason = "the program owns its clock and its tasks")]

use std::process::ExitCode;

use flockwork_cli::NodeCommands;

mod allocator;
mod node_command;

fn main() -> ExitCode {
    flockwork_cli::main(NodeCommands {
        node: |session, plan, args| Box::pin(node_command::serve(session, plan, args)),
        pod_guard: flockwork_executor::guard_main,
    })
}
