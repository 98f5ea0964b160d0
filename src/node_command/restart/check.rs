//! Fetches the next binary of a node, and asks it whether it can take over with the present settings.
//!
//! The running binary states its facts, and the next one judges them. So a later release decides what it can read.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::AsyncWriteExt;

use super::refusal;
use flockwork_cli::{Failure, NodePlan, Outcome, Printer, exit, last_failure, restart_command};
use flockwork_io::binary;
use flockwork_io::store::SCHEMA;
use flockwork_model::features::{explain_too_old, is_too_old};
use flockwork_model::request::RequestError;
use flockwork_model::restart::NewBinary;
use flockwork_node::files::ClusterFiles;

/// The version of the record of a handover. New fields with a default do not change it.
const FORMAT: u32 = 1;

/// The output of a binary that can take over.
const CONSENT: &str = "ready to take over";

const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

const STOP_HINT: &str = "for this change, drain the node, stop it, and start it again";

#[derive(Debug, Serialize, Deserialize)]
struct Facts {
    format: u32,
    schema: usize,
    /// Releases before 0.9.0 state none.
    version: Option<String>,
    /// The settings that must stay.
    fixed: BTreeMap<String, Value>,
}

/// Judges the facts of a running node, as its next binary.
pub(crate) fn answer(printer: Printer, plan: &NodePlan, facts: &str) -> Outcome {
    let facts: Facts = serde_json::from_str(facts)?;
    if facts.version.as_deref().is_none_or(is_too_old) {
        let version = facts.version.as_deref().unwrap_or("a release before 0.9.0");
        return Err(Failure::usage(explain_too_old("this node", version)));
    }
    if (facts.format, facts.schema) != (FORMAT, SCHEMA) {
        let message = format!("version {} cannot take over from the running one", env!("CARGO_PKG_VERSION"));
        return Err(Failure::usage(message).with_hint(STOP_HINT));
    }
    for (name, new) in plan.fixed_settings() {
        if let Some(old) = facts.fixed.get(&name).filter(|old| **old != new) {
            let [old, new] = [old, &new].map(|it| if it.is_null() { "its default".to_owned() } else { it.to_string() });
            let hint = if ["replicas", "partitions"].contains(&&*name) {
                "all nodes of a cluster must agree on it"
            } else {
                STOP_HINT
            };
            return Err(
                Failure::usage(format!("{name}: a restart cannot change it from {old} to {new}")).with_hint(hint)
            );
        }
    }
    printer.line(CONSENT)?;
    Ok(exit::SUCCESS)
}

/// Runs the check of `program`.
pub(super) async fn run(program: &Path, plan: &NodePlan, has_gpu_jobs: bool) -> Result<(), RequestError> {
    let mut fixed = plan.fixed_settings();
    fixed.retain(|name, _| has_gpu_jobs || name != "gpus");
    let version = Some(env!("CARGO_PKG_VERSION").to_owned());
    let facts = serde_json::to_string(&Facts { format: FORMAT, schema: SCHEMA, version, fixed }).map_err(refusal)?;
    let mut command =
        tokio::process::Command::from(restart_command(program).map_err(|failure| refusal(failure.message))?);
    command.arg("--check-restart").arg(facts).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(CHECK_TIMEOUT, command.output()).await.map_err(io::Error::from).flatten();
    let output =
        output.map_err(|error| refusal(format!("the binary {} does not run there: {error}", program.display())))?;
    if output.status.success() && output.stdout.trim_ascii() == CONSENT.as_bytes() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(match last_failure(&errors) {
        Some(Failure { message, hint, .. }) => RequestError { hint, ..refusal(message) },
        None if output.status.success() => refusal("the binary is not flockwork"),
        None => refusal(
            format!(
                "the binary has failed its check ({}) {}",
                output.status,
                errors.lines().last().unwrap_or_default()
            )
            .trim_end(),
        ),
    })
}

/// Writes a stored binary beside the installed one, unless it is there. Returns its path.
pub(super) async fn fetch(files: &ClusterFiles, new: &NewBinary, installed: &Path) -> Result<PathBuf, RequestError> {
    const BY_HAND: &str = "install the new version there, and run `flockwork restart`";
    if let Some(manager) = binary::package_manager(installed) {
        return Err(refusal(format!("{} belongs to {manager}", installed.display()))
            .with_hint(format!("with {manager}, {BY_HAND}")));
    }
    let dir = installed.parent().unwrap_or(installed);
    if dir.metadata().is_ok_and(|found| found.mode() & 0o002 != 0) {
        return Err(
            refusal(format!("every user can write to {}, where its binary is", dir.display())).with_hint(BY_HAND)
        );
    }
    let (path, temporary) = (binary::version_path(installed, &new.sha256), binary::temporary_path(installed));
    if sha256(&path).await.is_ok_and(|found| found == new.sha256) {
        return Ok(path);
    }
    let parts = futures_util::TryStreamExt::map_err(files.read(new.file, 0).await?, io::Error::other);
    let writing = async {
        let mut file = tokio::fs::File::options().write(true).create_new(true).mode(0o700).open(&temporary).await?;
        tokio::io::copy_buf(&mut tokio_util::io::StreamReader::new(Box::pin(parts)), &mut file).await?;
        file.flush().await?;
        file.set_permissions(std::fs::metadata(binary::RUNNING)?.permissions()).await?;
        drop(file);
        if sha256(&temporary).await? != new.sha256 {
            return Err(io::Error::other("it has another SHA-256 than the order says"));
        }
        tokio::fs::rename(&temporary, &path).await
    };
    if let Err(error) = writing.await {
        // The file may not exist.
        let _ = tokio::fs::remove_file(&temporary).await;
        return Err(refusal(format!("the binary cannot be stored in {}: {error}", dir.display())).with_hint(BY_HAND));
    }
    Ok(path)
}

pub(super) async fn sha256(path: &Path) -> io::Result<String> {
    let path = path.to_owned();
    tokio::task::spawn_blocking(move || binary::sha256(&path)).await?
}
