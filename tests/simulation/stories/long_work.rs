//! Tests that services keep their places, and that long jobs hear of checkpoints.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::array::Array;
use flockwork_model::job::{JobState, KEPT_ATTEMPTS};
use flockwork_model::service::{Check, Service};
use flockwork_model::spec::{Backoff, Spec};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

use super::{SECOND, cluster_of};

const HOUR_MS: u64 = 3_600_000;

/// Lets a service crash after each `lifetime_ms` beside a long queue. Returns the node and the pause of each restart.
fn restarts(lifetime_ms: u64, crashes: u32) -> (usize, Vec<(usize, Duration)>) {
    let mut world: World = cluster_of(Options { slots: 2, ..Options::new(1, 3) });
    let serve = vec![Service { name: "web".into(), port: 8080, check: Check::Tcp }];
    let service = world.submit(0, Spec { serve, retries: 1_000, ..work(lifetime_ms, crashes) });
    let first = world.wait_for_pod(service);
    world.submit(1, Spec { array: Some(Box::new(Array::of_range("1-50".to_owned()))), ..work(10 * HOUR_MS, 0) });
    world.run_for(Duration::from_millis(lifetime_ms) * crashes + SECOND * 60);
    world.assert_no_violation();
    let mut runs: Vec<_> = world.ledger.runs_of(service).collect();
    runs.sort_by_key(|run| run.number);
    (first, runs.windows(2).map(|pair| (pair[1].node, pair[1].started.unwrap() - pair[0].ended.unwrap())).collect())
}

#[test]
fn service_starts_again_in_its_place_after_each_rare_crash() {
    let (first, restarts) = restarts(11 * 60_000, 5);
    assert_eq!(restarts.len(), 5);
    assert!(restarts.iter().all(|(node, pause)| *node == first && *pause < SECOND * 2), "{restarts:?}");
}

#[test]
fn service_that_keeps_crashing_gives_up_its_place() {
    let (first, restarts) = restarts(10_000, 9);
    assert_eq!(restarts.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [first; 3]);
}

#[test]
fn crashed_service_keeps_its_place_through_a_restart_of_its_node() {
    // The restart begins before the next attempt is due, around its claim, and before the crash.
    for (seed, after_ms) in (1..).zip([59_000, 60_100, 60_700, 60_800, 60_900, 61_000]) {
        let mut world = cluster_of(Options { slots: 2, ..Options::new(seed, 2) });
        let service = world.submit(0, Spec { restart: true, ..work(60_000, 0) });
        let node = world.wait_for_pod(service);
        world.submit(1, Spec { array: Some(Box::new(Array::of_range("1-9".to_owned()))), ..work(HOUR_MS, 0) });
        world.run_for(Duration::from_millis(after_ms));
        world.restart_under_jobs(node, false, SECOND * 20);
        world.run_for(SECOND * 45);
        let nodes: Vec<usize> = world.ledger.runs_of(service).map(|run| run.node).collect();
        assert_eq!(nodes, [node; 2], "after {after_ms} ms");
        world.assert_no_violation();
    }
}

#[test]
fn job_with_restart_outlasts_exits_and_lost_nodes_until_its_cancel() {
    let mut world = cluster_of(Options::new(1, 3));
    let job = world.submit(0, Spec { restart: true, ..work(5_000, 1) });
    for _ in 0..=Spec::default().lost_limit {
        world.run_for(SECOND * 40);
        let node = world.wait_for_pod(job);
        world.kill(node);
        world.run_for(SECOND);
        world.start(node);
    }
    world.run_for(SECOND * 70);
    world.wait_for_pod(job);
    let pods = world.pods(job);
    world.run_for(SECOND * 70);
    assert!(world.pods(job) > pods);
    world.cancel(0, job).unwrap();
    let record = world.wait_for(job, JobState::Cancelled);
    assert!(record.losses() > record.spec().lost_limit);
    world.assert_no_violation();
}

#[test]
fn job_with_restart_drops_old_attempts_of_both_sides_of_a_cut() {
    let mut world = cluster_of(Options::new(1, 3));
    let backoff = Backoff { max: SECOND, ..Backoff::default() };
    let job = world.submit(0, Spec { restart: true, backoff, ..work(30_000, 0) });
    let alone = world.wait_for_pod(job);
    world.cut_off_for(&[alone], Duration::from_mins(70));
    world.run_for(SECOND * 20);
    assert!(world.ledger.running().count() <= 1);
    world.cancel(0, job).unwrap();
    let record = world.wait_for(job, JobState::Cancelled);
    let numbers: BTreeSet<u32> = record.attempts.values().map(|attempt| attempt.claim.number).collect();
    assert!(record.dropped_attempts > 0 && numbers.len() <= KEPT_ATTEMPTS as usize * 2, "{numbers:?}");
    world.wait_until("the job is sealed", |world| world.is_sealed(job));
    world.assert_no_violation();
}

#[test]
fn job_with_files_that_repeats_much_work_hears_of_checkpoint() {
    for (minutes, is_advised) in [(9, false), (11, true)] {
        let mut world = cluster_of(Options::new(1, 1));
        let mut spec = Spec { files_out: vec!["model".into()], retries: 1, ..work(minutes * 60_000, 1) };
        // This program sends no checkpoints.
        spec.command[0] = "sleep".into();
        let job = world.submit(0, spec);
        world.run_for(Duration::from_mins(2 * minutes));
        let notes = world.wait_for(job, JobState::Succeeded).notes();
        assert_eq!(notes.iter().any(|note| note.note.text.contains("--checkpoint")), is_advised, "{notes:?}");
    }
}
