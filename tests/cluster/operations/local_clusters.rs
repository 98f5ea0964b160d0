//! Tests of the commands that start and stop a local cluster: `flockwork demo`, `up` and `down`.

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::Instant;

use crate::processes::{signal, wait_until_none_in};
use crate::program::{Running, program};
use crate::{eventually, seconds};

#[tokio::test]
async fn demo_succeeds_within_a_minute() {
    let home = TempDir::new().unwrap();
    let begun = Instant::now();
    let result = Running::start(program(home.path()), ["demo", "-o", "json"]).finish().await;
    let took = begun.elapsed();
    let report: Value = serde_json::from_str(&result.out).unwrap_or_else(|error| panic!("{error}: {result:?}"));
    assert_eq!(result.code, Some(0), "{result:?}");
    assert!(took < seconds(60), "it took {took:?}");
    let acknowledged = report["acknowledged"].as_u64().unwrap();
    assert!(acknowledged >= 12, "{report}");
    assert_eq!((&report["lost"], report["outputs_right"].as_u64()), (&Value::from(0), Some(acknowledged)), "{report}");
    for words in ["of 1024 partitions", "SWIM: ", "has spread the first", "vector clock", "report outranks \"lost\""] {
        assert!(result.err.contains(words), "{words}: {}", result.err);
    }
}

/// Commands without `--addr` prefer a node at the default port, which must get no jobs of a test.
fn is_default_port_free() -> bool {
    // The socket does not listen, so it disturbs no other test.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    let is_free = socket.bind(([127, 0, 0, 1], 7070).into()).is_ok();
    if !is_free {
        crate::skip::skip("a program listens at 127.0.0.1:7070");
    }
    is_free
}

