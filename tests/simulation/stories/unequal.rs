//! Tests that an array which declares nothing succeeds on machines that differ.

use std::time::Duration;

use flockwork_model::array::Array;
use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::request::JobDraft;
use flockwork_model::resources::Memory;
use flockwork_model::spec::Spec;
use flockwork_protocol::sabotage::Bug;
use flockwork_simulation::pods::work;
use flockwork_simulation::unequal::{EXIT_CHECKER, MB, Quirks, with};
use flockwork_simulation::world::{Options, World};

use super::{SECOND, started};

const HOUR_MS: u64 = 3_600_000;
pub(super) const USUAL: Quirks =
    Quirks { memory_bytes: None, extra_time: 0, fetch_time: Duration::ZERO, lacks_module: false, swaps: false };
pub(super) const SMALL: Quirks = Quirks { memory_bytes: Some(400 * MB), ..USUAL };

pub(super) fn options(seed: u64) -> Options {
    Options { slots: 4, memory_bytes: 4_000 * MB, ..Options::new(seed, 0) }
}

pub(super) fn cluster_with(options: Options, machines: &[Quirks]) -> World {
    let mut world = World::new(Options { nodes: machines.len(), ..options });
    for (node, quirks) in world.nodes.iter_mut().zip(machines) {
        node.quirks = *quirks;
    }
    started(world)
}

pub(super) fn array(tasks: u32, spec: Spec) -> Spec {
    Spec { array: Some(Box::new(Array::of_range(format!("1-{tasks}")))), ..spec }
}

pub(super) fn hungry(megabytes: u64, ms: u64) -> Spec {
    with("MB", megabytes, work(ms, 0))
}

/// Submits a job, and returns it with the seconds until it has the state.
pub(super) fn time_until(world: &mut World, state: JobState, spec: Spec) -> (ObjectId, f64) {
    let began = world.now;
    let job = world.submit(0, spec);
    assert!(world.run_until(SECOND * 100_000, |world| world.state(job).is_some_and(JobState::is_terminal)));
    assert_eq!(world.state(job), Some(state));
    (job, (world.now - began).as_secs_f64())
}

pub(super) fn runs_on(world: &World, node: usize) -> usize {
    world.ledger.runs.iter().filter(|run| run.node == node).count()
}

pub(super) fn notes(world: &World, array: ObjectId) -> String {
    world.merged(array).unwrap().placement_notes().iter().map(|note| note.text.clone()).collect::<Vec<_>>().join("\n")
}

pub(super) fn has_violated(world: &World, checker: &str) -> bool {
    world.findings.violations.iter().any(|violation| violation.checker == checker)
}

#[test]
fn only_the_first_wave_of_a_hungry_array_meets_kills() {
    for seed in 1..=6 {
        let mut world = cluster_with(options(seed), &[SMALL; 4]);
        let (job, seconds) = time_until(&mut world, JobState::Succeeded, array(96, hungry(150, 2_000)));
        assert!(world.hunger.killed.len() == 8 && seconds < 27.0, "seed {seed}: {:?}, {seconds}", world.hunger.killed);
        assert!(notes(&world, job).contains("lowered these tasks to 2 at a time"), "{}", notes(&world, job));
        world.assert_recovers();
    }
}

#[test]
fn single_jobs_of_many_owners_share_what_a_node_has_learnt() {
    let mut world = cluster_with(options(1), &[SMALL; 3]);
    world.submit_drafts(0, vec![JobDraft::from(hungry(150, 2_000)); 60]);
    world.wait_until("all succeed", |world| {
        world.jobs_held().len() == 60
            && world.jobs_held().iter().all(|job| world.state(*job) == Some(JobState::Succeeded))
    });
    assert!(world.hunger.killed.len() <= 9, "{:?}", world.hunger.killed);
    world.assert_recovers();
}

#[test]
fn tasks_of_hours_are_not_killed_again_and_again() {
    let mut world = cluster_with(Options { is_leisurely: true, ..options(1) }, &[SMALL; 2]);
    time_until(&mut world, JobState::Succeeded, array(12, hungry(150, 3 * HOUR_MS)));
    assert!(world.hunger.killed.len() <= 4 + 2 * 2, "{:?}", world.hunger.killed);
}

#[test]
fn other_programs_and_submitted_jobs_pass_a_full_gate() {
    let mut world = cluster_with(options(1), &[SMALL]);
    let tasks = world.submit(0, array(9, hungry(150, HOUR_MS)));
    world.run_for(SECOND * 5);
    assert!(
        world.explanation(tasks).contains("avoids n0 until a job ends there, because such jobs have run out of memory")
    );
    let other = Spec { command: vec!["sleep".into(), "10".into()], ..Spec::default() };
    let mut child = work(10, 0);
    child.submitter_jobs = vec![tasks.of_task(1)];
    for spec in [other, child] {
        assert!(time_until(&mut world, JobState::Succeeded, spec).1 < 2.0);
    }
}

