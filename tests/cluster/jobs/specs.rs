//! Tests of the fields of a job spec, and of how jobs are placed and listed, on real clusters.

use std::collections::BTreeSet;

use reqwest::Method;
use serde_json::{Value, json};

use crate::cluster::{Cluster, last_attempt, send_request, text};
use crate::processes::{long_sleep, wait_for_one, wait_until_gone};
use crate::{eventually, seconds};

#[tokio::test]
async fn spec_fields_take_effect() {
    let cluster = Cluster::with(3, |place| format!("--slots 8 --label place={place}")).await;
    tokio::join!(
        failed_attempt_is_retried_after_its_backoff(&cluster),
        exit_code_in_no_retry_on_prevents_a_retry(&cluster),
        delayed_job_starts_after_its_delay(&cluster),
        pending_job_can_be_cancelled(&cluster),
        running_job_can_be_cancelled(&cluster),
        job_gets_its_input_environment_and_directory(&cluster),
        job_runs_on_a_node_with_the_required_label(&cluster),
        job_that_fits_no_node_is_explained_and_times_out(&cluster),
        invalid_spec_in_a_batch_affects_no_other(&cluster),
        retry_creates_a_new_job(&cluster),
    );
}

async fn failed_attempt_is_retried_after_its_backoff(cluster: &Cluster) {
    let script = "echo attempt $FLOCKWORK_ATTEMPT; [ $FLOCKWORK_ATTEMPT = 3 ]";
    let backoff = json!({"initial": "400ms", "factor": 2, "max": "10s"});
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script], "retries": 5, "backoff": backoff})).await;
    let job = cluster.ended(1, &id).await;
    assert_eq!((&job["state"], &last_attempt(&job)["number"]), (&json!("succeeded"), &json!(3)), "{job}");
    // The delays are 400 and 800 ms minus up to 25%, so that jobs which failed together are not retried together.
    let attempts = job["attempts"].as_array().unwrap();
    for (pair, least) in attempts.windows(2).zip([300, 600]) {
        let pause = moment(&pair[1]["started_at"]) - moment(&pair[0]["ended_at"]);
        assert!(pause >= least - 20, "{pause} ms after attempt {}: {job}", pair[0]["number"]);
    }
    let all = cluster.request(2, Method::GET, &format!("/v1/jobs/{id}/logs?stream=stdout&attempt=all"));
    assert_eq!(all.send().await.unwrap().text().await.unwrap(), "attempt 1\nattempt 2\nattempt 3\n");
}

async fn exit_code_in_no_retry_on_prevents_a_retry(cluster: &Cluster) {
    let spec = json!({"command": ["sh", "-c", "exit 7"], "retries": 5, "no_retry_on": [7]});
    let job = cluster.ended(2, &cluster.submit(1, spec).await).await;
    assert_eq!((&job["state"], &job["exit_code"]), (&json!("failed"), &json!(7)), "{job}");
    assert_eq!(job["attempts"].as_array().unwrap().len(), 1, "{job}");
}

async fn delayed_job_starts_after_its_delay(cluster: &Cluster) {
    let id = cluster.submit(2, json!({"command": ["true"], "delay": "1h"})).await;
    let job = cluster.job(0, &id).await;
    assert_eq!(job["state"], "pending", "{job}");
    let (_, explanation) = cluster.get(0, &format!("/v1/jobs/{id}/explain")).await;
    assert!(explanation["due_at"].is_string(), "{explanation}");
    cluster.cancel(0, &id, "seen").await;
    let id = cluster.submit(2, json!({"command": ["true"], "delay": "1500ms"})).await;
    let job = cluster.ended(0, &id).await;
    let waited = moment(&job["started_at"]) - moment(&job["submitted_at"]);
    assert!(job["state"] == "succeeded" && waited >= 1_480, "{waited} ms: {job}");
}

async fn pending_job_can_be_cancelled(cluster: &Cluster) {
    let id = cluster.submit(0, json!({"command": ["true"], "delay": "1h"})).await;
    cluster.cancel(1, &id, "changed my mind").await;
    let job = cluster.ended(2, &id).await;
    assert_eq!((&job["state"], &job["attempts"]), (&json!("cancelled"), &json!([])), "{job}");
    assert!(text(&job["reason"]).contains("changed my mind"), "{job}");
}

