//! Tests of full disks, disks that fail to sync, and corrupt data.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use reqwest::Method;
use rusqlite::Connection;
use serde_json::{Value, json};

use crate::cluster::{Cluster, send_request, text};
use crate::processes::{long_sleep, wait_for_one};
use crate::skip::skip;
use crate::{eventually, seconds};

/// C source of a library that makes `fsync` and `fdatasync` fail while the file `$FAIL_SYNC_WHILE` exists.
const FAILING_SYNC: &str = r#"
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
static int fails(void) {
    const char *file = getenv("FAIL_SYNC_WHILE");
    return file && access(file, F_OK) == 0;
}
int fsync(int fd) {
    if (fails()) { errno = FAILURE; return -1; }
    return (int)syscall(SYS_fsync, fd);
}
int fdatasync(int fd) {
    if (fails()) { errno = FAILURE; return -1; }
    return (int)syscall(SYS_fdatasync, fd);
}
"#;

/// Restarts node 1. Its syncs fail with `errno` while the returned file exists.
async fn restart_with_failing_sync(cluster: &mut Cluster, dir: &Path, errno: &str) -> PathBuf {
    let (source, library, switch) = (dir.join("sync.c"), dir.join("sync.so"), dir.join("fails"));
    std::fs::write(&source, FAILING_SYNC.replace("FAILURE", errno)).unwrap();
    let built = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).status().unwrap();
    assert!(built.success());
    cluster.leave(1).await;
    cluster.set_environment(1, "LD_PRELOAD", library.to_str().unwrap());
    cluster.set_environment(1, "FAIL_SYNC_WHILE", switch.to_str().unwrap());
    cluster.restart(&[1]).await;
    cluster.converge().await;
    switch
}

/// A small file system in memory. Dropping it unmounts it.
pub struct TinyDisk(PathBuf);

impl TinyDisk {
    /// Restarts a node with a small disk. Returns `None` if mounting fails, which needs root.
    pub async fn of_node(cluster: &mut Cluster, node: usize, size: &str) -> Option<Self> {
        cluster.leave(node).await;
        let disk = Self::under(&cluster.node(node).data_dir(), size);
        match disk {
            Some(_) => cluster.restart(&[node]).await,
            None => skip("only root can mount a small disk"),
        }
        disk
    }

    /// Replaces `dir` by a small file system with the same content. Returns `None` if mounting fails, which needs root.
    fn under(dir: &Path, size: &str) -> Option<Self> {
        let aside = dir.with_extension("aside");
        std::fs::rename(dir, &aside).unwrap();
        std::fs::create_dir(dir).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"]).arg(dir).stderr(Stdio::null());
        let is_mounted = mount.status().is_ok_and(|status| status.success());
        let copied = Command::new("cp").arg("-a").arg(aside.join(".")).arg(dir).status();
        assert!(copied.is_ok_and(|status| status.success()));
        is_mounted.then(|| Self(dir.to_owned()))
    }
}

impl TinyDisk {
    /// The directory where the disk is mounted.
    pub fn dir(&self) -> &Path {
        &self.0
    }
}

