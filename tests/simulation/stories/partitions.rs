//! Tests network partitions: both sides continue, and agree when they reach each other again.

use flockwork_model::job::JobState;
use flockwork_model::member::MemberState;
use flockwork_model::request::Request;
use flockwork_model::spec::{Durability, OnPartition, Spec};

use super::{SECOND, cluster, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

#[test]
fn one_key_submitted_on_both_sides_of_a_network_partition_gives_one_job() {
    let mut world = cluster(4);
    world.partition_network(&[0, 1]);
    world.run_for(SECOND * 6);
    let spec = Spec { key: Some("both sides".into()), ..work(100, 0) };
    let (here, there) = (world.submit(0, spec.clone()), world.submit(2, spec));
    assert_eq!(here, there);
    world.run_for(SECOND * 2);
    world.heal();
    world.assert_recovers();
}

#[test]
fn minority_rejoins_after_a_network_partition() {
    let mut world = cluster(5);
    world.set_client_pace(Some(100.0));
    world.run_for(SECOND * 2);
    world.partition_network(&[0, 3]);
    world.run_for(SECOND * 20);
    world.heal();
    world.assert_recovers();
}

#[test]
fn nodes_report_convergence_only_after_both_sides_were_compared() {
    let mut world = cluster(2);
    world.partition_network(&[0]);
    let jobs = [0, 1].map(|node| world.submit(node, work(10, 0)));
    world.wait_until("each side has converged", |world| (0..2).all(|node| world.converged(node)));
    world.heal();
    let agree = |world: &World| jobs.iter().all(|job| world.disks_with(*job) == [0, 1]);
    world.poll_until_some("both nodes have both jobs", |world| {
        let see_each_other = (0..2).all(|node| world.sees(node, 1 - node) == Some(MemberState::Alive));
        let report_convergence = (0..2).all(|node| world.converged(node));
        assert!(
            !see_each_other || agree(world) || !report_convergence,
            "nodes report convergence before their records are equal"
        );
        agree(world).then_some(())
    });
    world.assert_recovers();
}

#[test]
fn minority_never_forgets_the_majority() {
    let mut world = cluster_of(Options { forget_after: SECOND * 20, ..Options::new(1, 5) });
    world.partition_network(&[0, 1]);
    world.run_for(SECOND * 90);
    assert!((2..5).all(|node| world.sees(node, 0).is_none()), "the majority has forgotten the others");
    assert!((2..5).all(|other| world.sees(0, other) == Some(MemberState::Down)), "the minority still knows the others");
    let exclusive = Spec { on_partition: OnPartition::Pause, ..work(100, 0) };
    let (here, there) = (world.submit(0, exclusive.clone()), world.submit(2, exclusive));
    world.wait_for(there, JobState::Succeeded);
    world.run_for(SECOND * 20);
    assert_eq!(world.pods(here), 0, "the minority's job waits for a majority");
    world.heal();
    world.wait_for(here, JobState::Succeeded);
    world.assert_recovers();
}

#[test]
fn job_known_only_to_a_forgotten_node_runs_after_its_return() {
    let mut world = cluster_of(Options { forget_after: SECOND * 30, ..Options::new(1, 4) });
    world.partition_network(&[3]);
    world.run_for(SECOND * 10);
    let spec = Spec { delay: Some(SECOND * 20), durability: Durability::One, ..work(50, 0) };
    let job = world.submit(3, spec);
    world.power_off(3);
    world.heal();
    world.run_for(SECOND * 90);
    assert!((0..3).all(|node| world.sees(node, 3).is_none()), "the others have forgotten n3");
    world.start(3);
    world.wait_for(job, JobState::Succeeded);
    assert_eq!(world.pods(job), 1);
    world.assert_recovers();
}

#[test]
fn one_way_network_fault_marks_no_node_down() {
    let mut world = cluster(4);
    world.block_packets(0, 1);
    world.run_for(SECOND * 20);
    let sees_all = |node| {
        let peer = world.peer(node).expect("the node is up");
        peer.membership().view().values().all(|member| member.is_live())
    };
    assert!((0..4).all(sees_all), "other nodes confirm that n0 and n1 are alive");
    world.assert_recovers();
}

#[test]
fn job_of_a_minority_is_found_while_the_network_partition_heals() {
    for seed in 1..=10 {
        let mut world = cluster_of(Options::new(seed, 5));
        world.partition_network(&[0, 1]);
        world.run_for(SECOND * 20);
        let jobs: Vec<_> = (0..10).map(|_| world.submit(0, work(100, 0))).collect();
        world.heal();
        let mut requests = Vec::new();
        for job in jobs.iter().cycle().take(1_000) {
            requests.extend(world.ask(0, Request::Job((*job).into())));
            world.run_for(SECOND / 200);
        }
        let errors: Vec<_> = requests.into_iter().filter_map(|request| world.answer(request).err()).collect();
        assert_eq!(errors.first(), None, "seed {seed}: {} errors", errors.len());
        world.assert_recovers();
    }
}
