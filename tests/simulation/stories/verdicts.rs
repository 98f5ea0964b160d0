//! Tests the verdict on the cluster while a fault lasts, and after its end.

use flockwork_model::job::JobState;
use flockwork_model::request::Request;
use flockwork_model::verdict::ClusterState::{self, Converged, Split, Stuck};

use super::{SECOND, cluster};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::World;

fn all_say(world: &World, state: ClusterState) -> bool {
    world.up().into_iter().all(|node| world.verdict(node).state == state)
}

/// Waits until all nodes have this state, and checks that they keep it for a minute.
#[track_caller]
fn settle_at(world: &mut World, state: ClusterState) {
    world.wait_until(state.as_str(), |world| all_say(world, state));
    let has_changed = world.run_until(SECOND * 60, |world| !all_say(world, state));
    assert!(!has_changed, "{:?}", world.up().into_iter().map(|node| world.verdict(node)).collect::<Vec<_>>());
}

#[test]
fn both_sides_of_a_cut_name_the_other_and_converge_only_with_all_records() {
    let mut world = cluster(3);
    world.partition_network(&[0]);
    settle_at(&mut world, Split);
    assert_eq!(world.verdict(0).nodes, ["n1", "n2"]);
    assert_eq!(world.verdict(1).nodes, ["n0"]);
    assert!((0..3).all(|node| world.peer(node).unwrap().assess(world.local_now(node)).live_nodes_agree));
    let jobs: Vec<_> = (0..30).map(|at| world.submit(at % 3, work(10, 0))).collect();
    world.run_for(SECOND * 5);
    let request = world.ask(0, Request::Job(jobs[1].into())).unwrap();
    assert!(world.answer(request).unwrap_err().hint.unwrap().starts_with("n1 and n2 are out of reach"));

    world.heal();
    world.network.delay_ms = (20.0, 40.0);
    world.wait_until("a node says converged", |world| (0..3).any(|node| world.verdict(node).state == Converged));
    assert!(jobs.iter().all(|job| (0..3).all(|node| world.has(node, *job))));
    world.assert_recovers();
}

#[test]
fn stopped_node_splits_the_cluster_only_when_its_machine_falls_silent() {
    let mut world = cluster(3);
    world.kill(2);
    world.run_for(SECOND * 5);
    settle_at(&mut world, Converged);
    assert_eq!(world.verdict(0).reason, "both running nodes agree; n2 is down");
    world.power_off(2);
    settle_at(&mut world, Split);
    world.assert_recovers();
}

/// Five nodes with records in most partitions.
fn cluster_with_jobs() -> World {
    let mut world = cluster(5);
    add_jobs(&mut world);
    world
}

fn add_jobs(world: &mut World) {
    for _ in 0..60 {
        world.submit(0, work(10, 0));
    }
    world.run_for(SECOND * 10);
}

/// Returns the replicas of a partition with records that node 0 does not store.
fn other_replicas(world: &World) -> Vec<usize> {
    let held = world.peer(1).unwrap().records().partitions_held();
    let mut lists = held.iter().map(|partition| world.peer(0).unwrap().placement().preference_list(partition));
    let list = lists.find(|list| !list.contains(&world.nodes[0].id)).unwrap();
    (1..5).filter(|node| list.contains(&world.nodes[*node].id)).collect()
}

fn unreached_percent(world: &World) -> u32 {
    world.peer(0).unwrap().assess(world.local_now(0)).unreached.percent
}

#[test]
fn jobs_lack_a_copy_until_one_of_their_holders_returns() {
    let mut world = cluster_with_jobs();
    let gone = other_replicas(&world);
    for node in &gone {
        world.power_off(*node);
    }
    world.wait_until("jobs are out of reach", |world| unreached_percent(world) > 0);
    world.run_for(SECOND * 30);
    add_jobs(&mut world);
    world.forget(0, gone[0]).unwrap();
    world.run_for(SECOND * 5);
    assert!(world.verdict(0).reason.ends_with("have no copy in reach"), "{:?}", world.verdict(0));
    world.start(gone[1]);
    world.wait_until("all jobs are in reach", |world| unreached_percent(world) == 0);
}