async fn running_job_can_be_cancelled(cluster: &Cluster) {
    let sleep = long_sleep();
    let id = cluster.submit(0, json!({"command": ["sleep", sleep]})).await;
    wait_for_one(&sleep, seconds(20)).await;
    cluster.cancel(1, &id, "changed my mind").await;
    let job = cluster.ended(2, &id).await;
    assert_eq!((&job["state"], &last_attempt(&job)["phase"]), (&json!("cancelled"), &json!("stopped")), "{job}");
    wait_until_gone(&sleep, seconds(10)).await;
    cluster.cancel(0, &id, "again").await;
}

async fn job_gets_its_input_environment_and_directory(cluster: &Cluster) {
    let dir = tempfile::TempDir::new().unwrap();
    let dir = dir.path().canonicalize().unwrap();
    let script = "tr a-z A-Z; echo $COLOUR $FLOCKWORK_JOB_NAME $FLOCKWORK_ATTEMPT; pwd";
    let id = cluster
        .submit(
            1,
            json!({"command": ["sh", "-c", script], "stdin": "shout\n", "env": {"COLOUR": "red"}, "cwd": dir, "name": "all"}),
        )
        .await;
    assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
    assert_eq!(cluster.output(2, &id).await, format!("SHOUT\nred all 1\n{}\n", dir.display()));

    let bytes = json!({"command": ["od", "-An", "-tx1"], "stdin": {"base64": "/wAB"}});
    let id = cluster.submit(1, bytes).await;
    cluster.ended(0, &id).await;
    assert_eq!(cluster.output(2, &id).await, " ff 00 01\n");
}

async fn job_runs_on_a_node_with_the_required_label(cluster: &Cluster) {
    for place in cluster.live() {
        let spec = json!({"command": ["sh", "-c", "echo $FLOCKWORK_NODE"], "require": {"place": place.to_string()}});
        let id = cluster.submit((place + 1) % 3, spec).await;
        let job = cluster.ended((place + 2) % 3, &id).await;
        assert_eq!(cluster.place_of(&last_attempt(&job)["node_name"]), place, "{job}");
        assert_eq!(cluster.output(0, &id).await, format!("node-{place}\n"));
    }
}

async fn job_that_fits_no_node_is_explained_and_times_out(cluster: &Cluster) {
    let spec = json!({"command": ["true"], "require": {"place": "the moon"}, "queue_timeout": "2s"});
    let id = cluster.submit(0, spec).await;
    for via in cluster.live() {
        let (status, explanation) = cluster.get(via, &format!("/v1/jobs/{id}/explain")).await;
        assert_eq!(status, 200, "{explanation}");
        let nodes = explanation["nodes"].as_array().unwrap();
        assert_eq!(nodes.len(), 3, "{explanation}");
        for node in nodes {
            assert!(node["fits"] == false && text(&node["obstacle"]).contains("the moon"), "{explanation}");
        }
    }
    let explained = cluster.flockwork(&[1], &["explain", &id]).await;
    assert!(explained.err.contains("FITS: "), "{explained:?}");
    let table = explained.success();
    assert!(table.lines().last().is_some_and(|row| row.contains("the moon")), "{table}");
    let job = cluster.ended(2, &id).await;
    assert_eq!((&job["state"], &job["timed_out"]), (&json!("failed"), &json!(true)), "{job}");
    assert!(text(&job["reason"]).contains("queue_timeout"), "{job}");
}

async fn invalid_spec_in_a_batch_affects_no_other(cluster: &Cluster) {
    let specs = json!([{"command": ["echo", "a"]}, {"command": ["echo"], "timeout": -1}, {"command": ["echo", "c"]}]);
    let (status, body) = cluster.post(2, &specs).await;
    assert_eq!((status, &body["jobs"][1]["error"]["field"]), (207, &json!("timeout")), "{body}");
    for (place, word) in [(0, "a\n"), (2, "c\n")] {
        let id = text(&body["jobs"][place]["id"]);
        cluster.ended(0, &id).await;
        assert_eq!(cluster.output(1, &id).await, word);
    }
}

