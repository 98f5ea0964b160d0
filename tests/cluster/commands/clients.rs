//! Tests of clients: failover to another node, idempotency keys, exit codes and Ctrl-C.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;

use crate::cluster::{Cluster, text};
use crate::processes::{long_sleep, signal, wait_for_one, wait_until_gone};
use crate::program::{Running, program};
use crate::seconds;

#[tokio::test]
#[ignore = ".ci/run"]
async fn client_with_two_addresses_survives_the_death_of_one_node() {
    let mut cluster = Cluster::of(4).await;
    let gate = tempfile::TempDir::new().unwrap();
    let opened = gate.path().join("open");
    let wait_for_gate = format!("echo before; until [ -e {} ]; do sleep 0.05; done; echo after", opened.display());

    let mut running = cluster.begin(&[0, 1], &["run", "--", "sh", "-c", &wait_for_gate]);
    assert_eq!(running.line().await, "before");
    let id = cluster.shell(1, &wait_for_gate).await;
    let waiting = cluster.begin(&[0, 1], &["wait", &id]);
    let mut following = cluster.begin(&[0, 1], &["logs", "-f", &id]);
    assert_eq!(following.line().await, "before");

    cluster.kill(0).await;
    let result = cluster.flockwork(&[0, 1], &["run", "--", "echo", "the next call works"]).await;
    assert_eq!(result.success(), "the next call works\n");
    std::fs::write(opened, "").unwrap();
    // If the dead node ran the job itself, the next attempt prints "before" again, which is skipped.
    let (run, wait, logs) = tokio::join!(running.finish(), waiting.finish(), following.finish());
    wait.success();
    for out in [run.success(), logs.success()] {
        assert_eq!(out, "before\nafter\n");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn submits_during_node_deaths_create_each_job_exactly_once() {
    const NODES: usize = 4;
    const CLIENTS: usize = 3;
    const JOBS: usize = 25;
    let mut cluster = Cluster::of(NODES).await;
    let dir = tempfile::TempDir::new().unwrap();
    let ledger = dir.path().join("ledger");

    for victim in 0..NODES {
        let begin = |client: usize| {
            let script = format!("sleep 0.1; echo {victim} {client} $1 >> {}", ledger.display());
            let spec = |number: usize| json!({"command": ["sh", "-c", script, "sh", number.to_string()]}).to_string();
            let specs = dir.path().join(format!("{victim}-{client}"));
            std::fs::write(&specs, (0..JOBS).map(spec).collect::<Vec<_>>().join("\n")).unwrap();
            cluster.begin(&[victim, (victim + 1) % NODES], &["submit", "--wait", "-f", specs.to_str().unwrap()])
        };
        let mut clients: Vec<_> = (0..CLIENTS).map(begin).collect();
        // The first client has received its job IDs. The submits of the others are still in progress.
        clients[0].line().await;
        cluster.kill(victim).await;
        for result in join_all(clients.into_iter().map(Running::finish)).await {
            // Exit code 6: the jobs have fewer copies than requested, because of the node's death.
            assert!(matches!(result.code, Some(0 | 6)), "{result:?}");
            assert!(result.err.contains("25 of 25 succeeded"), "{result:?}");
        }
        cluster.restart(&[victim]).await;
        cluster.agree().await;
    }
    // A list is partial until the owners have compared their records with the node that has returned.
    cluster.converge().await;
    let jobs = cluster.list(0, 100, "&state=succeeded").await.len();
    assert_eq!(jobs, NODES * CLIENTS * JOBS, "a repeated submit created a second job");
    let ledger = std::fs::read_to_string(ledger).unwrap();
    let runs: BTreeSet<&str> = ledger.lines().collect();
    assert_eq!(runs.len(), jobs, "not every job ran to its end");
}

#[tokio::test]
async fn run_exits_with_the_exit_code_of_its_job() {
    let cluster = Cluster::of(3).await;
    let run = |arguments: &[&str]| {
        let arguments: Vec<String> = ["run"].iter().chain(arguments).map(|word| (*word).to_owned()).collect();
        let running = cluster.begin(&[0], &arguments.iter().map(String::as_str).collect::<Vec<_>>());
        running.finish()
    };
    let result = run(&["--", "sh", "-c", "echo hi; exit 3"]).await;
    assert_eq!((result.code, result.out.as_str()), (Some(3), "hi\n"), "{result:?}");

    let result = run(&["--", "no-such-program-anywhere"]).await;
    assert_eq!((result.code, result.out.as_str()), (Some(127), ""), "{result:?}");
    assert!(result.err.contains("no-such-program-anywhere"), "{result:?}");
    let result = run(&["--", "/"]).await;
    assert_eq!(result.code, Some(126), "{result:?}");

    let result = run(&["--", "sh", "-c", "kill -15 $$"]).await;
    assert_eq!(result.code, Some(128 + 15), "{result:?}");
    let result = run(&["--timeout", "300ms", "--", "sleep", &long_sleep()]).await;
    assert_eq!(result.code, Some(124), "{result:?}");

    let sleep = long_sleep();
    let running = cluster.begin(&[1], &["run", "--", "sleep", &sleep]);
    wait_for_one(&sleep, seconds(20)).await;
    let [id] = cluster.list(0, 10, "&state=running").await.into_keys().collect::<Vec<_>>().try_into().unwrap();
    cluster.flockwork(&[2], &["cancel", &id, "--reason", "seen enough"]).await.success();
    let result = running.finish().await;
    assert_eq!(result.code, Some(130), "{result:?}");
    assert!(result.err.contains("seen enough"), "{result:?}");
    wait_until_gone(&sleep, seconds(10)).await;

    let result = cluster.flockwork(&[0], &["wait", &id]).await;
    assert_eq!(result.code, Some(130), "{result:?}");
    let result = cluster.flockwork(&[0], &["job", "ffffffffffffffffffffffffffffffff"]).await;
    assert_eq!(result.code, Some(3), "{result:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn ctrl_c_in_run_cancels_the_job_and_waits_for_its_end() {
    let cluster = Cluster::of(3).await;
    let sleep = long_sleep();
    let running =
        cluster.begin(&[0], &["run", "--", "sh", "-c", &format!("trap 'echo bye; exit' TERM; sleep {sleep} & wait")]);
    wait_for_one(&sleep, seconds(20)).await;
    signal(running.pid(), Signal::INT);
    let result = running.finish().await;
    assert_eq!((result.code, result.out.as_str()), (Some(130), "bye\n"), "{result:?}");
    wait_until_gone(&sleep, seconds(10)).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn ctrl_c_in_run_works_before_the_submit_is_answered() {
    let home = tempfile::TempDir::new().unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = silent.local_addr().unwrap().to_string();
    let mut running = program(home.path()).args(["run", "--addr", &addr, "--", "true"]).spawn().unwrap();
    let (_connection, _) = silent.accept().await.unwrap();
    let mut remarks = BufReader::new(running.stderr.take().unwrap()).lines();
    for remark in ["waiting for the job's id", "may have been accepted"] {
        signal(running.id().unwrap(), Signal::INT);
        let said = remarks.next_line().await.unwrap();
        assert!(said.as_ref().is_some_and(|said| said.contains(remark)), "{said:?}");
    }
    assert_eq!(running.wait().await.unwrap().code(), Some(130));
}

#[tokio::test]
async fn repeated_submits_with_one_key_create_one_job() {
    let cluster = Cluster::of(3).await;
    for round in 0..5 {
        let spec = json!({"command": ["echo", "once"], "key": format!("round {round}")});
        let answers = join_all((0..9).map(|turn| cluster.post(turn % 3, &spec))).await;
        let ids: BTreeSet<String> = answers.iter().map(|(_, body)| text(&body["id"])).collect();
        assert_eq!(ids.len(), 1, "{answers:?}");
        let new = answers.iter().filter(|(_, body)| body["existed"] == false);
        assert_eq!(new.count(), 1, "exactly one submit must create the job: {answers:?}");

        let other = json!({"command": ["echo", "something else"], "key": format!("round {round}")});
        for (status, body) in join_all((0..3).map(|via| cluster.post(via, &other))).await {
            assert_eq!((status, &body["error"]["code"]), (409, &json!("conflict")), "{body}");
        }
    }
    assert_eq!(cluster.list(0, 100, "").await.len(), 5);
    let spec = json!({"command": ["echo", "once"], "key": "round 0"});
    assert_eq!(cluster.post(1, &spec).await.0, 200, "a later submit must find the job, too");

    // Two different specs with one key at the same time: exactly one of them is accepted.
    let spec = |word: usize| json!({"command": ["echo", word.to_string()], "key": "a race"});
    let rivals: Vec<Value> = (0..6).map(|turn| spec(turn % 2)).collect();
    let answers = join_all(rivals.iter().enumerate().map(|(turn, spec)| cluster.post(turn % 3, spec))).await;
    let accepted: BTreeSet<String> =
        answers.iter().filter(|(status, _)| *status < 300).map(|(_, body)| text(&body["id"])).collect();
    assert_eq!(accepted.len(), 1, "{answers:?}");
    assert_eq!(answers.iter().filter(|(status, _)| *status == 409).count(), 3, "{answers:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn repeated_retry_by_name_creates_one_new_job_for_each_old_one() {
    let cluster = Cluster::of(1).await;
    let mut newest = cluster.submit(0, json!({"command": ["false"], "name": "broken"})).await;
    for jobs in 2..5 {
        cluster.ended(0, &newest).await;
        newest = cluster.flockwork(&[0], &["retry", "--name", "broken"]).await.success().trim().to_owned();
        let ids = cluster.flockwork(&[0], &["ps", "--name", "broken", "-o", "id"]).await.success();
        assert_eq!(ids.lines().count(), jobs, "{ids}");
    }
}