#[test]
fn task_that_died_alone_moves_to_a_larger_node_or_fails_at_once() {
    let mut world = cluster_with(options(1), &[SMALL, SMALL, USUAL]);
    time_until(&mut world, JobState::Succeeded, array(9, hungry(500, 2_000)));
    let mut world = cluster_with(options(1), &[SMALL; 3]);
    assert!(time_until(&mut world, JobState::Failed, hungry(500, 2_000)).1 < 1.0);
    assert!(time_until(&mut world, JobState::Failed, array(12, hungry(500, 2_000))).1 < 10.0);
    world.assert_recovers();
}

#[test]
fn job_that_is_too_large_beside_a_long_one_waits_for_its_end() {
    let mut world = cluster_with(options(1), &[SMALL]);
    world.submit(0, Spec { command: vec!["sleep".into(), "300000".into()], ..hungry(190, 0) });
    world.run_for(SECOND * 10);
    time_until(&mut world, JobState::Succeeded, hungry(300, 1_000));
    assert_eq!(world.hunger.killed.len(), 2);
}

#[test]
fn kill_is_forgiven_behind_an_exit_code_but_not_with_a_lost_limit_of_zero() {
    let mut world = cluster_with(options(1), &[SMALL]);
    let (job, _) = time_until(&mut world, JobState::Failed, array(12, Spec { lost_limit: 0, ..hungry(150, 2_000) }));
    assert_eq!((world.merged(job).unwrap().tasks.unwrap().tasks.failed, world.ledger.runs.len()), (2, 12));
    world.assert_recovers();

    let mut world = cluster_with(options(1), &[SMALL]);
    time_until(&mut world, JobState::Succeeded, array(12, with("HIDES_KILL", 1, hungry(150, 2_000))));
    assert_eq!(world.ledger.runs.len(), 14);
    world.assert_recovers();
}

#[test]
fn checker_finds_an_exit_that_is_repeated() {
    let mut world = cluster_with(Options { planted: Some(Bug::RepeatExitAfterKill), ..options(1) }, &[SMALL]);
    world.submit(0, array(4, with("MB", 150, work(2_000, 1))));
    world.heal_and_check();
    assert!(has_violated(&world, EXIT_CHECKER));
}

#[test]
fn tasks_that_need_each_other_get_through_a_gate_unless_a_bug_keeps_it_closed() {
    for planted in [None, Some(Bug::KeepGateClosed)] {
        let mut world = cluster_with(Options { planted, ..options(1) }, &[SMALL]);
        // The tasks fit, but so tightly that the measurements alone would not open the gate.
        world.set_other_use(0, 0, 100 * MB);
        world.submit(0, array(2, with("PARTNERS", 2, hungry(195, 1_000))));
        world.run_for(SECOND * 2);
        world.set_other_use(0, 0, 0);
        world.heal_and_check();
        assert_eq!((world.hunger.killed.len(), has_violated(&world, "every job ends")), (1, planted.is_some()));
    }
}

#[test]
fn tasks_with_reservations_that_need_each_other_start_seconds_apart() {
    let mut world = cluster_with(options(1), &[USUAL]);
    world.set_other_use(0, 0, 2_500 * MB);
    world.run_for(SECOND * 3);
    let spec = Spec { memory: Memory { bytes: 1_000 * MB }, ..with("PARTNERS", 2, work(1_000, 0)) };
    let (_, seconds) = time_until(&mut world, JobState::Succeeded, array(2, spec));
    assert!((10.0..14.0).contains(&seconds), "{seconds}");
}

#[test]
fn less_free_memory_never_starts_more_tasks() {
    let running = [3_000, 2_000, 1_000, 500].map(|free| {
        let mut world = cluster_with(options(1), &[USUAL]);
        world.set_other_use(0, 0, (4_000 - free) * MB);
        world.run_for(SECOND * 3);
        let job = world.submit(0, array(8, Spec { memory: Memory { bytes: 900 * MB }, ..work(HOUR_MS, 0) }));
        world.run_for(SECOND * 60);
        let note = notes(&world, job);
        assert!(
            note.starts_with("it avoids n0 until ") && note.ends_with("other programs use the memory there"),
            "{note}"
        );
        assert!(world.explanation(job).contains("other programs use the memory there"));
        world.ledger.running().count()
    });
    assert_eq!(running, [3, 2, 1, 1]);
}

