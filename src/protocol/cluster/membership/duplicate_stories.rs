//! Tests two processes with one node id, each test with many random seeds.

use super::simulation::{HostId, Process, World, ms, secs};
use super::stories::{ensure, for_each_seed};
use super::*;

/// Adds a host with the id and the disk of `original`. Its process is not started.
fn copy_of(world: &mut World, original: HostId) -> HostId {
    let copy = world.add_host();
    world.hosts[copy].id = world.hosts[original].id;
    world.hosts[copy].disk = match &world.hosts[original].process {
        Process::Off => world.hosts[original].disk.clone(),
        Process::Running(_) | Process::Frozen(..) => world.member(original).remembered(),
    };
    // Generations are start times in seconds, so the copy's start has a later one.
    world.hosts[copy].set_generation(500);
    copy
}

/// Runs the simulation for `span`. A process that must stop leaves, as in a real node. Returns the hosts that stopped.
fn run_and_stop(world: &mut World, span: Duration) -> Vec<HostId> {
    let mut stopped = Vec::new();
    let until = world.now + span;
    while world.now < until {
        world.run(ms(50));
        for host in 0..world.hosts.len() {
            if world.is_running(host) && world.member(host).must_stop().is_some() {
                world.leave(host);
                stopped.push(host);
            }
        }
    }
    stopped
}

/// Checks that all `observers` see the node as alive at the address of `host`.
fn check_followed(world: &mut World, observers: &[HostId], host: HostId) -> Result<(), String> {
    let (id, addr) = (world.hosts[host].id, world.addr(host));
    for observer in observers {
        let member = &world.member(*observer).view()[&id];
        let seen = (member.state, member.info.cluster_addr);
        ensure(
            seen == (MemberState::Alive, addr),
            &format!("n{observer} sees the node as {seen:?}, expected it alive at {addr}"),
        )?;
    }
    Ok(())
}

fn check_serves(world: &mut World, host: HostId) -> Result<(), String> {
    let member = world.member(host);
    ensure(member.me().status == Status::Serving && member.conflict().is_none(), &format!("n{host} does not serve"))
}

#[test]
#[ignore = ".ci/run"]
fn copy_of_a_running_node_stops_before_it_serves() {
    for_each_seed("copy_of_a_running_node_stops_before_it_serves", 20, |seed| {
        // In a cluster of one node, no other member can say which process it follows.
        let count = if seed % 4 == 0 { 1 } else { 5 };
        let original = count / 2;
        let mut world = World::running(seed, count);
        let copy = copy_of(&mut world, original);
        world.start(copy);
        world.run(secs(3));
        let reason = world.member(copy).must_stop().unwrap_or_default();
        ensure(reason.contains("already runs at"), &format!("the copy's reason is: {reason}"))?;
        ensure(world.member(copy).me().status == Status::Joining, "the copy has not served")?;
        let complaints = world.member(original).complaints();
        ensure(complaints.iter().any(|line| line.contains("another process runs as this node")), "the original warns")?;
        ensure(run_and_stop(&mut world, secs(5)) == [copy], "only the copy stops")?;
        check_serves(&mut world, original)?;
        let others: Vec<HostId> = (0..count).filter(|host| *host != original).collect();
        check_followed(&mut world, &others, original)?;
        ensure(world.downs.is_empty(), "no member was declared down")?;
        world.run(secs(20));
        ensure(world.member(original).complaints().is_empty(), "the warning ends when the copy stops")
    });
}

#[test]
#[ignore = ".ci/run"]
fn copy_that_cannot_reach_the_original_learns_of_it_from_other_members() {
    for_each_seed("copy_that_cannot_reach_the_original_learns_of_it_from_other_members", 20, |seed| {
        let mut world = World::running(seed, 5);
        let copy = copy_of(&mut world, 1);
        world.cut(&[1], &[copy], true);
        world.start(copy);
        ensure(run_and_stop(&mut world, secs(8)) == [copy], "only the copy stops")?;
        check_serves(&mut world, 1)?;
        check_followed(&mut world, &[0, 2, 3, 4], 1)
    });
}

