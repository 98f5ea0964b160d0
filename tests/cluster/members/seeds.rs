//! Tests nodes that get only a seed address: which ports they open, and that the commands in their hints work.

use crate::harness::hosts::{Hosts, SEED};

const SECURE: &str = "flockwork node --seed 10.77.0.1:7071";
const INSECURE: &str = "flockwork node --seed 10.77.0.1:7071 --insecure";

/// Runs a job on each of the first `count` hosts, from each of them.
async fn jobs_run_everywhere(hosts: &Hosts, count: usize) {
    hosts.all_serve().await;
    for from in 0..count {
        for on in 0..count {
            let line = format!("timeout 90 flockwork run --require node=host{on} -- hostname");
            assert_eq!(hosts.run(from, &line).await.success(), format!("host{on}\n"));
        }
    }
}

#[tokio::test]
async fn insecure_nodes_open_only_their_cluster_port_also_after_a_restart() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    for line in ["flockwork node --seed host0:7071 --insecure", "flockwork node --insecure"] {
        hosts.spawn(1, line);
        hosts.spawn(0, line);
        jobs_run_everywhere(&hosts, 2).await;
        for (host, address) in [(0, SEED), (1, "10.77.0.2:7071")] {
            hosts.logged(host, &format!("open the cluster port {address}")).await;
            assert_eq!(hosts.open_ports(host).await, [address]);
            hosts.stop(host).await;
        }
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn data_directories_from_loopback_open_no_port_and_run_jobs_through_the_seed() {
    let Some(mut hosts) = Hosts::connect(3) else { return };
    hosts.spawn(0, INSECURE);
    for host in [1, 2] {
        hosts.start(host, "flockwork node --insecure").await;
        hosts.stop(host).await;
        hosts.start(host, INSECURE).await;
        hosts.logged(host, &format!("--listen 10.77.0.{}:7071", host + 1)).await;
    }
    jobs_run_everywhere(&hosts, 3).await;
    hosts.run(1, "flockwork restart host1").await.success();
    hosts.stop(1).await;
    hosts.start(1, INSECURE).await;
    for host in [1, 2] {
        assert_eq!(hosts.open_ports(host).await, [""; 0]);
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn node_without_an_invite_waits_for_its_seed_and_prints_the_command_that_joins() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    hosts.spawn(1, SECURE);
    hosts.logged(1, "flockwork invite --new-cluster 10.77.0.1:7071").await;
    hosts.stop(1).await;
    hosts.spawn(1, SECURE);
    hosts.logged(1, "waiting for a seed").await;
    hosts.start(0, SECURE).await;
    let advised = hosts.logged(1, "`flockwork invite -o id` on the seed, and run: ").await;
    hosts.stop(1).await;
    let invite = hosts.run(0, "flockwork invite -o id").await.success();
    hosts.spawn(1, &advised.replace("INVITE", invite.trim()));
    jobs_run_everywhere(&hosts, 2).await;
    assert_eq!(hosts.open_ports(0).await, [SEED]);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn node_with_other_security_than_its_seed_says_what_to_do() {
    let Some(mut hosts) = Hosts::connect(3) else { return };
    hosts.start(0, SECURE).await;
    hosts.spawn(1, INSECURE);
    hosts.spawn(2, "flockwork node --seed host1:7071");
    hosts.logged(1, "run `flockwork invite` there").await;
    hosts.logged(2, "start this one with --insecure too").await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn new_node_waits_for_its_network() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    hosts.machines.shell(1, "ip -4 address flush dev eth0");
    hosts.spawn(0, INSECURE);
    hosts.spawn(1, INSECURE);
    hosts.logged(1, "this machine has no route to 10.77.0.1:7071").await;
    hosts.machines.renumber(1, "10.77.0.2");
    jobs_run_everywhere(&hosts, 2).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn nodes_on_all_addresses_find_their_own_and_answer_to_their_host_name() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    hosts.spawn(0, "flockwork node --insecure --listen 0.0.0.0:7071 --http 0.0.0.0:7070");
    hosts.spawn(1, &format!("{INSECURE} --listen 0.0.0.0:7071"));
    jobs_run_everywhere(&hosts, 2).await;
    let nodes = hosts.run(1, "curl -fsS --noproxy host0 host0:7070/v1/nodes").await.success();
    assert!(nodes.contains(SEED) && nodes.contains("10.77.0.2:7071") && !nodes.contains("10.77.0.2:7070"), "{nodes}");
    let other = hosts.run(0, "curl -sS -H 'Host: host0.example' 127.0.0.1:7070/v1/nodes").await.success();
    assert!(other.contains("--allow-host"), "{other}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn further_node_with_a_seed_on_loopback_runs_jobs_of_other_hosts() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    hosts.start(0, &format!("{INSECURE} --listen 0.0.0.0:7071")).await;
    hosts.spawn(1, INSECURE);
    hosts.spawn(
        0,
        "flockwork node --insecure --seed 127.0.0.1:7071 --listen :0 --http :0 --name second --data-dir second",
    );
    hosts.all_serve().await;
    hosts.reports(1, "/debug/convergence", |seen| seen["verdict"]["reason"] == "all 3 nodes agree").await;
    assert_eq!(hosts.run(1, "timeout 90 flockwork run --require node=second -- hostname").await.success(), "host0\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn port_in_use_gives_the_command_for_a_second_node() {
    for line in ["flockwork node --replicas 2", INSECURE] {
        let Some(mut hosts) = Hosts::connect(1) else { return };
        hosts.start(0, line).await;
        let refused = hosts.run(0, line).await;
        let (_, advised) = refused.err.split_once("starts a second one: ").expect(&refused.err);
        hosts.spawn(0, advised);
        hosts.all_serve().await;
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn first_node_with_an_empty_disk_is_told_to_join_its_old_cluster() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    let first = format!("flockwork node --listen {SEED}");
    hosts.start(0, &first).await;
    let join = hosts.run(0, "flockwork invite").await.success();
    hosts.spawn(1, &join);
    hosts.all_serve().await;
    hosts.kill(0).await;
    hosts.run(0, "mv .local lost").await.success();
    hosts.start(0, &first).await;

    let advice = "If 10.77.0.1:7071 has lost its data: stop it, delete the file `roster` in its data directory, and start \
                  it with the command that `flockwork invite` prints on 10.77.0.2:7071";
    hosts.logged(0, advice).await;
    hosts.reports(1, "/v1/nodes", |nodes| nodes.to_string().contains(advice)).await;
    hosts.stop(0).await;
    hosts.run(0, "rm .local/share/flockwork/node/roster").await.success();
    let join = hosts.run(1, "flockwork invite").await.success();
    hosts.spawn(0, &join);
    hosts.all_serve().await;
}
