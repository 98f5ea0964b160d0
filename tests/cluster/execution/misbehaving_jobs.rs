//! Tests that badly behaved jobs are limited, and do not disturb another job on the same node.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::processes::{long_sleep, sleepers, wait_until_gone};
use crate::seconds;
use crate::skip::skip;

/// A cluster of one node, with a job, the neighbour, that prints the time every 100 ms.
struct NodeWithNeighbour {
    cluster: Cluster,
    neighbour: String,
}

impl NodeWithNeighbour {
    async fn start() -> Self {
        let cluster = Cluster::of(1).await;
        let beats = "while :; do echo $(($(date +%s%N) / 1000000)); sleep 0.1; done";
        let neighbour = cluster.shell(0, beats).await;
        cluster.runs_on(0, &neighbour).await;
        Self { cluster, neighbour }
    }

    /// Runs a job until it has ended, and returns it.
    async fn run(&self, spec: Value) -> Value {
        let id = self.cluster.submit(0, spec).await;
        self.cluster.ended(0, &id).await
    }

    /// Checks that the neighbour ran all the time without a pause of 5 s or more, and that the node still runs other
    /// jobs.
    async fn check_neighbour(self) {
        assert_eq!(self.run(json!({"command": ["echo", "hi"]})).await["state"], "succeeded");
        let neighbour = self.cluster.job(0, &self.neighbour).await;
        assert_eq!((&neighbour["state"], neighbour["attempts"].as_array().unwrap().len()), (&json!("running"), 1));
        self.cluster.cancel(0, &self.neighbour, "enough").await;
        self.cluster.ended(0, &self.neighbour).await;
        let output = self.cluster.output(0, &self.neighbour).await;
        let beats: Vec<u64> = output.lines().map(|line| line.parse().unwrap()).collect();
        let pause = beats.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max().unwrap_or(u64::MAX);
        assert!(pause < 5_000, "the neighbour paused for {pause} ms");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn fork_bomb_is_stopped_by_its_process_limit() {
    if !rustix::process::geteuid().is_root() {
        skip("only root can run the fork bomb as a user without other processes");
        return;
    }
    let node = NodeWithNeighbour::start().await;
    // The script checks its user and its limit before it starts the fork bomb.
    let script = "[ $(id -u) = 65534 ] && [ $(awk '/Max processes/ {print $3}' /proc/self/limits) = 40 ] || exit 99
                  echo lit; bomb() { bomb & bomb & wait; }; bomb; sleep 600";
    let spec = json!({"command": ["sh", "-c", script], "user": "65534", "cwd": "/", "timeout": "2s",
                      "limits": {"processes": 40}});
    let job = node.run(spec).await;
    assert_ne!(job["exit_code"], 99, "{job}");
    assert_eq!(job["state"], "failed", "{job}");
    let left = std::fs::read_dir("/proc").unwrap().flatten().filter(|entry| {
        let status = std::fs::read_to_string(entry.path().join("status")).unwrap_or_default();
        status.contains("\nUid:\t65534") && !status.contains("\nState:\tZ")
    });
    assert_eq!(left.count(), 0, "processes of the fork bomb still run");
    node.check_neighbour().await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_that_ignores_sigterm_is_killed_after_the_grace_period() {
    let node = NodeWithNeighbour::start().await;
    let sleep = long_sleep();
    let script = format!("trap '' TERM INT HUP; (trap '' TERM; sleep {sleep}) & while :; do sleep {sleep}; done");
    let begun = Instant::now();
    let job = node.run(json!({"command": ["sh", "-c", script], "timeout": "1s"})).await;
    assert_eq!((&job["state"], &job["attempts"][0]["phase"]), (&json!("failed"), &json!("failed")), "{job}");
    assert!(begun.elapsed() > Duration::from_secs(5), "SIGTERM and the grace period must come before SIGKILL");
    assert!(sleepers(&sleep).is_empty());
    node.check_neighbour().await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn only_the_end_of_a_very_long_output_is_kept() {
    const WRITTEN: u64 = 300 << 20;
    let node = NodeWithNeighbour::start().await;
    let job = node.run(json!({"command": ["sh", "-c", format!("head -c {WRITTEN} /dev/zero; echo the end")]})).await;
    assert_eq!(job["state"], "succeeded", "{job}");
    let id = job["id"].as_str().unwrap();
    let log = node.cluster.output(0, id).await;
    assert!(log.ends_with("the end\n"));
    assert!((64 << 20..=68 << 20).contains(&log.len()), "{} bytes are kept", log.len());
    node.check_neighbour().await;
}

#[tokio::test]
async fn daemons_do_not_outlive_their_job() {
    let node = NodeWithNeighbour::start().await;
    let sleep = long_sleep();
    let script = format!("setsid sh -c 'sleep {sleep} & sleep {sleep}' > /dev/null 2>&1 & sleep 0.3; echo left it");
    let job = node.run(json!({"command": ["sh", "-c", script]})).await;
    assert_eq!(job["state"], "succeeded", "{job}");
    wait_until_gone(&sleep, seconds(10)).await;
    node.check_neighbour().await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn address_space_limit_is_enforced() {
    let node = NodeWithNeighbour::start().await;
    let script = "import resource; assert resource.getrlimit(resource.RLIMIT_AS)[0] == 256 << 20\n\
                  eaten = []\nwhile True: eaten.append(bytearray(1 << 20))";
    let spec = json!({"command": ["python3", "-c", script], "limits": {"address_space": 256 << 20}});
    let job = node.run(spec).await;
    assert_eq!((&job["state"], &job["exit_code"]), (&json!("failed"), &json!(1)), "{job}");
    let id = job["id"].as_str().unwrap();
    let logs = node.cluster.flockwork(&[0], &["logs", "--stream", "stderr", id]).await;
    assert!(logs.err.contains("MemoryError"), "{logs:?}");
    node.check_neighbour().await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn jobs_that_lock_their_output_do_not_block_the_node() {
    if !rustix::process::geteuid().is_root() {
        skip("only root can run jobs as other users");
        return;
    }
    let node = NodeWithNeighbour::start().await;
    // `splice` keeps the lock of the pipe while it waits for the socket.
    let script = "import fcntl, os, socket\nidle, _ = socket.socketpair()\nfcntl.fcntl(1, fcntl.F_SETPIPE_SZ, 1 << 20)\n\
                  os.write(1, bytes(900_000))\nos.splice(idle.fileno(), 1, 1)";
    let job = node.run(json!({"command": ["python3", "-c", script], "user": "isolated", "timeout": "3s"})).await;
    assert!(job["reason"].as_str().unwrap().contains("timeout"), "{job}");
    node.check_neighbour().await;
}
