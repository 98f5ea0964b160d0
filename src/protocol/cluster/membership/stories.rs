//! Tests the membership in a simulated cluster with faults, each test with many random seeds.
//!
//! A failed test prints the command that replays it.

use super::simulation::{HostId, World, ms, secs};
use super::soak::{check_no_false_downs, soak};
use super::*;
use rand::{RngExt, SeedableRng, rngs::StdRng};

/// Environment variable: the only random seed to run.
const SEED_VARIABLE: &str = "MEMBERSHIP_SEED";

/// Environment variable: how many random seeds each test runs.
const SEEDS_VARIABLE: &str = "MEMBERSHIP_SEEDS";

/// Runs `test` once for each random seed.
pub(super) fn for_each_seed(name: &str, seeds: u64, test: impl Fn(u64) -> Result<(), String>) {
    let number = |variable| std::env::var(variable).ok().and_then(|text| text.parse::<u64>().ok());
    let seeds = number(SEEDS_VARIABLE).unwrap_or(seeds);
    for seed in number(SEED_VARIABLE).map_or(0..seeds, |seed| seed..seed + 1) {
        if let Err(wrong) = test(seed) {
            panic!("{wrong}\nreplay: {SEED_VARIABLE}={seed} cargo test --lib {name} -- --ignored");
        }
    }
}

/// Fails with `check`, a text that says what must hold or what was found, unless `holds`.
pub(super) fn ensure(holds: bool, check: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(format!("check failed: {check}")) }
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

/// How long it takes after `fault` until all of `count` nodes have a correct view, for many random seeds.
fn detection_times(count: usize, seeds: u64, fault: impl Fn(&mut World, HostId)) -> Vec<Duration> {
    let detection_time = |seed| {
        let mut world = World::running(seed, count);
        let wait = ms(world.rng.random_range(0..400));
        world.run(wait);
        fault(&mut world, 5);
        world.run_until_agreed(secs(30)).expect("all nodes notice the fault")
    };
    (0..seeds).map(detection_time).collect()
}

#[test]
#[ignore = ".ci/run"]
fn killed_node_is_down_until_it_restarts() {
    for_each_seed("killed_node_is_down_until_it_restarts", 20, |seed| {
        let mut world = World::running(seed, 10);
        world.crash(3);
        // In SWIM, up to 2n - 1 probe intervals may pass until a member is probed.
        world.run_until_agreed(secs(9))?;
        world.start(3);
        world.run_until_agreed(secs(10))?;
        check_no_false_downs(&world)
    });
}

#[test]
#[ignore = ".ci/run"]
fn all_nodes_detect_a_failure_within_seconds() {
    let frozen = median(detection_times(24, 15, World::freeze));
    let killed = |connected| {
        let crash = |world: &mut World, host| {
            world.set_links(connected);
            world.crash(host);
        };
        median(detection_times(24, 15, crash))
    };
    let (connected, unconnected) = (killed(true), killed(false));
    println!(
        "median time until all 24 nodes detect a frozen node: {frozen:?}, a killed node: {connected:?}, \
         a killed node without connections: {unconnected:?}"
    );
    assert!(frozen < ms(2_000), "a frozen node: {frozen:?}");
    assert!(connected < ms(800), "a killed node with connections: {connected:?}");
    assert!(unconnected < ms(1_300), "a killed node without connections: {unconnected:?}");
}

#[test]
#[ignore = ".ci/run"]
fn frozen_node_is_down_until_it_resumes_and_refutes() {
    for_each_seed("frozen_node_is_down_until_it_resumes_and_refutes", 20, |seed| {
        let mut world = World::running(seed, 10);
        let (generation, incarnation) = (world.member(4).me().generation, world.member(4).me().incarnation);
        world.freeze(4);
        world.run_until_agreed(secs(6))?;
        world.run(secs(20));
        world.thaw(4);
        world.run_until_agreed(secs(5))?;
        ensure(world.member(4).me().generation == generation, "the node has not restarted")?;
        ensure(world.member(4).me().incarnation > incarnation, "the node has refuted the suspicion")?;
        ensure(world.late_ticks == 1, "the node has noticed its pause once")?;
        // The frozen node received nothing, but it has declared no member down for that reason.
        check_no_false_downs(&world)
    });
}

