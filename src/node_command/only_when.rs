//! Lets a node take jobs only while the command of `--only-when` succeeds.

use std::process::Stdio;
use std::time::Duration;

use flockwork_io::log::{info, warn};
use flockwork_node::handle::Handle;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;

/// The time between the end of the command and its next start.
const INTERVAL: Duration = Duration::from_secs(5);
/// A command that takes longer counts as failed.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Why the node takes no jobs. The text completes the sentence "the command ...".
#[derive(Debug, PartialEq, Eq)]
enum Closed {
    /// The command has run, and says no.
    Failed(String),
    /// The command gives no answer, so the operator must look at it.
    Broken(String),
}

/// Runs the command again and again, and opens or closes the node. Does nothing without a command.
pub(super) async fn follow(handle: &Handle, command: Option<&str>) -> ! {
    let Some(command) = command else { std::future::pending().await };
    let mut known = None;
    loop {
        let outcome = run(command).await;
        if known.as_ref() != Some(&outcome) && handle.set_open(outcome.is_ok()).await.is_ok() {
            match &outcome {
                Ok(()) => info!("the command of --only-when succeeds: this node takes jobs"),
                Err(Closed::Failed(why)) => info!("the command of --only-when {why}: this node takes no jobs"),
                Err(Closed::Broken(why)) => warn!("the command of --only-when {why}: this node takes no jobs"),
            }
            known = Some(outcome);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Runs the command once.
async fn run(command: &str) -> Result<(), Closed> {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).stdin(Stdio::null()).stdout(Stdio::null()).process_group(0).kill_on_drop(true);
    let mut child = shell.spawn().map_err(|error| Closed::Broken(format!("cannot start ({error})")))?;
    match tokio::time::timeout(TIMEOUT, child.wait()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) if matches!(status.code(), Some(126 | 127)) => {
            Err(Closed::Broken(format!("names a program that is missing or not executable ({status})")))
        }
        Ok(Ok(status)) => Err(Closed::Failed(format!("has failed ({status})"))),
        Ok(Err(error)) => Err(Closed::Broken(format!("has no result ({error})"))),
        Err(_) => {
            if let Some(group) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
                // An error means that the group has just ended.
                let _ = kill_process_group(group, Signal::KILL);
            }
            Err(Closed::Broken(format!("did not end within {} seconds", TIMEOUT.as_secs())))
        }
    }
}
