//! Tests that nodes and commands from before the previous release are refused, and that both ways forward work.

use std::path::Path;

use serde_json::json;
use tempfile::TempDir;

use super::upgrades::{PREVIOUS, installed_copy, program_of, versions};
use crate::cluster::Cluster;
use crate::program::{CommandResult, Running, program_at};

const TOO_OLD: &str = "0.8.0";
const VERSION: &str = env!("CARGO_PKG_VERSION");

fn refusal(version: &str) -> String {
    format!("runs {version}, and {VERSION} works only with {PREVIOUS} or later")
}

#[track_caller]
fn assert_refused(version: &str, result: &CommandResult) {
    // A long message is wrapped.
    let message = Vec::from_iter(result.err.split_whitespace()).join(" ");
    assert!(result.code != Some(0) && message.contains(&refusal(version)), "{result:?}");
}

/// Runs a command of an earlier release with the first node.
async fn command_of(version: &str, cluster: &Cluster, home: &Path, arguments: &[&str]) -> CommandResult {
    let mut command = program_at(&program_of(version), home);
    command.env("FLOCKWORK_ADDR", cluster.node(0).http_addr());
    Running::start(command, arguments).finish().await
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn upgrade_is_refused_until_the_previous_release_has_made_its_own() {
    program_of(PREVIOUS);
    let dir = TempDir::new().unwrap();
    let cluster = Cluster::of_program(1, &installed_copy(TOO_OLD, dir.path()), "").await;
    let go = dir.path().join("go");
    let script = "until test -e $0; do sleep 0.1; done";
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script, go]})).await;
    cluster.runs_on(0, &id).await;

    assert_refused(TOO_OLD, &cluster.flockwork(&[0], &["upgrade"]).await);
    // The old command knows no refusal, so the new binary refuses in its check.
    let with_new_binary = ["upgrade", "--binary", env!("CARGO_BIN_EXE_flockwork")];
    let checked = command_of(TOO_OLD, &cluster, dir.path(), &with_new_binary).await;
    assert_refused("a release before 0.9.0", &checked);
    assert_eq!(versions(&cluster).await, [TOO_OLD]);

    command_of(PREVIOUS, &cluster, dir.path(), &["upgrade"]).await.success();
    cluster.flockwork(&[0], &["upgrade"]).await.success();
    assert_eq!(versions(&cluster).await, [VERSION]);
    std::fs::write(&go, "").unwrap();
    let job = cluster.ended(0, &id).await;
    assert!(job["state"] == "succeeded" && job["attempts"].as_array().unwrap().len() == 1, "{job}");
    assert_refused(TOO_OLD, &command_of(TOO_OLD, &cluster, dir.path(), &["ps"]).await);
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn node_refuses_to_serve_beside_an_old_one_until_all_have_stopped() {
    let mut cluster = Cluster::of_program(2, &program_of(TOO_OLD), "").await;
    let ended = cluster.shell(0, "echo kept").await;
    cluster.ended(0, &ended).await;
    let held = cluster.submit(0, json!({"command": ["echo", "resumed"], "hold": true})).await;

    cluster.leave(1).await;
    cluster.use_program(1, None);
    cluster.start_refused_by_members(1, &format!("node node-0 {}", refusal(TOO_OLD))).await;

    cluster.kill(1).await;
    cluster.leave(0).await;
    cluster.use_program(0, None);
    cluster.restart(&[0, 1]).await;
    cluster.converge().await;
    cluster.flockwork(&[1], &["resume", &held]).await.success();
    cluster.ended(1, &held).await;
    assert_eq!(cluster.outputs(1, &[ended, held]).await, ["kept\n", "resumed\n"]);
}
