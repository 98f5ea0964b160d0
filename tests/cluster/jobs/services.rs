//! Tests of the list of network services that running jobs offer.

use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::cluster::{Cluster, text};
use crate::{eventually, seconds};

/// A job that answers HTTP requests for existing files of its directory.
fn server(port: u16, more: Value) -> Value {
    let script = format!("echo ok > healthz; exec python3 -m http.server {port}");
    let mut spec = json!({
        "command": ["sh", "-c", script],
        "serve": [{"name": "web", "port": port, "check": "http:/healthz"}],
    });
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    spec
}

async fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port()
}

/// Waits until the node `via` lists exactly these ports for the service `web`, with their health.
async fn wait_for_services(cluster: &Cluster, via: usize, expected: &[(u16, bool)]) -> Value {
    eventually("the services change", seconds(45), async || {
        let (_, list) = cluster.get(via, "/v1/services/web").await;
        let found = list["services"].as_array().unwrap().iter();
        let found = found.map(|service| (text(&service["address"]), service["healthy"].as_bool().unwrap()));
        let expected = expected.iter().map(|(port, healthy)| (format!("127.0.0.1:{port}"), *healthy));
        if found.eq(expected) { Ok(list) } else { Err(list.to_string()) }
    })
    .await
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn service_follows_its_job_to_another_node() {
    let mut cluster = Cluster::with(3, |place| format!("--slots 4 --label place={}", place.min(1))).await;
    let port = free_port().await;
    let id = cluster.submit(0, server(port, json!({"require": {"place": "1"}}))).await;
    let list = wait_for_services(&cluster, 0, &[(port, true)]).await;
    assert_eq!((&list["services"][0]["job"], &list["services"][0]["name"]), (&json!(id), &json!("web")), "{list}");
    let node = cluster.place_of(&list["services"][0]["node"]);
    let mut watch = cluster.begin(&[0], &["services", "web", "--watch", "-o", "jsonl"]);

    // The first lines may be older than the list above.
    while serde_json::from_str::<Value>(&watch.line().await).unwrap()["services"][0]["healthy"] != json!(true) {}
    cluster.kill(node).await;
    // The list may be empty for a moment, or name the next node at once.
    let lost = &list["services"][0]["node"];
    while serde_json::from_str::<Value>(&watch.line().await).unwrap()["services"][0]["node"] == *lost {}
    let list = wait_for_services(&cluster, 0, &[(port, true)]).await;
    assert_eq!(cluster.place_of(&list["services"][0]["node"]), 3 - node, "{list}");
    let addresses = cluster.flockwork(&[0], &["services", "web", "-o", "id"]).await.success();
    assert_eq!(addresses, format!("127.0.0.1:{port}\n"));
    cluster.cancel(0, &id, "").await;
    wait_for_services(&cluster, 0, &[]).await;
}

#[tokio::test]
async fn service_that_does_not_answer_is_unhealthy() {
    let cluster = Cluster::of(1).await;
    let (first, second) = (free_port().await, free_port().await);
    let (low, high) = (first.min(second), first.max(second));
    cluster.submit(0, server(low, json!({}))).await;
    let silent = json!({"command": ["sleep", "1000"], "serve": [{"name": "web", "port": high}]});
    cluster.submit(0, silent).await;
    wait_for_services(&cluster, 0, &[(low, true), (high, false)]).await;
    let listener = TcpListener::bind(("127.0.0.1", high)).await.unwrap();
    wait_for_services(&cluster, 0, &[(low, true), (high, true)]).await;
    drop(listener);
    wait_for_services(&cluster, 0, &[(low, true), (high, false)]).await;

    for (serve, field) in [
        (json!([{"name": "web", "port": 0}]), "serve.port"),
        (json!([{"name": "Web", "port": 1}]), "serve.name"),
        (json!([{"name": "web", "port": 1, "check": "ping"}]), "serve"),
    ] {
        let (status, error) = cluster.post(0, &json!({"command": ["true"], "serve": serve})).await;
        assert_eq!(status, 422, "{error}");
        assert!(text(&error["error"]["field"]).starts_with(field), "{error}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_waits_for_a_node_on_which_its_port_is_free() {
    let cluster = Cluster::with(2, |_| "--slots 4".to_owned()).await;
    let spec = json!({"command": ["sleep", "1000"], "serve": [{"name": "web", "port": free_port().await}]});
    let (first, second) = (cluster.submit(0, spec.clone()).await, cluster.submit(0, spec.clone()).await);
    let node = cluster.runs_on(0, &first).await;
    assert_ne!(cluster.runs_on(0, &second).await, node);
    let third = cluster.submit(1, spec.clone()).await;
    let reason = format!("another job serves port {} on every node that can run it", spec["serve"][0]["port"]);
    eventually("explain names the port", seconds(45), async || {
        let explained = cluster.flockwork(&[0], &["explain", &third]).await.success();
        if explained.contains(&reason) { Ok(()) } else { Err(explained) }
    })
    .await;
    cluster.cancel(0, &first, "").await;
    assert_eq!(cluster.runs_on(0, &third).await, node);
}
