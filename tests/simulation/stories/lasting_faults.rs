//! Tests that work goes on while a link or a machine stays half broken.

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::member::{MemberState, Status};
use flockwork_model::spec::{OnPartition, Spec};

use super::{SECOND, cluster};
use flockwork_simulation::lasting_faults::LastingFault;
use flockwork_simulation::pods::work;
use flockwork_simulation::world::World;

#[track_caller]
fn assert_jobs_end(world: &mut World) {
    let jobs: Vec<ObjectId> = (0..20).map(|_| world.submit(0, work(10, 0))).collect();
    assert!(
        world.run_until(SECOND * 30, |world| jobs.iter().all(|job| world.state(*job) == Some(JobState::Succeeded)))
    );
}

#[track_caller]
fn assert_duties_stay(world: &mut World, seconds: u32) {
    let duties = world.duties_seen_by(&[0, 1]);
    assert!(!world.run_until(SECOND * seconds, |world| world.duties_seen_by(&[0, 1]) != duties));
}

#[test]
fn jobs_with_checkpoints_keep_their_first_attempts_beside_a_broken_link() {
    let mut world = cluster(3);
    let jobs = world.fill(&[1, 2], &work(90_000, 0));
    world.break_link(1, 2);
    world.run_for(SECOND * 90);
    assert!(jobs.iter().all(|job| world.state(*job) == Some(JobState::Succeeded) && world.pods(*job) == 1));
    world.assert_first_attempts_succeed(&jobs);
}

#[test]
fn member_with_only_datagrams_is_down_until_its_path_works() {
    for nodes in [3, 20] {
        let mut world = cluster(nodes);
        // In the large cluster, only this node waits for an answer.
        let require = [("place".to_owned(), "n2".to_owned())].into();
        let job = world.submit(0, Spec { require, ..work(2_000, 0) });
        world.wait_for_pod(job);
        world.break_machine(2, LastingFault::OnlyDatagrams);
        assert_jobs_end(&mut world);
        world.run_for(SECOND * 40);
        assert_eq!(world.sees(0, 2), Some(MemberState::Down));
        assert_duties_stay(&mut world, 600 / nodes as u32);
        assert!(world.verdict(0).reason.starts_with("probes of n2 reach"), "{:?}", world.verdict(0));
        world.assert_recovers();
    }
}

#[test]
fn member_without_a_path_keeps_its_pods_and_gives_up_only_exclusive_ones() {
    let mut world = cluster(3);
    let exclusive = world.run_on(2, &Spec { on_partition: OnPartition::Pause, ..work(150_000, 0) });
    let require = [("place".to_owned(), "n2".to_owned())].into();
    let ordinary = world.submit(0, Spec { require, ..work(150_000, 0) });
    world.wait_for_pod(ordinary);
    world.break_machine(2, LastingFault::OnlyDatagrams);
    world.run_for(SECOND * 60);
    assert_ne!(world.wait_for_pod(exclusive), 2);
    let world = world.assert_first_attempts_succeed(&[ordinary]);
    assert!(world.merged(exclusive).unwrap().overlaps().iter().all(|overlap| !overlap.certain));
}

#[test]
fn node_with_a_hung_disk_finishes_its_pods_and_leaves_new_jobs_to_the_others() {
    let mut world = cluster(3);
    let running = world.run_on(2, &Spec { on_partition: OnPartition::Pause, ..work(60_000, 0) });
    world.break_machine(2, LastingFault::HungDisk);
    assert_jobs_end(&mut world);
    world.wait_until("n2 is read-only", |world| world.status(2) == Status::ReadOnly);
    // The other nodes take over its partitions.
    world.run_for(SECOND * 2);
    assert_duties_stay(&mut world, 200);
    assert_eq!(world.nodes[0].disk.records[&running].state(), JobState::Succeeded);
    world.assert_first_attempts_succeed(&[running]);
}

#[test]
fn drain_of_a_read_only_node_begins_when_its_disk_works() {
    let mut world = cluster(3);
    world.break_machine(2, LastingFault::HungDisk);
    assert_jobs_end(&mut world);
    world.drain(2, true);
    world.nodes[2].disk.repair();
    world.wait_until("the node drains", |world| world.status(2) == Status::Draining);
    world.assert_recovers();
}

#[test]
fn no_node_loses_its_duties_when_all_are_slow() {
    let mut world = cluster(5);
    (world.disturbances.any, world.network.delay_ms) = (true, (20.0, 40.0));
    for node in &mut world.nodes {
        node.disk.slow_ms = 30_000.0;
    }
    for number in 0..60 {
        world.ask_to_submit(number % 5, work(10, 0));
        assert_duties_stay(&mut world, 2);
    }
    // The writes that have begun take their time.
    for node in &mut world.nodes {
        node.disk.repair();
    }
    world.run_for(SECOND * 30);
    world.assert_recovers();
}
