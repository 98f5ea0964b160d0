//! Tests that the results of a retried sweep outlive their first date, although its owner fails right after the retry.

use serde_json::json;

use crate::cluster::{Cluster, text};
use crate::{eventually, seconds};

const STEP_MS: u64 = 30 * 60_000;

#[derive(Clone, Copy)]
enum Fault {
    Kill,
    Cut,
}

async fn assert_results_outlive(fault: Fault) {
    let mut cluster = Cluster::with(3, |_| "--enable-fault-injection".to_owned()).await;
    let script = "echo result {}; test {} = 1";
    let sweep = json!({"command": ["sh", "-c", script], "array": {"range": "1-2"}, "ttl": "10m"});
    let retried = cluster.submit(0, sweep.clone()).await;
    cluster.ended(0, &retried).await;
    let (task, control) = (format!("{retried}.1"), format!("{}.1", cluster.submit(0, sweep).await));
    for id in [&task, &control] {
        eventually("the task is sealed", seconds(180), async || {
            let (_, job) = cluster.get(0, &format!("/v1/jobs/{id}")).await;
            if job["final"] == true { Ok(()) } else { Err(job.to_string()) }
        })
        .await;
    }
    let first_date = text(&cluster.job(0, &task).await["kept_until"]);
    let owner = cluster.place_of(&cluster.get(0, &format!("/v1/jobs/{retried}/where")).await.1["owner"]["name"]);
    let other = (owner + 1) % 3;

    // No node has these CPUs, so the retry stays unfinished, and needs the results.
    cluster.flockwork(&[owner], &["retry", &retried, "--cpus", "999"]).await.success();
    match fault {
        Fault::Kill => cluster.kill(owner).await,
        Fault::Cut => cluster.cut_off(&[owner]).await,
    }
    let path = format!("/v1/jobs/{task}");
    eventually("the date moves", seconds(240), async || {
        let (_, job) = cluster.get(other, &path).await;
        if job["kept_until"].as_str() > Some(first_date.as_str()) { Ok(()) } else { Err(job.to_string()) }
    })
    .await;
    match fault {
        Fault::Kill => cluster.restart(&[owner]).await,
        Fault::Cut => cluster.heal().await,
    }
    cluster.agree().await;

    // Nodes would take a larger step for an outage, and delete nothing.
    for step in 1..=6 {
        for node in 0..3 {
            cluster.simulate_faults(node, &json!({"clock_offset_ms": step * STEP_MS})).await;
        }
        let tick = cluster.submit(0, json!({"command": ["sleep", "2"]})).await;
        cluster.ended(0, &tick).await;
    }
    eventually("the sweep without a retry expires", seconds(180), async || {
        let (status, job) = cluster.get(0, &format!("/v1/jobs/{control}")).await;
        if status == 404 { Ok(()) } else { Err(job.to_string()) }
    })
    .await;
    assert_eq!(cluster.flockwork(&[owner], &["logs", &task]).await.success(), "result 1\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn results_stay_if_the_owner_is_killed() {
    assert_results_outlive(Fault::Kill).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn results_stay_if_the_owner_is_cut_off() {
    assert_results_outlive(Fault::Cut).await;
}
