//! Runs the future of a command, and then shows the notes that it has held back.

use futures_util::future::LocalBoxFuture;

use crate::jobs::notes;
use crate::output::error::{Failure, Outcome};

/// Runs a command in a new runtime.
pub fn block_on(mut runtime: tokio::runtime::Builder, command: LocalBoxFuture<'_, Outcome>) -> Outcome {
    let cannot = |error| Failure::internal(format!("cannot start the runtime: {error}"));
    let runtime = runtime.enable_all().build().map_err(cannot)?;
    let outcome = runtime.block_on(command);
    notes::show_rest();
    // A blocked write to standard output must not keep the program running.
    runtime.shutdown_background();
    outcome
}