#[test]
fn machine_that_swaps_stops_only_preemptible_tasks() {
    for (preemptible, left) in [(false, 4), (true, 3)] {
        let mut world = cluster_with(options(1), &[Quirks { swaps: true, ..SMALL }]);
        world.submit(0, array(8, Spec { preemptible, ..hungry(99, 60_000) }));
        world.run_for(SECOND * 50);
        assert_eq!(world.ledger.running().count(), left);
        world.run_for(SECOND * 15);
        assert!(world.ledger.running().count() < 4);
    }
}

#[test]
fn machine_without_a_module_fails_one_task_for_each_slot() {
    for seed in 1..=6 {
        let machines = [USUAL, USUAL, USUAL, Quirks { lacks_module: true, ..USUAL }];
        let spec = array(48, with("IMPORTS", 1, work(2_000, 0)));
        let mut world = cluster_with(options(seed), &machines);
        let (job, _) = time_until(&mut world, JobState::Failed, spec.clone());
        assert_eq!(runs_on(&world, 3), 4, "seed {seed}");
        assert!(notes(&world, job).starts_with("tasks keep failing on n3"));
        time_until(&mut world, JobState::Succeeded, Spec { retries: 1, ..spec.clone() });
        let mut retry = spec;
        retry.avoided_nodes = vec![world.nodes[3].id; 3];
        time_until(&mut world, JobState::Succeeded, retry);
        assert_eq!(runs_on(&world, 3), 8, "seed {seed}");
    }
}

#[test]
fn slow_machine_gets_none_of_the_last_tasks() {
    for seed in 1..=6 {
        let mut world = cluster_with(options(seed), &[USUAL, USUAL, USUAL, Quirks { extra_time: 2, ..USUAL }]);
        let (job, seconds) = time_until(&mut world, JobState::Succeeded, array(52, work(2_000, 0)));
        assert!(runs_on(&world, 3) == 4 && seconds < 9.0, "seed {seed}: {seconds}");
        assert!(notes(&world, job).contains("times as long on n3"));
        // In a long array, it still does its share.
        time_until(&mut world, JobState::Succeeded, array(400, work(2_000, 0)));
        assert!(runs_on(&world, 3) >= 4 + 32, "seed {seed}");
    }
}

#[test]
fn straggler_moves_only_while_it_fetches_or_if_it_is_preemptible() {
    let slow = Quirks { extra_time: 9, ..USUAL };
    let far = Quirks { fetch_time: SECOND * 18, ..USUAL };
    let with_input = Spec {
        files_in: [("model".to_owned(), FileRef { id: ObjectId(7), size: MB, executable: false })].into(),
        ..work(2_000, 0)
    };
    for (quirks, spec, moves) in [
        (slow, Spec { preemptible: true, ..work(2_000, 0) }, true),
        (slow, with_input.clone(), false),
        (far, with_input, true),
    ] {
        let mut world = cluster_with(options(1), &[USUAL, USUAL, USUAL, quirks]);
        let (job, seconds) = time_until(&mut world, JobState::Succeeded, array(8, spec));
        assert_eq!((seconds < 8.0, world.ledger.runs.len()), if moves { (true, 10) } else { (false, 8) }, "{seconds}");
        assert!(!notes(&world, job).contains("median"), "the note on a task ends with it");
    }
}

#[test]
fn task_that_runs_far_longer_than_the_others_is_named_and_keeps_running() {
    let mut world = cluster_with(options(1), &[USUAL; 2]);
    let lines = (1..=8).map(|task| if task == 7 { "900000" } else { "1000" }.to_owned()).collect();
    let array = Some(Box::new(Array { lines, ..Array::default() }));
    let job = world.submit(0, Spec { array, command: vec!["work".into(), "{}".into()], ..Spec::default() });
    world.run_for(SECOND * 18);
    assert!(notes(&world, job).starts_with("task 7 has run "), "{}", notes(&world, job));
    assert!(world.explanation(job).contains("task 7 has run 17 times as long as the median, on n"));
    assert_eq!(world.ledger.runs.len(), 8);
}

#[test]
fn tasks_share_the_cpus_only_while_enough_others_follow() {
    let limited = Spec { timeout: Some(SECOND * 60), ..work(1_000, 0) };
    for (spec, sharing) in [
        (array(16, work(1_000, 0)), 12),
        (array(4, work(1_000, 0)), 0),
        (Spec { parallel: Some(2), ..array(16, work(1_000, 0)) }, 0),
        (array(16, limited), 0),
    ] {
        let mut world = cluster_with(options(1), &[USUAL]);
        time_until(&mut world, JobState::Succeeded, spec);
        let threads: Vec<bool> = world.ledger.runs.iter().map(|run| run.threads.is_some()).collect();
        assert!(threads[..sharing].iter().all(|is_set| *is_set) && !threads[sharing..].contains(&true), "{threads:?}");
    }
}
