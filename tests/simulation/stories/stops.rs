//! Tests clusters whose nodes are stopped one after the other, and started again in another order.

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::member::Status;
use flockwork_model::spec::{OnPartition, Spec};

use super::{SECOND, cluster, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

/// Returns a stopped cluster of three nodes, and a job that has ended only on the last of them.
fn stopped_with_old_copies(on_partition: OnPartition) -> (World, ObjectId) {
    let mut world = cluster_of(Options { repair_after: SECOND * 30, ..Options::new(1, 3) });
    let job = world.submit(0, Spec { delay: Some(SECOND * 20), on_partition, ..work(100, 0) });
    world.stop(0);
    world.stop(1);
    world.wait_for(job, JobState::Succeeded);
    world.stop(2);
    world.start(0);
    world.start(1);
    (world, job)
}

#[test]
fn nodes_that_are_stopped_in_turn_keep_all_jobs() {
    let mut world = cluster(3);
    let jobs: Vec<ObjectId> = (0..50).map(|_| world.submit(0, work(10, 0))).collect();
    world.run_for(SECOND * 2);
    (0..3).for_each(|node| world.stop(node));
    assert!(jobs.iter().all(|job| world.disks_with(*job) == [0, 1, 2]));
    (0..3).for_each(|node| world.start(node));
    let world = world.assert_recovers();
    assert!(jobs.iter().all(|job| world.pods(*job) == 1));
}

#[test]
fn old_copies_wait_for_the_node_that_was_stopped_last_and_new_jobs_do_not() {
    let (mut world, job) = stopped_with_old_copies(OnPartition::Run);
    let added = world.add_machine();
    world.start(added);
    world.run_for(SECOND * 10);
    assert!([0, 1, added].iter().all(|node| world.awaited_by(*node) == [2]));
    let new = world.submit(0, work(100, 0));
    world.wait_for(new, JobState::Succeeded);
    world.run_for(SECOND * 10);
    assert_eq!(world.state(job), Some(JobState::Pending));
    world.start(2);
    assert_eq!(world.assert_recovers().pods(job), 1);
}

#[test]
fn old_copy_starts_after_repair_after() {
    let (mut world, job) = stopped_with_old_copies(OnPartition::Run);
    world.run_for(SECOND * 29);
    assert_eq!(world.pods(job), 1);
    world.wait_until("the job runs again", |world| world.pods(job) == 2);
}

#[test]
fn old_copy_of_an_exclusive_job_waits_until_the_last_node_is_forgotten_even_after_a_crash() {
    let (mut world, job) = stopped_with_old_copies(OnPartition::Pause);
    world.run_for(SECOND * 60);
    (0..2).for_each(|node| world.kill(node));
    (0..2).for_each(|node| world.start(node));
    world.run_for(SECOND * 120);
    assert_eq!(world.pods(job), 1);
    world.forget(0, 2).unwrap();
    world.wait_until("the job runs again", |world| world.pods(job) == 2);
}

#[test]
fn node_that_meets_a_running_cluster_waits_for_no_member() {
    let mut world = cluster(4);
    world.stop(0);
    world.power_off(3);
    world.stop(1);
    world.start(1);
    world.run_for(SECOND * 5);
    world.stop(2);
    world.start(0);
    world.wait_until("the node serves", |world| world.status(0) == Status::Serving);
    assert!(world.awaited_by(0).is_empty());
    world.start(2);
    world.assert_recovers();
}

#[test]
fn receipt_wants_copies_on_members_that_still_join() {
    let mut world = cluster(1);
    let joining = [world.add_machine(), world.add_machine()];
    joining.iter().for_each(|node| world.start(*node));
    world.poll_until_some("the first node knows the others", |world| {
        joining.iter().all(|node| world.sees(0, *node).is_some()).then_some(())
    });
    assert!(joining.iter().all(|node| world.status(*node) == Status::Joining));
    let request = world.ask_to_submit(0, work(10, 0));
    let receipt = world.outcome(request).unwrap().receipt;
    assert!(receipt.wanted == 2 && receipt.stored >= 2, "{receipt:?}");
    world.assert_recovers();
}