#[test]
fn all_nodes_know_of_a_gap_whose_holders_had_no_time_to_gossip() {
    let holders = |world: &World, node| world.peer(node).unwrap().assess(world.local_now(node)).unreached.holders;
    let mut world = cluster(5);
    let job = world.submit(0, work(10, 0));
    world.run_for(SECOND / 50);
    let (gone, others): (Vec<usize>, Vec<usize>) = (0..5).partition(|node| world.has(*node, job));
    assert_eq!(gone.len(), 3);
    gone.iter().for_each(|node| world.power_off(*node));
    world.run_for(SECOND * 60);
    for node in &others {
        assert_eq!(holders(&world, *node), gone.iter().map(|node| world.nodes[*node].id).collect(), "n{node}");
    }
    world.start(gone[0]);
    world.wait_until("the gap is closed", |world| others.iter().all(|node| holders(world, *node).is_empty()));
}

#[test]
fn empty_cluster_has_no_gap_if_its_nodes_fail_one_by_one() {
    let mut world = cluster(7);
    for node in 4..7 {
        world.power_off(node);
        world.run_for(SECOND * 30);
    }
    assert!(world.peer(0).unwrap().assess(world.local_now(0)).unreached.holders.is_empty());
}

#[test]
fn jobs_stay_in_reach_if_their_replicas_fail_one_by_one() {
    let mut world = cluster_with_jobs();
    for node in other_replicas(&world) {
        world.power_off(node);
        assert!(!world.run_until(SECOND * 30, |world| unreached_percent(world) > 0));
    }
}

#[test]
fn all_nodes_name_a_broken_link_of_an_idle_cluster() {
    let mut world = cluster(4);
    world.break_link(1, 2);
    world.run_for(SECOND * 20);
    settle_at(&mut world, Converged);
    assert!((0..4).all(|node| world.verdict(node).nodes == ["n1", "n2"]));
    assert_eq!(world.verdict(3).reason, "all 4 nodes agree; n1 and n2 have no direct link, and talk through n0");
    world.assert_recovers();
}

#[test]
fn all_nodes_name_a_disk_that_hangs() {
    let mut world = cluster(3);
    (world.nodes[2].disk.slow_ms, world.disturbances.any) = (1e9, true);
    world.submit(0, work(10, 0));
    settle_at(&mut world, Stuck);
    assert!((0..3).all(|node| world.verdict(node).reason.starts_with("writes to the disk take too long on n2,")));
    world.kill(2);
    world.assert_recovers();
}

#[test]
fn healthy_cluster_stays_converged_under_load() {
    let mut world = cluster(6);
    world.run_for(SECOND * 6);
    world.set_client_pace(Some(100.0));
    settle_at(&mut world, Converged);
    world.assert_recovers();
}

#[test]
fn slow_disks_and_links_under_load_are_not_stuck() {
    let mut world = cluster(5);
    (world.disturbances.any, world.network.delay_ms) = (true, (20.0, 40.0));
    for node in &mut world.nodes {
        node.disk.slow_ms = 800.0;
    }
    world.set_client_pace(Some(200.0));
    assert!(!world.run_until(SECOND * 90, |world| (0..5).any(|node| world.verdict(node).state == Stuck)));
    world.assert_recovers();
}

#[test]
fn reports_of_an_idle_cluster_do_not_change() {
    let mut world = cluster(5);
    let job = world.submit(0, work(10, 0));
    world.wait_for(job, JobState::Succeeded);
    world.run_for(SECOND * 10);
    let reports = |world: &World| world.peer(0).unwrap().assess(world.local_now(0)).reports;
    let before = reports(&world);
    assert_eq!(before.values().map(|report| report.records).sum::<u64>(), 3);
    assert!(!world.run_until(SECOND * 120, |world| reports(world) != before));
    world.assert_recovers();
}
