//! Starts the program that runs the tasks of a job with several.
//!
//! This is the program `flockwork` itself, see `src/run/pod/job_tasks.rs`. It gets the spec of the job as standard input.

use std::fs::File;
use std::io;

use crate::output::streams;
pub use flockwork_model::pod::TASKS_ARGUMENT;
use flockwork_model::spec::Spec;

/// Returns the command that runs the tasks of a job. `is_own_program` says whether this node is the program `flockwork`.
pub(crate) fn command(is_own_program: bool) -> Vec<String> {
    [program(is_own_program), "pod", TASKS_ARGUMENT].map(str::to_owned).into()
}

/// The name by which a pod starts the program `flockwork`.
pub(crate) fn program(is_own_program: bool) -> &'static str {
    // An upgrade may have replaced the program's file, and the user of the job may not have access to its directory.
    if is_own_program { "/proc/self/exe" } else { "flockwork" }
}

/// Returns the standard input of this command, as a file in memory.
///
/// # Errors
/// There is no memory for the file.
pub(crate) fn input(spec: &Spec) -> io::Result<File> {
    streams::input(&serde_json::to_vec(spec)?)
}
