//! Tests jobs while their owner, executor or coordinator dies, is paused or has a disk fault.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::array::Array;
use flockwork_model::attempt::Phase;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::member::Status;
use flockwork_model::request::{Event, EventKind};
use flockwork_model::spec::{Durability, Spec};
use flockwork_protocol::client_requests::RequestId;

use super::{SECOND, cluster, cluster_of, submit_owned_by};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

#[test]
fn submit_is_acknowledged_although_its_owner_dies() {
    let spec = Spec { key: Some("once".into()), ..work(300, 0) };
    // The key determines the owner. All worlds of this test have the same nodes, so the first one shows the owner.
    let mut world = cluster(4);
    let job = world.submit(0, spec.clone());
    let owner = world.owner(job);
    for after_ms in [0, 1, 2, 3, 5] {
        let mut world = cluster(4);
        let coordinator = world.others(&[owner])[0];
        let request = world.ask_to_submit(coordinator, spec.clone());
        world.run_for(Duration::from_millis(after_ms));
        world.kill(owner);
        let submitted = world.outcome(request).expect("the submit is acknowledged");
        let again = world.submit(coordinator, spec.clone());
        assert_eq!([submitted.id, again], [job, job], "killed after {after_ms} ms");
        world.wait_for(again, JobState::Succeeded);
        world.assert_recovers();
    }
}

#[test]
fn acknowledged_job_runs_after_its_owner_died() {
    let mut world = cluster(4);
    let job = world.submit(0, Spec { delay: Some(SECOND), ..work(300, 0) });
    let owner = world.owner(job);
    world.power_off(owner);
    let record = world.wait_for(job, JobState::Succeeded);
    assert_eq!(record.attempts.len(), 1);
    assert_ne!(world.owner(job), owner);
    world.assert_recovers();
}

#[test]
fn job_runs_again_after_its_executor_died() {
    let mut world = cluster(3);
    let job = world.submit(0, work(3_000, 0));
    let executor = world.wait_for_pod(job);
    world.kill(executor);
    let record = world.wait_for(job, JobState::Succeeded);
    assert_eq!((record.losses(), world.pods(job)), (1, 2));
    assert_ne!(world.ledger.runs_of(job).last().unwrap().node, executor);
    assert!(record.overlaps().iter().all(|overlap| !overlap.certain), "the first died before the second began");
    world.assert_recovers();
}

#[test]
fn result_and_log_tail_of_a_lost_attempt_stay_until_another_succeeds() {
    let mut world = cluster(3);
    let job = world.submit(0, work(20_000, 0));
    let executor = world.wait_for_pod(job);
    world.wait_until("the pod's result is acknowledged", |world| world.ledger.safe_results.contains_key(&job));
    world.kill(executor);
    world
        .wait_until("the attempt is marked lost", |world| world.merged(job).is_some_and(|record| record.losses() == 1));
    let record = world.merged(job).unwrap();
    let (first, result) = record.result().expect("the lost attempt has a result");
    assert_eq!((first.claim.number, first.outcome.phase), (1, Phase::Lost));
    let tail = first.tails.stdout.expect("the lost attempt has a log tail");
    assert!(tail.as_of.is_some());
    for blob in [result.blob(), tail.blob] {
        assert!(world.up().iter().any(|node| world.nodes[*node].disk.blobs.contains_key(&blob.id)));
    }
    let record = world.wait_for(job, JobState::Succeeded);
    assert_eq!(record.result().map(|(attempt, _)| attempt.claim.number), Some(2));
    world.assert_recovers();
}

#[test]
fn job_fails_after_too_many_lost_attempts() {
    let mut world = cluster(3);
    let job = world.submit(0, Spec { lost_limit: 1, ..work(20_000, 0) });
    for _ in 0..2 {
        let executor = world.wait_for_pod(job);
        world.kill(executor);
        world.run_for(Duration::from_millis(200));
        world.start(executor);
    }
    let record = world.wait_for(job, JobState::Failed);
    assert_eq!(record.losses(), 2);
    world.assert_recovers();
}

#[test]
fn task_that_crashes_its_node_fails_alone() {
    for nodes in [1, 3] {
        let mut world = cluster(nodes);
        // All tasks need the same node, so they meet again after each crash.
        let spec = Spec { require: [("place".to_owned(), "n0".to_owned())].into(), ..work(10_000, 0) };
        let array = world.submit(0, Spec { array: Some(Box::new(Array::of_range("1-4".to_owned()))), ..spec });
        let bad = array.of_task(2);
        for _ in 0..=Spec::default().lost_limit {
            world.wait_for_pod(bad);
            world.run_for(SECOND * 2);
            world.kill(0);
            world.run_for(SECOND);
            world.start(0);
        }
        world.wait_for(array, JobState::Failed);
        for good in [1, 3, 4] {
            assert_eq!(world.wait_for(array.of_task(good), JobState::Succeeded).losses(), 2);
        }
        world.assert_recovers();
    }
}

