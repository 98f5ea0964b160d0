//! Tests the main use on five hosts: identical nodes with a seed address, jobs through every peer, and the verdict.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::harness::hosts::{Hosts, SEED};

const HOSTS: usize = 5;
const FILES_PER_HOST: usize = 200;

#[tokio::test]
#[ignore = ".ci/run"]
async fn identical_encrypted_nodes_checksum_files_and_converge_after_a_cut() {
    let Some(hosts) = Hosts::connect(HOSTS) else { return };
    let invite = hosts.run(0, "flockwork invite --new-cluster host0:7071").await.success();
    work_and_cut(hosts, &format!("FLOCKWORK_JOIN={} flockwork node --seed host0:7071", invite.trim())).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn identical_insecure_nodes_checksum_files_and_converge_after_a_cut() {
    let Some(hosts) = Hosts::connect(HOSTS) else { return };
    work_and_cut(hosts, &format!("flockwork node --seed {SEED} --insecure")).await;
}

async fn work_and_cut(mut hosts: Hosts, node_command: &str) {
    // One node serves before the seed exists, and the others start together with the seed.
    hosts.start(3, node_command).await;
    for host in [1, 0, 4, 2] {
        hosts.spawn(host, node_command);
    }
    hosts.all_serve().await;
    let mut executors = BTreeSet::new();
    for host in 0..HOSTS {
        executors.extend(checksum_files(&hosts, host).await);
    }
    assert_eq!(executors.len(), HOSTS, "{executors:?}");
    all_converge(&hosts).await;

    hosts.machines.disconnect(0);
    verdict(&hosts, 0, "split", json!(["host1", "host2", "host3", "host4"])).await;
    for host in 1..HOSTS {
        verdict(&hosts, host, "split", json!(["host0"])).await;
    }
    for side in [0, 1] {
        // An isolated node says `split` long before it declares the others down, and takes over their partitions.
        hosts.reports(side, "/debug/convergence", |report| report["converged"] == true).await;
        hosts.run(side, &format!("flockwork run --name side{side} -- echo {side}")).await.success();
    }

    hosts.machines.reconnect(0);
    all_converge(&hosts).await;
    for side in [0, 1] {
        assert_eq!(hosts.run(1 - side, &format!("flockwork logs side{side}")).await.success(), format!("{side}\n"));
    }
}

/// Submits one task for each of the host's files, and compares the checksums with local ones. Returns the hosts that ran tasks.
async fn checksum_files(hosts: &Hosts, host: usize) -> Vec<String> {
    let (project, first, last) = (env!("CARGO_MANIFEST_DIR"), host * FILES_PER_HOST + 1, (host + 1) * FILES_PER_HOST);
    let copy = format!(
        "cd '{project}' && find src tests docs python -type f -not -path '*/[._]*' | sort | sed -n {first},{last}p | \
         tee ~/list | xargs cp --parents -t ~"
    );
    hosts.run(host, &copy).await.success();
    let expected = hosts.run(host, "xargs sha256sum <list").await.success();
    assert_eq!(expected.lines().count(), FILES_PER_HOST);

    hosts
        .run(host, r#"flockwork submit -a list --in {} --wait -- sh -c 'hostname; sha256sum "$0"' {}"#)
        .await
        .success();
    let output = hosts.run(host, "flockwork logs last").await.success();
    let (executors, sums): (Vec<&str>, Vec<&str>) = output.lines().partition(|line| line.starts_with("host"));
    assert_eq!(sums, expected.lines().collect::<Vec<_>>());
    executors.into_iter().map(str::to_owned).collect()
}

async fn all_converge(hosts: &Hosts) {
    for host in 0..HOSTS {
        assert_eq!(verdict(hosts, host, "converged", json!([])).await["reason"], "all 5 nodes agree");
    }
}

/// Waits until the verdict of a host has this state and names these nodes.
async fn verdict(hosts: &Hosts, host: usize, state: &str, nodes: Value) -> Value {
    let holds = |report: &Value| {
        let mut named = report["verdict"]["nodes"].as_array().cloned().unwrap_or_default();
        named.sort_by_key(Value::to_string);
        report["verdict"]["state"] == state && json!(named) == nodes
    };
    hosts.reports(host, "/debug/convergence", holds).await["verdict"].take()
}
