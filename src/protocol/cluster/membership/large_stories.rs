//! Tests the membership in simulated clusters that are so large that each node probes only its successors.

use super::simulation::{HostId, World, ms, secs};
use super::soak::check_no_false_downs;
use super::stories::{check_starved_minority, ensure, for_each_seed};
use super::*;

const MEMBERS: usize = 40;

#[test]
#[ignore = ".ci/run"]
fn large_cluster_detects_a_frozen_and_a_killed_node() {
    for_each_seed("large_cluster_detects_a_frozen_and_a_killed_node", 2, |seed| {
        let mut world = World::running(seed, MEMBERS);
        world.run(secs(3));
        world.freeze(5);
        world.run_until_agreed(secs(8))?;
        world.crash(9);
        world.run_until_agreed(secs(5))?;
        world.thaw(5);
        world.start(9);
        world.run_until_agreed(secs(10))?;
        check_no_false_downs(&world)
    });
}

#[test]
#[ignore = ".ci/run"]
fn slow_and_lossy_network_brings_no_node_of_a_large_cluster_down() {
    for_each_seed("slow_and_lossy_network_brings_no_node_of_a_large_cluster_down", 1, |seed| {
        let mut world = World::running(seed, MEMBERS);
        (world.network.slowness, world.network.loss_percent) = (ms(300), 10);
        world.run(secs(30));
        check_no_false_downs(&world)
    });
}

/// The owner of an exclusive job relies on this time before it starts the job again.
#[test]
#[ignore = ".ci/run"]
fn smaller_side_loses_its_majority_within_a_probe_interval_for_each_member() {
    for_each_seed("smaller_side_loses_its_majority_within_a_probe_interval_for_each_member", 1, |seed| {
        for (members, size) in
            [(5, 1), (9, 1), (24, 1), (24, 3), (MEMBERS, 1), (MEMBERS, 3), (MEMBERS, 8), (MEMBERS, 20)]
        {
            let mut world = World::running(seed, members);
            world.run(secs(3));
            let hosts: Vec<HostId> = (0..members).collect();
            let (small, large) = hosts.split_at(size);
            world.cut(small, large, true);
            let timing = world.member(0).timing().clone();
            world.run(timing.suspicion_max + timing.probe_interval * members as u32);
            let has_majority = small.iter().any(|host| majority_in_reach(world.member(*host).view()));
            ensure(!has_majority, &format!("a side with {size} of {members} members has no majority"))?;
            world.cut(small, large, false);
            world.run_until_agreed(secs(60))?;
        }
        Ok(())
    });
}

#[test]
#[ignore = ".ci/run"]
fn starved_minority_of_a_large_cluster_loses_its_majority_in_time() {
    for_each_seed("starved_minority_of_a_large_cluster_loses_its_majority_in_time", 1, |seed| {
        [1, 3, 4].into_iter().try_for_each(|size| check_starved_minority(seed, MEMBERS, size, secs(2), 11))
    });
}
