//! Tests of how many nodes the jobs need, and of the programs that start and stop nodes for them.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::{Cluster, last_attempt, text};
use crate::processes::{signal, wait_until_none_in};
use crate::program::{Running, program};
use crate::{eventually, seconds};

/// Longest time until nodes have started or ended. The delay before a start is 10 s.
const SCALING_TIMEOUT: Duration = seconds(90);

async fn flockwork(home: &Path, arguments: &[&str]) -> String {
    Running::start(program(home), arguments).finish().await.success()
}

/// Waits for the cluster of `up`, and lets commands use only its nodes. By default, a node at port 7070 comes first.
async fn use_cluster_of(up: &mut Running, home: &Path) -> Value {
    let cluster: Value = serde_json::from_str(&up.line().await).unwrap();
    let addresses: Value = cluster["nodes"].as_array().unwrap().iter().map(|node| node["http_addr"].clone()).collect();
    std::fs::create_dir_all(home.join(".config/flockwork")).unwrap();
    std::fs::write(home.join(".config/flockwork/config.toml"), format!("addr = {addresses}")).unwrap();
    cluster
}

/// Submits a job again until a node accepts it. A busy machine can be too slow for the first time.
async fn submit(home: &Path, key: &str, arguments: &[&str]) -> String {
    let submit = [&["submit", "--key", key], arguments].concat();
    eventually("a node accepts the job", SCALING_TIMEOUT, async || {
        let result = Running::start(program(home), &submit).finish().await;
        if result.code == Some(0) { Ok(result.out.trim().to_owned()) } else { Err(result.err) }
    })
    .await
}

/// Returns the names of the nodes that `flockwork up` runs now.
async fn live_nodes(home: &Path) -> Vec<String> {
    let nodes: Value = serde_json::from_str(&flockwork(home, &["nodes", "-o", "json"]).await).unwrap();
    let live = nodes.as_array().unwrap().iter().filter(|node| node["state"] == "alive");
    let mut names: Vec<String> = live.map(|node| text(&node["name"])).collect();
    names.sort_unstable();
    names
}