#[tokio::test]
async fn up_runs_a_cluster_until_ctrl_c() {
    if !is_default_port_free() {
        return;
    }
    let home = TempDir::new().unwrap();
    let data = home.path().join("data");
    let mut up =
        Running::start(program(home.path()), ["up", "--nodes", "3", "-o", "json", "--dir", data.to_str().unwrap()]);
    let cluster: Value = serde_json::from_str(&up.line().await).unwrap();
    let nodes = cluster["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 3, "{cluster}");

    // Other commands of the same user find the cluster without an address.
    let result = Running::start(program(home.path()), ["run", "--", "echo", "found"]).finish().await;
    assert_eq!(result.success(), "found\n");
    let pods = Running::start(program(home.path()), ["submit", "--", "sleep", "1000"]).finish().await;
    pods.success();

    signal(up.pid(), Signal::INT);
    let result = up.finish().await;
    assert_eq!(result.code, Some(0), "{result:?}");
    for node in nodes {
        let pid = node["pid"].as_u64().unwrap();
        assert!(!std::path::Path::new(&format!("/proc/{pid}")).exists(), "node {node} still runs");
    }
    wait_until_none_in(home.path(), seconds(5)).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn nodes_stop_when_up_is_killed() {
    let home = TempDir::new().unwrap();
    let mut up = Running::start(program(home.path()), ["up", "--nodes", "2", "-o", "json"]);
    up.line().await;
    signal(up.pid(), Signal::KILL);
    assert_eq!(up.finish().await.code, None);
    wait_until_none_in(home.path(), seconds(20)).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn cluster_in_the_background_runs_until_down() {
    if !is_default_port_free() {
        return;
    }
    let home = TempDir::new().unwrap();
    let data = home.path().join("data");
    let run = async |arguments: &[&str]| Running::start(program(home.path()), arguments).finish().await;
    let up = ["up", "-d", "--nodes", "3", "-o", "json", "--dir", data.to_str().unwrap()];
    let cluster: Value = serde_json::from_str(&run(&up).await.success()).unwrap();
    assert_eq!(run(&["run", "--", "echo", "found"]).await.success(), "found\n");

    let second = run(&["up"]).await;
    assert_eq!(second.code, Some(1), "{second:?}");
    assert!(second.err.contains("already runs") && second.err.contains("flockwork down"), "{second:?}");

    // The other nodes must not wait for a node that is down.
    signal(u32::try_from(cluster["nodes"][2]["pid"].as_u64().unwrap()).unwrap(), Signal::KILL);
    let messages = home.path().join(".local/state/flockwork/local-cluster.log");
    eventually("the message that node-3 ended", seconds(10), async || {
        let messages = std::fs::read_to_string(&messages).unwrap();
        if messages.contains("node-3 ended") { Ok(()) } else { Err(messages) }
    })
    .await;
    run(&["down"]).await.success();
    wait_until_none_in(home.path(), seconds(5)).await;
    for node in ["node-1", "node-2"] {
        let log = std::fs::read_to_string(data.join(node).join("log")).unwrap();
        assert!(log.contains("leaving the cluster") && !log.contains("leaving although"), "{node}: {log}");
    }

    // The next cluster continues with the data.
    run(&up).await.success();
    assert_eq!(run(&["logs", "last"]).await.success(), "found\n");
    run(&["down"]).await.success();
    let none = run(&["down"]).await;
    assert_eq!(none.code, Some(1), "{none:?}");
    assert!(none.err.contains("flockwork up -d"), "{none:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn background_cluster_that_cannot_start_is_an_error() {
    let home = TempDir::new().unwrap();
    let file = home.path().join("file");
    std::fs::write(&file, "").unwrap();
    let result = Running::start(program(home.path()), ["up", "-d", "--dir", file.to_str().unwrap()]).finish().await;
    assert_eq!((result.code, result.out.as_str()), (Some(2), ""), "{result:?}");
    assert!(result.err.contains("cannot use --dir"), "{result:?}");
    wait_until_none_in(home.path(), seconds(5)).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn down_deletes_unfetched_results_only_with_consent() {
    if !is_default_port_free() {
        return;
    }
    let home = TempDir::new().unwrap();
    let work = home.path().join("work");
    std::fs::create_dir(&work).unwrap();
    let run = async |line: &str| {
        let mut command = program(home.path());
        command.current_dir(&work);
        Running::start(command, line.split(' ')).finish().await
    };
    for (before, down) in [("fetch unread", "down"), ("ps", "down --yes")] {
        run("up -d --nodes 1").await.success();
        run("submit --sync --name unread -- touch a").await.success();
        run("wait unread").await.success();
        let refused = run("down").await;
        for line in [before, "run --sync -- touch b", "parallel --sync touch ::: c d", "run --sync -- true"] {
            run(line).await.success();
        }
        let stopped = run(down).await;
        run("down --yes").await;
        assert!(refused.code == Some(2) && refused.err.contains("(unread)"), "{refused:?}");
        stopped.success();
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn ctrl_c_keeps_a_temporary_cluster_with_unfetched_results() {
    if !is_default_port_free() {
        return;
    }
    let home = TempDir::new().unwrap();
    let start = |line: &str| {
        let mut command = program(home.path());
        command.current_dir(home.path()).env("TMPDIR", home.path());
        Running::start(command, line.split(' '))
    };
    let mut up = start("up --nodes 1 -o json");
    let cluster: Value = serde_json::from_str(&up.line().await).unwrap();
    start("submit --own-dir --out a --name unread -- touch a").finish().await.success();
    start("wait unread").finish().await.success();
    signal(up.pid(), Signal::INT);
    let again = format!("up --dir {}", cluster["dir"].as_str().unwrap());
    let stopped = up.finish().await;
    assert!(stopped.err.contains(&again), "{stopped:?}");

    let mut up = start(&format!("{again} --nodes 1 -o json"));
    up.line().await;
    let fetched = start("fetch unread").finish().await;
    signal(up.pid(), Signal::INT);
    up.finish().await.success();
    assert_eq!(fetched.success(), "a\n");
}
