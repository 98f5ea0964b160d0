//! Tests of arrays and schedules while nodes are killed. The tasks write a ledger, which decides what ran.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::{Value, json};

use crate::cluster::Cluster;

const TASKS: usize = 200;

/// Appends `+ TASK` to the ledger in `$1` at the beginning and `- TASK` at the end.
const SCRIPT: &str = "echo + $FLOCKWORK_TASK >> $1; sleep 0.05; echo task $2; echo - $FLOCKWORK_TASK >> $1";

/// How often each task began, and the largest number of tasks that ran at the same time.
fn read_ledger(ledger: &Path) -> (BTreeMap<u32, u32>, usize) {
    let (mut begun, mut running, mut most) = (BTreeMap::new(), BTreeSet::new(), 0);
    for line in std::fs::read_to_string(ledger).unwrap().lines() {
        let (sign, task) = line.split_once(' ').unwrap();
        let task: u32 = task.parse().unwrap();
        if sign == "+" {
            *begun.entry(task).or_default() += 1;
            // A task of a killed node has no end in the ledger. It begins again.
            running.insert(task);
        } else {
            running.remove(&task);
        }
        most = most.max(running.len());
    }
    (begun, most)
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn array_continues_under_its_id_after_its_coordinator_was_killed() {
    const PARALLEL: usize = 3;
    let mut cluster = Cluster::of(4).await;
    let ledger = tempfile::NamedTempFile::new().unwrap();
    let spec = json!({
        "command": ["sh", "-c", SCRIPT, "sh", ledger.path(), "{}"],
        "array": {"range": format!("1-{TASKS}")},
        "parallel": PARALLEL,
    });
    let id = cluster.submit(0, spec).await;
    cluster.job_where(1, &id, |job| job["tasks"]["succeeded"].as_u64() > Some(5)).await;
    cluster.kill(0).await;

    let waited = cluster.flockwork(&[1], &["wait", &id]).await;
    assert_eq!(waited.code, Some(0), "{waited:?}");
    let array = cluster.job(2, &id).await;
    assert_eq!((&array["state"], &array["tasks"]["succeeded"]), (&json!("succeeded"), &json!(TASKS)), "{array}");
    let (begun, most) = read_ledger(ledger.path());
    assert_eq!(begun.len(), TASKS);
    assert!(most <= PARALLEL, "{most} tasks ran at the same time");
    let repeated = begun.values().filter(|times| **times > 1).count();
    assert!(repeated <= PARALLEL, "{repeated} tasks ran again because of one killed node");
    let (_, merges) = cluster.get(1, "/debug/merges").await;
    let reported = merges["jobs"].as_array().unwrap().iter().filter(|job| job["array"] == *id).count();
    assert!(reported >= repeated, "{repeated} tasks ran again, and {reported} are reported: {merges}");

    let logs = cluster.flockwork(&[3], &["logs", "--partial", &id]).await.success();
    let expected: BTreeSet<String> = (1..=TASKS).map(|task| format!("task {task}")).collect();
    let shown: BTreeSet<String> = logs.lines().map(str::to_owned).collect();
    assert!(shown.is_subset(&expected) && shown.len() >= TASKS - repeated, "{logs}");
}

#[tokio::test]
async fn halted_array_stops_its_tasks_and_retry_runs_the_others() {
    let cluster = Cluster::of(3).await;
    let (flag, ledger) = (tempfile::NamedTempFile::new().unwrap(), tempfile::NamedTempFile::new().unwrap());
    // While the flag file exists, tasks 2 and 3 fail, and tasks above 3 sleep.
    let script = "echo + $2 >> $1; [ ! -e $3 ] || { [ $2 -gt 3 ] && exec sleep 600; [ $2 = 1 ]; }";
    let spec = json!({
        "command": ["sh", "-c", script, "sh", ledger.path(), "{}", flag.path()],
        "array": {"range": "1-40"},
        "halt": "now,fail=2",
    });
    let id = cluster.submit(0, spec).await;
    let array = cluster.ended(1, &id).await;
    let tasks = &array["tasks"];
    assert_eq!(
        (&array["state"], &tasks["succeeded"], &tasks["failed"], &tasks["cancelled"]),
        (&json!("failed"), &json!(1), &json!(2), &json!(37)),
        "{array}"
    );

    drop(flag);
    std::fs::write(ledger.path(), "").unwrap();
    let again = cluster.flockwork(&[2], &["retry", &id]).await.success();
    let array: Value = cluster.ended(0, again.trim()).await;
    assert_eq!((&array["state"], &array["tasks"]["succeeded"]), (&json!("succeeded"), &json!(39)), "{array}");
    let (begun, _) = read_ledger(ledger.path());
    assert_eq!(begun.into_keys().collect::<Vec<_>>(), (2..=40).collect::<Vec<_>>());
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn schedule_begins_each_run_once_while_its_owners_are_killed() {
    let mut cluster = Cluster::of(4).await;
    let ledger = tempfile::NamedTempFile::new().unwrap();
    let spec = json!({
        "command": ["sh", "-c", "echo $FLOCKWORK_PLANNED_AT >> $0", ledger.path()],
        "schedule": {"every": "1s", "overlap": "allow"},
    });
    let id = cluster.submit(0, spec).await;
    for _ in 0..2 {
        let (via, runs) = (cluster.live()[0], std::fs::read_to_string(ledger.path()).unwrap().lines().count() as u64);
        cluster.job_where(via, &id, |job| job["tasks"]["succeeded"].as_u64() > Some(runs + 4)).await;
        let (_, place) = cluster.get(via, &format!("/v1/jobs/{id}/where")).await;
        let owner = cluster.place_of(&place["owner"]["name"]);
        cluster.kill(owner).await;
        cluster.sees(cluster.live()[0], owner, "down").await;
    }
    let via = cluster.live()[0];
    let runs = cluster.job(via, &id).await["tasks"]["succeeded"].as_u64();
    cluster.job_where(via, &id, |job| job["tasks"]["succeeded"].as_u64() > runs.map(|runs| runs + 20)).await;
    cluster.cancel(via, &id, "enough").await;
    cluster.ended(via, &id).await;
    let planned: BTreeSet<u64> = std::fs::read_to_string(ledger.path())
        .unwrap()
        .lines()
        .map(|time| time.parse::<jiff::Timestamp>().unwrap().as_second() as u64)
        .collect();
    let (first, last) = (planned.first().unwrap(), planned.last().unwrap());
    assert_eq!(planned.iter().copied().collect::<Vec<_>>(), (*first..=*last).collect::<Vec<_>>(), "a run is missing");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn command_runs_once_on_each_node() {
    let cluster = Cluster::of(3).await;
    let output = cluster.flockwork(&[1], &["run", "--each-node", "--", "sh", "-c", "echo $FLOCKWORK_NODE"]).await;
    assert_eq!(output.success(), "node-0\tnode-0\nnode-1\tnode-1\nnode-2\tnode-2\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_with_several_tasks_continues_after_its_last_checkpoint() {
    let mut cluster = Cluster::of(3).await;
    let ledger = tempfile::NamedTempFile::new().unwrap();
    let script = "echo + $FLOCKWORK_TASK >> $1; sleep 0.05; [ $FLOCKWORK_TASK != 2 ]";
    let spec = json!({
        "command": ["sh", "-c", script, "sh", ledger.path()],
        "array": {"range": "1-100", "tasks_per_job": 100},
    });
    let id = cluster.submit(0, spec).await;
    let task = format!("{id}.1");
    cluster.job_where(0, &id, |array| array["tasks"]["running"] == 1).await;
    cluster.job_where(0, &task, |job| job["checkpoint"].is_object()).await;
    let killed = cluster.runs_on(0, &task).await;
    cluster.kill(killed).await;

    let waited = cluster.flockwork(&[(killed + 1) % 3], &["wait", &id]).await;
    assert_eq!(waited.code, Some(1), "task 2 has failed: {waited:?}");
    let (begun, _) = read_ledger(ledger.path());
    assert_eq!((begun.len(), begun[&1], begun[&2]), (100, 1, 1), "tasks in the checkpoint ran once: {begun:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_with_several_tasks_saves_the_ended_ones_before_its_grace_period_ends() {
    let cluster = Cluster::of(1).await;
    let ledger = tempfile::NamedTempFile::new().unwrap();
    // Task 3 sends the signals of a node whose grace period it outlasts. No regular report is due until then.
    let script = "echo + $FLOCKWORK_TASK >> $1
        if [ $FLOCKWORK_TASK.$FLOCKWORK_ATTEMPT = 3.1 ]; then kill -TERM $PPID; sleep 8; kill -KILL $PPID; fi";
    let spec = json!({
        "command": ["sh", "-c", script, "sh", ledger.path()],
        "array": {"range": "1-4", "tasks_per_job": 4},
        "retries": 1,
    });
    let id = cluster.submit(0, spec).await;
    cluster.flockwork(&[0], &["wait", &id]).await.success();
    assert_eq!(read_ledger(ledger.path()).0, BTreeMap::from([(1, 1), (2, 1), (3, 2), (4, 1)]));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn submit_names_the_tasks_per_job_that_fill_the_slots() {
    let cluster = Cluster::with(1, |_| "--slots 1000".to_owned()).await;
    for (range, is_advised) in [("1-70000", true), ("1-70000%50", false), ("1-100000", false)] {
        let done = cluster.flockwork(&[0], &["submit", "--delay", "1h", "--array", range, "--", "true"]).await;
        assert_eq!(done.err.contains("--tasks-per-job"), is_advised, "{done:?}");
        done.success();
    }
}