#[test]
#[ignore = ".ci/run"]
fn node_refutes_after_a_short_pause_and_is_never_down() {
    for_each_seed("node_refutes_after_a_short_pause_and_is_never_down", 20, |seed| {
        let mut world = World::running(seed, 10);
        world.freeze(4);
        world.run(ms(1_100));
        world.thaw(4);
        world.run_until_agreed(secs(3))?;
        ensure(world.downs.is_empty(), "no member was declared down")
    });
}

#[test]
#[ignore = ".ci/run"]
fn node_that_stalls_just_after_its_return_is_not_down_again() {
    for_each_seed("node_that_stalls_just_after_its_return_is_not_down_again", 3, |seed| {
        let mut world = World::running(seed, 10);
        world.freeze(4);
        world.run_until_agreed(secs(6))?;
        world.thaw(4);
        world.run_until_agreed(secs(5))?;
        world.downs.clear();
        world.freeze(4);
        world.run(secs(4));
        ensure(world.downs.is_empty(), "the node has the longest grace period")?;
        world.run_until_agreed(secs(10)).map(drop)
    });
}

#[test]
#[ignore = ".ci/run"]
fn lag_excuses_a_silent_node_and_no_killed_one() {
    for_each_seed("lag_excuses_a_silent_node_and_no_killed_one", 3, |seed| {
        let mut world = World::running(seed, 10);
        world.network.slowness = ms(600);
        world.run(secs(30));
        world.downs.clear();
        world.freeze(4);
        world.run(secs(12));
        ensure(world.downs.is_empty(), "the frozen node may be only slow")?;
        world.run_until_agreed(secs(30))?;
        world.crash(5);
        world.run_until_agreed(secs(10)).map(drop)
    });
}

/// Lets the hosts run only for a moment in each `period`.
fn starve(world: &mut World, hosts: &[HostId], period: Duration, periods: u32) {
    for _ in 0..periods {
        for host in hosts {
            world.freeze(*host);
        }
        world.run(period - ms(50));
        for host in hosts {
            world.thaw(*host);
        }
        world.run(ms(50));
    }
}

/// Starves the first `size` members, cuts them off, and checks that they have noticed it after so many `periods`.
pub(super) fn check_starved_minority(
    seed: u64,
    members: usize,
    size: usize,
    period: Duration,
    periods: u32,
) -> Result<(), String> {
    let hosts: Vec<HostId> = (0..members).collect();
    let (small, large) = hosts.split_at(size);
    let mut world = World::running(seed, members);
    let has_majority = |world: &mut World, host: &HostId| majority_in_reach(world.member(*host).view());
    starve(&mut world, small, period, 20);
    ensure(small.iter().all(|host| has_majority(&mut world, host)), "slowness alone costs no majority")?;
    world.cut(small, large, true);
    starve(&mut world, small, period, periods);
    ensure(!small.iter().any(|host| has_majority(&mut world, host)), &format!("a side of {size} has no majority"))
}

#[test]
fn starved_minority_loses_its_majority_before_exclusive_jobs_move() {
    for_each_seed("starved_minority_loses_its_majority_before_exclusive_jobs_move", 3, |seed| {
        [1, 2].into_iter().try_for_each(|size| check_starved_minority(seed, 5, size, secs(1), 8))
    });
}

#[test]
fn repeated_long_stalls_do_not_hide_a_cut() {
    for_each_seed("repeated_long_stalls_do_not_hide_a_cut", 3, |seed| check_starved_minority(seed, 5, 1, secs(5), 3));
}

#[test]
fn starved_nodes_find_a_killed_one() {
    for_each_seed("starved_nodes_find_a_killed_one", 3, |seed| {
        let mut world = World::running(seed, 4);
        starve(&mut world, &[0, 1, 2, 3], secs(1), 20);
        world.crash(3);
        starve(&mut world, &[0, 1, 2], secs(1), 30);
        ensure(world.member(0).view().values().filter(|member| member.is_live()).count() == 3, "one node is down")
    });
}

#[test]
#[ignore = ".ci/run"]
fn paused_node_declares_no_member_down() {
    for_each_seed("paused_node_declares_no_member_down", 20, |seed| {
        let mut world = World::running(seed, 10);
        for pause in [ms(700), ms(1_500), secs(4), secs(30)] {
            world.freeze(7);
            world.run(pause);
            world.downs.clear();
            world.thaw(7);
            world.run(secs(10));
            ensure(world.downs.iter().all(|down| down.by != 7), "the paused node declares no member down")?;
            world.run_until_agreed(secs(5))?;
        }
        Ok(())
    });
}