#[test]
#[ignore = ".ci/run"]
fn copy_started_while_the_original_was_down_becomes_the_member() {
    for_each_seed("copy_started_while_the_original_was_down_becomes_the_member", 20, |seed| {
        let mut world = World::running(seed, 5);
        world.crash(1);
        let copy = copy_of(&mut world, 1);
        world.start(copy);
        ensure(run_and_stop(&mut world, secs(10)).is_empty(), "the copy must not stop")?;
        check_serves(&mut world, copy)?;
        // The clock of the original's machine may be behind the clock of the copy's machine.
        world.hosts[1].set_generation(if seed % 2 == 0 { 900 } else { 300 });
        world.start(1);
        ensure(run_and_stop(&mut world, secs(8)) == [1], "the original stops")?;
        check_serves(&mut world, copy)?;
        check_followed(&mut world, &[0, 2, 3, 4], copy)
    });
}

#[test]
#[ignore = ".ci/run"]
fn copy_with_the_generation_of_the_serving_node_stops() {
    for_each_seed("copy_with_the_generation_of_the_serving_node_stops", 20, |seed| {
        let mut world = World::running(seed, 5);
        world.crash(1);
        let twin = copy_of(&mut world, 1);
        world.hosts[1].set_generation(500);
        // The process that serves has the lower address, or the higher one.
        let (first, second) = if seed % 2 == 0 { (1, twin) } else { (twin, 1) };
        world.start(first);
        ensure(run_and_stop(&mut world, secs(10)).is_empty(), "the first process must not stop")?;
        world.start(second);
        let stopped = run_and_stop(&mut world, secs(12));
        ensure(stopped == [second], &format!("n{second} stops, and not {stopped:?}"))?;
        check_serves(&mut world, first)?;
        check_followed(&mut world, &[0, 2, 3, 4], first)
    });
}

#[test]
#[ignore = ".ci/run"]
fn one_of_two_copies_that_start_together_stops() {
    for_each_seed("one_of_two_copies_that_start_together_stops", 30, |seed| {
        let mut world = World::running(seed, 5);
        world.crash(1);
        world.run(secs(seed % 10));
        let copy = copy_of(&mut world, 1);
        // Two starts within one second have the same generation.
        let later = seed % 3;
        world.hosts[1].set_generation(500 + later);
        world.start(copy);
        world.run(ms(seed * 10));
        world.start(1);
        let stopped = run_and_stop(&mut world, secs(12));
        let [stopped] = stopped[..] else { return Err(format!("expected that one process stops, not {stopped:?}")) };
        let goes_on = if stopped == copy { 1 } else { copy };
        check_serves(&mut world, goes_on)?;
        check_followed(&mut world, &[0, 2, 3, 4], goes_on)
    });
}

#[test]
#[ignore = ".ci/run"]
fn copy_that_answers_over_the_link_of_a_member_does_not_replace_the_running_node() {
    for_each_seed("copy_that_answers_over_the_link_of_a_member_does_not_replace_the_running_node", 20, |seed| {
        let mut world = World::running(seed, 3);
        let copy = copy_of(&mut world, 2);
        world.taken_links.insert((0, world.hosts[2].id), copy);
        world.start(copy);
        world.run(secs(1));
        check_followed(&mut world, &[0, 1], 2)?;
        ensure(run_and_stop(&mut world, secs(8)) == [copy], "only the copy stops")?;
        check_serves(&mut world, 2)?;
        check_followed(&mut world, &[0, 1], 2)
    });
}

#[test]
#[ignore = ".ci/run"]
fn copy_that_answers_over_all_links_replaces_a_silent_node() {
    for_each_seed("copy_that_answers_over_all_links_replaces_a_silent_node", 20, |seed| {
        let mut world = World::running(seed, 3);
        let (copy, id) = (copy_of(&mut world, 2), world.hosts[2].id);
        world.freeze(2);
        world.taken_links.extend([((0, id), copy), ((1, id), copy)]);
        world.start(copy);
        world.run(secs(1));
        check_followed(&mut world, &[0, 1], copy)
    });
}