impl Drop for TinyDisk {
    fn drop(&mut self) {
        // A lazy unmount, because the node that uses the directory may still run.
        let unmounted = Command::new("umount").arg("--lazy").arg(&self.0).status();
        if !unmounted.is_ok_and(|status| status.success()) {
            eprintln!("{} is still mounted", self.0.display());
        }
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_with_a_full_disk_becomes_readonly_keeps_its_pods_and_recovers() {
    let mut cluster = Cluster::with(3, |place| format!("--slots 8 --label place={place}")).await;
    let Some(disk) = TinyDisk::of_node(&mut cluster, 2, "8m").await else { return };
    cluster.converge().await;
    let sleep = long_sleep();
    let long = cluster.submit(0, json!({"command": ["sleep", sleep], "require": {"place": "2"}})).await;
    assert_eq!(cluster.runs_on(0, &long).await, 2);
    let pod = wait_for_one(&sleep, seconds(10)).await;

    let ballast = disk.0.join("ballast");
    let mut file = File::create(&ballast).unwrap();
    while file.write_all(&[0; 4_096]).is_ok() {}
    // Submit more jobs: the node notices that it cannot write them.
    let mut ids = Vec::new();
    let payload = "x".repeat(20_000);
    let status_seen_by = async |via: usize| {
        let (_, nodes) = cluster.get(via, "/v1/nodes").await;
        let nodes = nodes["nodes"].as_array().unwrap();
        text(&nodes.iter().find(|node| node["name"] == "node-2").unwrap()["status"])
    };
    eventually("the others see that it is read-only", seconds(60), async || {
        let (_, body) = cluster.post(0, &json!({"command": ["true"], "env": {"PAYLOAD": payload}})).await;
        ids.push(text(&body["id"]));
        match status_seen_by(0).await.as_str() {
            "readonly" => Ok(()),
            other => Err(other.to_owned()),
        }
    })
    .await;
    let (status, health) = send_request(cluster.request(2, Method::GET, "/readyz")).await;
    assert_eq!(status, 503, "{health}");
    assert!(health["error"]["message"].as_str().unwrap().contains("disk"), "{health}");
    // Other nodes run new jobs without delay, and the pod of the node with the full disk keeps running.
    for job in cluster.all_ended(0, &ids).await {
        assert_eq!(job["state"], "succeeded", "{job}");
    }
    let quick = cluster.shell(1, "echo elsewhere").await;
    assert_eq!(cluster.ended(1, &quick).await["state"], "succeeded");
    assert_eq!(wait_for_one(&sleep, seconds(1)).await, pod);

    // Close the file first: the space of an open file is not released.
    drop(file);
    std::fs::remove_file(&ballast).unwrap();
    eventually("it serves again", seconds(60), async || match status_seen_by(1).await.as_str() {
        "serving" => Ok(()),
        other => Err(other.to_owned()),
    })
    .await;
    cluster.converge().await;
    assert_eq!(wait_for_one(&sleep, seconds(1)).await, pod);
    assert_eq!(cluster.job(0, &long).await["attempts"].as_array().unwrap().len(), 1);
    cluster.cancel(1, &long, "the test is over").await;
    cluster.ended(1, &long).await;
    cluster.leave(2).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_stops_after_a_failed_disk_sync_and_no_job_is_lost() {
    let mut cluster = Cluster::of(3).await;
    let dir = tempfile::tempdir().unwrap();
    let switch = restart_with_failing_sync(&mut cluster, dir.path(), "EIO").await;

    let specs: Vec<Value> = (0..40).map(|n| json!({"command": ["sh", "-c", format!("sleep 0.2; echo {n}")]})).collect();
    let mut ids = cluster.submit_all(1, &specs, false).await;
    std::fs::write(&switch, "").unwrap();
    // These jobs make node 1 sync its disk.
    let more: Vec<Value> = (0..40).map(|n| json!({"command": ["echo", n.to_string()]})).collect();
    ids.extend(cluster.submit_all(0, &more, false).await);
    let ended = cluster.wait_for_exit(1).await;
    assert!(!ended.success(), "{ended}");
    let log = cluster.node(1).log();
    assert!(log.contains("the disk cannot be trusted any more"), "{log}");
    for job in cluster.all_ended(2, &ids).await {
        assert_eq!(job["state"], "succeeded", "{job}");
    }

    std::fs::remove_file(&switch).unwrap();
    cluster.restart(&[1]).await;
    cluster.converge().await;
    cluster.all_whole(1, &ids).await;
}

#[tokio::test]
async fn corrupt_record_is_quarantined_and_fetched_again() {
    let mut cluster = Cluster::of(3).await;
    let specs: Vec<Value> = (0..20).map(|n| json!({"command": ["echo", n.to_string()]})).collect();
    let ids = cluster.submit_all(0, &specs, false).await;
    cluster.all_ended(1, &ids).await;
    cluster.converge().await;
    cluster.kill(2).await;
    let database = cluster.node(2).data_dir().join("node.db");
    {
        let connection = Connection::open(&database).unwrap();
        let id = u128::from_str_radix(&ids[7], 16).unwrap().to_be_bytes();
        let changed =
            connection.execute("UPDATE record SET value = zeroblob(length(value)) WHERE id = ?1", [&id[..]]).unwrap();
        assert_eq!(changed, 1);
    }
    cluster.restart(&[2]).await;
    cluster.converge().await;
    let log = cluster.node(2).log();
    let named = log.lines().find(|line| line.contains("quarantined") && line.contains(&ids[7]));
    assert!(named.is_some(), "{log}");
    assert_eq!(cluster.metric(2, "flockwork_records_set_aside_total").await, 1.0);
    cluster.all_whole(2, &ids).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn corrupt_database_error_names_a_remedy_that_works() {
    let mut cluster = Cluster::of(3).await;
    let specs: Vec<Value> = (0..20).map(|n| json!({"command": ["echo", n.to_string()]})).collect();
    let ids = cluster.submit_all(0, &specs, false).await;
    cluster.all_ended(1, &ids).await;
    cluster.leave(2).await;
    let data = cluster.node(2).data_dir();
    let length = std::fs::metadata(data.join("node.db")).unwrap().len();
    // Truncate the database to half its length, as after an interrupted copy, and overwrite its beginning.
    let file = File::options().write(true).open(data.join("node.db")).unwrap();
    file.set_len(length / 2).unwrap();
    (&file).write_all(&[0x5a; 4_096]).unwrap();
    let why = cluster.start_error(2).await;
    assert!(why.contains("Move the directory") && why.contains("new id"), "{why}");

    std::fs::rename(&data, data.with_extension("ruined")).unwrap();
    cluster.restart_with_new_id(2).await;
    cluster.converge().await;
    cluster.all_whole(2, &ids).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn full_quota_at_a_sync_is_named_at_the_stop_and_at_the_next_start() {
    let mut cluster = Cluster::of(3).await;
    let dir = tempfile::tempdir().unwrap();
    let switch = restart_with_failing_sync(&mut cluster, dir.path(), "EDQUOT").await;
    std::fs::write(switch, "").unwrap();
    cluster.submit(0, json!({"command": ["true"]})).await;
    assert!(!cluster.wait_for_exit(1).await.success());
    for log in [cluster.node(1).log(), cluster.start_error(1).await] {
        let last = log.lines().last().unwrap();
        assert!(last.contains("quota") && last.contains("local disk") && !last.contains("trusted"), "{log}");
    }
}
