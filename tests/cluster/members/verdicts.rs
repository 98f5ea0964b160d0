//! Tests the verdict on the cluster, and the copies of a job, as the commands and routes show them.

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::processes::{long_sleep, signal};
use crate::{eventually, seconds};

async fn wait_for_verdict(cluster: &Cluster, node: usize, state: &str, nodes: &[usize]) -> Value {
    let names: Vec<&str> = nodes.iter().map(|node| cluster.node(*node).name.as_str()).collect();
    eventually(state, seconds(90), async || {
        let (_, view) = cluster.get(node, "/debug/convergence").await;
        let is_right = view["verdict"]["state"] == state && view["verdict"]["nodes"] == json!(names);
        if is_right { Ok(view) } else { Err(view.to_string()) }
    })
    .await
}

#[tokio::test]
async fn every_view_of_a_cut_names_the_other_side() {
    let cluster = Cluster::with(3, |_| "--slots 2 --enable-fault-injection".to_owned()).await;
    let (first, alone) = (&cluster.node(0).name, &cluster.node(2).name);
    let shared = cluster.submit(0, json!({"command": ["true"], "delay": "1h", "durability": "all"})).await;
    cluster.cut_off(&[2]).await;
    wait_for_verdict(&cluster, 0, "split", &[2]).await;
    wait_for_verdict(&cluster, 2, "split", &[0, 1]).await;

    let lines = ["suspect", "down"].map(|state| format!("split: {alone} is {state}: off, or cut off"));
    for command in [&["status"][..], &["debug"], &["debug", &shared]] {
        let output = cluster.flockwork(&[0], command).await.out;
        assert!(lines.iter().any(|line| output.starts_with(line)), "{command:?}: {output}");
    }
    assert_eq!(cluster.metric(0, "flockwork_cluster_state{state=\"split\"}").await, 1.0);
    let copies = cluster.flockwork(&[2], &["debug", &shared]).await.success();
    assert_eq!((copies.matches(" unknown ").count(), copies.matches(" equal ").count()), (2, 1), "{copies}");
    assert!((0..3).any(|node| copies.contains(&format!("{}:", cluster.node(node).name))), "{copies}");
    let unseen = cluster.submit(0, json!({"command": ["true"], "name": "unseen"})).await;
    for job in [&unseen, "unseen"] {
        let error = cluster.flockwork(&[2], &["job", job]).await.err;
        assert!(error.contains(first) && error.contains("may have the job") && !error.contains("retention"), "{error}");
    }

    cluster.heal().await;
    for node in 0..3 {
        let view = wait_for_verdict(&cluster, node, "converged", &[]).await;
        let reports = view["reports"].as_object().unwrap();
        assert!(reports.len() == 3 && reports.values().all(|report| report["partitions_differing"] == 0), "{view}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn node_that_reaches_all_names_a_broken_link_between_two_others() {
    let cluster = Cluster::with(3, |_| "--slots 2 --enable-fault-injection".to_owned()).await;
    for (from, to) in [(1, 2), (2, 1)] {
        cluster.simulate_faults(from, &json!({"drop_to": [cluster.node(to).cluster_addr()]})).await;
    }
    assert_eq!(wait_for_verdict(&cluster, 0, "stuck", &[1, 2]).await["converged"], false);
    let status = cluster.flockwork(&[0], &["status"]).await.success();
    assert!(
        status.starts_with("stuck: ") && status.contains("needs attention") && !status.contains("agree"),
        "{status}"
    );
    cluster.heal().await;
    wait_for_verdict(&cluster, 0, "converged", &[]).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn copies_that_a_stopping_node_keeps_are_no_difference() {
    let cluster = Cluster::of(3).await;
    let ids = cluster.submit_all(0, &vec![json!({"command": ["true"]}); 5], false).await;
    cluster.all_ended(0, &ids).await;
    let script = format!("trap '' TERM; echo ready; sleep {}", long_sleep());
    let slow = cluster.submit(0, json!({"command": ["sh", "-c", script], "stop_grace": "5m"})).await;
    let stopping = cluster.runs_on(0, &slow).await;
    eventually("the job ignores SIGTERM", seconds(30), async || {
        let output = cluster.output(0, &slow).await;
        if output == "ready\n" { Ok(()) } else { Err(output) }
    })
    .await;
    signal(cluster.pid(stopping), Signal::TERM);
    let observer = (stopping + 1) % 3;
    cluster.sees(observer, stopping, "draining").await;
    let view = wait_for_verdict(&cluster, observer, "converged", &[]).await;
    assert_eq!(view["members"][&cluster.node(stopping).id]["state"], "draining");
}
