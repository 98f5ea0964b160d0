//! Tests that `top` and `job` show what running jobs use, and that `job` shows the end of the output.

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::docker::{Docker, IMAGE};
use crate::processes::long_sleep;
use crate::{eventually, seconds};

/// A shell whose child holds 100 MB and keeps a processor busy.
pub const BUSY_CHILD: &str = "python3 -c 'x = b\"x\" * 100_000_000\nwhile True: pass' & wait";

/// Waits until `top` on this node reports something about the job, and returns that entry.
pub async fn entry_where(cluster: &Cluster, via: usize, id: &str, holds: impl Fn(&Value) -> bool) -> Value {
    eventually("`top` shows the job so", seconds(60), async || {
        let printed = cluster.flockwork(&[via], &["top", "-o", "json"]).await.success();
        let top: Value = serde_json::from_str(&printed).unwrap();
        top["attempts"].as_array().unwrap().iter().find(|it| it["id"] == id && holds(it)).cloned().ok_or(printed)
    })
    .await
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn top_tells_a_busy_job_from_an_idle_one_on_another_node_and_names_a_silent_node() {
    let mut cluster = Cluster::with(3, |_| "--slots 4".to_owned()).await;
    let on_node_1 = json!({"node": "node-1"});
    let busy = json!({"command": ["sh", "-c", BUSY_CHILD], "name": "busy\u{202e}", "require": on_node_1});
    let busy = cluster.submit(0, busy).await;
    let idle = json!({"command": ["sleep", long_sleep()], "array": {"range": "7"}, "require": on_node_1});
    let array = cluster.submit(0, idle).await;
    cluster.runs_on(0, &format!("{array}.7")).await;
    let task = cluster.job(0, &format!("{array}.7")).await["id"].as_str().unwrap().to_owned();

    let is_busy = |it: &Value| it["cpus"].as_f64() > Some(0.02) && it["memory_bytes"].as_u64() > Some(100_000_000);
    assert_eq!(entry_where(&cluster, 0, &busy, is_busy).await["node"]["name"], "node-1");
    let idle = entry_where(&cluster, 0, &task, |it| it["cpus"] == 0.0).await;
    assert!(idle["memory_bytes"].as_u64() < Some(50_000_000) && idle["history"] == json!([]), "{idle}");
    let table = cluster.flockwork(&[2], &["top"]).await.success();
    assert!(table.contains("running jobs: 2") && table.contains(&format!("{}.7 ", &array[..12])), "{table}");
    assert!(!table.contains('\u{202e}'), "{table}");
    assert!(cluster.flockwork(&[1], &["top", "--node", "node-0"]).await.success().contains("running jobs: 0"));
    assert_eq!(cluster.flockwork(&[1], &["top", "--node", "nowhere"]).await.code, Some(3));
    let shown = cluster.flockwork(&[0], &["job", &busy]).await.success();
    assert!(shown.contains("in use") && shown.contains("MiB of memory by attempt 1"), "{shown}");

    let of_array = cluster.get(0, &format!("/v1/top?job={array}")).await.1;
    assert!(of_array["attempts"][0]["id"] == *task && of_array["attempts"][1].is_null(), "{of_array}");
    let of_job = cluster.get(0, &format!("/v1/top?job={busy}")).await.1;
    assert!(of_job["attempts"][0]["history"][0]["seconds"].is_number(), "{of_job}");
    assert_eq!(cluster.get(0, "/v1/top?job=3f2a").await.1["error"]["field"], "job");

    cluster.cancel(0, &busy, "the test is over").await;
    cluster.ended(0, &busy).await;
    cluster.freeze(2);
    let table = cluster.flockwork(&[0], &["top"]).await.success();
    assert!(table.contains("the jobs of node-2 are not shown") && table.contains("running jobs: 1"), "{table}");
    cluster.resume(2);
    cluster.cancel(0, &array, "the test is over").await;
    cluster.ended(0, &array).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn top_shows_what_a_container_uses() {
    let Some(docker) = Docker::start() else { return };
    let cluster = Cluster::with(1, |_| format!("--docker {}", docker.host())).await;
    let command = ["sh", "-c", "while :; do :; done"];
    let id =
        cluster.submit(0, json!({"driver": "container", "image": IMAGE, "pull": "never", "command": command})).await;
    entry_where(&cluster, 0, &id, |it| it["cpus"].as_f64() > Some(0.02) && it["memory_bytes"].as_u64() > Some(0)).await;
    cluster.cancel(0, &id, "the test is over").await;
    cluster.ended(0, &id).await;
}

#[tokio::test]
async fn job_shows_the_end_of_the_output_also_without_its_executor_and_the_spec_on_request() {
    let mut cluster = Cluster::of(3).await;
    let script = "seq 200000; echo the $((6 * 7))nd cause >&2; exit 3";
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script], "require": {"node": "node-1"}})).await;
    cluster.ended(0, &id).await;
    let last = cluster.request(0, reqwest::Method::GET, &format!("/v1/jobs/{id}/logs?stream=stdout&last_bytes=7"));
    assert_eq!(last.send().await.unwrap().text().await.unwrap(), "200000\n");
    cluster.leave(1).await;
    let shown = eventually("`job` shows the output", seconds(30), async || {
        let shown = cluster.flockwork(&[0], &["job", &id]).await.success();
        if shown.contains("\n  200000\n") { Ok(shown) } else { Err(shown) }
    })
    .await;
    assert!(
        shown.contains("\n  the 42nd cause\n") && !shown.contains("199990") && !shown.contains("\nspec"),
        "{shown}"
    );
    assert!(cluster.flockwork(&[0], &["job", &id, "-o", "wide"]).await.success().contains("\nspec"));

    let script = format!("echo still $((6 * 7)); exec sleep {}", long_sleep());
    let running = cluster.shell(0, &script).await;
    eventually("`job` shows the output so far", seconds(30), async || {
        let shown = cluster.flockwork(&[0], &["job", &running]).await.success();
        if shown.ends_with("end of the output\n  still 42\n") { Ok(()) } else { Err(shown) }
    })
    .await;
    cluster.cancel(0, &running, "the test is over").await;
    cluster.ended(0, &running).await;
}
