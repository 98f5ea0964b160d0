//! Tests of what nodes report about the cluster: convergence, missing copies, seed addresses and firewalls.

use serde_json::{Value, json};

use crate::cluster::{Cluster, text};
use crate::{eventually, seconds};

#[tokio::test]
#[ignore = ".ci/run"]
async fn live_nodes_report_missing_copies_after_a_node_death() {
    let mut cluster = Cluster::of(4).await;
    let ids = cluster.submit_all(0, &vec![json!({"command": ["true"]}); 30], false).await;
    cluster.all_ended(0, &ids).await;
    cluster.converge().await;

    cluster.kill(3).await;
    // With these timings the nodes create new copies after 10 s. They must agree before that.
    let view = eventually("a node agrees and misses copies", seconds(9), async || {
        let (_, view) = cluster.get(0, "/debug/convergence").await;
        // A node that has only heard of the death says "split", until the dead node refuses a connection from it.
        let is_right = view["verdict"]["state"] == "converged" && view["missing_copies"]["copied_from"].is_string();
        if is_right { Ok(view) } else { Err(view.to_string()) }
    })
    .await;
    assert_eq!(view["converged"], true);
    let partitions = &view["partitions"];
    assert_eq!((&partitions["in_sync"], &partitions["behind"]), (&partitions["total"], &json!([])));
    assert!(view["missing_copies"]["objects"].as_u64().is_some_and(|objects| (1..=30).contains(&objects)), "{view}");
    let debug = cluster.flockwork(&[0], &["debug"]).await.success();
    assert!(debug.starts_with("converged: all 3 running nodes agree; "), "{debug}");
    assert!(debug.contains("all live nodes agree; ") && debug.contains(" too few copies until "), "{debug}");

    cluster.converge().await;
    let (_, view) = cluster.get(0, "/debug/convergence").await;
    assert_eq!(view["missing_copies"], json!({"objects": 0, "copied_from": null}));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn node_warns_until_a_seed_address_answers() {
    let mut cluster = Cluster::of(1).await;
    let seed = cluster.add("late", None);
    let address = cluster.node(seed).cluster_addr().to_owned();
    let alone = cluster.add("alone", None);
    let own = cluster.node(alone).cluster_addr().to_owned();
    // A seed address without a port cannot be resolved, and no DNS server is asked, so the test stays on loopback.
    cluster.set_seeds(alone, &[&address, "no-such-host", &own]);
    cluster.restart(&[alone]).await;

    let warning = eventually("it warns", seconds(20), async || {
        let result = cluster.flockwork(&[alone], &["nodes"]).await;
        if result.err.contains("no seed has answered") { Ok(result.err) } else { Err(result.err) }
    })
    .await;
    assert!(warning.contains(&format!("{address}: connection refused")), "{warning}");
    assert!(warning.contains("no-such-host cannot be resolved"), "{warning}");
    assert!(!warning.contains(&own), "the warning must not name the node's own address: {warning}");
    eventually("its log says so", seconds(10), async || {
        let log = cluster.node(alone).log();
        if log.contains("no seed has answered") { Ok(()) } else { Err(log) }
    })
    .await;
    assert_eq!(cluster.metric(alone, "flockwork_seeds_unanswered").await, 2.0);
    let debug = cluster.flockwork(&[alone], &["debug"]).await.success();
    assert!(debug.starts_with("split: no seed has answered") && debug.contains(&address), "{debug}");
    let id = cluster.shell(alone, "echo it serves").await;
    assert_eq!(cluster.ended(alone, &id).await["state"], "succeeded");

    cluster.restart(&[seed]).await;
    cluster.agree().await;
    eventually("the warning ends", seconds(20), async || {
        let result = cluster.flockwork(&[alone], &["nodes"]).await;
        if result.err.is_empty() { Ok(()) } else { Err(result.err) }
    })
    .await;
    assert_eq!(cluster.metric(alone, "flockwork_seeds_unanswered").await, 0.0);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn leaving_node_warns_only_about_jobs_with_too_few_other_copies() {
    let mut cluster = Cluster::with(3, |_| "--slots 8 --enable-fault-injection".to_owned()).await;
    let ids = cluster.submit_all(0, &vec![json!({"command": ["true"]}); 30], false).await;
    cluster.all_ended(0, &ids).await;
    cluster.converge().await;
    // All nodes have all copies, but node 2 cannot confirm that any more.
    cluster.cut_off(&[2]).await;
    cluster.leave(2).await;
    assert!(!cluster.node(2).log().contains("too few copies"), "{}", cluster.node(2).log());

    for node in [0, 1] {
        cluster.simulate_faults(node, &json!({})).await;
    }
    cluster.leave(1).await;
    cluster.leave(0).await;
    let log = cluster.node(0).log();
    let warning = log.lines().find(|line| line.contains("too few copies")).unwrap_or_else(|| panic!("{log}"));
    assert!(warning.contains("jobs=30"), "{warning}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn nodes_name_the_protocol_that_a_firewall_blocks() {
    let settings = |place| format!("--slots 8 --enable-fault-injection --label place={place}");
    let cluster = Cluster::with(3, settings).await;
    let firewall = async |protocol: &str| {
        for (here, there) in [(0, 1), (1, 0)] {
            cluster.simulate_faults(here, &json!({protocol: [cluster.node(there).cluster_addr()]})).await;
        }
    };
    firewall("block_udp").await;
    for observer in [0, 1] {
        eventually("the path has no UDP", seconds(60), async || {
            let table = cluster.flockwork(&[observer], &["nodes", "-o", "wide"]).await.success();
            if table.contains("TCP only") { Ok(()) } else { Err(table) }
        })
        .await;
    }

    firewall("block_tcp").await;
    cluster.wait_for_complaint(0, "answers over UDP and not over TCP").await;
    let result = cluster.flockwork(&[0], &["nodes"]).await;
    assert!(
        result.err.contains("node node-1 at") && result.err.contains("a firewall may block TCP port"),
        "{result:?}"
    );

    // Jobs that node 0 owns cannot be placed on node 1.
    let there = json!({"command": ["true"], "require": {"place": "1"}});
    let mut ids = Vec::new();
    for _ in 0..20 {
        ids.push(cluster.submit(0, there.clone()).await);
    }
    eventually("a job waits for the firewall, and says so", seconds(30), async || {
        let mut seen = Value::Null;
        for id in &ids {
            seen = cluster.get(0, &format!("/v1/jobs/{id}/explain")).await.1;
            let nodes = seen["nodes"].as_array().cloned().unwrap_or_default();
            let obstacle =
                nodes.iter().find(|node| node["name"] == "node-1").map(|node| text_or_empty(&node["obstacle"]));
            if obstacle.is_some_and(|obstacle| obstacle.contains("TCP from node-0 is blocked")) {
                return Ok(());
            }
        }
        Err(seen.to_string())
    })
    .await;

    cluster.heal().await;
    // The owner of a job may have been unreachable at its submit. Then only the other replicas know the job at first.
    cluster.converge().await;
    cluster.all_ended(0, &ids).await;
    eventually("the warning ends", seconds(20), async || {
        let result = cluster.flockwork(&[0], &["nodes"]).await;
        if result.err.is_empty() { Ok(()) } else { Err(result.err) }
    })
    .await;
}

fn text_or_empty(value: &Value) -> String {
    if value.is_null() { String::new() } else { text(value) }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn summary_of_a_long_list_of_jobs_takes_little_memory() {
    let mut cluster = Cluster::of(1).await;
    // The node keeps these records packed. Decoded, they take at least 32 bytes for each word, and 48 MB together.
    let spec = json!({"command": vec!["true"; 1_500], "delay": "1h"});
    for _ in 0..10 {
        cluster.submit_all(0, &vec![spec.clone(); 100], false).await;
    }
    cluster.kill(0).await;
    cluster.restart(&[0]).await;
    cluster.converge().await;
    let before = cluster.node(0).peak_memory();
    eventually("the summary counts all jobs", seconds(120), async || {
        let (_, summary) = cluster.get(0, "/v1/summary").await;
        if summary["jobs"]["total"] == 1_000 { Ok(()) } else { Err(summary.to_string()) }
    })
    .await;
    let growth = cluster.node(0).peak_memory().saturating_sub(before);
    assert!(growth < 30 << 20, "{growth}");
}
