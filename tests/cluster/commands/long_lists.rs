//! Tests that a question about a few jobs does not download a long list of others.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::processes::long_sleep;
use crate::program::CommandResult;

/// Runs a script whose commands reach the node through a proxy. Also returns the bytes that the node has sent.
async fn counted(cluster: &Cluster, script: &str) -> (CommandResult, usize) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, node) = (listener.local_addr().unwrap(), cluster.node(0).http_addr().to_owned());
    let received = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&received);
    let proxy = tokio::spawn(async move {
        loop {
            let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
            let (mut from_node, mut to_node) = TcpStream::connect(&node).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_node).await.is_ok() });
            let counter = Arc::clone(&counter);
            tokio::spawn(async move {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(length @ 1..) = from_node.read(&mut buffer).await {
                    counter.fetch_add(length, Ordering::Relaxed);
                    let _ = to_client.write_all(&buffer[..length]).await;
                }
            });
        }
    });
    let script = format!("export FLOCKWORK_ADDR={address}; flockwork slurm install . 2>/dev/null; {script}");
    let result = Desk::at(cluster).shell(&script).await;
    proxy.abort();
    (result, received.load(Ordering::Relaxed))
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn squeue_and_sacct_let_the_node_leave_out_ended_tasks() {
    let cluster = Cluster::of(1).await;
    let script = format!("test {{}} -le 60 || sleep {}", long_sleep());
    let spec = json!({"command": ["sh", "-c", script], "array": {"range": "1-70"}, "parallel": 1});
    let id = cluster.submit(0, spec).await;
    cluster.job_where(0, &id, |array| array["tasks"]["succeeded"] == 60).await;
    cluster.runs_on(0, &format!("{id}.61")).await;
    cluster.cancel(0, &format!("{id}.65"), "not needed").await;
    let rows = async |command: &str| {
        let (result, bytes) = counted(&cluster, &format!("{command} | cut -d_ -f2- | sort")).await;
        (result.success(), bytes)
    };
    let (all, all_bytes) = rows("./sacct -nPo JobID,State -S 1999-01-01").await;
    assert_eq!(all.lines().count(), 63, "{all}");
    for command in ["./squeue -ho '%i|%T'", "./sacct -nPo JobID,State -S now+1hours"] {
        let (open, bytes) = rows(command).await;
        assert_eq!(open, "61|RUNNING\n[62-64,66-70%1]|PENDING\n", "{command}");
        assert!(bytes < all_bytes / 5, "{command}: {bytes} of {all_bytes} bytes");
    }

    // Late in an array, all tasks exist.
    let late = cluster.submit(0, json!({"command": ["sh", "-c", script], "array": {"range": "59-61"}})).await;
    cluster.cancel(0, &id, "not needed").await;
    cluster.ended(0, &id).await;
    cluster.job_where(0, &late, |array| array["tasks"]["succeeded"] == 2 && array["tasks"]["running"] == 1).await;
    assert_eq!(rows("./squeue -ho '%i|%T'").await.0, "61|RUNNING\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn name_of_many_jobs_is_found_without_reading_them_all() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let submit = async |count: u32| {
        let line = r#"{"command": ["true"], "hold": true, "name": "many"}"#;
        desk.shell(&format!("yes '{line}' | head -{count} >jobs; flockwork submit -f jobs")).await.success()
    };
    let oldest = submit(1).await;
    submit(5_000).await;
    let newest = submit(1).await;
    let (_, all_bytes) = counted(&cluster, "flockwork ps --name many --all -o jsonl >/dev/null").await;
    let (found, bytes) = counted(&cluster, "flockwork job many -o id").await;
    assert!(found.err.contains("Unfinished jobs with this name"), "{found:?}");
    assert_eq!(found.success(), newest);
    assert!(bytes < all_bytes / 2, "{bytes} of {all_bytes} bytes");
    let refused = desk.shell("flockwork cancel many").await;
    assert!(refused.err.contains("more than 100 unfinished jobs have the name"), "{refused:?}");

    // An old job that still waits leaves a doubt behind any number of ended ones.
    let others = format!("flockwork ps --name many --all -o id | grep -v {}", &oldest[..12]);
    desk.shell(&format!("flockwork cancel $({others}) >/dev/null")).await.success();
    let (found, bytes) = counted(&cluster, "flockwork job many -o id").await;
    assert!(found.err.contains(&oldest[..12]), "{found:?}");
    assert_eq!(found.success(), newest);
    assert!(bytes < all_bytes / 2, "{bytes} of {all_bytes} bytes");
}
