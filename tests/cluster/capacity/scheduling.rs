//! Tests of where waiting jobs run, and of the reasons that are shown for jobs that no node can run.

use serde_json::{Value, json};
use tokio::time::Instant;

use crate::cluster::{Cluster, last_attempt, text};
use crate::seconds;

/// Number of jobs that no node can run. Version 0.1.0 checked only the first ones of its queue.
const WAITING_JOBS: usize = 80;

#[tokio::test]
#[ignore = ".ci/run"]
async fn jobs_that_no_node_can_run_block_no_other_job() {
    let label = |place: usize| if place == 2 { "--slots 2 --label gpu=yes" } else { "--slots 2" }.to_owned();
    let mut cluster = Cluster::with(3, label).await;
    cluster.leave(2).await;
    let needs_gpu = json!({"command": ["true"], "require": {"gpu": "yes"}});
    let (_, answer) = cluster.post(0, &needs_gpu).await;
    let reason = "no live node can run this job: 2 of 2 have no label gpu=yes";
    assert_eq!(answer["warning"], reason, "{answer}");
    let waiting = cluster.submit_all(1, &vec![needs_gpu; WAITING_JOBS], false).await;

    for via in [0, 1] {
        let began = Instant::now();
        assert_eq!(cluster.flockwork(&[via], &["run", "--", "echo", "hi"]).await.success(), "hi\n");
        assert!(began.elapsed() < seconds(20), "{:?}", began.elapsed());
    }

    // Every node and command shows the same reason.
    let id = &waiting[0];
    let job = cluster.job(0, id).await;
    assert_eq!((&job["reason"], &job["waiting_for"]), (&json!(reason), &json!("fitting_node")), "{job}");
    let (_, explanation) = cluster.get(1, &format!("/v1/jobs/{id}/explain")).await;
    assert_eq!(explanation["reason"], reason, "{explanation}");

    cluster.restart(&[2]).await;
    for job in cluster.all_ended(0, &waiting).await {
        assert_eq!(cluster.place_of(&last_attempt(&job)["node_name"]), 2, "{job}");
    }
}

#[tokio::test]
async fn retries_go_to_nodes_where_the_job_has_not_failed() {
    let cluster = Cluster::with(3, |_| "--slots 2".to_owned()).await;
    let only_on_node_1 = json!({
        "command": ["sh", "-c", "[ $FLOCKWORK_NODE = node-1 ]"],
        "retries": 3,
        "backoff": {"initial": "50ms", "factor": 1, "max": "50ms"},
    });
    let ids = cluster.submit_all(0, &vec![only_on_node_1; 30], false).await;
    let failed: Vec<Value> =
        cluster.all_ended(0, &ids).await.into_iter().filter(|job| text(&job["state"]) != "succeeded").collect();
    assert!(failed.is_empty(), "{failed:?}");
}