#[test]
#[ignore = ".ci/run"]
fn restart_at_a_new_address_replaces_the_old_address() {
    for_each_seed("restart_at_a_new_address_replaces_the_old_address", 20, |seed| {
        let mut world = World::running(seed, 10);
        world.crash(3);
        world.run(ms(seed * 150));
        world.hosts[3].port = 7_777;
        world.start(3);
        world.run(secs(3));
        world.run_until_agreed(secs(5))?;
        let addr = world.addr(3);
        let id = world.hosts[3].id;
        for host in (0..10).filter(|host| *host != 3) {
            let member = &world.member(host).view()[&id];
            ensure(member.info.cluster_addr == addr, "all nodes know the new address")?;
        }
        ensure((0..10).all(|host| world.member(host).conflict().is_none()), "no node reports a second process")?;
        check_no_false_downs(&world)
    });
}

#[test]
#[ignore = ".ci/run"]
fn stopped_node_has_left_and_is_not_down() {
    for_each_seed("stopped_node_has_left_and_is_not_down", 20, |seed| {
        let mut world = World::running(seed, 10);
        world.leave(6);
        world.run_until_agreed(secs(3))?;
        world.run(secs(20));
        world.run_until_agreed(ms(1))?;
        ensure(world.downs.is_empty(), "no member was declared down")?;
        let gone = world.hosts[6].id;
        let has_left = |node_info: &NodeInfo| node_info.node == gone && node_info.status == Status::Left;
        ensure(world.member(0).remembered().iter().any(has_left), "other nodes remember that it left")?;
        world.start(6);
        world.run_until_agreed(secs(6)).map(|_| ())
    });
}

#[test]
#[ignore = ".ci/run"]
fn two_nodes_that_cannot_reach_each_other_stay_alive() {
    for_each_seed("two_nodes_that_cannot_reach_each_other_stay_alive", 20, |seed| {
        let mut world = World::running(seed, 10);
        world.cut(&[2], &[8], true);
        world.run(secs(60));
        check_no_false_downs(&world)?;
        world.run_until_agreed(secs(2)).map(|_| ())
    });
}

#[test]
#[ignore = ".ci/run"]
fn link_that_fails_in_one_direction_brings_no_node_down() {
    for_each_seed("link_that_fails_in_one_direction_brings_no_node_down", 20, |seed| {
        let mut world = World::running(seed, 10);
        world.cut_one_way(2, 8, true);
        world.cut_one_way(5, 2, true);
        world.run(secs(60));
        check_no_false_downs(&world)?;
        world.run_until_agreed(secs(2)).map(|_| ())
    });
}

#[test]
#[ignore = ".ci/run"]
fn firewall_that_refuses_connections_brings_no_node_down() {
    for_each_seed("firewall_that_refuses_connections_brings_no_node_down", 10, |seed| {
        let mut world = World::running(seed, 10);
        world.cut(&[2], &[8], true);
        let refused = world.hosts[8].id;
        for _ in 0..200 {
            let now = world.moment();
            world.member(2).handle_refused(now, refused);
            world.drain(2);
            world.run(ms(100));
        }
        check_no_false_downs(&world)
    });
}

#[test]
#[ignore = ".ci/run"]
fn member_that_only_half_of_the_nodes_reach_stays_alive() {
    for_each_seed("member_that_only_half_of_the_nodes_reach_stays_alive", 20, |seed| {
        let mut world = World::running(seed, 10);
        world.cut(&[9], &[0, 1, 2, 3, 4], true);
        world.run(secs(60));
        check_no_false_downs(&world)
    });
}

#[test]
#[ignore = ".ci/run"]
fn member_that_one_or_two_nodes_reach_stays_alive() {
    for_each_seed("member_that_one_or_two_nodes_reach_stays_alive", 20, |seed| {
        let mut world = World::running(seed, 10);
        let cut_off: Vec<HostId> = (0..7 + seed as usize % 2).collect();
        world.cut(&[9], &cut_off, true);
        world.run(secs(60));
        check_no_false_downs(&world)
    });
}

