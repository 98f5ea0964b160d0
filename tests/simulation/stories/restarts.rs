//! Tests that pods outlast the restarts of their nodes.

use flockwork_model::job::JobState;
use flockwork_model::member::Status;
use flockwork_model::spec::{OnPartition, Spec};

use super::{SECOND, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

fn restart(world: &mut World, node: usize, gap_seconds: u32) {
    let before = world.nodes[node].disk.generation;
    world.restart_under_jobs(node, false, SECOND * gap_seconds);
    world
        .wait_until("the node is back", |it| it.nodes[node].disk.generation > before && !it.status(node).is_starting());
}

#[test]
fn each_job_has_one_pod_although_all_nodes_restart_slowly() {
    for nodes in 1..=5 {
        let mut world = cluster_of(Options::new(nodes as u64, nodes));
        let jobs: Vec<_> =
            (1..=nodes as u64 * 6).map(|at| world.submit(0, Spec { lost_limit: 0, ..work(at * 3_000, 0) })).collect();
        world.run_for(SECOND);
        (0..nodes * 2).for_each(|at| restart(&mut world, at % nodes, [40, 0, 3][at % 3]));
        let world = world.assert_recovers();
        assert!(world.restarts.carried_pods >= 4);
        assert!(
            jobs.iter().all(|job| (world.pods(*job), world.state(*job)) == (1, Some(JobState::Succeeded))),
            "{nodes}"
        );
    }
}

#[test]
fn carried_pod_can_be_cancelled_and_dies_with_its_draining_node() {
    let mut world = cluster_of(Options::new(1, 3));
    let jobs = world.fill(&[1], &work(100_000, 0));
    world.drain(1, true);
    restart(&mut world, 1, 1);
    assert_eq!(world.status(1), Status::Draining);
    world.cancel(0, jobs[0]).unwrap();
    world.wait_until("the pod ends", |world| world.ledger.running().count() == 3);
    world.kill(1);
    world.start(1);
    world.wait_until("the job moves", |world| world.pods(jobs[1]) == 2);
    world.assert_recovers();
}

#[test]
fn failure_between_the_two_binaries_counts() {
    let mut world = cluster_of(Options::new(1, 3));
    let jobs = world.fill(&[1], &work(10_000, 1));
    restart(&mut world, 1, 15);
    let world = world.assert_recovers();
    assert!(jobs.iter().all(|job| (world.pods(*job), world.state(*job)) == (1, Some(JobState::Failed))));
}

#[test]
fn either_of_two_nodes_waits_for_an_exclusive_job() {
    for node in 0..2 {
        let mut world = cluster_of(Options::new(1, 2));
        let job = world.submit(0, Spec { on_partition: OnPartition::Pause, ..work(20_000, 0) });
        world.wait_for_pod(job);
        restart(&mut world, node, 10);
        world.assert_first_attempts_succeed(&[job]);
    }
}

#[test]
fn drain_can_be_ended_while_the_node_returns_from_a_restart() {
    let mut world = cluster_of(Options::new(1, 3));
    world.drain(0, true);
    world.restart_under_jobs(0, false, SECOND);
    world.poll_until_some("the node starts", |world| world.status(0).is_starting().then_some(()));
    world.drain(0, false);
    world.wait_until("it serves", |world| world.converged(0));
    world.assert_recovers();
}
