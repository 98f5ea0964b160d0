//! Tests clusters with part-time nodes: they run jobs, and their absence costs only the work that ran on them.

use flockwork_model::array::Array;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::member::{MemberState, Status};
use flockwork_model::request::{ErrorCode, Request, Response};
use flockwork_model::spec::{OnPartition, Spec};

use super::SECOND;
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, SHORT_RETENTION, World};

/// A cluster whose first nodes are full-time.
fn mixed_cluster(full_time: usize, part_time: usize) -> World {
    mixed_cluster_of(Options::new(1, full_time + part_time), full_time)
}

fn mixed_cluster_of(options: Options, full_time: usize) -> World {
    let mut world = World::new(options);
    for node in 0..world.nodes.len() {
        world.nodes[node].starts_part_time = node >= full_time;
        world.start(node);
    }
    world.wait_until("the cluster converges", |world| world.up().iter().all(|node| world.converged(*node)));
    world
}

fn on(node: usize, spec: Spec) -> Spec {
    Spec { require: [("place".to_owned(), format!("n{node}"))].into(), ..spec }
}

fn exclusive(ms: u64) -> Spec {
    Spec { on_partition: OnPartition::Pause, ..work(ms, 0) }
}

#[test]
fn part_time_node_serves_clients_and_runs_jobs_but_keeps_no_record() {
    let mut world = mixed_cluster(2, 1);
    let ask = world.ask_to_submit(2, on(2, work(500, 0)));
    let submitted = world.outcome(ask).unwrap();
    assert!(submitted.receipt.stored == 2 && !submitted.receipt.replicas.contains(&world.nodes[2].id));
    world.wait_for(submitted.id, JobState::Succeeded);
    world.wait_until("only the replicas have the record", |world| world.disks_with(submitted.id) == [0, 1]);
    let read = world.ask(2, Request::Job(submitted.id.into())).unwrap();
    assert!(matches!(world.answer(read), Ok(Response::Job(job)) if job.record.state() == JobState::Succeeded));
    world.assert_recovers();
}

#[test]
fn absence_of_part_time_nodes_moves_no_record() {
    let mut world = mixed_cluster(4, 2);
    let jobs: Vec<ObjectId> = (0..30).map(|_| world.submit(4, work(10, 0))).collect();
    world.wait_until("all jobs are sealed", |world| jobs.iter().all(|job| world.is_sealed(*job)));
    let places = |world: &World| jobs.iter().map(|job| world.disks_with(*job)).collect::<Vec<_>>();
    let takeovers = |world: &World| (0..4).map(|node| world.counter(node, "takeovers_total")).sum::<u64>();
    let before = (places(&world), takeovers(&world));
    world.power_off(4);
    world.stop(5);
    world.run_for(world.options.repair_after + SECOND * 20);
    assert_eq!((places(&world), takeovers(&world)), before);
    world.assert_recovers();
}

#[test]
fn exclusive_jobs_continue_and_start_while_most_nodes_are_away() {
    let mut world = mixed_cluster(1, 3);
    let running = world.submit(0, on(0, exclusive(30_000)));
    world.wait_for_pod(running);
    (1..4).for_each(|node| world.power_off(node));
    world.wait_until_down(1);
    let new = world.submit(0, exclusive(100));
    world.wait_for(new, JobState::Succeeded);
    world.wait_for(running, JobState::Succeeded);
    assert_eq!(world.assert_recovers().pods(running), 1);
}

#[test]
fn part_time_nodes_give_no_side_a_majority() {
    let mut world = mixed_cluster(3, 3);
    let job = world.run_on(3, &exclusive(40_000));
    world.partition_network(&[0, 3, 4, 5]);
    world.wait_until("the job runs again", |world| world.pods(job) == 2);
    assert!([1, 2].contains(&world.wait_for_pod(job)));
    world.assert_recovers();
}

#[test]
fn job_of_a_vanished_node_runs_again_and_is_sealed_without_it() {
    let mut world = mixed_cluster(3, 1);
    let job = world.run_on(3, &work(10_000, 0));
    world.power_off(3);
    world.wait_for(job, JobState::Succeeded);
    world.wait_until("the job is sealed", |world| world.is_sealed(job));
    assert_eq!(world.assert_recovers().pods(job), 2);
}

#[test]
fn jobs_expire_in_time_while_their_executor_and_coordinator_is_away() {
    let options =
        Options { retention: SHORT_RETENTION, start_offset: SECOND * 3_480, skew_ms: 0, ..Options::new(1, 4) };
    let mut world = mixed_cluster_of(options, 3);
    let tasks = Some(Box::new(Array::of_range("1-40".to_owned())));
    let array = world.submit(3, on(3, Spec { array: tasks, ..work(5_000, 0) }));
    let later = world.submit(3, Spec { delay: Some(SECOND * 50), ..work(100, 0) });
    world.run_for(SECOND * 45);
    let first = array.of_task(1);
    assert!(world.state(first) == Some(JobState::Succeeded) && !world.is_sealed(first));
    world.power_off(3);
    world.cancel(0, array).unwrap();
    world.run_for(SECOND * 100);
    assert_eq!((world.pods(later), world.state(later), world.state(first)), (1, None, None));
    world.assert_recovers();
}