#[test]
#[ignore = ".ci/run"]
fn members_return_to_the_running_node_when_the_followed_copy_ends() {
    for_each_seed("members_return_to_the_running_node_when_the_followed_copy_ends", 20, |seed| {
        let mut world = World::running(seed, 3);
        let copy = copy_of(&mut world, 2);
        world.freeze(2);
        world.start(copy);
        world.run(secs(3));
        check_followed(&mut world, &[0, 1], copy)?;
        let end = if seed % 2 == 0 { World::leave } else { World::crash };
        end(&mut world, copy);
        world.thaw(2);
        ensure(run_and_stop(&mut world, secs(15)).is_empty(), "the original must not stop")?;
        check_followed(&mut world, &[0, 1], 2)
    });
}

#[test]
#[ignore = ".ci/run"]
fn new_member_that_first_hears_of_a_refused_copy_follows_the_running_node() {
    for_each_seed("new_member_that_first_hears_of_a_refused_copy_follows_the_running_node", 20, |seed| {
        let mut world = World::running(seed, 3);
        let (copy, new) = (copy_of(&mut world, 2), world.add_host());
        world.start(copy);
        let left = NodeInfo { status: Status::Left, ..world.member(copy).me().clone() };
        ensure(run_and_stop(&mut world, secs(8)) == [copy], "only the copy stops")?;
        world.start(new);
        let now = world.moment();
        world.member(new).handle_node_infos(now, vec![left]);
        world.run(secs(5));
        check_followed(&mut world, &[0, 1, new], 2)
    });
}

/// Starts the copy in a network partition together with the hosts of `its_side`. The partition heals after a minute.
fn part_and_heal(world: &mut World, its_side: &[HostId]) -> (HostId, Vec<HostId>) {
    let copy = copy_of(world, 1);
    let (left, right): (Vec<HostId>, Vec<HostId>) = (0..copy).partition(|host| !its_side.contains(host));
    let right: Vec<HostId> = right.into_iter().chain([copy]).collect();
    world.cut(&left, &right, true);
    world.start(copy);
    let stopped = run_and_stop(world, secs(60));
    assert!(stopped.is_empty(), "each side has one process, so none may stop, but {stopped:?} did");
    world.cut(&left, &right, false);
    (copy, run_and_stop(world, secs(30)))
}

#[test]
#[ignore = ".ci/run"]
fn after_a_network_partition_the_followed_process_continues() {
    for_each_seed("after_a_network_partition_the_followed_process_continues", 20, |seed| {
        let mut world = World::running(seed, 5);
        // The original was alone, and the other members have followed the copy since.
        let (copy, stopped) = part_and_heal(&mut world, &[0, 2, 3, 4]);
        ensure(stopped == [1], &format!("the original stops, and not {stopped:?}"))?;
        check_serves(&mut world, copy)?;
        check_followed(&mut world, &[0, 2, 3, 4], copy)?;

        let mut world = World::running(seed, 5);
        let (_, stopped) = part_and_heal(&mut world, &[]);
        ensure(stopped == [5], &format!("a copy that was alone stops, and not {stopped:?}"))?;
        check_serves(&mut world, 1)?;
        check_followed(&mut world, &[0, 2, 3, 4], 1)
    });
}

#[test]
#[ignore = ".ci/run"]
fn after_a_network_partition_with_a_followed_process_on_each_side_the_later_start_continues() {
    for_each_seed(
        "after_a_network_partition_with_a_followed_process_on_each_side_the_later_start_continues",
        20,
        |seed| {
            let mut world = World::running(seed, 5);
            let (copy, stopped) = part_and_heal(&mut world, &[3, 4]);
            ensure(stopped == [1], &format!("the earlier start stops, and not {stopped:?}"))?;
            check_serves(&mut world, copy)?;
            check_followed(&mut world, &[0, 2, 3, 4], copy)
        },
    );
}