async fn wait_for_nodes(home: &Path, expected: &[&str]) {
    eventually("the number of nodes changes", SCALING_TIMEOUT, async || {
        let names = live_nodes(home).await;
        if names == expected { Ok(()) } else { Err(format!("{names:?}")) }
    })
    .await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn local_cluster_grows_while_jobs_wait_and_shrinks_when_idle() {
    let home = TempDir::new().unwrap();
    let home = home.path();
    let arguments = ["up", "--nodes", "1", "--max", "3", "--slots", "2", "--idle", "3s", "-o", "json"];
    let mut up = Running::start(program(home), arguments);
    use_cluster_of(&mut up, home).await;
    let array = submit(home, "array", &["--array", "1-60", "--", "sleep", "1"]).await;
    wait_for_nodes(home, &["node-1", "node-2", "node-3"]).await;

    // A node that runs a job stays, although it is the newest.
    let long = submit(home, "long", &["--require", "node=node-3", "--", "sleep", "20"]).await;
    flockwork(home, &["wait", &array]).await;
    wait_for_nodes(home, &["node-1", "node-3"]).await;
    let job = || async { serde_json::from_str::<Value>(&flockwork(home, &["job", &long, "-o", "json"]).await) };
    assert_eq!(job().await.unwrap()["state"], "running");
    wait_for_nodes(home, &["node-1"]).await;
    let long = job().await.unwrap();
    assert_eq!((&long["state"], long["attempts"].as_array().unwrap().len()), (&json!("succeeded"), 1), "{long}");
    let tasks: Value = serde_json::from_str(&flockwork(home, &["ps", &array, "--all", "-o", "json"]).await).unwrap();
    for task in tasks.as_array().unwrap() {
        assert_eq!((&task["state"], task["attempts"].as_array().unwrap().len()), (&json!("succeeded"), 1), "{task}");
    }
    signal(up.pid(), Signal::INT);
    let result = up.finish().await;
    assert_eq!(result.code, Some(0), "{result:?}");
    wait_until_none_in(home, seconds(5)).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn local_cluster_starts_a_lost_node_again() {
    let home = TempDir::new().unwrap();
    let home = home.path();
    let mut up = Running::start(program(home), ["up", "--nodes", "2", "--max", "3", "-o", "json"]);
    let cluster = use_cluster_of(&mut up, home).await;
    signal(u32::try_from(cluster["nodes"][0]["pid"].as_u64().unwrap()).unwrap(), Signal::KILL);
    eventually("the other node notices", SCALING_TIMEOUT, async || {
        let names = live_nodes(home).await;
        if names == ["node-2"] { Ok(()) } else { Err(format!("{names:?}")) }
    })
    .await;
    wait_for_nodes(home, &["node-1", "node-2"]).await;
    signal(up.pid(), Signal::INT);
    up.finish().await.success();
}

#[tokio::test]
async fn only_jobs_that_new_nodes_can_run_need_nodes() {
    let cluster = Cluster::with(1, |_| "--slots 2 --label disk=ssd".to_owned()).await;
    let plan = async || cluster.get(0, "/v1/autoscale?idle=1h").await.1;
    let sleep = |more: Value| {
        let mut spec = json!({"command": ["sleep", "1000"]});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        vec![spec; 40]
    };
    let running = cluster.submit_all(0, &sleep(json!({}))[..2], false).await;
    for id in &running {
        cluster.job_where(0, id, |job| job["state"] == "running").await;
    }
    cluster.submit_all(0, &sleep(json!({"after": [running[0]]})), false).await;
    cluster.submit_all(0, &sleep(json!({"require": {"gpu": "yes"}})), false).await;
    cluster.submit_all(0, &sleep(json!({"require": {"node": "node-0"}})), false).await;
    cluster.submit_all(0, &sleep(json!({"slots": 3})), false).await;
    cluster.submit_all(0, &sleep(json!({"delay": "1h"})), false).await;
    // The queue has one place, so one job of it could start on a new node.
    let queued = cluster.submit_all(0, &sleep(json!({"queue": {"name": "db", "limit": 1}})), false).await;
    let needed = async |expected: u64| {
        eventually("the answer follows the jobs", seconds(20), async || {
            let plan = plan().await;
            if plan["needed"] == expected { Ok(plan) } else { Err(plan.to_string()) }
        })
        .await
    };
    let with_queue = needed(2).await;
    assert!(text(&with_queue["reason"]).starts_with("1 job waits for up to "), "{with_queue}");
    for id in &queued {
        cluster.cancel(0, id, "").await;
    }
    let full = needed(1).await;
    assert_eq!((&full["reason"], &full["nodes"]), (&json!("the jobs fill 1 of 1 node"), &json!(1)), "{full}");

    // An array creates few of its tasks in advance, but all of them count.
    let array = cluster.submit(0, json!({"command": ["sleep", "1000"], "array": {"range": "1-100"}})).await;
    needed(51).await;
    cluster.cancel(0, &array, "").await;
    let limited = json!({"command": ["sleep", "1000"], "array": {"range": "1-100"}, "parallel": 6});
    cluster.submit(0, limited).await;
    needed(4).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn hook_gets_absolute_numbers_although_its_caller_is_killed() {
    let cluster = Cluster::with(3, |_| "--slots 1".to_owned()).await;
    let dir = TempDir::new().unwrap();
    let (hook, calls) = (dir.path().join("scale.sh"), dir.path().join("calls"));
    // The first call fails.
    let script = format!("#!/bin/sh\necho \"$@\" >> {0}\n[ $(wc -l < {0}) -gt 1 ]\n", calls.display());
    std::fs::write(&hook, script).unwrap();
    std::fs::set_permissions(&hook, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let arguments = ["autoscale", "--min", "2", "--max", "5", "--idle", "3s", "--hook", hook.to_str().unwrap()];
    let called = async |expected: &[&str]| {
        eventually("the hook is called", SCALING_TIMEOUT, async || {
            let calls = std::fs::read_to_string(&calls).unwrap_or_default();
            if calls.lines().eq(expected.iter().copied()) { Ok(()) } else { Err(calls) }
        })
        .await;
    };
    let jobs = cluster.submit_all(0, &vec![json!({"command": ["sleep", "1000"]}); 9], false).await;
    let first = cluster.begin(&[0, 1], &arguments);
    called(&["5", "5"]).await;
    signal(first.pid(), Signal::KILL);
    drop(first);
    let second = cluster.begin(&[0, 1], &arguments);
    called(&["5", "5", "5"]).await;

    // The next caller continues the removal that the last one has begun.
    signal(second.pid(), Signal::KILL);
    drop(second);
    for job in jobs {
        cluster.cancel(0, &job, "").await;
    }
    let plan = eventually("an idle node can be removed", SCALING_TIMEOUT, async || {
        let (_, plan) = cluster.get(0, "/v1/autoscale?idle=1s").await;
        if plan["removable"].as_array().is_some_and(|nodes| nodes.len() == 2) {
            Ok(plan)
        } else {
            Err(plan.to_string())
        }
    })
    .await;
    let node = text(&plan["removable"][0]);
    cluster.flockwork(&[0], &["drain", &node, "--no-wait"]).await.success();
    let third = cluster.begin(&[0, 1], &arguments);
    called(&["5", "5", "5", &format!("2 {node}")]).await;
    signal(third.pid(), Signal::INT);
    assert_eq!(third.finish().await.code, Some(0));
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_with_idle_exit_leaves_when_its_job_has_ended() {
    let mut cluster = Cluster::of(2).await;
    let job = cluster.submit(0, json!({"command": ["sleep", "12"], "require": {"node": "extra"}})).await;
    let extra = cluster.add("extra", None);
    cluster.add_settings(extra, &["--idle-exit", "10s"]);
    cluster.restart(&[extra]).await;
    let job = cluster.ended(0, &job).await;
    assert_eq!((&job["state"], &last_attempt(&job)["number"]), (&json!("succeeded"), &json!(1)), "{job}");
    assert!(cluster.wait_for_exit(extra).await.success());
    let (_, plan) = cluster.get(0, "/v1/autoscale").await;
    assert_eq!((&plan["nodes"], &plan["removable"]), (&json!(2), &json!([])), "{plan}");
}
