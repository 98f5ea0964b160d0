//! A job that has continued from a checkpoint gives the output of all its attempts, or the command fails.

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::cluster::Cluster;

/// Prints the rows 1 to `$0` and saves. The next attempt prints one further row.
const ROWS: &str = r#"[ -e "$FLOCKWORK_CHECKPOINT_FILE" ] && exec echo last
    until [ -e "$1/go" ]; do sleep .1; done
    seq -f %099g "$0"; echo saved | flockwork pod checkpoint -; flockwork pod progress 0.5; sleep 600"#;

/// Runs [`ROWS`] while the command sleeps, and kills the node after the save. Returns the exit code and the rows of `run`
/// and of `logs`.
async fn after_death_of_node(rows: &str) -> [(Option<i32>, usize); 2] {
    let mut cluster = Cluster::of(3).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let run = cluster.begin(&[0], &["run", "--require", "node!=node-0", "--", "sh", "-c", ROWS, rows, path]);
    let id = crate::eventually("the job exists", crate::seconds(30), async || {
        cluster.list(0, 10, "").await.into_keys().next().ok_or_else(String::new)
    })
    .await;
    let victim = cluster.runs_on(0, &id).await;
    let command = Pid::from_raw(run.pid().cast_signed()).unwrap();
    kill_process(command, Signal::STOP).unwrap();
    std::fs::write(dir.path().join("go"), "").unwrap();
    cluster.job_where(0, &id, |job| job["progress"]["fraction"] == 0.5).await;
    cluster.kill(victim).await;
    assert_eq!(cluster.ended(0, &id).await["continued"], true);
    kill_process(command, Signal::CONT).unwrap();
    [run.finish().await, cluster.flockwork(&[0], &["logs", &id]).await].map(|ended| {
        assert!(ended.out.ends_with("\nlast\n"), "{}", ended.err);
        (ended.code, ended.out.lines().count())
    })
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn short_output_outlasts_its_node_with_the_checkpoint() {
    assert_eq!(after_death_of_node("3").await, [(Some(0), 4); 2]);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn rows_that_a_dead_node_has_taken_with_it_are_an_error() {
    // These 40 MB are more than the connections hold while the command sleeps.
    assert_eq!(after_death_of_node("400000").await.map(|(code, _)| code), [Some(125), Some(5)]);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn attempt_that_saves_first_has_continued_nothing() {
    let cluster = Cluster::of(1).await;
    let script = "echo try $FLOCKWORK_ATTEMPT; [ $FLOCKWORK_ATTEMPT = 2 ] && echo saved | flockwork pod checkpoint -";
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script], "retries": 1})).await;
    cluster.ended(0, &id).await;
    assert_eq!(cluster.output(0, &id).await, "try 2\n");
}