#[test]
fn job_that_failed_with_its_node_does_not_begin_again() {
    let mut world = cluster(3);
    let job = world.submit(0, Spec { lost_limit: 0, ..work(60_000, 0) });
    let executor = world.wait_for_pod(job);
    world.pause(executor);
    world.wait_for(job, JobState::Failed);
    world.resume(executor);
    world.run_for(SECOND * 8);
    let record = world.wait_for(job, JobState::Failed);
    assert_eq!((world.pods(job), record.losses()), (1, 1));
    world.assert_recovers();
}

#[test]
fn job_continues_after_its_coordinator_died() {
    let spec = Spec { key: Some("once".into()), ..work(1_000, 0) };
    // The key determines the executor. All worlds of this test have the same nodes, so the first one shows the executor.
    let mut world = cluster(4);
    let job = world.submit(0, spec.clone());
    let executor = world.wait_for_pod(job);
    let mut world = cluster(4);
    let coordinator = world.others(&[executor])[0];
    let job = world.submit(coordinator, spec);
    assert_ne!(world.wait_for_pod(job), coordinator);
    world.kill(coordinator);
    let record = world.wait_for(job, JobState::Succeeded);
    assert_eq!(record.attempts.len(), 1, "the job did not run on the coordinator");
    world.assert_recovers();
}

#[test]
fn resumed_owner_does_not_decide_at_once() {
    let mut world = cluster(3);
    let job = submit_owned_by(&mut world, 0, work(300, 0));
    world.pause(0);
    world.run_for(SECOND * 8);
    let successor = world.owner(job);
    assert_ne!(successor, 0);
    world.resume(0);
    world.run_for(Duration::from_millis(1));
    assert!(!world.peer(0).unwrap().decides_for(world.peer(0).unwrap().records().partition_of(job)));
    world.assert_recovers();
}

#[test]
fn resumed_executor_stops_its_replaced_attempt() {
    let mut world = cluster(3);
    let job = world.submit(0, work(20_000, 0));
    let executor = world.wait_for_pod(job);
    world.pause(executor);
    world.wait_until("another attempt runs", |world| world.pods(job) == 2);
    world.run_for(SECOND);
    world.resume(executor);
    let record = world.wait_for(job, JobState::Succeeded);
    assert_eq!(record.overlaps().len(), 1, "the record shows that two attempts overlapped");
    let phases: Vec<Phase> = record.attempts.values().map(|attempt| attempt.outcome.phase).collect();
    assert!(phases.contains(&Phase::Stopped), "{phases:?}");
    world.assert_recovers();
}

#[test]
fn jobs_run_once_after_a_quick_restart() {
    let mut world = cluster(3);
    let jobs: Vec<ObjectId> =
        (0..10).map(|_| world.submit(0, Spec { delay: Some(SECOND * 3), ..work(200, 0) })).collect();
    world.kill(1);
    world.run_for(Duration::from_millis(300));
    world.start(1);
    for job in jobs {
        world.wait_for(job, JobState::Succeeded);
        assert_eq!(world.pods(job), 1);
    }
    world.assert_recovers();
}

#[test]
fn failed_sync_ends_the_process_and_loses_no_acknowledged_job() {
    let mut world = cluster(3);
    let asks: Vec<RequestId> = (0..20).map(|_| world.ask_to_submit(0, work(50, 0))).collect();
    world.nodes[1].disk.fails_to_sync = true;
    world.wait_until("n1's process has ended", |world| world.process(1).is_none());
    for ask in asks {
        world.outcome(ask).expect("other nodes store the job");
    }
    world.start(1);
    world.assert_recovers();
}

#[test]
fn jobs_succeed_after_all_nodes_restart_at_once() {
    let mut world = cluster(4);
    let jobs: Vec<ObjectId> = (0..8).map(|at| world.submit(at % 4, work(2_000, 0))).collect();
    for node in 0..4 {
        world.power_off(node);
    }
    world.run_for(SECOND);
    for node in 0..4 {
        world.start(node);
        world.run_for(Duration::from_millis(100));
    }
    for job in jobs {
        world.wait_for(job, JobState::Succeeded);
    }
    world.assert_recovers();
}

#[test]
fn node_with_a_full_disk_is_read_only_until_it_has_space() {
    let mut world = cluster(4);
    world.nodes[1].disk.full = true;
    world.disturbances.any = true;
    let jobs: Vec<ObjectId> = (0..20).map(|_| world.submit(0, work(100, 0))).collect();
    let status = |world: &World| world.peer(1).unwrap().membership().me().status;
    world.wait_until("the node is read-only", |world| status(world) == Status::ReadOnly);
    for job in jobs {
        world.wait_for(job, JobState::Succeeded);
    }
    world.nodes[1].disk.full = false;
    world.wait_until("the node serves", |world| status(world) == Status::Serving);
    world.assert_recovers();
}

