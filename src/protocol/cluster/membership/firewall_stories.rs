//! Tests the warnings about a firewall that blocks one protocol, each with many random seeds.

use super::simulation::{HostId, World, ms, secs};
use super::soak::check_no_false_downs;
use super::stories::{ensure, for_each_seed};
use super::*;

/// The warnings about blocked protocols on all running hosts.
fn warnings(world: &mut World) -> Vec<(HostId, String)> {
    let running: Vec<HostId> = (0..world.hosts.len()).filter(|host| world.is_running(*host)).collect();
    let of = |host: HostId| world.member(host).complaints().into_iter().map(move |warning| (host, warning));
    running.into_iter().flat_map(of).filter(|(_, warning)| warning.contains("a firewall may block")).collect()
}

fn check_both_warn(protocol: Protocol, seed: u64) -> Result<(), String> {
    let mut world = World::running(seed, 6);
    world.network.firewalls.insert((2, 4), protocol);
    // Real nodes send messages all the time. With TCP blocked, the attempt to connect fails first.
    if protocol == Protocol::Tcp {
        let (now, other) = (world.moment(), world.hosts[4].id);
        world.member(2).handle_no_connection(now, other);
        let other = world.hosts[2].id;
        world.member(4).handle_no_connection(now, other);
    }
    world.run(secs(4));
    ensure(warnings(&mut world).is_empty(), "a lost packet causes no firewall warning")?;
    world.run(secs(40));
    let found = warnings(&mut world);
    let warns_about = |host: HostId, of: &str| {
        found.iter().any(|(by, warning)| {
            *by == host
                && warning.contains(&format!("node {of} at"))
                && warning.contains(&format!("not over {protocol}"))
        })
    };
    ensure(found.len() == 2 && warns_about(2, "n4") && warns_about(4, "n2"), &format!("the warnings are {found:?}"))?;
    check_no_false_downs(&world)?;
    world.network.firewalls.clear();
    world.run(secs(10));
    ensure(warnings(&mut world).is_empty(), "the warning ends when the firewall is removed")
}

#[test]
#[ignore = ".ci/run"]
fn both_nodes_name_the_blocked_protocol() {
    for_each_seed("both_nodes_name_the_blocked_protocol", 10, |seed| {
        check_both_warn(Protocol::Udp, seed)?;
        check_both_warn(Protocol::Tcp, seed)
    });
}

#[test]
#[ignore = ".ci/run"]
fn no_firewall_warning_for_down_frozen_or_slow_nodes() {
    for_each_seed("no_firewall_warning_for_down_frozen_or_slow_nodes", 10, |seed| {
        let mut world = World::running(seed, 6);
        (world.network.loss_percent, world.network.slowness) = (25, ms(50));
        world.crash(1);
        world.freeze(2);
        for _ in 0..30 {
            world.run(secs(2));
            let found = warnings(&mut world);
            ensure(found.is_empty(), &format!("the warnings are {found:?}"))?;
        }
        world.thaw(2);
        world.start(1);
        world.cut(&[3], &[4], true);
        world.run(secs(60));
        let found = warnings(&mut world);
        ensure(found.is_empty(), &format!("the warnings are {found:?}"))
    });
}