#[test]
#[ignore = ".ci/run"]
fn heavy_packet_loss_brings_no_node_down() {
    for_each_seed("heavy_packet_loss_brings_no_node_down", 15, |seed| {
        let mut world = World::running(seed, 10);
        world.network.loss_percent = 30;
        world.network.no_links = seed % 2 == 0;
        world.run(secs(120));
        check_no_false_downs(&world)
    });
}

#[test]
#[ignore = ".ci/run"]
fn slow_network_brings_no_node_down() {
    for_each_seed("slow_network_brings_no_node_down", 10, |seed| {
        let mut world = World::running(seed, 10);
        world.network.slowness = ms(150);
        world.run(secs(60));
        check_no_false_downs(&world)
    });
}

#[test]
#[ignore = ".ci/run"]
fn halves_find_each_other_after_a_network_partition_without_seed_addresses() {
    for_each_seed("halves_find_each_other_after_a_network_partition_without_seed_addresses", 20, |seed| {
        let mut world = World::running(seed, 10);
        let (left, right) = ([0, 1, 2, 3, 4], [5, 6, 7, 8, 9]);
        world.cut(&left, &right, true);
        world.run_until_side_agreed(&left, secs(30))?;
        world.run_until_side_agreed(&right, secs(30))?;
        world.run(secs(60));
        world.cut(&left, &right, false);
        world.run_until_agreed(secs(12)).map(|_| ())
    });
}

/// Disconnects one node from all others, and connects it again.
fn isolate_and_reconnect_node(seed: u64, rules: Rules) -> Result<(), String> {
    let mut world = World::running_by(seed, 10, rules);
    let others: Vec<HostId> = (1..10).collect();
    world.cut(&[0], &others, true);
    world.run(secs(4));
    ensure(
        world.downs.iter().all(|down| down.by != 0),
        "the isolated node declares no member down before the full grace period",
    )?;
    world.run_until_side_agreed(&others, secs(10))?;
    world.run_until_side_agreed(&[0], secs(120))?;
    world.cut(&[0], &others, false);
    world.run_until_agreed(secs(12)).map(|_| ())
}

#[test]
#[ignore = ".ci/run"]
fn isolated_node_waits_a_full_grace_period_before_it_declares_others_down() {
    for_each_seed("isolated_node_waits_a_full_grace_period_before_it_declares_others_down", 10, |seed| {
        isolate_and_reconnect_node(seed, Rules::default())
    });
}

#[test]
#[ignore = ".ci/run"]
fn single_survivor_declares_the_others_down_despite_bad_local_health() {
    for_each_seed("single_survivor_declares_the_others_down_despite_bad_local_health", 20, |seed| {
        let mut world = World::running(seed, 5);
        for _ in 0..3 {
            world.freeze(4);
            world.run(secs(2));
            world.thaw(4);
            world.run(ms(100));
        }
        (0..4).for_each(|host| world.crash(host));
        world.run_until_agreed(secs(50)).map(|_| ())
    });
}

#[test]
#[ignore = ".ci/run"]
fn members_known_from_disk_are_suspects_until_they_answer() {
    for_each_seed("members_known_from_disk_are_suspects_until_they_answer", 10, |seed| {
        let mut world = World::running(seed, 5);
        let others = [1, 2, 3, 4];
        for host in 0..5 {
            world.crash(host);
        }
        // This node is the first to start again, and the other machines refuse connections.
        world.start(0);
        world.run(ms(4_500));
        let all_suspected = others.iter().all(|host| world.state(0, *host) == Some(MemberState::Suspect));
        ensure(all_suspected, "remembered members are suspects for a full grace period")?;
        world.run(secs(2));
        let all_down = others.iter().all(|host| world.state(0, *host) == Some(MemberState::Down));
        ensure(all_down, "remembered members are down after the grace period")?;
        // The others know each other from their disks, without seed addresses.
        for host in others {
            world.start(host);
        }
        world.run_until_agreed(secs(10)).map(|_| ())
    });
}