#[test]
fn cluster_continues_its_jobs_after_a_month_off() {
    let mut world = cluster_of(Options { forget_after: SECOND * 60, ..Options::new(1, 4) });
    let jobs: Vec<ObjectId> =
        (0..20).map(|at| world.submit(at % 4, Spec { delay: Some(SECOND), ..work(900, 0) })).collect();
    world.run_for(SECOND);
    for node in 0..4 {
        world.power_off(node);
    }
    world.run_for(SECOND * 3_600 * 24 * 30);
    // The nodes start one after the other. The last one starts when `forget_after` has passed long ago.
    for node in 0..4 {
        world.start(node);
        world.run_for(SECOND * 80);
    }
    for job in jobs {
        world.wait_for(job, JobState::Succeeded);
    }
    world.assert_recovers();
}

#[test]
fn answers_to_an_earlier_start_do_not_acknowledge_new_submits() {
    for asked_before in 0..8 {
        let mut world = cluster_of(Options { replicas: 2, ..Options::new(1, 2) });
        let spec = || Spec { delay: Some(SECOND * 30), durability: Durability::All, ..work(50, 0) };
        world.kill(0);
        world.start(0);
        world.wait_until("the nodes have converged", |world| (0..2).all(|node| world.converged(node)));
        for _ in 0..asked_before {
            world.submit(0, spec());
        }
        world.run_for(SECOND);
        world.pause(1);
        world.ask_to_submit(0, spec());
        world.run_for(SECOND / 5);
        world.kill(0);
        world.start(0);
        let asks: Vec<RequestId> = (0..8).map(|_| world.ask_to_submit(0, spec())).collect();
        world.run_for(Duration::from_millis(2_500));
        world.nodes[1].disk.slow_ms = 500.0;
        // The node finds what both starts have pushed to it, and answers the first one at once.
        world.resume(1);
        for ask in asks {
            world.outcome(ask).expect("the submit is acknowledged");
        }
        world.assert_recovers();
    }
}

#[test]
fn listening_node_receives_all_events_of_a_restarted_node() {
    let mut world = cluster_of(Options { replicas: 2, ..Options::new(1, 2) });
    let now = world.local_now(0);
    world.call(0, |peer| peer.set_listening(now, true));
    world.pump(0);
    let ended = |event: &Event| {
        let EventKind::Job { job, state: JobState::Succeeded, .. } = event.kind else { return None };
        Some(job)
    };
    for is_noticed in [false, true, true] {
        let jobs: BTreeSet<ObjectId> = (0..12).map(|_| world.submit(0, work(50, 0))).collect();
        world.wait_until("n0 publishes the end of every job", |world| {
            world
                .published_events
                .iter()
                .filter_map(|(_, event)| ended(event))
                .collect::<BTreeSet<ObjectId>>()
                .is_superset(&jobs)
        });
        world.kill(1);
        if is_noticed {
            world.wait_until_down(1);
        }
        world.start(1);
    }
    world.assert_recovers();
}

#[test]
fn resumed_node_also_compares_with_members_that_return_meanwhile() {
    let mut world = cluster(3);
    world.kill(2);
    world.wait_until_down(2);
    world.pause(0);
    world.start(2);
    world.run_for(SECOND * 8);
    world.leave(1);
    world.wait_until("the node has left", |world| world.nodes[1].has_left);
    // The node learns, one after the other, that it was late, that n1 has left, and that n2 is back.
    world.resume(0);
    world.start(1);
    world.assert_recovers();
}

#[test]
fn acknowledged_checkpoint_is_used_although_the_executor_died_with_a_newer_one() {
    const CHECKER: &str = "acknowledged checkpoints are not lost";
    for after_ms in 0..8 {
        let mut world = cluster(3);
        // The first attempt saves two checkpoints and fails. The third one is large, so the other replicas fetch it.
        let job = world.submit(0, Spec { retries: 1, ..work(2_000, 1) });
        let second = |world: &World| world.ledger.runs_of(job).nth(1).and_then(|run| Some((run.node, run.started?)));
        world.wait_until("the second attempt runs", |world| second(world).is_some());
        let (executor, started) = second(&world).unwrap();
        world.run_for(started + Duration::from_millis(500 + after_ms) - world.now);
        world.power_off(executor);
        world.wait_for(job, JobState::Succeeded);
        assert_eq!(world.findings.cases.of(CHECKER).excused, 0, "killed after {after_ms} ms");
        world.assert_recovers();
    }
}
