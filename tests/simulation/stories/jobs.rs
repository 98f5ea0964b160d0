//! Tests submits and their keys, retries, cancels, time limits and queues.

use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::{JobState, StopKind};
use flockwork_model::member::Status;
use flockwork_model::request::{ErrorCode, JobDraft, Request, Submitted};
use flockwork_model::spec::{Durability, Spec};
use flockwork_protocol::client_requests::RequestId;

use super::{SECOND, cluster, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

#[test]
fn job_submitted_to_any_node_runs_once() {
    let mut world = cluster(3);
    let jobs: Vec<ObjectId> = (0..12).map(|at| world.submit(at % 3, work(50, 0))).collect();
    for job in jobs {
        world.wait_for(job, JobState::Succeeded);
        assert_eq!(world.pods(job), 1);
    }
    world.assert_recovers();
}

#[test]
fn receipt_has_as_many_copies_as_the_durability_requires() {
    let mut world = cluster(4);
    for (durability, copies) in [(Durability::One, 1), (Durability::Majority, 2), (Durability::All, 3)] {
        let ask = world.ask_to_submit(0, Spec { durability, ..work(50, 0) });
        let receipt = world.outcome(ask).unwrap().receipt;
        assert_eq!(receipt.wanted, copies);
        assert!(receipt.stored >= copies, "{receipt:?}");
    }
    world.assert_recovers();
}

/// A job that starts after `delay`, and must have ended 60 s later.
fn timed(delay: Duration) -> Spec {
    Spec { delay: Some(delay), total_timeout: Some(delay + SECOND * 60), ..work(50, 0) }
}

#[test]
fn delay_continues_when_the_owner_changes() {
    let mut world = cluster_of(Options { replicas: 1, ..Options::new(1, 3) });
    let job = world.submit(0, timed(SECOND * 60));
    let submitted = world.now;
    for _ in 0..2 {
        world.run_for(SECOND * 10);
        let owner = world.owner(job);
        world.leave(owner);
        world.wait_until("the node has left", |world| world.process(owner).is_none());
    }
    assert_eq!(world.pods(job), 0);
    world.run_for((submitted + SECOND * 62).saturating_sub(world.now));
    assert_eq!(world.state(job), Some(JobState::Succeeded));
    world.assert_recovers();
}

#[test]
fn wrong_wall_clocks_do_not_change_delays() {
    let mut world = cluster(3);
    for (node, hours) in [(0, -4), (1, 0), (2, 4)] {
        world.nodes[node].skew_ms = hours * 3_600_000;
    }
    let jobs: Vec<ObjectId> = (0..12).map(|at| world.submit(at % 3, timed(SECOND * 60))).collect();
    let submitted = world.now;
    world.run_for(SECOND * 10);
    (0..3).for_each(|node| world.kill(node));
    world.run_for(SECOND);
    (0..3).for_each(|node| world.start(node));
    world.run_for((submitted + SECOND * 55).saturating_sub(world.now));
    assert!(jobs.iter().all(|job| world.pods(*job) == 0), "no delay is over");
    world.run_for(SECOND * 10);
    assert!(jobs.iter().all(|job| world.state(*job) == Some(JobState::Succeeded)));
    world.assert_recovers();
}

#[test]
fn one_key_submitted_to_three_nodes_at_once_gives_one_job() {
    let mut world = cluster(3);
    let spec = Spec { key: Some("the same".into()), ..work(100, 0) };
    let asks: Vec<RequestId> = (0..3).map(|node| world.ask_to_submit(node, spec.clone())).collect();
    let jobs: Vec<Submitted> = asks.into_iter().map(|ask| world.outcome(ask).unwrap()).collect();
    assert!(jobs.iter().all(|job| job.id == jobs[0].id));
    assert_eq!(jobs.iter().filter(|job| !job.existed).count(), 1);
    world.wait_for(jobs[0].id, JobState::Succeeded);
    assert_eq!(world.pods(jobs[0].id), 1);
    world.assert_recovers();
}

#[test]
fn key_used_for_another_spec_is_a_conflict() {
    let mut world = cluster(3);
    let spec = Spec { key: Some("taken".into()), ..work(100, 0) };
    world.submit(0, spec.clone());
    world
        .clients
        .keys
        .insert("taken".into(), flockwork_simulation::clients::Keyed { spec: spec.clone(), job: None, misused: true });
    let ask = world.ask_to_submit(1, Spec { retries: 7, ..spec });
    assert_eq!(world.outcome(ask).unwrap_err().code, ErrorCode::Conflict);
    world.assert_recovers();
}

#[test]
fn failed_attempts_are_retried_with_growing_delays() {
    let mut world = cluster(3);
    let job = world.submit(0, Spec { retries: 3, ..work(50, 3) });
    let record = world.wait_for(job, JobState::Succeeded);
    assert_eq!(record.failures(), 3);
    let starts: Vec<Duration> = world.ledger.runs_of(job).filter_map(|run| run.started).collect();
    let waits: Vec<f64> = starts.windows(2).map(|pair| (pair[1] - pair[0]).as_secs_f64()).collect();
    assert!(
        (0.75..1.6).contains(&waits[0]) && (1.5..2.6).contains(&waits[1]) && (3.0..4.6).contains(&waits[2]),
        "{waits:?}"
    );
    world.assert_recovers();
}

#[test]
fn job_fails_after_its_last_retry_or_an_exit_code_without_retry() {
    let mut world = cluster(3);
    let used_up = world.submit(0, Spec { retries: 1, ..work(50, 9) });
    let hopeless = world.submit(0, Spec { retries: 9, no_retry_on: [1].into(), ..work(50, 9) });
    world.wait_for(used_up, JobState::Failed);
    world.wait_for(hopeless, JobState::Failed);
    assert_eq!((world.pods(used_up), world.pods(hopeless)), (2, 1));
    world.assert_recovers();
}

#[test]
fn cancel_stops_a_running_job() {
    let mut world = cluster(3);
    let job = world.submit(0, work(50_000, 0));
    world.wait_for_pod(job);
    world.cancel(1, job).unwrap();
    world.wait_for(job, JobState::Cancelled);
    assert!(world.ledger.runs_of(job).all(|run| run.ended.is_some()));
    world.assert_recovers();
}

#[test]
fn cancelled_pending_job_never_runs() {
    let mut world = cluster(3);
    let job = world.submit(0, Spec { delay: Some(SECOND * 5), ..work(50, 0) });
    world.cancel(2, job).unwrap();
    world.wait_for(job, JobState::Cancelled);
    world.run_for(SECOND * 8);
    assert_eq!(world.pods(job), 0);
    world.assert_recovers();
}

#[test]
fn job_cancelled_while_its_claim_is_written_leaves_no_pod() {
    let mut world = cluster(3);
    world.nodes.iter_mut().for_each(|node| node.disk.slow_ms = 1_000.0);
    for after_ms in (0..1_000).step_by(50) {
        let job = world.submit(0, work(60_000, 0));
        world
            .poll_until_some("the job is claimed", |world| (world.state(job) == Some(JobState::Running)).then_some(()));
        world.run_for(Duration::from_millis(after_ms));
        world.cancel(0, job).unwrap();
        world.run_for(SECOND * 2);
        assert!(world.ledger.runs_of(job).all(|run| run.ended.is_some()), "cancelled {after_ms} ms after its claim");
    }
    world.assert_recovers();
}

#[test]
fn cancels_are_answered_while_slow_disks_never_rest() {
    let mut world = cluster(2);
    let jobs: Vec<ObjectId> = (0..200).map(|_| world.submit(0, timed(SECOND * 600))).collect();
    world.nodes.iter_mut().for_each(|node| node.disk.slow_ms = 2_500.0);
    let mut cancels = Vec::new();
    for job in jobs {
        cancels.extend(world.ask(0, Request::Cancel { job: job.into(), reason: "enough".into() }));
        world.run_for(SECOND / 10);
    }
    assert_eq!(cancels.into_iter().filter(|cancel| world.answer(*cancel).is_ok()).count(), 200);
    world.assert_recovers();
}

#[test]
fn time_limits_stop_jobs() {
    let mut world = cluster(3);
    let attempt = world.submit(0, Spec { timeout: Some(SECOND), ..work(9_000, 0) });
    let total = world.submit(0, Spec { total_timeout: Some(SECOND * 2), ..work(9_000, 0) });
    let nowhere = [("place".to_owned(), "the moon".to_owned())].into();
    let queue = world.submit(0, Spec { queue_timeout: Some(SECOND), require: nowhere, ..work(50, 0) });
    for (job, stop) in [(attempt, None), (total, Some(StopKind::TimedOut)), (queue, Some(StopKind::TimedOut))] {
        let record = world.wait_for(job, JobState::Failed);
        assert_eq!(record.stop.map(|stop| stop.kind), stop);
    }
    assert!(world.ledger.runs_of(total).all(|run| run.ended.is_some()));
    world.assert_recovers();
}

#[test]
fn job_runs_only_on_nodes_with_the_required_labels() {
    let mut world = cluster(4);
    let there = [("place".to_owned(), "n2".to_owned())];
    let job = world.submit(0, Spec { require: there.into(), ..work(50, 0) });
    world.wait_for(job, JobState::Succeeded);
    assert!(world.ledger.runs_of(job).all(|run| run.node == 2));
    world.assert_recovers();
}

#[test]
fn jobs_beyond_the_capacity_wait_and_run_once() {
    let mut world = cluster(2);
    let jobs: Vec<ObjectId> = (0..40).map(|_| world.submit(0, work(300, 0))).collect();
    for job in jobs {
        world.wait_for(job, JobState::Succeeded);
        assert_eq!(world.pods(job), 1);
    }
    assert!(world.ledger.runs.iter().any(|run| run.node == 0) && world.ledger.runs.iter().any(|run| run.node == 1));
    world.assert_recovers();
}

#[test]
fn single_node_runs_jobs_and_continues_after_a_restart() {
    let mut world = cluster_of(Options { replicas: 1, ..Options::new(1, 1) });
    let done = world.submit(0, work(100, 0));
    world.wait_for(done, JobState::Succeeded);
    let cut_short = world.submit(0, work(2_000, 0));
    world.wait_for_pod(cut_short);
    world.kill(0);
    world.run_for(SECOND);
    world.start(0);
    let record = world.wait_for(cut_short, JobState::Succeeded);
    assert_eq!((record.losses(), record.overlaps().len()), (1, 0));
    world.assert_recovers();
}

#[test]
fn restarted_owner_reconciles_thousands_of_jobs_at_once() {
    const JOBS: usize = 2_500;
    let mut world = cluster_of(Options { slots: 64, ..Options::new(1, 1) });
    let draft = JobDraft { spec: Spec { delay: Some(SECOND * 5), ..work(1_000, 0) }, retry_of: None };
    let ask = world.submit_drafts(0, vec![draft; JOBS]).expect("the node is up");
    world.answer(ask).expect("the jobs are acknowledged");
    world.kill(0);
    world.run_for(SECOND * 10);
    world.start(0);
    world.poll_until_some("the node serves", |world| (world.status(0) == Status::Serving).then_some(()));
    world.run_for(SECOND / 1_000);
    let jobs = world.peer(0).expect("the node is up").snapshot(world.local_now(0)).jobs;
    assert_eq!(jobs.waiting + jobs.pods, JOBS as u64, "{jobs:?}");
    world.assert_recovers();
}

#[test]
fn job_with_a_ttl_expires_before_others() {
    let mut world = cluster(3);
    let brief = world.submit(0, Spec { ttl: Some(SECOND * 3_600), ..work(50, 0) });
    let other = world.submit(0, work(50, 0));
    world.run_for(SECOND * 60);
    assert_eq!([world.disks_with(brief).len(), world.disks_with(other).len()], [3, 3]);
    world.run_for(SECOND * 2 * 3_600);
    assert_eq!([world.disks_with(brief).len(), world.disks_with(other).len()], [0, 3]);
    world.assert_recovers();
}

#[test]
fn impossible_jobs_block_no_other_job() {
    let mut world = cluster(3);
    let impossible = |at: usize| Spec { require: [(format!("label-{at}"), "yes".to_owned())].into(), ..work(50, 0) };
    let waiting: Vec<ObjectId> = (0..100).map(|at| world.submit(at % 3, impossible(at))).collect();
    for node in 0..3 {
        let job = world.submit(node, work(50, 0));
        world.run_for(SECOND);
        assert_eq!(world.state(job), Some(JobState::Succeeded));
    }
    for job in waiting {
        world.cancel(0, job).expect("the job is cancelled");
    }
    world.assert_recovers();
}

#[test]
fn stream_of_small_jobs_does_not_starve_a_large_one() {
    let mut world = cluster(2);
    let submit_some = |world: &mut World| (0..5).for_each(|at| _ = world.ask_to_submit(at % 2, work(1_000, 0)));
    (0..10).for_each(|_| submit_some(&mut world));
    let large = world.submit(0, Spec { slots: 4, ..work(1_000, 0) });
    let submitted = world.now;
    while world.pods(large) == 0 {
        assert!(world.now < submitted + SECOND * 15, "the large job starves");
        submit_some(&mut world);
        world.run_for(SECOND / 2);
    }
    assert!(world.now > submitted + SECOND, "small jobs used all nodes until then");
    world.assert_recovers();
}