async fn retry_creates_a_new_job(cluster: &Cluster) {
    let id = cluster.shell(0, "exit 1").await;
    assert_eq!(cluster.ended(1, &id).await["state"], "failed");
    let (status, again) = send_request(cluster.request(2, Method::POST, &format!("/v1/jobs/{id}/retry"))).await;
    assert!(matches!(status, 201 | 202) && again["retry_of"] == json!(id), "{status}: {again}");
    assert_ne!(again["id"], json!(id));
    assert_eq!(cluster.ended(0, &text(&again["id"])).await["state"], "failed");
    assert_eq!(
        cluster.job(0, &id).await["attempts"].as_array().unwrap().len(),
        1,
        "a retry must not change the old job"
    );
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn jobs_use_the_free_slots_of_all_nodes_and_the_rest_waits() {
    let cluster = Cluster::with(3, |_| "--slots 2".to_owned()).await;
    let sleeps: Vec<String> = (0..6).map(|_| long_sleep()).collect();
    let mut ids = Vec::new();
    for sleep in &sleeps {
        ids.push(cluster.submit(0, json!({"command": ["sleep", sleep]})).await);
    }
    let mut used = [0; 3];
    for id in &ids {
        used[cluster.runs_on(0, id).await] += 1;
    }
    assert_eq!(used, [2, 2, 2], "every slot must be in use");

    let waiting = cluster.shell(0, "echo at last").await;
    let (_, explanation) = cluster.get(1, &format!("/v1/jobs/{waiting}/explain")).await;
    assert_eq!((&explanation["state"], &explanation["ahead"]), (&json!("pending"), &json!(0)), "{explanation}");
    cluster.cancel(1, &ids[0], "make room").await;
    assert_eq!(cluster.ended(2, &waiting).await["state"], "succeeded");
    assert_eq!(cluster.output(2, &waiting).await, "at last\n");
    for id in &ids {
        cluster.cancel(1, id, "the test is over").await;
    }
    cluster.all_ended(1, &ids).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn every_node_lists_all_jobs_and_sends_all_events() {
    let mut cluster = Cluster::of(3).await;
    let mut events = cluster.events(0).await;
    // Node 0 gets the events of others from its first question on. It asks them at the latest with the first list, and the
    // second one follows on the same connections.
    for _ in 0..2 {
        cluster.list(0, 1, "").await;
    }
    let specs: Vec<Value> = (0..25).map(|n| json!({"command": ["true"], "name": format!("job {}", n % 2)})).collect();
    let mut ids = BTreeSet::new();
    for specs in specs.chunks(5) {
        ids.extend(cluster.submit_all(1, specs, true).await);
    }
    let mut untold = ids.clone();
    while !untold.is_empty() {
        let end = events.next_where(|event| event["kind"] == "job" && event["state"] == "succeeded").await;
        untold.remove(end["id"].as_str().unwrap());
    }
    for via in cluster.live() {
        // The list comes from replicas, which may be a moment behind the owner's events.
        eventually("the list shows every end", seconds(10), async || {
            let listed = cluster.list(via, 7, "&state=succeeded").await;
            if listed.keys().eq(&ids) { Ok(()) } else { Err(format!("{} are listed", listed.len())) }
        })
        .await;
        assert_eq!(cluster.list(via, 7, "&name=job%201").await.len(), 12);
        assert_eq!(cluster.list(via, 7, "&state=failed").await.len(), 0);
    }

    cluster.kill(2).await;
    let id = cluster.node(2).id.clone();
    let down = events.next_where(|event| event["node"] == id.as_str() && event["state"] == "down").await;
    assert_eq!(down["kind"], "member", "{down}");
    cluster.restart(&[2]).await;
    let back = events.next_where(|event| event["node"] == id.as_str() && event["state"] == "alive").await;
    assert_eq!(back["was"], "down", "{back}");
}

/// Converts a time from the API to milliseconds since 1970.
fn moment(time: &Value) -> i64 {
    text(time).parse::<jiff::Timestamp>().unwrap().as_millisecond()
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn jobs_with_much_input_cannot_fill_the_memory() {
    let cluster = Cluster::with(1, |_| "--slots 1 --memory 4MiB".to_owned()).await;
    let mut random = vec![0; 700_000];
    std::io::Read::read_exact(&mut std::fs::File::open("/dev/urandom").unwrap(), &mut random).unwrap();
    let input = data_encoding::BASE64.encode(&random);
    let large = json!({"command": ["sleep", "60"], "stdin": input});
    let refused = eventually("a job is refused", seconds(60), async || match cluster.post(0, &large).await {
        (201 | 202, job) => Err(job.to_string()),
        refused => Ok(refused),
    });
    let (status, body) = refused.await;
    assert_eq!((status, &body["error"]["code"]), (507, &json!("full")), "{body}");
    cluster.submit(0, json!({"command": ["true"]})).await;
    assert!(cluster.list(0, 500, "").await.len() < 5);
}
