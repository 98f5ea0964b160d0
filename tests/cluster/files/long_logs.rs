//! Tests that a drain hands off the output that only its node has.

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::{eventually, seconds};

async fn run_on(cluster: &Cluster, node: usize, mut spec: Value) -> String {
    spec["require"] = json!({"node": format!("node-{node}")});
    let id = cluster.submit(0, spec).await;
    cluster.ended(0, &id).await;
    id
}

async fn impact(cluster: &Cluster, node: usize) -> Value {
    cluster.get(0, &format!("/v1/nodes/node-{node}/impact")).await.1
}

fn has_copy(cluster: &Cluster, node: usize, id: &str) -> bool {
    let found = std::process::Command::new("find").arg(cluster.node(node).data_dir()).args(["-name", id]).output();
    !found.unwrap().stdout.is_empty()
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn long_log_outlives_one_drain_after_the_other_until_rm() {
    let mut cluster = Cluster::of(3).await;
    let command = json!(["sh", "-c", "seq 400000; seq 9000 >&2"]);
    let long = run_on(&cluster, 2, json!({"command": command})).await;
    run_on(&cluster, 2, json!({"command": command, "keep_output": "100KiB"})).await;
    run_on(&cluster, 2, json!({"command": ["seq", "50000"]})).await;
    let whole = cluster.flockwork(&[0], &["logs", &long]).await;
    assert_eq!((whole.out.lines().count(), whole.err.lines().count()), (400_000, 9_000));
    let before = impact(&cluster, 2).await;
    assert_eq!(json!([before["safe"], before["jobs"]["long_logs"]]), json!([false, [long]]));

    // Node 1 is the only one that can take the log, and must then pass it on.
    cluster.flockwork(&[0], &["drain", "node-0"]).await.success();
    for node in [2, 1] {
        cluster.flockwork(&[0], &["drain", &format!("node-{node}")]).await.success();
        assert_eq!(impact(&cluster, node).await["jobs"]["long_logs"], Value::Null);
        cluster.leave(node).await;
        cluster.flockwork(&[0], &["undrain", "node-0"]).await.success();
        let read = cluster.flockwork(&[0], &["logs", &long]).await;
        assert!(read.code == Some(0) && read.out == whole.out && read.err == whole.err, "{:.300}", read.err);
    }
    assert!(has_copy(&cluster, 0, &long));
    cluster.flockwork(&[0], &["rm", &long]).await.success();
    let is_gone = async || if has_copy(&cluster, 0, &long) { Err("it is still there".to_owned()) } else { Ok(()) };
    eventually("rm deletes the copy", seconds(30), is_gone).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn log_of_an_attempt_that_the_drain_stops_is_handed_off() {
    let mut cluster = Cluster::of(2).await;
    let dir = tempfile::tempdir().unwrap();
    let command = ["sh", "-c", "seq 50000; touch written; sleep 600"];
    let id = cluster.submit(0, json!({"command": command, "cwd": dir.path(), "require": {"node": "node-1"}})).await;
    let has_written = async || dir.path().join("written").metadata().map_err(|error| error.to_string());
    eventually("the job has written its output", seconds(30), has_written).await;
    cluster.flockwork(&[0], &["drain", "node-1", "--now"]).await.success();
    cluster.leave(1).await;
    assert_eq!(cluster.flockwork(&[0], &["logs", &id, "--attempt", "1"]).await.success().lines().count(), 50_000);
}
