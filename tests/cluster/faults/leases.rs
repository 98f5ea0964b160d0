//! Tests that exclusive jobs never run twice at once when their node freezes.

use std::path::Path;

use flockwork_io::crash_points::CrashPoint;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::{eventually, seconds};

/// Returns the lines that the pods wrote, in order. Each line names the attempt and the process.
fn read_ledger(path: &Path) -> Vec<String> {
    std::fs::read_to_string(path).unwrap_or_default().lines().map(str::to_owned).collect()
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn resumed_node_reports_when_its_guard_ended_an_exclusive_job() {
    let mut cluster = Cluster::of(3).await;
    let command = ["sh", "-c", "echo this is attempt $FLOCKWORK_ATTEMPT; exec sleep 1000"];
    let id = cluster.submit(0, json!({"command": command, "on_partition": "pause"})).await;
    let place = cluster.runs_on(0, &id).await;
    let via = (place + 1) % 3;
    cluster.freeze(place);
    cluster.job_where(via, &id, |job| job["attempts"][1]["phase"] == "running").await;
    cluster.resume(place);
    // Right after its return, the node may answer from its own copy, which lacks the second attempt.
    let has_both = |job: &Value| job["attempts"][0]["phase"] == "returned" && job["attempts"][1]["phase"] == "running";
    let job = cluster.job_where(via, &id, has_both).await;
    let (first, second) = (&job["attempts"][0], &job["attempts"][1]);
    assert!(first["reason"].to_string().contains("its guard ended the pod"), "{job}");
    assert!(first["ended_at"].as_str() < second["started_at"].as_str(), "the attempts overlap: {job}");
    assert_eq!(first["overlaps"][0]["certain"], false, "{job}");
    let merges = cluster.flockwork(&[via], &["merges"]).await.success();
    assert!(merges.contains("none by their clocks"), "{merges}");

    // The attempt counts as returned, but it ran, so it has a log.
    let logs = async |which| cluster.flockwork(&[via], &["logs", "--attempt", which, &id]).await.success();
    assert_eq!(logs("1").await, "this is attempt 1\n");
    assert_eq!(logs("all").await, "this is attempt 1\nthis is attempt 2\n");
    cluster.cancel(via, &id, "seen enough").await;
    cluster.ended(via, &id).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn exclusive_pods_of_a_frozen_node_end_before_the_next_attempt_starts() {
    let mut cluster = Cluster::of(3).await;
    let dir = tempfile::tempdir().unwrap();
    let (leased, free) = (dir.path().join("leased"), dir.path().join("free"));
    // Each pod starts a second process that leaves its process group. Both write a line every 50 ms.
    let script = "beat() { while :; do echo $FLOCKWORK_ATTEMPT $1 >> $LEDGER; sleep 0.05; done; }
                  if [ \"$1\" = daemon ]; then beat daemon; fi
                  setsid sh -c \"$SCRIPT\" sh daemon > /dev/null 2>&1 & beat leader";
    let spec = |ledger: &Path, on_partition: &str| {
        json!({"command": ["sh", "-c", script], "env": {"LEDGER": ledger, "SCRIPT": script},
               "on_partition": on_partition})
    };
    let paused = cluster.submit(0, spec(&leased, "pause")).await;
    let place = cluster.runs_on(0, &paused).await;
    let via = (place + 1) % 3;
    eventually("both write", seconds(20), async || {
        let lines = read_ledger(&leased);
        let both = ["1 leader", "1 daemon"].map(str::to_owned);
        if both.iter().all(|line| lines.contains(line)) { Ok(()) } else { Err(format!("{lines:?}")) }
    })
    .await;
    // Another job on the same node is not exclusive, so it must keep running.
    let mut neighbour = spec(&free, "run");
    neighbour["require"] = json!({"node": format!("node-{place}")});
    let neighbour = cluster.submit(via, neighbour).await;
    assert_eq!(cluster.runs_on(via, &neighbour).await, place);

    cluster.freeze(place);
    let again =
        cluster.job_where(via, &paused, |job| job["attempts"].as_array().is_some_and(|all| all.len() == 2)).await;
    assert_eq!(again["attempts"][0]["phase"], "lost", "{again}");
    eventually("the second attempt writes", seconds(30), async || {
        let lines = read_ledger(&leased);
        if lines.iter().filter(|line| line.starts_with('2')).count() > 20 { Ok(()) } else { Err(format!("{lines:?}")) }
    })
    .await;
    let lines = read_ledger(&leased);
    assert!(lines.is_sorted_by_key(|line| line.split(' ').next().unwrap().to_owned()), "two ran at once: {lines:?}");
    let of_first = |lines: &[String]| lines.iter().filter(|line| line.starts_with('1')).count();
    let before = of_first(&read_ledger(&free));
    eventually("the neighbour's pod runs on", seconds(10), async || {
        if of_first(&read_ledger(&free)) > before { Ok(()) } else { Err("it wrote no line".to_owned()) }
    })
    .await;

    cluster.resume(place);
    cluster.sees(via, place, "alive").await;
    for id in [&paused, &neighbour] {
        cluster.cancel(via, id, "seen enough").await;
        assert_eq!(cluster.ended(via, id).await["state"], "cancelled");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn exclusive_attempt_frozen_before_its_launch_never_starts() {
    check_no_late_start(CrashPoint::Launch).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn exclusive_attempt_frozen_before_its_start_never_starts() {
    check_no_late_start(CrashPoint::Start).await;
}

/// Freezes a node at this step of an exclusive attempt, and resumes it when another node has run the next attempt.
/// The first attempt must not start then.
async fn check_no_late_start(step: CrashPoint) {
    let mut cluster = Cluster::of(3).await;
    let dir = tempfile::tempdir().unwrap();
    cluster.leave(2).await;
    cluster.restart_with_freeze_at(2, step).await;
    cluster.sees(0, 2, "alive").await;
    let ledger = dir.path().join("ledger");
    let command = ["sh", "-c", "echo $FLOCKWORK_ATTEMPT > $LEDGER"];
    let spec = json!({"command": command, "env": {"LEDGER": &ledger}, "on_partition": "pause"});
    let was_lost = |job: &Value| job["attempts"].as_array().unwrap().iter().any(|one| one["phase"] == "lost");
    // Submit jobs until one is placed on the node, which freezes before it starts the attempt.
    let mut tries = 0..100;
    let id = loop {
        tries.next().expect("none of 100 jobs was placed on the node");
        let id = cluster.submit(0, spec.clone()).await;
        if was_lost(&cluster.ended(0, &id).await) {
            break id;
        }
    };
    std::fs::remove_file(&ledger).unwrap();
    cluster.resume(2);
    cluster.sees(0, 2, "alive").await;
    let job = cluster.job_where(0, &id, |job| job["attempts"][0]["phase"] == "returned").await;
    assert!(!ledger.exists(), "the first attempt started after the second one: {job}");
}
