//! Starts the command line of the `flockwork` program.

use std::process::ExitCode;

mod allocator;
mod cli;

fn main() -> ExitCode {
    cli::main()
}