#[test]
#[ignore = ".ci/run"]
fn member_down_for_long_is_forgotten_and_can_rejoin() {
    for_each_seed("member_down_for_long_is_forgotten_and_can_rejoin", 5, |seed| {
        let mut world = World::new(seed, 6);
        for host in &mut world.hosts {
            host.settings.forget_after = secs(30);
        }
        (0..6).for_each(|host| world.start(host));
        world.run_until_agreed(secs(20))?;
        world.crash(2);
        world.run(secs(40));
        let forgotten = |world: &World| [0, 1, 3, 4, 5].iter().all(|host| world.state(*host, 2).is_none());
        ensure(forgotten(&world), "the member is in no view")?;
        ensure(world.member(0).me().suspicions.is_empty(), "the votes against the member are withdrawn")?;
        // A new node learns of the member by old gossip and gets no answer from it. The other nodes must not add it
        // again.
        let new_node = world.add_host();
        world.hosts[new_node].settings.forget_after = secs(30);
        world.start(new_node);
        world.run(secs(10));
        ensure(forgotten(&world), "old gossip does not bring the member back")?;
        world.start(2);
        world.run_until_agreed(secs(8)).map(|_| ())
    });
}

#[test]
#[ignore = ".ci/run"]
fn members_forgotten_during_a_long_network_partition_return() {
    for_each_seed("members_forgotten_during_a_long_network_partition_return", 5, |seed| {
        let mut world = World::new(seed, 6);
        for host in &mut world.hosts {
            host.settings.forget_after = secs(30);
        }
        (0..6).for_each(|host| world.start(host));
        world.run_until_agreed(secs(20))?;
        world.cut(&[0, 1], &[2, 3, 4, 5], true);
        world.run(secs(90));
        ensure(
            world.state(4, 0).is_none() && world.state(2, 1).is_none(),
            "the larger side has forgotten the smaller one",
        )?;
        ensure(world.state(0, 4) == Some(MemberState::Down), "the smaller side forgets no member")?;
        ensure(!majority_in_reach(world.member(0).view()), "the smaller side knows that it is no majority")?;
        ensure(
            world.member(0).complaints().len() == 1,
            "the smaller side warns about the members that it does not forget",
        )?;
        world.cut(&[0, 1], &[2, 3, 4, 5], false);
        // The smaller side still probes the members that are down, which shows the other side that it is alive.
        world.run_until_agreed(secs(20)).map(|_| ())
    });
}

#[test]
#[ignore = ".ci/run"]
fn equal_halves_forget_no_member_during_a_long_network_partition() {
    for_each_seed("equal_halves_forget_no_member_during_a_long_network_partition", 5, |seed| {
        let mut world = World::new(seed, 6);
        for host in &mut world.hosts {
            host.settings.forget_after = secs(30);
        }
        (0..6).for_each(|host| world.start(host));
        world.run_until_agreed(secs(20))?;
        world.cut(&[0, 1, 2], &[3, 4, 5], true);
        world.run(secs(90));
        let remembers = |a: HostId, b: HostId| world.state(a, b) == Some(MemberState::Down);
        ensure(remembers(0, 4) && remembers(4, 0), "neither half is a majority, so neither forgets the other")?;
        world.cut(&[0, 1, 2], &[3, 4, 5], false);
        world.run_until_agreed(secs(20)).map(|_| ())
    });
}

#[test]
#[ignore = ".ci/run"]
fn members_that_operators_forgot_on_both_sides_can_return() {
    for_each_seed("members_that_operators_forgot_on_both_sides_can_return", 5, |seed| {
        let mut world = World::running(seed, 6);
        world.cut(&[0, 1, 2], &[3, 4, 5], true);
        world.run(secs(30));
        for here in 0..6 {
            let there = if here < 3 { 3 } else { 0 };
            for gone in there..there + 3 {
                let (now, gone) = (world.moment(), world.hosts[gone].id);
                world.member(here).dismiss(now, gone).map_err(|cannot| cannot.to_string())?;
            }
        }
        ensure(world.state(0, 4).is_none() && world.state(4, 0).is_none(), "both sides have forgotten each other")?;
        world.cut(&[0, 1, 2], &[3, 4, 5], false);
        // Neither side probes the other one any more. So an operator or the configured seed addresses must name a node.
        world.gossip_with(0, 4, true);
        world.run(secs(3));
        world.member(0).update_own(|own| own.load.backlog += 1);
        world.drain(0);
        world.gossip_with(0, 4, true);
        world.run_until_agreed(secs(20)).map(|_| ())
    });
}

