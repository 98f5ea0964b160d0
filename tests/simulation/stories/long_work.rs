//! Tests that services keep their places, and that long jobs hear of checkpoints.

use std::time::Duration;

use flockwork_model::array::Array;
use flockwork_model::job::JobState;
use flockwork_model::service::{Check, Service};
use flockwork_model::spec::Spec;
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
fn job_with_files_that_repeats_much_work_hears_of_checkpoint() {
    for (minutes, is_advised) in [(9, false), (11, true)] {
        let mut world = cluster_of(Options::new(1, 1));
        let mut spec = Spec { files_out: vec!["model".into()], retries: 1, ..work(minutes * 60_000, 1) };
        // This program sends no checkpoints.
        spec.command[0] = "sleep".into();
        let job = world.submit(0, spec);
        world.run_for(Duration::from_mins(2 * minutes));
        let notes = world.wait_for(job, JobState::Succeeded).notes();
        assert_eq!(notes.iter().any(|note| note.text.contains("--checkpoint")), is_advised, "{notes:?}");
    }
}
