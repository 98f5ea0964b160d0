//! Tests that running work survives a loss of network, on the healthy machines and on the machine that is cut off.

use std::time::Duration;

use flockwork_model::array::Array;
use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::request::{ErrorCode, Request};
use flockwork_model::spec::{OnPartition, Spec};

use super::{SECOND, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

fn cluster(seed: u64, nodes: usize, slots: u32) -> World {
    cluster_of(Options { slots, skew_ms: 0, ..Options::new(seed, nodes) })
}

fn on(node: usize, spec: Spec) -> Spec {
    Spec { require: [("place".to_owned(), format!("n{node}"))].into(), ..spec }
}

#[test]
fn idle_node_that_is_cut_off_for_a_short_time_starts_no_job_of_the_others() {
    for seed in 1..=6 {
        let mut world = cluster(seed, 3, 2);
        let jobs = world.fill(&[0, 1], &work(60_000, 0));
        world.cut_off_for(&[2], SECOND * (1 + seed as u32));
        let world = world.assert_first_attempts_succeed(&jobs);
        assert!(jobs.iter().all(|job| world.pods(*job) == 1));
    }
}

#[test]
fn replacements_of_a_small_side_yield_and_the_survivors_save_checkpoints() {
    for (seed, nodes) in [(1, 3), (2, 3), (3, 5), (4, 5), (5, 20)] {
        let mut world = cluster(seed, nodes, 2);
        let (large, small): (Vec<usize>, Vec<usize>) = (0..nodes).partition(|node| *node <= nodes / 2);
        let jobs = world.fill(&large, &work(120_000, 0));
        world.cut_off_for(&small, SECOND * 42);
        assert!(jobs.iter().any(|job| world.pods(*job) > 1), "the small side runs jobs again, with seed {seed}");
        let world = world.assert_first_attempts_succeed(&jobs);
        let saved_by = |job: &ObjectId| world.merged(*job).unwrap().checkpoint().map(|saved| saved.number);
        assert!(jobs.iter().all(|job| saved_by(job) == Some(1)));
    }
}

#[test]
fn attempts_without_a_replacement_run_on_after_their_lost_marks() {
    let mut world = cluster(1, 3, 2);
    let jobs = world.fill(&[0, 1, 2], &work(90_000, 0));
    world.cut_off_for(&[2], SECOND * 25);
    assert!(jobs.iter().all(|job| world.state(*job) == Some(JobState::Pending)), "both sides have marked them");
    world.run_for(SECOND * 3);
    assert!(jobs.iter().all(|job| world.state(*job) == Some(JobState::Running)));
    let world = world.assert_first_attempts_succeed(&jobs);
    assert!(jobs.iter().all(|job| world.pods(*job) == 1 && world.merged(*job).unwrap().losses() == 0));
}

#[test]
fn exclusive_jobs_of_the_majority_run_on() {
    for seed in 1..=8 {
        let mut world = cluster(seed, 3, 2);
        let jobs = world.fill(&[0, 1], &Spec { on_partition: OnPartition::Pause, ..work(90_000, 0) });
        world.cut_off_for(&[2], SECOND * 3 * seed as u32);
        world.assert_first_attempts_succeed(&jobs);
    }
}

#[test]
fn long_attempt_outlasts_a_short_outage_of_its_own_node() {
    let mut world = cluster(1, 3, 1);
    // Its first checkpoint comes after 100 s.
    let job = world.submit(0, work(400_000, 0));
    let node = world.wait_for_pod(job);
    world.run_for(SECOND * 72);
    world.cut_off_for(&[node], SECOND * 5);
    assert_eq!(world.assert_first_attempts_succeed(&[job]).pods(job), 1);
}

#[test]
fn long_attempt_moves_at_once_if_its_node_is_killed_and_later_if_it_is_silent() {
    for (is_killed, seconds) in [(true, 0..2), (false, 7..9)] {
        let mut world = cluster(1, 3, 1);
        let job = world.submit(0, work(400_000, 0));
        let node = world.wait_for_pod(job);
        world.run_for(SECOND * 72);
        let since = world.now;
        world.kill(node);
        world.nodes[node].powered_off = !is_killed;
        world.wait_until("a second attempt runs", |world| world.pods(job) == 2);
        assert!(seconds.contains(&(world.now - since).as_secs()), "{:?}", world.now - since);
        world.cancel(world.up()[0], job).unwrap();
        world.assert_recovers();
    }
}

#[test]
fn short_attempt_moves_at_once_in_a_cluster_where_not_all_members_vote() {
    let mut world = cluster(1, 24, 1);
    let job = world.submit(0, work(10_000, 0));
    let node = world.wait_for_pod(job);
    let since = world.now;
    world.pause(node);
    world.wait_until("a second attempt runs", |world| world.pods(job) == 2);
    assert!(world.now - since < SECOND * 3, "{:?}", world.now - since);
    world.assert_recovers();
}

#[test]
fn cancel_ends_the_wait_for_a_silent_node() {
    let mut world = cluster(1, 3, 1);
    let job = world.submit(0, Spec { lost_after: Some(SECOND * 3_600), ..work(400_000, 0) });
    let node = world.wait_for_pod(job);
    world.power_off(node);
    world.run_for(SECOND * 120);
    assert_eq!((world.state(job), world.pods(job)), (Some(JobState::Running), 1));
    world.cancel(world.up()[0], job).unwrap();
    world.wait_for(job, JobState::Cancelled);
    world.assert_recovers();
}

#[test]
fn lost_after_of_zero_lets_the_newest_attempt_continue() {
    let mut world = cluster(1, 2, 1);
    let job = world.submit(0, Spec { lost_after: Some(Duration::ZERO), ..work(30_000, 0) });
    world.wait_for_pod(job);
    world.cut_off_for(&[0], SECOND * 5);
    let record = world.wait_for(job, JobState::Succeeded);
    assert_eq!(record.representative_attempt().unwrap().claim.number, 2);
    world.assert_recovers();
}

#[test]
fn small_side_ends_no_job_of_the_majority_and_skips_no_dependent() {
    for seed in 1..=6 {
        let mut world = cluster(seed, 5, 2);
        let mut jobs = Vec::new();
        for node in 0..3 {
            let first = world.submit(0, on(node, Spec { lost_limit: 0, ..work(50_000, 0) }));
            let after = vec![Dependency { job: first, condition: Condition::Succeeded }];
            let limited = Spec { delay: Some(SECOND * 15), queue_timeout: Some(SECOND * 20), ..work(40_000, 0) };
            jobs.extend([first, world.submit(0, Spec { after, ..work(100, 0) }), world.submit(0, on(node, limited))]);
        }
        world.run_for(SECOND * 5);
        world.cut_off_for(&[3, 4], SECOND * 30);
        world.assert_first_attempts_succeed(&jobs);
    }
}

#[test]
fn failed_replacement_of_a_small_side_ends_the_job_only_when_the_silent_node_is_forgotten() {
    let mut world = cluster(1, 2, 1);
    let job = world.submit(0, work(5_000, 9));
    let node = world.wait_for_pod(job);
    world.run_for(SECOND);
    world.power_off(node);
    world.run_for(SECOND * 40);
    assert_eq!((world.state(job), world.pods(job)), (Some(JobState::Pending), 2));
    world.forget(1 - node, node).unwrap();
    world.wait_for(job, JobState::Failed);
    world.assert_recovers();
}

#[test]
fn failures_on_a_small_side_halt_no_array_and_decide_about_no_dependent() {
    for (seed, nodes, seconds) in [(1, 3, 11), (2, 3, 40), (3, 5, 11), (4, 5, 40)] {
        let mut world = cluster(seed, nodes, 2);
        let (array, halt) = (Some(Box::new(Array::of_range("1-60"))), Some("now,fail=1".to_owned()));
        let array = world.submit(0, Spec { array, halt, ..work(6_000, 0) });
        let first = world.submit(0, Spec { retries: 2, delay: Some(SECOND * 8), ..work(500, 0) });
        let mut after =
            |condition| world.submit(0, Spec { after: vec![Dependency { job: first, condition }], ..work(100, 0) });
        let (next, handler) = (after(Condition::Succeeded), after(Condition::Failed));
        world.run_for(SECOND);
        let small: Vec<usize> = (nodes / 2 + 1..nodes).collect();
        world.ledger.failing_nodes.extend(&small);
        world.partition_network(&small);
        world.run_for(SECOND * seconds);
        let new = world.submit(small[0], work(100, 0));
        world.wait_for(new, JobState::Failed);
        world.ledger.failing_nodes.clear();
        let world = world.assert_recovers();
        assert_eq!([array, first, next].map(|job| world.state(job)), [Some(JobState::Succeeded); 3], "seed {seed}");
        assert_eq!(world.pods(handler), 0);
    }
}

#[test]
fn small_side_does_not_deny_a_job_that_only_the_other_side_stores() {
    let mut world = cluster(1, 7, 2);
    let job = world.submit(0, work(100, 0));
    world.wait_for(job, JobState::Succeeded);
    world.run_for(SECOND * 5);
    let small = world.others(&world.disks_with(job))[..2].to_vec();
    world.partition_network(&small);
    world.run_for(SECOND * 30);
    let request = world.ask(small[0], Request::Job(job.into())).unwrap();
    assert_eq!(world.answer(request).unwrap_err().code, ErrorCode::Unavailable);
    world.assert_recovers();
}
