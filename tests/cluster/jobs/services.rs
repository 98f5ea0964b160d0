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

async fn wait_for_attention(cluster: &Cluster, expected: &str) {
    eventually("status names the service", seconds(60), async || {
        let status = cluster.flockwork(&[0], &["status"]).await.out;
        if status.contains(expected) { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test]
async fn job_with_restart_starts_again_after_any_end_until_its_cancel() {
    let cluster = Cluster::of(1).await;
    let script = "echo start $FLOCKWORK_ATTEMPT; case $FLOCKWORK_ATTEMPT in 1) exit 0;; 2) exit 3;; 3) kill -9 $$;; esac; sleep 1000";
    let submit = ["submit", "--name", "web", "--restart", "--backoff", "10ms", "--", "sh", "-c", script];
    let id = cluster.flockwork(&[0], &submit).await.success().trim().to_owned();
    let mut logs = cluster.begin(&[0], &["logs", "-f", &id]);
    while logs.line().await.trim() != "start 4" {}
    wait_for_attention(&cluster, "The service `web` keeps crashing").await;

    for condition in ["ok", "failed", "any"] {
        let (status, error) =
            cluster.post(0, &json!({"command": ["true"], "after": [format!("{id}:{condition}")]})).await;
        assert_eq!((status, &error["error"]["field"]), (422, &json!("after[0]")), "{error}");
    }
    cluster.cancel(0, &id, "").await;
    let job = cluster.ended(0, &id).await;
    assert_eq!((&job["state"], &job["attempts"][0]["exit_code"]), (&json!("cancelled"), &json!(0)), "{job}");

    cluster.flockwork(&[0], &["retry", &id]).await.success();
    wait_for_attention(&cluster, "The service `web` keeps crashing").await;
}

#[tokio::test]
async fn job_with_restart_finds_the_state_that_it_saved_before_exit_code_0() {
    let cluster = Cluster::of(1).await;
    let script = "cat state || echo none; echo saved > state";
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script], "checkpoint": "state", "restart": true})).await;
    cluster.job_where(0, &id, |job| job["attempts"][1]["phase"] == "failed").await;
    assert_eq!(cluster.flockwork(&[0], &["logs", &id, "--attempt", "2"]).await.success(), "saved\n");
}

#[tokio::test]
async fn only_the_total_timeout_fails_a_job_with_restart() {
    let cluster = Cluster::of(1).await;
    let run = cluster.flockwork(&[0], &["run", "--restart", "--total-timeout", "2s", "--", "true"]).await;
    assert!(run.code != Some(0) && run.err.contains("total_timeout"), "{run:?}");
    for (words, named) in
        [(["--retries", "3"], "--retries 3: must be absent with restart"), (["always", "ls"], "no value")]
    {
        let refused = cluster.flockwork(&[0], &["submit", "--restart", words[0], words[1], "true"]).await;
        assert!(refused.code == Some(2) && refused.err.contains(named), "{refused:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_with_restart_keeps_only_its_latest_attempts_and_its_checkpoint() {
    let cluster = Cluster::of(2).await;
    let script = r#"case $FLOCKWORK_ATTEMPT in
        1) echo saved | flockwork pod checkpoint -;;
        110) cat "$FLOCKWORK_CHECKPOINT_FILE"; sleep 1000;;
    esac"#;
    let spec = json!({"command": ["sh", "-c", script], "restart": true, "backoff": {"initial": "0s"}});
    let id = cluster.submit(0, spec).await;
    eventually("the last attempt prints the checkpoint", seconds(240), async || {
        let logs = cluster.flockwork(&[0], &["logs", &id]).await;
        if logs.out == "saved\n" { Ok(()) } else { Err(format!("{logs:?}")) }
    })
    .await;
    cluster.converge().await;
    let job = cluster.job(1, &id).await;
    assert_eq!((job["attempts"].as_array().unwrap().len(), &job["attempts_omitted"]), (100, &json!(10)));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn all_ranks_of_a_job_with_restart_start_again() {
    let cluster = Cluster::of(2).await;
    let id = cluster.submit(0, json!({"command": ["true"], "nodes": 2, "restart": true})).await;
    let job = cluster.job_where(0, &id, |job| job["attempts"][1]["phase"] == "failed").await;
    assert_eq!(job["attempts"][1]["exit_code"], 0, "{job}");
    cluster.cancel(0, &id, "").await;
    assert_eq!(cluster.ended(0, &id).await["state"], "cancelled");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn crashed_service_keeps_its_slot_through_a_restart_of_its_node() {
    let cluster = Cluster::with(2, |_| "--slots 1".to_owned()).await;
    let script = "until [ -e crash ]; do sleep 0.1; done";
    let spec = json!({"command": ["sh", "-c", script], "name": "web", "restart": true, "backoff": {"initial": "20s"}});
    let id = cluster.submit(0, spec).await;
    let node = cluster.runs_on(0, &id).await;
    let array = cluster.submit(0, json!({"command": ["sleep", "1000"], "array": {"range": "1-4"}})).await;
    cluster.job_where(0, &array, |job| job["tasks"]["running"] == 1).await;
    cluster.flockwork(&[0], &["exec", &id, "--", "touch", "crash"]).await;
    wait_for_attention(&cluster, "The service `web` is down: exit code 0").await;
    cluster.flockwork(&[0], &["restart", &cluster.node(node).name]).await.success();
    assert_eq!(cluster.runs_on(0, &id).await, node);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn jobs_that_were_lost_together_twice_run_apart() {
    let mut cluster = Cluster::with(1, |_| "--slots 4".to_owned()).await;
    let spec = json!({"command": ["sleep", "1000"]});
    let mut ids = [cluster.submit(0, spec.clone()).await, cluster.submit(0, spec).await];
    for _ in 0..2 {
        for id in &ids {
            cluster.runs_on(0, id).await;
        }
        cluster.kill(0).await;
        cluster.restart(&[0]).await;
    }
    let waiting = eventually("one job waits for the other", seconds(60), async || {
        let reasons = [cluster.job(0, &ids[0]).await, cluster.job(0, &ids[1]).await].map(|job| text(&job["reason"]));
        reasons
            .iter()
            .position(|reason| reason.contains("lost twice with a job that runs there"))
            .ok_or(format!("{reasons:?}"))
    })
    .await;
    ids.swap(0, waiting);
    cluster.cancel(0, &ids[1], "").await;
    cluster.runs_on(0, &ids[0]).await;
}
