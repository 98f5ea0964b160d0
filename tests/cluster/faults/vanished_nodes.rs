//! Tests that each command says what it lacks after nodes have vanished with all copies of some jobs.

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::{Cluster, text};

/// Kills three of five nodes. They have all copies of about a tenth of the records.
async fn lose_guests(cluster: &mut Cluster) {
    cluster.converge().await;
    // Between two kills, the other nodes would make new copies.
    for guest in 2..5 {
        cluster.freeze(guest);
    }
    cluster.kill_all(&[2, 3, 4]).await;
    for guest in 2..5 {
        cluster.sees(0, guest, "down").await;
    }
    cluster.agree().await;
}

#[tokio::test]
#[ignore = "CI runs it"]
async fn lists_status_and_forget_tell_of_the_jobs_of_vanished_nodes() {
    let mut cluster = Cluster::of(5).await;
    cluster.submit_all(0, &vec![json!({"command": ["true"], "delay": "1h", "name": "old"}); 200], false).await;
    lose_guests(&mut cluster).await;

    let listed = cluster.flockwork(&[0], &["ps", "--all", "-o", "id"]).await;
    assert!(listed.out.lines().count() < 200 && listed.err.contains("the list is incomplete"), "{listed:?}");
    assert_eq!(cluster.get(0, "/v1/jobs").await.1["partial"], true);
    assert_eq!(cluster.flockwork(&[0], &["rm", "old"]).await.code, Some(5));
    let status = cluster.flockwork(&[0], &["status"]).await.success();
    for part in ["split: ", "% of the jobs", "may be more jobs", "only if you know", "forget node-2 node-3 node-4"] {
        assert!(status.contains(part), "{part} is missing in:\n{status}");
    }
    let each = cluster.flockwork(&[0], &["run", "--each-node", "--", "true"]).await;
    assert!(each.code == Some(0) && each.err.contains("left out node-3, which is down"), "{each:?}");

    for (wrong, code) in [("node-1", 4), ("unknown", 3)] {
        assert_eq!(cluster.flockwork(&[0], &["forget", "node-2", wrong]).await.code, Some(code));
    }
    for command in [&["forget", "node-2", "node-3"][..], &["forget", "node-4"]] {
        let forgotten = cluster.flockwork(&[0], command).await;
        assert!(forgotten.code == Some(0) && forgotten.err.contains("They are lost"), "{forgotten:?}");
    }
    cluster.agree().await;
    assert_eq!(cluster.get(0, "/v1/jobs").await.1["partial"], false);
}

#[tokio::test]
#[ignore = "CI runs it"]
async fn fetch_copies_the_files_that_are_left_and_names_the_others() {
    let mut cluster = Cluster::of(5).await;
    let mut array = String::new();
    // The record of the array must outlast the guests.
    for _ in 0..30 {
        let script = "head -c 3000 /dev/urandom >o";
        let submit = ["submit", "-o", "json", "--array", "1-100", "--own-dir", "--out", "o", "--", "sh", "-c", script];
        let job: Value = serde_json::from_str(&cluster.flockwork(&[0], &submit).await.success()).unwrap();
        array = text(&job["id"]);
        let replicas = job["receipt"]["replicas"].to_string();
        if (0..2).any(|node| replicas.contains(&cluster.node(node).id)) {
            break;
        }
        cluster.cancel(0, &array, "only the guests store it").await;
    }
    cluster.flockwork(&[0], &["wait", &array]).await.success();
    lose_guests(&mut cluster).await;

    let to = TempDir::new().unwrap();
    let fetched = cluster.flockwork(&[0], &["fetch", &array, "--to", to.path().to_str().unwrap()]).await;
    let copied = (1..=100).filter(|task| to.path().join(format!("{task}/o")).exists()).count();
    assert!(copied > 0 && fetched.code != Some(0), "{fetched:?}");
    assert_eq!(copied + fetched.err.matches("not copied: ").count(), 100, "{fetched:?}");
}
