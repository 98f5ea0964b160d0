//! Starts the `flockwork` program: the command line, with the two commands that need the node.
#![allow(clippy::disallowed_methods, reason = "the program owns its clock and its tasks")]

use std::process::ExitCode;

use flockwork_cli::NodeCommands;

mod allocator;
mod node_command;

fn main() -> ExitCode {
    if let Some(code) = flockwork_executor::software_main() {
        return code;
    }
    if let Err(error) = node_command::handover::receive() {
        flockwork_cli::note(&format!("error: the record of the restart cannot be read: {error}"));
        return ExitCode::FAILURE;
    }
    let code = flockwork_cli::main(NodeCommands {
        node: |session, plan, args| Box::pin(node_command::serve(session, plan, args)),
        pod_guard: flockwork_executor::guard_main,
    });
    node_command::handover::go_back("the new binary has ended with an error, which is in the node's log");
    code
}
