//! Tests the limits of queues while their owners die and the network is partitioned.

use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::member::PartitionSet;
use flockwork_model::queue::{Queue, QueueStatus};
use flockwork_model::request::{Request, Response};
use flockwork_model::spec::{Backoff, OnPartition, Spec};

use super::{SECOND, cluster, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

/// A job of queue `db` that takes `ms` milliseconds. At most `limit` run at once.
fn queued(limit: u32, ms: u64) -> Spec {
    Spec { queue: Some(Queue { name: "db".into(), limit, for_all: false, rate: None }), ..work(ms, 0) }
}

/// The highest number of pods of these jobs that ran at once.
fn most_at_once(world: &World, jobs: &[ObjectId]) -> usize {
    let runs: Vec<_> = jobs.iter().flat_map(|job| world.ledger.runs_of(*job)).collect();
    let at = |moment: Duration| {
        let runs_then = runs.iter().filter(|run| {
            run.started.is_some_and(|from| from <= moment) && run.ended.is_none_or(|until| until > moment)
        });
        runs_then.count()
    };
    runs.iter().filter_map(|run| run.started).map(at).max().unwrap_or_default()
}

fn status(world: &mut World, node: usize) -> QueueStatus {
    let all = (0..=u8::MAX).map(|partition| flockwork_model::id::Partition(partition.into())).collect::<PartitionSet>();
    let ask = world.ask(node, Request::Queues { partitions: all }).expect("the node is up");
    match world.answer(ask) {
        Ok(Response::Queues(queues)) => queues.into_iter().next().expect("there is one queue"),
        other => panic!("expected queues, got {other:?}"),
    }
}

#[test]
fn queue_keeps_its_limit_while_its_owners_die() {
    let mut world = cluster(5);
    let jobs: Vec<ObjectId> = (0..60).map(|at| world.submit(at % 5, queued(3, 1_000))).collect();
    for _ in 0..2 {
        world.run_for(SECOND * 2);
        let owner = world.owner(jobs[0]);
        world.kill(owner);
    }
    for job in &jobs {
        world.wait_for(*job, JobState::Succeeded);
    }
    assert_eq!(most_at_once(&world, &jobs), 3);
    world.assert_recovers();
}

#[test]
fn each_side_of_a_network_partition_keeps_the_limit_and_the_excess_is_reported() {
    // The report compares times of several nodes.
    let mut world = cluster_of(Options { skew_ms: 0, ..Options::new(1, 5) });
    let jobs: Vec<ObjectId> = (0..30).map(|_| world.submit(0, queued(3, 30_000))).collect();
    world.run_for(SECOND);
    let owner = world.owner(jobs[0]);
    let minority = [owner, world.others(&[owner])[0]];
    world.partition_network(&minority);
    world.run_for(SECOND * 40);
    world.heal();
    world.run_for(SECOND * 5);
    let excess = status(&mut world, 0).excess.expect("the owner has noticed it");
    assert!((4..=6).contains(&excess.running) && excess.limit == 3, "{excess:?}");
    for job in &jobs {
        world.run_until(SECOND * 300, |world| world.state(*job) == Some(JobState::Succeeded));
    }
    assert!(most_at_once(&world, &jobs) <= 6);
    world.assert_recovers();
}

#[test]
fn exclusive_jobs_keep_the_limit_in_a_network_partition_and_their_fences_grow() {
    let mut world = cluster(5);
    let exclusive = || Spec { on_partition: OnPartition::Pause, ..queued(2, 4_000) };
    let jobs: Vec<ObjectId> = (0..12).map(|_| world.submit(0, exclusive())).collect();
    world.run_for(SECOND);
    let owner = world.owner(jobs[0]);
    let minority = [owner, world.others(&[owner])[0]];
    world.partition_network(&minority);
    world.run_for(SECOND * 40);
    world.heal();
    for job in &jobs {
        world.run_until(SECOND * 120, |world| world.state(*job) == Some(JobState::Succeeded));
        assert_eq!(world.state(*job), Some(JobState::Succeeded));
    }
    assert_eq!(most_at_once(&world, &jobs), 2);
    let mut fences: Vec<(Duration, u64)> = Vec::new();
    for job in &jobs {
        let record = world.merged(*job).unwrap();
        let started = world.ledger.runs_of(*job).filter_map(|run| Some((run.started?, run.claim)));
        fences.extend(started.map(|(at, claim)| (at, record.attempts[&claim].claim.queue_fence.unwrap())));
    }
    fences.sort_unstable();
    assert!(fences.windows(2).all(|pair| pair[0].1 != pair[1].1), "{fences:?}");
    let (first, last) = (fences.first().unwrap().1, fences.last().unwrap().1);
    assert!(first < last, "{fences:?}");
    world.assert_recovers();
}

#[test]
fn job_in_a_backoff_holds_no_place() {
    let mut world = cluster(3);
    let backoff = Backoff { initial: SECOND * 30, ..Backoff::default() };
    let failing = Spec { retries: 1, backoff, queue: queued(1, 0).queue, ..work(100, 1) };
    let failing = world.submit(0, failing);
    world.run_for(SECOND);
    let other = world.submit(1, queued(1, 100));
    world.run_for(SECOND * 2);
    assert_eq!((world.state(failing), world.state(other)), (Some(JobState::Pending), Some(JobState::Succeeded)));
    world.cancel(0, failing).unwrap();
    world.assert_recovers();
}

#[test]
fn full_queue_does_not_delay_other_jobs() {
    let mut world = cluster_of(Options { slots: 4, ..Options::new(1, 3) });
    let jobs: Vec<ObjectId> = (0..300).map(|at| world.submit(at % 3, queued(1, 20_000))).collect();
    let other = world.submit(1, work(100, 0));
    world.run_for(SECOND * 2);
    assert_eq!(world.state(other), Some(JobState::Succeeded));
    let status = status(&mut world, 2);
    assert_eq!((status.running, status.waiting, status.limit), (1, 299, 1));
    for job in jobs {
        world.cancel(0, job).unwrap();
    }
    world.assert_recovers();
}

#[test]
fn paused_queue_starts_no_job_until_it_is_resumed() {
    let mut world = cluster(4);
    let pause = Spec { queue: Some(Queue { name: "db".into(), limit: 0, for_all: true, rate: None }), ..work(100, 0) };
    let pause = world.submit(0, pause);
    let jobs: Vec<ObjectId> = (0..6).map(|_| world.submit(1, queued(2, 500))).collect();
    let owner = world.owner(pause);
    world.kill(owner);
    world.run_for(SECOND * 20);
    assert_eq!(jobs.iter().map(|job| world.pods(*job)).sum::<usize>(), 0);
    world.cancel(world.up()[0], pause).unwrap();
    for job in &jobs {
        world.wait_for(*job, JobState::Succeeded);
    }
    assert_eq!(most_at_once(&world, &jobs), 2);
    world.assert_recovers();
}

#[test]
fn rate_limits_the_starts_although_the_owner_dies() {
    let mut world = cluster_of(Options { skew_ms: 0, ..Options::new(1, 5) });
    let rate = Some("4/10s".parse().unwrap());
    let setter = Spec { queue: Some(Queue { name: "db".into(), limit: 9, for_all: true, rate }), ..work(100, 0) };
    let setter = world.submit(0, setter);
    let jobs: Vec<ObjectId> = (0..12).map(|_| world.submit(1, queued(9, 100))).collect();
    world.run_for(SECOND * 3);
    let owner = world.owner(setter);
    world.kill(owner);
    for job in &jobs {
        world.wait_for(*job, JobState::Succeeded);
    }
    let mut starts: Vec<Duration> =
        jobs.iter().flat_map(|job| world.ledger.runs_of(*job)).filter_map(|run| run.started).collect();
    starts.sort_unstable();
    // A pod begins a moment after its claim, so the distance can be a little shorter than the window.
    let distances = starts.windows(5).map(|five| five[4] - five[0]);
    assert!(distances.min().unwrap() > Duration::from_millis(9_500), "{starts:?}");
    let via = world.up()[0];
    world.cancel(via, setter).unwrap();
    world.assert_recovers();
}
