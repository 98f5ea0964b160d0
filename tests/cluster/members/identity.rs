//! Tests of a node's identity: its ID, name, address and data directory, and what happens when two nodes share one of
//! them.

use serde_json::json;

use crate::cluster::Cluster;

/// Exit code of `flockwork node` if another node or the cluster refuses it.
const REFUSED: i32 = 4;

#[tokio::test]
async fn node_with_a_copied_data_directory_refuses_to_start() {
    let mut cluster = Cluster::of(1).await;
    let id = cluster.shell(0, "sleep 3; echo still here").await;
    cluster.runs_on(0, &id).await;
    let copy = cluster.add("copy", Some(0));
    let (code, log) = cluster.failed_start(copy).await;
    assert_eq!(code, Some(REFUSED), "{log}");
    assert!(log.contains("already runs at") && log.contains("--data-dir"), "{log}");
    // The original node and its job still run.
    assert_eq!(cluster.ended(0, &id).await["attempts"].as_array().map(Vec::len), Some(1));
    assert_eq!(cluster.output(0, &id).await, "still here\n");
    cluster.agree().await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn copied_node_is_refused_after_the_original_changed_its_address() {
    let mut cluster = Cluster::of(3).await;
    // Kill the guard, too: it would write to the data directory while the test copies it.
    cluster.kill_with_its_guard(2).await;
    let copy = cluster.add("copy", Some(2));
    // The copy searches for the original at its old address.
    cluster.change_cluster_address(2);
    cluster.restart(&[2]).await;
    cluster.agree().await;

    let (code, log) = cluster.failed_start(copy).await;
    assert_eq!(code, Some(REFUSED), "{log}");
    assert!(log.contains("already runs at"), "{log}");
    let job = json!({"command": ["echo", "still here"]});
    for via in [2, 0] {
        let id = cluster.submit(via, job.clone()).await;
        assert_eq!(cluster.ended(1, &id).await["state"], "succeeded");
    }
    cluster.converge().await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn original_node_refuses_to_start_while_its_copy_runs() {
    let mut cluster = Cluster::of(3).await;
    // Kill the guard, too: it would write to the data directory while the test copies it.
    cluster.kill_with_its_guard(2).await;
    let copy = cluster.add("node-2", Some(2));
    cluster.restart(&[copy]).await;
    cluster.agree().await;
    let (code, log) = cluster.failed_start(2).await;
    assert_eq!(code, Some(REFUSED), "{log}");
    cluster.converge().await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn newer_of_two_nodes_with_one_name_does_not_serve() {
    let mut cluster = Cluster::of(3).await;
    let namesake = cluster.add("node-1", None);
    cluster.wait_until_second_after_start_of(1).await;
    cluster.start_refused_by_members(namesake, "the name node-1 is taken").await;
    cluster.wait_for_complaint(1, "has this node's name").await;
    let id = cluster.shell(1, "echo still here").await;
    assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
    cluster.kill(namesake).await;
    cluster.agree().await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn node_rejoins_at_another_address_and_with_an_empty_disk() {
    let mut cluster = Cluster::of(3).await;
    let before = cluster.node(1).id.clone();
    cluster.kill(1).await;
    cluster.change_cluster_address(1);
    cluster.restart(&[1]).await;
    cluster.agree().await;
    assert_eq!(cluster.node(1).id, before);

    let id = cluster.shell(1, "echo kept by the others").await;
    cluster.ended(0, &id).await;
    // Kill the guard, too: it would write to the data directory while the test deletes it.
    cluster.kill_with_its_guard(1).await;
    cluster.delete_data(1);
    cluster.restart(&[1]).await;
    cluster.converge().await;
    assert_ne!(cluster.node(1).id, before, "a node that has lost its disk must get a new ID");
    assert_eq!(cluster.job(1, &id).await["state"], "succeeded");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn cluster_survives_rolling_and_full_restart_without_its_seed_node() {
    let mut cluster = Cluster::of(4).await;
    let id = cluster.shell(0, "echo before").await;
    cluster.ended(1, &id).await;
    for node in [1, 2, 3] {
        cluster.leave(node).await;
        cluster.restart(&[node]).await;
        cluster.agree().await;
    }
    // The node at the only seed address does not return. The other nodes know each other's addresses from their disks.
    cluster.kill(0).await;
    cluster.kill_all(&[1, 2, 3]).await;
    cluster.restart(&[1, 2, 3]).await;
    cluster.agree().await;
    assert_eq!(cluster.job(2, &id).await["state"], "succeeded");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn node_name_refers_to_the_replacement_node() {
    let mut cluster = Cluster::of(3).await;
    let dead = cluster.node(1).id.clone();
    // Kill the guard, too: it would write to the data directory while the test deletes it.
    cluster.kill_with_its_guard(1).await;
    cluster.delete_data(1);
    cluster.restart_with_new_id(1).await;
    cluster.agree().await;
    let new = cluster.node(1).id.clone();
    assert_ne!(new, dead);

    let id = cluster.submit(1, json!({"command": ["true"], "durability": "all"})).await;
    let job = cluster.ended(0, &id).await;
    let place = job["attempts"][0]["node_name"].as_str().unwrap();
    let listed = cluster.list(0, 10, &format!("&node={place}")).await;
    assert!(listed.contains_key(&id), "{listed:?}");
    assert_eq!(cluster.get(0, "/v1/nodes/node-1/impact").await.1["node"], new);
    cluster.flockwork(&[0], &["drain", "node-1"]).await.success();
    cluster.flockwork(&[0], &["undrain", "node-1"]).await.success();
    // The name belongs to the live node, but `forget` must choose the dead one.
    let forgotten = cluster.flockwork(&[0], &["forget", "node-1", "-o", "id"]).await.success();
    assert_eq!(forgotten.trim(), dead);
}