#[test]
#[ignore = ".ci/run"]
fn newer_of_two_nodes_with_one_name_does_not_serve() {
    for_each_seed("newer_of_two_nodes_with_one_name_does_not_serve", 10, |seed| {
        let mut world = World::running(seed, 5);
        let new_node = world.add_host();
        world.hosts[new_node].name = "n1".to_owned();
        world.start(new_node);
        world.run(secs(3));
        let refusal = world.member(new_node).conflict().unwrap_or_default();
        ensure(refusal.contains("the name n1 is taken"), &format!("the conflict of the new node is: {refusal}"))?;
        ensure(world.member(new_node).me().status == Status::Joining, "the new node does not serve")?;
        ensure(world.member(1).conflict().is_none(), "the older node continues to serve")?;
        ensure(!world.member(1).complaints().is_empty(), "the older node warns")?;
        // The name is free when the older node is down. For example, its machine may have lost its disk, and joined
        // again as a new node.
        world.crash(1);
        world.run(secs(5));
        ensure(world.member(new_node).conflict().is_none(), "the name is free again")
    });
}

#[test]
#[ignore = ".ci/run"]
fn node_with_other_cluster_settings_does_not_join_and_names_them() {
    for_each_seed("node_with_other_cluster_settings_does_not_join_and_names_them", 10, |seed| {
        let mut world = World::running(seed, 5);
        let new_node = world.add_host();
        world.hosts[new_node].settings.replicas = 5;
        world.start(new_node);
        world.run(secs(3));
        let refusal = world.member(new_node).conflict().unwrap_or_default();
        ensure(
            refusal.contains("replicas is 5 on this node and 3 on that node"),
            &format!("the conflict of the node is: {refusal}"),
        )?;
        ensure((0..5).all(|host| world.state(host, new_node).is_none()), "no node adds it to its view")?;
        ensure((0..5).all(|host| world.member(host).conflict().is_none()), "the other nodes continue to serve")?;
        ensure(
            world.member(0).complaints().iter().any(|line| line.contains("replicas")),
            "the other nodes name the difference",
        )
    });
}

#[test]
#[ignore = ".ci/run"]
fn all_views_are_correct_after_random_faults() {
    for_each_seed("all_views_are_correct_after_random_faults", 20, |seed| soak(seed, Rules::default(), |_| {}));
}

#[test]
#[ignore = ".ci/run"]
fn same_random_seed_gives_the_same_run() {
    let run = |seed| {
        let mut world = World::running(seed, 8);
        world.network.loss_percent = 10;
        world.crash(2);
        world.run(secs(20));
        let now = world.moment();
        let reports: Vec<_> = [0, 1, 3].map(|host| world.member(host).report(now)).into();
        (world.packets, reports)
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1).0, run(2).0);
}

/// Counts for how many random seeds the checkers report an error.
fn count_failures(seeds: u64, test: impl Fn(u64) -> Result<(), String>) -> usize {
    (0..seeds).filter(|seed| test(*seed).is_err()).count()
}

#[test]
#[ignore = ".ci/run"]
fn checkers_detect_missing_refutation() {
    let rules = Rules { refutation: false, ..Rules::default() };
    let failures = count_failures(5, |seed| {
        let mut world = World::running_by(seed, 10, rules);
        world.cut(&[9], &[0, 1, 2, 3, 4, 5, 6, 7], true);
        world.run(secs(60));
        check_no_false_downs(&world)
    });
    assert!(
        failures >= 3,
        "without refutation, a member that few nodes reach must be declared down, but only {failures} of 5 runs failed"
    );
}

#[test]
#[ignore = ".ci/run"]
fn checkers_detect_gossip_without_comparison() {
    let failures = count_failures(5, |seed| {
        let mut world = World::running(seed, 10);
        world.network.without_comparison = true;
        let new_node = world.add_host();
        world.start(new_node);
        world.run_until_agreed(secs(60)).map(|_| ())
    });
    assert_eq!(failures, 5, "without comparison, some nodes must never learn of the new node");
}

#[test]
#[ignore = ".ci/run"]
fn checkers_detect_missing_local_health() {
    let rules = Rules { lifeguard: false, ..Rules::default() };
    let failures = count_failures(5, |seed| isolate_and_reconnect_node(seed, rules));
    assert_eq!(failures, 5, "without local health, an isolated node must declare the others down too early");
}

