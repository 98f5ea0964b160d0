//! Tests jobs that wait for others while the owners of both die or are cut off.

use std::time::Duration;

use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;

use super::{SECOND, cluster, cluster_of};
use flockwork_simulation::dependencies::flow_runs_while_a_node_returns;
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

fn after(jobs: &[(ObjectId, Condition)], spec: Spec) -> Spec {
    Spec {
        after: jobs.iter().map(|(job, condition)| Dependency { job: *job, condition: *condition }).collect(),
        ..spec
    }
}

/// When the first pod of the job began and when its last one ended.
fn ran(world: &World, job: ObjectId) -> (Duration, Duration) {
    let runs: Vec<_> = world.ledger.runs_of(job).collect();
    let begun = runs.iter().filter_map(|run| run.started).min();
    (begun.expect("it ran"), runs.iter().filter_map(|run| run.ended).max().expect("it has ended"))
}

#[test]
fn chain_runs_in_order_while_its_owners_die() {
    let mut world = cluster(6);
    let mut chain = vec![world.submit(0, work(2_000, 0))];
    for _ in 0..4 {
        let previous = [(*chain.last().unwrap(), Condition::Succeeded)];
        chain.push(world.submit(0, after(&previous, work(2_000, 0))));
    }
    for job in [chain[1], chain[3]] {
        world.run_for(SECOND);
        let owner = world.owner(job);
        world.kill(owner);
    }
    for job in &chain {
        world.wait_for(*job, JobState::Succeeded);
    }
    for pair in chain.windows(2) {
        assert!(ran(&world, pair[0]).1 <= ran(&world, pair[1]).0, "a job began before the previous one had ended");
    }
    world.assert_recovers();
}

#[test]
fn failure_cancels_the_jobs_that_need_a_success() {
    let mut world = cluster(3);
    let failing = world.submit(0, Spec { retries: 0, ..work(1_000, 1) });
    let needs_success = world.submit(1, after(&[(failing, Condition::Succeeded)], work(100, 0)));
    let next = world.submit(1, after(&[(needs_success, Condition::Succeeded)], work(100, 0)));
    let needs_failure = world.submit(2, after(&[(failing, Condition::Failed)], work(100, 0)));
    let needs_both =
        world.submit(2, after(&[(failing, Condition::Ended), (needs_failure, Condition::Succeeded)], work(100, 0)));
    world.wait_for(failing, JobState::Failed);
    world.run_for(SECOND * 2);
    assert_eq!(world.state(needs_success), Some(JobState::Cancelled));
    assert_eq!(world.state(next), Some(JobState::Cancelled));
    assert!(world.merged(next).unwrap().stop.unwrap().reason.contains("succeeds"));
    world.wait_for(needs_failure, JobState::Succeeded);
    world.wait_for(needs_both, JobState::Succeeded);
    world.assert_recovers();
}

#[test]
fn node_that_returns_from_a_cut_lets_no_step_start_early_or_be_skipped() {
    for seed in 0..8 {
        let (world, flow) = flow_runs_while_a_node_returns(None, seed);
        world.assert_no_violation();
        let flow = world.merged(flow).unwrap();
        assert_eq!(flow.state(), JobState::Succeeded);
        assert!(flow.steps().iter().all(|(step, _)| world.pods(*step) > 0), "seed {seed}");
    }
}

#[cfg(feature = "sabotage")]
#[test]
fn checkers_notice_an_absence_that_was_not_confirmed() {
    let bug = Some(flockwork_protocol::sabotage::Bug::TrustFirstAbsence);
    let worlds = (0..8).map(|seed| flow_runs_while_a_node_returns(bug, seed).0);
    let checkers: Vec<&str> = worlds.flat_map(|world| world.findings.violations).map(|found| found.checker).collect();
    assert!(checkers.contains(&"a job is skipped only if a condition can never come true"), "{checkers:?}");
    assert!(checkers.contains(&"a job starts only after its conditions have come true"), "{checkers:?}");
}

