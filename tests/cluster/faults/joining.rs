//! Tests that nodes find their cluster despite awkward addresses, slow names, a late network or a false start.

use crate::harness::hosts::{Hosts, SEED};

/// Lets each lookup of the following command take 5 s. It first asks a silent name server, and then reads `/etc/hosts`.
const SLOW_LOOKUPS: &str = r"
    nft 'add table ip dns; add chain ip dns in { type filter hook input priority 0; }; add rule ip dns in udp dport 53 drop' &&
    printf 'nameserver 127.0.0.1\noptions timeout:5 attempts:1\n' >.resolv && mount --bind .resolv /etc/resolv.conf &&
    echo 'hosts: dns files' >.nsswitch && mount --bind .nsswitch /etc/nsswitch.conf &&";

/// Returns the command of the manual, which is the same on every host.
async fn founding_command(hosts: &Hosts, seed: &str) -> String {
    let invite = hosts.run(0, &format!("flockwork invite --new-cluster '{seed}' -o id")).await.success();
    format!("FLOCKWORK_JOIN='{}' flockwork node --seed '{seed}'", invite.trim())
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_takes_its_lasting_ipv6_address() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    let line = founding_command(&hosts, "[fd77::1]:7071").await;
    for (host, ip) in [(0, "fd77::1"), (1, "fd77::2")] {
        hosts.machines.shell(host, "cd /proc/sys/net/ipv6/conf/eth0; echo 0 >accept_dad; echo 2 >use_tempaddr");
        hosts.machines.shell(host, &format!("ip address add {ip}/64 dev eth0 nodad mngtmpaddr"));
        hosts.machines.shell(
            host,
            "timeout 30 sh -c 'until ip -6 address show temporary -tentative | grep inet6; do sleep 0.1; done'",
        );
        hosts.start(host, &line).await;
    }
    assert_eq!(hosts.open_ports(1).await, ["[fd77::2]:7070", "[fd77::2]:7071"]);
    hosts.all_serve().await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn seed_with_two_cards_says_that_it_guesses_and_prints_the_option_that_works() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    hosts.machines.shell(0, "ip link add eth1 up type veth peer name stub; ip link set stub up");
    hosts.machines.shell(0, "ip address add 10.99.0.2/24 dev eth1; ip route replace default dev eth1");
    let line = founding_command(&hosts, "host0:7071").await;
    hosts.start(1, &line).await;
    hosts.start(0, &line).await;
    hosts.logged(0, "guessed its address 10.99.0.2:7071").await;
    assert_eq!(hosts.logged(0, "eth1: ").await, "--listen 10.99.0.2:7071");
    let option = hosts.logged(0, "eth0: ").await;
    hosts.stop(0).await;
    hosts.spawn(0, &format!("{line} {option}"));
    hosts.all_serve().await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn members_wait_for_their_network() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    let line = founding_command(&hosts, "host0:7071").await;
    hosts.spawn(0, &line);
    hosts.spawn(1, &line);
    hosts.all_serve().await;
    for (host, ip) in [(0, "10.77.0.1"), (1, "10.77.0.2")] {
        hosts.stop(host).await;
        hosts.machines.shell(host, "ip -4 address flush dev eth0");
        hosts.spawn(host, &line);
        hosts.logged(host, "waiting for a route to the other nodes").await;
        hosts.machines.renumber(host, ip);
        hosts.all_serve().await;
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_with_slow_lookups_joins() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    hosts.start(0, &format!("flockwork node --insecure --seed {SEED}")).await;
    hosts.spawn(1, &format!("{SLOW_LOOKUPS} flockwork node --insecure --seed host0:7071"));
    hosts.all_serve().await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn invite_tries_all_addresses_of_a_name() {
    let Some(mut hosts) = Hosts::connect(3) else { return };
    hosts.start(0, &format!("flockwork node --listen {SEED}")).await;
    let invite = hosts.run(0, "flockwork invite -o id").await.success().replace(SEED, "head:7071");
    assert!(invite.contains("head:7071"));
    // No node listens at the first address. For host 2, that is its own.
    for host in [1, 2] {
        hosts.run(host, r"printf '10.77.0.3 head\n10.77.0.1 head\n' >>.hosts").await.success();
        hosts.start(host, &format!("RESOLV_MULTI=on flockwork node --join {invite}")).await;
    }
    hosts.all_serve().await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn lone_node_takes_an_invite_and_a_member_does_not() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    hosts.start(0, "flockwork node --seed host0:7071").await;
    hosts.stop(0).await;
    let line = founding_command(&hosts, "host0:7071").await;
    hosts.spawn(0, &line);
    hosts.spawn(1, &line);
    hosts.all_serve().await;
    hosts.stop(0).await;
    let other = founding_command(&hosts, SEED).await;
    hosts.spawn(0, &other);
    hosts.logged(0, "this node belongs to cluster").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn lone_node_with_a_job_a_token_or_a_secret_refuses_an_invite() {
    let Some(mut hosts) = Hosts::connect(3) else { return };
    let line = founding_command(&hosts, SEED).await;
    let uses =
        ["flockwork run -- true", "flockwork token create ada --role submit", "echo x | flockwork secret set KEY"];
    for (host, command) in uses.into_iter().enumerate() {
        hosts.start(host, "flockwork node").await;
        hosts.run(host, command).await.success();
        hosts.stop(host).await;
        hosts.spawn(host, &line);
        hosts.logged(host, "this node belongs to cluster").await;
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_that_waits_for_its_seed_tells_clients_why() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    hosts.spawn(1, &format!("flockwork node --seed {SEED}"));
    hosts.logged(1, "waiting for a seed").await;
    let cause = "no invite: 10.77.0.1:7071 (connection refused)";
    let ready = hosts.run(1, "curl -sS -m 30 -w '%{http_code}' 127.0.0.1:7070/readyz").await.success();
    assert!(ready.contains(cause) && ready.trim_end().ends_with("503"), "{ready}");
    hosts.run(1, "curl -fsS -m 30 127.0.0.1:7070/livez").await.success();
    let refused = hosts.run(1, "! flockwork run -- true 2>&1").await.success();
    assert!(refused.contains(cause), "{refused}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn token_of_a_node_without_root_needs_a_role_and_says_why_in_each_output_form() {
    let Some(mut hosts) = Hosts::connect(1) else { return };
    let as_user = "unshare --map-user=1000 --map-group=1000 flockwork";
    hosts.start(0, &format!("{as_user} node")).await;
    let refused = hosts.run(0, &format!("{as_user} token create bob")).await;
    assert!(refused.code != Some(0) && refused.err.contains("--role submit"), "{refused:?}");
    assert_eq!(hosts.run(0, &format!("{as_user} token ls -o id")).await.success(), "");
    for form in ["id", "json", "table"] {
        let created = hosts.run(0, &format!("{as_user} token create ana-{form} --role submit -o {form}")).await;
        assert!(created.err.contains("does not run as root"), "{form}: {}", created.err);
        assert!(created.out.contains("fwt_") && !created.out.contains("warning"), "{}", created.out);
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn answers_are_incomplete_until_a_seed_answers() {
    let Some(mut hosts) = Hosts::connect(2) else { return };
    let line = format!("flockwork node --insecure --seed {SEED}");
    hosts.start(1, &line).await;
    hosts.reports(1, "/v1/jobs", |list| list["partial"] == true).await;
    for (command, code) in [("flockwork ps -a", 0), ("flockwork job 0123456789ab", 3)] {
        let answer = hosts.run(1, command).await;
        assert!(answer.code == Some(code) && answer.err.contains("incomplete: the node has not reached"), "{answer:?}");
    }
    hosts.start(0, &line).await;
    hosts.reports(1, "/v1/jobs", |list| list["partial"] == false).await;
}