/// Sends random packets to the members. No member may panic, and the cluster must recover afterwards.
#[test]
#[ignore = ".ci/run"]
fn cluster_recovers_from_random_packets() {
    for_each_seed("cluster_recovers_from_random_packets", 10, |seed| {
        let mut world = World::running(seed, 5);
        let mut rng = StdRng::seed_from_u64(seed);
        for _ in 0..1_000 {
            let any = |rng: &mut StdRng| [0, 1, 5, u64::MAX - 1, u64::MAX][rng.random_range(0..5)];
            let (now, victim) = (world.moment(), rng.random_range(0..5));
            let node = world.hosts[rng.random_range(0..5)].id;
            let addr = world.addr(rng.random_range(0..5));
            let (seq, generation) = (any(&mut rng), Generation(any(&mut rng).max(101)));
            let incarnation = Incarnation(any(&mut rng));
            let body = match rng.random_range(0..5) {
                0 => ProbeBody::Ping { seq, suspected: Some((Generation(101), incarnation)) },
                1 => ProbeBody::Ack { seq, generation, incarnation },
                2 => ProbeBody::PingReq { seq, target: node, target_addr: addr },
                3 => ProbeBody::IndirectAck { seq, target: node, generation, incarnation },
                _ => ProbeBody::Nack { seq },
            };
            let to = world.hosts[victim].id;
            let probe = Probe { cluster: "sim".to_owned(), from: node, generation, to, body };
            world.member(victim).handle_probe(now, addr, probe, rng.random_bool(0.5));
            world.drain(victim);
            world.run(ms(5));
        }
        let mut node_info = world.member(1).me().clone();
        node_info.suspicions.insert(world.hosts[0].id, (Generation(101), Incarnation(u64::MAX)));
        let now = world.moment();
        world.member(0).handle_node_infos(now, vec![node_info]);
        ensure(world.member(0).me().incarnation.0 < 1 << 34, "an invalid vote does not use up the incarnations")?;
        world.run(secs(5));
        world.run_until_agreed(secs(10)).map(|_| ())
    });
}

#[test]
#[ignore = ".ci/run"]
fn packets_for_another_cluster_or_node_are_not_answered() {
    let mut world = World::running(1, 2);
    let (now, from, to, addr) = (world.moment(), world.hosts[0].id, world.hosts[1].id, world.addr(0));
    let ping = |cluster: &str, to| Probe {
        cluster: cluster.to_owned(),
        from,
        generation: Generation(101),
        to,
        body: ProbeBody::Ping { seq: 1, suspected: None },
    };
    let mut answers = |probe| {
        world.member(1).handle_probe(now, addr, probe, false);
        std::iter::from_fn(|| world.member(1).poll_output()).count()
    };
    assert_eq!(answers(ping("another", to)), 0);
    assert_eq!(answers(ping("sim", NodeId(77))), 0);
    assert_eq!(answers(ping("sim", to)), 1);
}

#[test]
#[ignore = ".ci/run"]
fn update_own_keeps_the_fields_that_the_membership_sets() {
    let mut world = World::running(1, 3);
    let before = world.member(0).me().clone();
    let epoch = world.member(0).view_epoch();
    world.member(0).update_own(|own| {
        own.load.backlog = 7;
        own.incarnation = Incarnation(99);
        own.suspicions.insert(NodeId(5), (Generation(1), Incarnation(0)));
    });
    assert_eq!(world.member(0).poll_output(), Some(MembershipOutput::OwnInfoChanged { urgent: false }));
    assert_eq!(world.member(0).me().load.backlog, 7);
    assert_eq!(world.member(0).me().incarnation, before.incarnation);
    assert!(world.member(0).me().suspicions.is_empty());
    assert_eq!(world.member(0).view_epoch(), epoch, "the load has no influence on the placement");
    world.member(0).update_own(|own| own.weight = 3);
    assert_eq!(world.member(0).view_epoch(), epoch + 1);
}

/// A job that requires the name fits nowhere until then, and is tried again only in a new epoch.
#[test]
fn new_name_begins_an_epoch_on_each_node() {
    let mut world = World::running(1, 2);
    world.run(secs(3));
    let epochs = |world: &mut World| [0, 1].map(|host| world.member(host).view_epoch());
    let before = epochs(&mut world);
    world.member(0).update_own(|own| own.name = "successor".to_owned());
    world.drain(0);
    world.run(secs(3));
    assert_eq!(epochs(&mut world), before.map(|epoch| epoch + 1));
}
