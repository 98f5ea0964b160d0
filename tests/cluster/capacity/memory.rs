//! Tests that work which declares no memory succeeds, although the kernel kills some of it on a small machine.

use std::fs;

use tempfile::TempDir;

use crate::cluster::Cluster;
use crate::harness::small_machine::SmallMachine;
use crate::program::CommandResult;
use crate::skip::skip;

const NEEDS_CGROUP: &str = "this test needs a cgroup with a limit of memory";

/// A command that keeps so many megabytes for a second. Two or three of 170 MB fit beside the node.
fn hungry(megabytes: u32) -> String {
    format!("perl -e '$x = 1; $x x= {megabytes}e6; sleep 1'")
}

/// Runs a command that must succeed, and says that the machine has run out of memory.
async fn succeeds_after_kills(cluster: &Cluster, arguments: &[&str]) -> CommandResult {
    let result = cluster.flockwork(&[0], arguments).await;
    assert!(result.code == Some(0) && result.err.contains("ran out of memory"), "{arguments:?}: {}", result.err);
    result
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn array_succeeds_and_says_what_the_node_has_learnt() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    // Without these capabilities, the node is in the position of one without root.
    let (mut cluster, _dir) = machine.node("setpriv --bounding-set -all").await;
    let submit = ["submit", "--array", "1-12", "--wait", "--", "sh", "-c", &hungry(170)];
    let said = succeeds_after_kills(&cluster, &submit).await.err;
    assert!(said.matches("out of memory").count() == 1 && said.contains("With --mem "), "{said}");
    let shown = cluster.flockwork(&[0], &["job", "last"]).await.success();
    assert!(shown.contains("at a time") && shown.contains("it had to start again"), "{shown}");
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn tasks_of_parallel_succeed_without_reserved_memory() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    let (mut cluster, _dir) = machine.node("").await;
    let command = format!("{} && echo {{}}", hungry(170));
    let result =
        succeeds_after_kills(&cluster, &["parallel", "-k", &command, ":::", "1", "2", "3", "4", "5", "6"]).await;
    assert!(result.out == "1\n2\n3\n4\n5\n6\n", "{}{}", result.out, result.err);
    let refusal = cluster.flockwork(&[0], &["parallel", "--memfree", "1G", "echo", ":::", "1"]).await.err;
    assert!(refusal.contains("the cluster learns how many tasks fit") && refusal.contains("--mem SIZE"), "{refusal}");
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_with_several_tasks_repeats_only_the_killed_one() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    let (mut cluster, dir) = machine.node("").await;
    let log = dir.path().join("done");
    let script = format!("[ $(({{}} % 2)) = 1 ] || {} && echo {{}} >> {}", hungry(170), log.display());
    let submit = ["submit", "--array", "1-12", "--tasks-per-job", "2", "--wait", "--", "sh", "-c", &script];
    succeeds_after_kills(&cluster, &submit).await;
    let mut done: Vec<u32> = fs::read_to_string(log).unwrap().lines().map(|line| line.parse().unwrap()).collect();
    done.sort_unstable();
    assert_eq!(done, Vec::from_iter(1..=12));
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn steps_of_a_flow_succeed() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    let (mut cluster, _dir) = machine.node("").await;
    let dir = TempDir::new().unwrap();
    let flow = dir.path().join("flow.toml");
    let steps: Vec<String> = (1..=6).map(|step| format!("[steps.s{step}]\nrun = {:?}\n", hungry(170))).collect();
    fs::write(&flow, steps.concat()).unwrap();
    succeeds_after_kills(&cluster, &["submit", "-f", flow.to_str().unwrap(), "--wait"]).await;
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_that_fits_nowhere_or_exits_by_itself_runs_once() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    let (mut cluster, _dir) = machine.node("").await;
    let said = cluster.flockwork(&[0], &["run", "--", "sh", "-c", &hungry(900)]).await.err;
    assert!(said.contains("failed: attempt 1: ") && said.contains("no machine is large enough"), "{said}");
    cluster.shell(0, "sleep 5").await;
    let said = cluster.flockwork(&[0], &["run", "--", "sh", "-c", "exit 137"]).await.err;
    assert!(said.contains("failed: attempt 1: exit code 137") && !said.contains("out of memory"), "{said}");
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_within_its_reservation_outlives_the_tasks_without_one() {
    let Some(machine) = SmallMachine::new() else { return skip(NEEDS_CGROUP) };
    let (mut cluster, _dir) = machine.node("").await;
    let script = "$| = 1; $x = 1; $x x= 280e6; print \"full\\n\"; sleep 100";
    let mut reserved =
        cluster.begin(&[0], &["run", "--mem", "350MB", "--name", "reserved", "--", "perl", "-e", script]);
    assert_eq!(reserved.line().await.trim(), "full");
    succeeds_after_kills(&cluster, &["submit", "--array", "1-4", "--wait", "--", "sh", "-c", &hungry(110)]).await;
    let shown = cluster.flockwork(&[0], &["job", "reserved"]).await.success();
    assert!(shown.contains("attempt 1 runs"), "{shown}");
    cluster.flockwork(&[0], &["cancel", "reserved"]).await.success();
    reserved.finish().await;
    cluster.leave(0).await;
}
