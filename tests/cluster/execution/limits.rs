//! Tests of CPU and memory limits, and of ending all processes of a job, on machines where nodes can use cgroups.
//!
//! On other machines these tests are skipped. `misbehaving_jobs` tests what holds there.

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::processes::{long_sleep, sleepers, wait_for_one, wait_until_gone};
use crate::skip::skip;
use crate::{eventually, seconds};

/// Starts a cluster of one node. If the node cannot enforce limits, it prints the reason and returns `None`.
async fn cluster_with_limits() -> Option<Cluster> {
    let cluster = Cluster::of(1).await;
    let (_, nodes) = cluster.get(0, "/v1/nodes").await;
    if nodes["nodes"][0]["labels"]["limits"] == "enforced" {
        return Some(cluster);
    }
    let log = cluster.node(0).log();
    let why = log
        .lines()
        .find_map(|line| Some(&line[line.find("cannot make control groups")?..]))
        .unwrap_or_else(|| panic!("no reason in the log: {log}"));
    skip(format!("this node {why}"));
    None
}

#[tokio::test]
async fn memory_limit_applies_to_all_processes_of_a_job_together() {
    let Some(cluster) = cluster_with_limits().await else { return };
    // Neither process reaches the limit alone.
    let script = "tail -c 60000000 /dev/zero & tail -c 60000000 /dev/zero & wait; sleep 0.1; exit 137";
    let hold = script.replace("tail -c 60000000 /dev/zero", "(head -c 60000000 /dev/zero; sleep 3) | tail -c 60000000");
    let spec = |memory| json!({"command": ["sh", "-c", hold], "memory": memory});
    let id = cluster.submit(0, spec("96MiB")).await;
    let job = cluster.ended(0, &id).await;
    let reason = job["attempts"][0]["reason"].as_str().unwrap_or_default();
    assert!(reason.contains("out of memory: the job reached its limit of 96MiB"), "{job}");
    let peak = job["attempts"][0]["usage"]["peak_memory_bytes"].as_u64().unwrap();
    assert!((90 << 20..=96 << 20).contains(&peak), "{peak}");

    let roomy = cluster.submit(0, spec("512MiB")).await;
    let job = cluster.ended(0, &roomy).await;
    assert_eq!(job["exit_code"], 137, "{job}");
    assert!(!job["attempts"][0]["reason"].as_str().unwrap_or_default().contains("limit"), "{job}");
    let shown = cluster.flockwork(&[0], &["job", &roomy]).await.success();
    assert!(shown.contains("of memory by attempt 1"), "{shown}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn process_limit_for_root_is_enforced_or_reported_as_ineffective() {
    if !rustix::process::geteuid().is_root() {
        skip("this test needs root; for other users the kernel enforces the limit");
        return;
    }
    let is_strict = cluster_with_limits().await.is_some();
    let cluster = Cluster::of(1).await;
    let script = "for n in 1 2 3 4 5 6 7 8 9; do sleep 5 & done; wait";
    let limited = json!({"command": ["sh", "-c", script], "limits": {"processes": 5}});
    let id = cluster.submit(0, limited).await;
    let job = cluster.ended(0, &id).await;
    assert_eq!(job["state"], "failed", "{job}");
    if is_strict {
        let logs = cluster.flockwork(&[0], &["logs", "--stream", "stderr", &id]).await;
        assert!(logs.err.to_lowercase().contains("fork"), "{logs:?}");
    } else {
        assert!(job["attempts"][0]["reason"].to_string().contains("has no effect for root"), "{job}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn cpu_limit_is_enforced() {
    let Some(cluster) = cluster_with_limits().await else { return };
    let spec = json!({"command": ["sh", "-c", "while :; do :; done"], "cpus": 0.2, "timeout": "3s"});
    let id = cluster.submit(0, spec).await;
    let job = cluster.ended(0, &id).await;
    let used = &job["attempts"][0]["usage"]["cpu_ms"];
    if *used == Value::Null {
        skip("this machine does not count the CPU time of cgroups");
        return;
    }
    let used = used.as_u64().unwrap();
    assert!((100..1_000).contains(&used), "0.2 CPUs for 3 s should be about 600 ms, but it used {used} ms");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn process_with_its_own_session_and_environment_ends_with_its_job() {
    let Some(cluster) = cluster_with_limits().await else { return };
    let sleep = long_sleep();
    let script =
        format!("env -i setsid sh -c 'sleep {sleep} & sleep {sleep}' > /dev/null 2>&1 & sleep 0.5; echo left it");
    let job = json!({"command": ["sh", "-c", script], "memory": "64MiB"});
    let id = cluster.submit(0, job).await;
    let job = cluster.ended(0, &id).await;
    assert_eq!((&job["state"], cluster.output(0, &id).await.as_str()), (&json!("succeeded"), "left it\n"), "{job}");
    assert!(sleepers(&sleep).is_empty(), "all processes must have ended before the job is reported as ended");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn unmarked_process_ends_after_its_job_without_harm_to_other_jobs() {
    let Some(cluster) = cluster_with_limits().await else { return };
    let [stays, leaves, neighbours] = [long_sleep(), long_sleep(), long_sleep()];
    let script = |sleep: &str| format!("(env -i setsid sleep {sleep} > /dev/null 2>&1 &); echo left it; sleep 1");
    let ended = cluster.shell(0, &script(&leaves)).await;
    assert_eq!(cluster.ended(0, &ended).await["state"], "succeeded");
    wait_until_gone(&leaves, seconds(10)).await;

    // An unmarked process that is younger than a running pod may belong to that pod, so the node must not end it.
    let neighbour = cluster.shell(0, &format!("env -i setsid sleep {neighbours} & exec sleep 1000")).await;
    wait_for_one(&neighbours, seconds(10)).await;
    let cancelled = cluster.shell(0, &format!("{}; exec sleep 1000", script(&stays))).await;
    wait_for_one(&stays, seconds(10)).await;
    cluster.cancel(0, &cancelled, "enough of it").await;
    cluster.ended(0, &cancelled).await;
    tokio::time::sleep(seconds(3)).await;
    assert_eq!((sleepers(&stays).len(), sleepers(&neighbours).len()), (1, 1), "the other job must keep its processes");
    cluster.cancel(0, &neighbour, "enough of this one too").await;
    cluster.ended(0, &neighbour).await;
    for sleep in [&stays, &neighbours] {
        wait_until_gone(sleep, seconds(10)).await;
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn unmarked_process_does_not_outlive_its_node() {
    let Some(mut cluster) = cluster_with_limits().await else { return };
    // A pod with a CPU limit has its own cgroup.
    for (with_its_guard, cpus) in [(false, 0.0), (true, 0.0), (false, 0.5), (true, 0.5)] {
        let sleep = long_sleep();
        let script = format!("[ $FLOCKWORK_ATTEMPT = 1 ] || exit 0; env -i setsid sleep {sleep} & exec sleep {sleep}");
        let id = cluster.submit(0, json!({"command": ["sh", "-c", script], "cpus": cpus})).await;
        eventually("both sleep", seconds(20), async || {
            let count = sleepers(&sleep).len();
            if count == 2 { Ok(()) } else { Err(format!("{count} sleep")) }
        })
        .await;
        if with_its_guard {
            cluster.kill_with_its_guard(0).await;
            assert_eq!(sleepers(&sleep).len(), 2, "without its guard and its node, the pod must keep running");
        } else {
            cluster.kill(0).await;
            wait_until_gone(&sleep, seconds(10)).await;
        }
        cluster.restart(&[0]).await;
        wait_until_gone(&sleep, seconds(10)).await;
        assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
    }
}