#[test]
fn node_that_returns_after_the_retention_does_not_bring_its_job_back() {
    let options =
        Options { retention: SHORT_RETENTION, start_offset: SECOND * 3_540, skew_ms: 0, ..Options::new(1, 4) };
    let mut world = mixed_cluster_of(options, 3);
    let job = world.run_on(3, &work(5_000, 0));
    world.power_off(3);
    world.run_for(SECOND * 90);
    assert!(world.is_sealed(job));
    assert_eq!(world.assert_recovers().pods(job), 2);
}

#[test]
fn seal_waits_for_a_full_time_node_that_is_cut_off_with_the_executor() {
    let mut world = mixed_cluster(5, 1);
    let job = world.run_on(5, &work(10_000, 0));
    let replicas = world.disks_with(job);
    let other = world.others(&replicas)[0];
    world.partition_network(&[other, 5]);
    world.run_for(SECOND * 50);
    assert!(world.has(other, job) && !world.is_sealed(job));
    world.heal();
    world.wait_until("the job is sealed", |world| world.is_sealed(job));
    world.assert_recovers();
}

#[test]
fn part_time_nodes_alone_refuse_jobs_and_keep_their_results() {
    let mut world = mixed_cluster(1, 2);
    let job = world.submit(0, on(1, work(10_000, 0)));
    world.wait_for_pod(job);
    world.power_off(0);
    world.wait_until_down(0);
    let ask = world.ask_to_submit(1, work(10, 0));
    let refusal = world.outcome(ask).unwrap_err();
    assert!(refusal.code == ErrorCode::Unavailable && refusal.message.contains("n1 is part-time"), "{refusal:?}");
    world.wait_for(job, JobState::Succeeded);
    world.run_for(SECOND);
    world.restart_as(1, true);
    world.run_for(SECOND * 20);
    let world = world.assert_recovers();
    assert_eq!((world.pods(job), world.state(job)), (1, Some(JobState::Succeeded)));
}

#[test]
fn stopped_node_awaits_no_part_time_node() {
    let mut world = mixed_cluster(1, 1);
    let job = world.submit(0, Spec { delay: Some(SECOND * 20), ..exclusive(100) });
    world.stop(0);
    world.power_off(1);
    world.start(0);
    world.wait_for(job, JobState::Succeeded);
    world.assert_recovers();
}

#[test]
fn part_time_node_does_not_vouch_for_old_copies() {
    let mut world = mixed_cluster(2, 1);
    let job = world.submit(0, Spec { delay: Some(SECOND * 20), ..exclusive(100) });
    world.stop(0);
    world.wait_for(job, JobState::Succeeded);
    world.stop(1);
    world.start(0);
    world.run_for(SECOND * 60);
    assert_eq!((world.awaited_by(0), world.pods(job)), (vec![1], 1));
    world.start(1);
    assert_eq!(world.assert_recovers().pods(job), 1);
}

#[test]
fn restart_in_the_other_role_moves_the_records_and_loses_none() {
    let mut world = mixed_cluster_of(Options { replicas: 1, ..Options::new(1, 2) }, 2);
    let jobs: Vec<ObjectId> = (0..30).map(|_| world.submit(0, work(10, 0))).collect();
    world.wait_until("all jobs are sealed", |world| jobs.iter().all(|job| world.is_sealed(*job)));
    world.run_for(SECOND);
    assert!(jobs.iter().any(|job| world.disks_with(*job) == [1]));
    world.restart_as(1, true);
    world.wait_until("n0 has all records", |world| jobs.iter().all(|job| world.disks_with(*job) == [0]));

    // The last full-time node has no other node for its records.
    world.restart_as(0, true);
    world.wait_until("n0 serves", |world| world.status(0) == Status::Serving);
    world.run_for(SECOND * 30);
    assert!(jobs.iter().all(|job| world.disks_with(*job) == [0]));

    world.restart_as(1, false);
    world.wait_until("n1 has all records", |world| jobs.iter().all(|job| world.disks_with(*job) == [1]));
    let world = world.assert_recovers();
    assert!(jobs.iter().all(|job| world.pods(*job) == 1));
}

#[test]
fn report_of_a_node_that_is_paused_until_the_seal_changes_nothing() {
    let mut world = mixed_cluster(3, 1);
    let job = world.run_on(3, &work(10_000, 0));
    world.run_for(SECOND);
    world.pause(3);
    world.wait_until("the job is sealed", |world| world.is_sealed(job));
    let sealed = world.merged(job).unwrap();
    let mut world = world.assert_recovers();
    assert!(world.sealed_while_away.contains(&(job, 3)));
    assert!(world.findings.cases.of("late reports of executors are recorded").excused > 0);
    assert_eq!((world.pods(job), world.merged(job).unwrap().attempts), (2, sealed.attempts));
}

#[test]
fn submit_waits_while_a_new_node_has_met_only_part_time_nodes() {
    let mut world = World::new(Options::new(1, 3));
    for node in [1, 2] {
        world.nodes[node].starts_part_time = true;
        world.start(node);
    }
    world.run_for(SECOND);
    assert_eq!((world.sees(1, 2), world.sees(1, 0)), (Some(MemberState::Alive), None));
    let ask = world.ask_to_submit(1, work(10, 0));
    world.start(0);
    // Random gossip may find the seed only after `join_grace`.
    world.compare_with(1, &[world.nodes[0].id]);
    let job = world.outcome(ask).unwrap().id;
    world.wait_for(job, JobState::Succeeded);
    world.assert_recovers();
}
