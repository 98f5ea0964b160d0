//! Tests which bytes of a file cross the network, and what users hear about its copies.

use futures_util::future::join_all;

use super::Desk;
use crate::cluster::Cluster;
use crate::faults::disks::TinyDisk;
use crate::harness::lab::{HOSTS, Lab, Security};

const PAYLOAD: u64 = 40_000_000;

/// The bytes that each host has sent.
async fn sent(lab: &Lab) -> Vec<u64> {
    let mut sent = Vec::new();
    for host in 0..HOSTS {
        let count = lab.hosts.run(host, "awk '/eth0:/ { print $10 }' /proc/net/dev").await.success();
        sent.push(count.trim().parse().unwrap());
    }
    sent
}

/// Uploads a file on host 0, and waits until `stored` bytes have three copies. Returns the bytes that each host has sent.
async fn upload(lab: &Lab, file: &str, stored: u64) -> Vec<u64> {
    let before = sent(lab).await;
    lab.hosts.run(0, &format!("flockwork submit --data {file} --delay 1h -- true")).await.success();
    let has_copies = |disks: &serde_json::Value| {
        let nodes = disks["nodes"].as_array().into_iter().flatten();
        nodes.filter_map(|node| node["disk"]["stored_bytes"].as_u64()).sum::<u64>() >= stored * 297 / 100
    };
    lab.hosts.reports(0, "/v1/disks", has_copies).await;
    sent(lab).await.into_iter().zip(before).map(|(after, before)| after - before).collect()
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn no_needless_byte_crosses_the_network() {
    let Some(lab) = Lab::start_all(Security::Encrypted).await else { return };
    for host in 0..HOSTS {
        lab.hosts.machines.shell(host, "tc qdisc add dev eth0 root tbf rate 400mbit burst 64k latency 20ms");
    }
    let files =
        format!("head -c {PAYLOAD} /dev/urandom >noise; seq -f '%.0f,sensor,ok' 3000000 | head -c {PAYLOAD} >text");
    lab.hosts.run(0, &files).await.success();
    // Three of four pieces have a replica on the origin. One that stalls for seconds may be sent again.
    let first = upload(&lab, "noise", PAYLOAD).await;
    assert!(first[0] < PAYLOAD * 14 / 10, "{first:?}");
    let again = upload(&lab, "noise", PAYLOAD).await;
    assert!(again.iter().sum::<u64>() < PAYLOAD / 20, "{again:?}");
    let text = upload(&lab, "text", 2 * PAYLOAD).await;
    assert!(text.iter().sum::<u64>() < PAYLOAD / 2, "{text:?}");
    let there = lab.hosts.run(0, "flockwork run --require node=host3 --data text -- cksum text").await.success();
    assert_eq!(there, lab.hosts.run(0, "cksum text").await.success());
}

/// The host behind a slow link, which needs 17 s for one piece.
const FAR: usize = HOSTS - 1;
const FAR_RATE: &str = "2mbit";

async fn run_on_near_hosts(lab: &Lab, script: &str) {
    for ran in join_all((0..FAR).map(|host| lab.hosts.run(host, script))).await {
        ran.success();
    }
}

/// Slows the link down. Then `work` must end before the bytes of two pieces have crossed it.
async fn assert_ends_without_far_host(lab: &Lab, work: impl Future<Output = ()>) {
    let crossed = async || -> u64 {
        let count = lab.hosts.run(FAR, "awk '/eth0:/ { print $2 + $10 }' /proc/net/dev").await.success();
        count.trim().parse().unwrap()
    };
    lab.hosts.machines.limit_link(FAR, FAR_RATE);
    let before = crossed().await;
    work.await;
    let bytes = crossed().await - before;
    assert!(bytes < 8 << 20, "{bytes} bytes have crossed the slow link meanwhile");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn upload_does_not_wait_for_a_replica_behind_a_slow_link() {
    let Some(lab) = Lab::start_all(Security::Encrypted).await else { return };
    // Many pieces begin at once, because later ones avoid a host whose link is full of its own copies.
    run_on_near_hosts(&lab, "for n in 1 2 3 4; do head -c 4M /dev/urandom >$n.noise; done").await;
    let uploads = "ls *.noise | xargs -P4 -I% flockwork submit --data % --delay 1h -- true";
    assert_ends_without_far_host(&lab, run_on_near_hosts(&lab, uploads)).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_does_not_wait_for_a_holder_behind_a_slow_link() {
    let Some(lab) = Lab::start_all(Security::Encrypted).await else { return };
    lab.hosts.run(0, &format!("head -c {PAYLOAD} /dev/urandom >noise; cksum noise >sum")).await.success();
    upload(&lab, "noise", PAYLOAD).await;
    let read = |host| format!("flockwork run --require node=host{host} --data noise -- cksum noise | cmp - sum");
    let script = [0, 1, 2].map(read).join(" && ");
    assert_ends_without_far_host(&lab, async { drop(lab.hosts.run(0, &script).await.success()) }).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn origin_behind_a_slow_link_sends_each_piece_once() {
    let Some(lab) = Lab::start_all(Security::Encrypted).await else { return };
    let payload = 16 << 20;
    lab.hosts.machines.limit_link(0, "8mbit");
    lab.hosts.run(0, &format!("head -c {payload} /dev/urandom >noise")).await.success();
    let before = sent(&lab).await[0];
    lab.hosts.run(0, "flockwork submit --data noise --delay 1h -- true").await.success();
    let bytes = sent(&lab).await[0] - before;
    assert!(bytes < payload * 12 / 10, "{bytes}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn upload_waits_for_replicas_with_slow_disks() {
    let Some(lab) = Lab::start_all(Security::Encrypted).await else { return };
    for host in 0..HOSTS {
        lab.delay_syncs(host, 1);
    }
    let post = "head -c 3000000 /dev/urandom | curl -sSi --retry 5 --retry-all-errors --fail --data-binary @- \
                -H 'Content-Type: application/octet-stream' 127.0.0.1:7070/v1/files";
    let response = lab.hosts.run(0, post).await.success();
    assert!(response.contains("201 Created") && !response.contains("flockwork-few-copies"), "{response}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn upload_warns_if_no_second_replica_takes_it() {
    let mut cluster = Cluster::of(2).await;
    let Some(_disk) = TinyDisk::of_node(&mut cluster, 1, "40m").await else { return };
    cluster.converge().await;
    let script =
        "head -c 48000000 /dev/urandom >data; flockwork submit --durability one --data data --delay 1h -- true 2>&1";
    let said = Desk::at(&cluster).shell(script).await.success();
    assert_eq!(said.matches("fewer copies than wanted").count(), 1, "{said}");

    let alone = Cluster::of(1).await;
    let said = Desk::at(&alone).shell(script).await.success();
    assert!(!said.contains("fewer copies"), "{said}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn status_names_the_bytes_that_wait_for_a_stopped_node() {
    let mut cluster = Cluster::of(4).await;
    let script =
        "for n in $(seq 40); do head -c 100000 /dev/urandom >$n; done; flockwork submit --in . --delay 1h -- true";
    Desk::at(&cluster).shell(script).await.success();
    cluster.converge().await;
    cluster.leave(3).await;
    let waiting = "until flockwork status | grep 'of files get another copy in'; do sleep 0.2; done";
    Desk::at(&cluster).shell(waiting).await.success();
    assert!(!cluster.node(3).log().contains("not confirmed all copies"), "the stop waited for deferred pieces");
    cluster.restart(&[3]).await;
    Desk::at(&cluster).shell("while flockwork status | grep 'of files'; do sleep 0.2; done").await.success();
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn flow_and_status_say_that_the_last_node_has_the_only_copy() {
    let mut cluster = Cluster::of(3).await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    let script = r#"until flockwork status | grep 'only 1 of 3 copies'; do sleep 0.2; done
        printf '[steps.a]\ncommand = ["sh", "-c", "seq 99999 >o"]\nfiles_out = ["o"]\n' >flow.toml
        flockwork submit -f flow.toml --wait 2>&1 | cat"#;
    let said = Desk::at(&cluster).shell(script).await.success();
    assert!(said.contains("checkpoints were stored with fewer copies"), "{said}");
    cluster.restart(&[1, 2]).await;
    Desk::at(&cluster).shell("while flockwork status | grep 'only 1 of'; do sleep 0.2; done").await.success();
}
