//! Tests that a job succeeds correctly after its node was killed (SIGKILL) at any step of an attempt.

use std::path::Path;

use flockwork_io::crash_points::CrashPoint;
use serde_json::json;

use crate::cluster::Cluster;

/// Reads the lines that the pods wrote: "begin" or "end", and the number of the attempt.
fn read_ledger(path: &Path) -> Vec<(String, u32)> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let entry = |line: &str| {
        let (word, attempt) = line.split_once(' ').unwrap();
        (word.to_owned(), attempt.parse().unwrap())
    };
    text.lines().map(entry).collect()
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_succeeds_after_a_node_crash_at_any_step() {
    let mut cluster = Cluster::with(3, |place| format!("--slots 8 --label place={place}")).await;
    let dir = tempfile::tempdir().unwrap();
    for point in CrashPoint::ALL {
        cluster.leave(2).await;
        cluster.restart_with_crash_at(2, point).await;
        let step = point.as_str();
        cluster.sees(0, 2, "alive").await;
        let ledger = dir.path().join(step);
        let script = "echo begin $FLOCKWORK_ATTEMPT >> $LEDGER; sleep 0.5; echo done
                      printf $FLOCKWORK_ATTEMPT > $FLOCKWORK_RESULT_FILE; echo end $FLOCKWORK_ATTEMPT >> $LEDGER";
        let spec = json!({"command": ["sh", "-c", script], "env": {"LEDGER": ledger}, "require": {"place": "2"}});
        let id = cluster.submit(0, spec).await;
        cluster.wait_for_crash(2).await;
        let before = read_ledger(&ledger);
        cluster.restart(&[2]).await;
        let job = cluster.ended(1, &id).await;

        assert_eq!(job["state"], "succeeded", "{step}: {job}");
        let written = read_ledger(&ledger);
        let attempts = job["attempts"].as_array().unwrap();
        let last = attempts.last().unwrap();
        assert_eq!(last["phase"], "succeeded", "{step}: {job}");
        assert_eq!(job["result"], last["number"].to_string(), "{step}: {job}");
        assert_eq!(cluster.output(1, &id).await, "done\n", "{step}");
        for earlier in &attempts[..attempts.len() - 1] {
            assert_eq!((&earlier["phase"], &earlier["overlaps"]), (&json!("lost"), &json!([])), "{step}: {job}");
        }
        // No attempt may write after the next one has started.
        assert!(written.is_sorted_by_key(|(_, attempt)| *attempt), "{step}: {written:?}");
        let begun = |number: u32| written.contains(&("begin".to_owned(), number));
        let ended = |number: u32| written.contains(&("end".to_owned(), number));
        match step {
            "claim" | "start" | "launch" => assert!(before.is_empty(), "{step}: {before:?}"),
            "spawn" | "running" => assert!(!ended(1) && begun(2) && ended(2), "{step}: {written:?}"),
            _ => assert!(ended(1) && (ended(2) || attempts.len() == 1), "{step}: {written:?}"),
        }
    }
}
