//! Tests jobs on several nodes: their ranks start and end together, and no such job starves or blocks another.

use std::collections::BTreeSet;

use flockwork_model::array::Array;
use flockwork_model::attempt::Phase;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::request::{Request, Response};
use flockwork_model::spec::Spec;

use super::{SECOND, cluster, submit_owned_by};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::World;

fn on_nodes(nodes: u32, spec: Spec) -> Spec {
    Spec { nodes: Some(nodes), ..spec }
}

/// Waits until all ranks of the job run. Returns their nodes, from rank 0 on.
#[track_caller]
fn wait_for_ranks(world: &mut World, job: ObjectId, count: usize) -> Vec<usize> {
    world.wait_until("all ranks run", |world| world.ledger.running().filter(|run| run.job == job).count() == count);
    let mut ranks: Vec<_> = world.ledger.running().filter(|run| run.job == job).collect();
    ranks.sort_by_key(|run| run.rank.as_ref().unwrap().number);
    ranks.iter().map(|run| run.node).collect()
}

fn phases(record: &Job) -> Vec<Phase> {
    let mut attempts: Vec<_> = record.attempts.values().filter(|attempt| attempt.may_have_run()).collect();
    attempts.sort_by_key(|attempt| attempt.claim.number);
    attempts.iter().map(|attempt| attempt.phase()).collect()
}

#[test]
fn ranks_run_on_different_nodes_and_a_failure_uses_one_retry() {
    let mut world = cluster(4);
    let job = world.submit(0, on_nodes(3, Spec { retries: 1, ..work(9_000, 1) }));
    assert_eq!(BTreeSet::from_iter(wait_for_ranks(&mut world, job, 3)).len(), 3);
    let record = world.wait_for(job, JobState::Succeeded);
    assert_eq!((phases(&record), world.pods(job)), (vec![Phase::Failed, Phase::Succeeded], 6));
    assert_eq!(record.overlaps(), []);
    world.assert_recovers();
}

#[test]
fn round_continues_from_its_checkpoint_on_a_spare_node() {
    for (launcher, victim) in [(false, 0), (false, 2), (true, 0), (true, 1)] {
        let mut world = cluster(4);
        let job = world.submit(0, on_nodes(3, Spec { launcher, ..work(20_000, 0) }));
        let nodes = wait_for_ranks(&mut world, job, 3);
        world.run_for(SECOND * 7);
        world.power_off(nodes[victim]);
        assert_eq!(phases(&world.wait_for(job, JobState::Succeeded)), [Phase::Lost, Phase::Succeeded]);
        assert!(world.ledger.runs_of(job).skip(3).all(|run| run.first_depth == 1));
        world.assert_recovers();
    }
}

#[test]
fn ranks_that_fail_because_a_node_has_died_use_no_retry() {
    let mut world = cluster(4);
    let job = world.submit(0, on_nodes(3, work(3_000, 0)));
    let nodes = wait_for_ranks(&mut world, job, 3);
    world.ledger.failing_nodes.insert(nodes[0]);
    world.run_for(SECOND * 2);
    world.power_off(nodes[1]);
    world.run_for(SECOND * 3 / 2);
    world.ledger.failing_nodes.clear();
    assert_eq!(phases(&world.wait_for(job, JobState::Succeeded)), [Phase::Lost, Phase::Succeeded]);
    world.assert_recovers();
}

#[test]
fn long_round_outlasts_a_short_outage_of_any_node() {
    for place in 0..4 {
        let mut world = cluster(4);
        let job = world.submit(0, on_nodes(3, Spec { lost_after: Some(SECOND * 60), ..work(50_000, 0) }));
        wait_for_ranks(&mut world, job, 3);
        world.partition_network(&[place]);
        world.run_for(SECOND * 20);
        world.heal();
        assert_eq!(phases(&world.wait_for(job, JobState::Succeeded)), [Phase::Succeeded]);
        world.assert_recovers();
    }
}

#[test]
fn launcher_that_exits_after_the_others_gave_up_has_not_succeeded() {
    let mut world = cluster(3);
    let job = world.submit(0, on_nodes(2, Spec { launcher: true, ..work(20_000, 0) }));
    let first = wait_for_ranks(&mut world, job, 2)[0];
    world.pause(first);
    world.run_for(SECOND * 21);
    world.resume(first);
    assert_eq!(
        phases(&world.wait_for(job, JobState::Succeeded)).iter().position(|it| *it == Phase::Succeeded),
        Some(1)
    );
    world.assert_recovers();
}

#[test]
fn shutdown_of_one_node_returns_the_whole_round() {
    for victim in 0..2 {
        let mut world = cluster(3);
        let job = world.submit(0, on_nodes(2, Spec { lost_limit: 0, ..work(9_000, 0) }));
        let nodes = wait_for_ranks(&mut world, job, 2);
        world.leave(nodes[victim]);
        assert_eq!(phases(&world.wait_for(job, JobState::Succeeded)), [Phase::Returned, Phase::Succeeded]);
        world.assert_recovers();
    }
}

#[test]
fn two_owners_get_the_whole_cluster_in_turn_although_small_jobs_wait() {
    let mut world = cluster(4);
    let whole = || on_nodes(4, Spec { slots: 4, ..work(2_000, 0) });
    let jobs = [0, 1].map(|owner| submit_owned_by(&mut world, owner, whole()));
    let small = [700, 1_900, 4_300]
        .map(|ms| world.submit(2, Spec { array: Some(Box::new(Array::of_range("1-9000"))), ..work(ms, 0) }));
    // The jobs are due after one minute, and keep capacity after another one.
    let have_succeeded = |world: &World| jobs.iter().all(|job| world.state(*job) == Some(JobState::Succeeded));
    assert!(world.run_until(SECOND * 160, have_succeeded));
    for array in small {
        assert_eq!(world.state(array), Some(JobState::Running));
        world.cancel(0, array).unwrap();
    }
    world.assert_recovers();
}

#[test]
fn job_that_can_never_fit_says_so_and_blocks_nothing() {
    let mut world = cluster(3);
    let large = world.submit(0, on_nodes(4, Spec { slots: 4, ..work(100, 0) }));
    world.run_for(SECOND * 90);
    let request = world.ask(1, Request::Explain(large.into())).unwrap();
    let Ok(Response::Explanation(explanation)) = world.answer(request) else { panic!("no explanation") };
    assert_eq!(explanation.reason, "the job needs 4 nodes, but the cluster has 3");
    let small = world.submit(0, on_nodes(3, Spec { slots: 4, ..work(100, 0) }));
    world.wait_for(small, JobState::Succeeded);
    let fourth = world.add_machine();
    world.start(fourth);
    world.wait_for(large, JobState::Succeeded);
    world.assert_recovers();
}

#[test]
fn rank_0_starts_to_collect_the_output_of_a_rank_that_has_failed_at_once() {
    let mut world = super::cluster(3);
    world.network.stragglers = 20.0;
    for _ in 0..100 {
        let job = world.submit(0, Spec { nodes: Some(3), ..work(1, 1) });
        world.wait_for(job, JobState::Failed);
        assert!(world.ledger.runs_of(job).any(|run| run.rank.as_ref().is_some_and(|rank| rank.number == 0)));
    }
    world.assert_recovers();
}