#[test]
fn job_waits_while_all_replicas_of_the_awaited_one_are_down() {
    let mut world = cluster(7);
    let first = world.submit(0, Spec { delay: Some(SECOND * 40), ..work(100, 0) });
    world.run_for(SECOND);
    let replicas = world.disks_with(first);
    let coordinator = world.others(&replicas)[0];
    for node in &replicas {
        world.kill(*node);
    }
    world.run_for(SECOND * 10);
    let conditions = [Condition::Succeeded, Condition::Ended];
    let waiting = conditions.map(|condition| world.submit(coordinator, after(&[(first, condition)], work(100, 0))));
    world.run_for(SECOND * 20);
    assert_eq!(waiting.map(|job| world.state(job)), [Some(JobState::Pending); 2]);
    for node in &replicas {
        world.start(*node);
    }
    for job in waiting {
        world.wait_for(job, JobState::Succeeded);
    }
    world.assert_recovers();
}

#[test]
fn job_counts_as_deleted_when_each_member_lacks_it_or_is_forgotten() {
    let mut world = cluster(4);
    let needs_success = || after(&[(ObjectId(1 << 100), Condition::Succeeded)], work(100, 0));
    let beside_all = world.submit(0, needs_success());
    world.wait_for(beside_all, JobState::Cancelled);
    world.power_off(3);
    world.wait_until_down(3);
    let beside_absent = world.submit(0, needs_success());
    world.run_for(SECOND * 60);
    assert_eq!(world.state(beside_absent), Some(JobState::Pending), "the absent member may have the job");
    world.forget(0, 3).unwrap();
    world.wait_for(beside_absent, JobState::Cancelled);
}

#[test]
#[ignore = ".ci/long"]
fn released_job_starts_although_the_other_one_has_expired() {
    let mut world = cluster(3);
    let first = world.submit(0, Spec { ttl: Some(SECOND * 3_600), ..work(100, 0) });
    let nowhere = [("gpu".to_owned(), "yes".to_owned())].into();
    let second = world.submit(1, after(&[(first, Condition::Succeeded)], Spec { require: nowhere, ..work(100, 0) }));
    world.run_for(SECOND * 8 * 3_600);
    assert!(world.merged(first).is_none(), "it has expired");
    let owner = world.owner(second);
    world.kill(owner);
    world.run_for(SECOND * 30);
    assert_eq!(world.state(second), Some(JobState::Pending), "it waits for a node, and not for the other job");
    world.cancel(world.up()[0], second).unwrap();
    world.assert_recovers();
}

#[test]
#[ignore = ".ci/long"]
fn late_success_of_a_failed_job_starts_nothing() {
    const DAY: Duration = Duration::from_secs(24 * 3_600);
    let mut world = cluster_of(Options { forget_after: DAY, ..Options::new(1, 7) });
    // The executor must store neither job as a replica, or else it would go on with both alone.
    let (first, second, executor) = (0..50)
        .find_map(|_| {
            let first = world.submit(0, Spec { lost_limit: 0, ..work(3_000, 0) });
            let second = world.submit(0, after(&[(first, Condition::Succeeded)], work(100, 0)));
            let executor = world.wait_for_pod(first);
            (!world.has(executor, second)).then_some((first, second, executor))
        })
        .expect("three of seven nodes store a job");
    world.partition_network(&[executor]);
    world.wait_until("the second job can never start", |world| {
        let is_skipped = |node: usize| {
            let held = world.peer(node).and_then(|peer| peer.records().get(second));
            held.is_some_and(|held| held.state() == JobState::Cancelled)
        };
        world.others(&[executor]).into_iter().any(is_skipped)
    });
    world.run_for(SECOND * 2 * 3_600);
    world.heal();
    world.wait_for(first, JobState::Succeeded);
    world.run_for(SECOND * 30);
    assert_eq!((world.state(second), world.pods(second)), (Some(JobState::Cancelled), 0));
    world.assert_recovers();
}

#[test]
#[ignore = ".ci/long"]
fn job_that_succeeded_is_kept_as_long_as_another_one_waits() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let mut world = cluster(3);
    let early = world.submit(0, Spec { ttl: Some(SECOND * 600), ..work(100, 0) });
    let late = world.submit(0, Spec { delay: Some(HOUR * 8), ..work(100, 0) });
    let both = world.submit(1, after(&[(late, Condition::Succeeded), (early, Condition::Succeeded)], work(100, 0)));
    world.run_for(HOUR * 8);
    world.wait_for(both, JobState::Succeeded);
    let expires_hour = world.merged(early).unwrap().expires_hour().unwrap();
    assert!(expires_hour <= (world.local_now(0).wall + HOUR * 6).hour(), "it expires soon after the wait");
    world.assert_recovers();
}
