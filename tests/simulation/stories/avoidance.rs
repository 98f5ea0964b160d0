//! Tests that a job waits beside a node with room only with evidence about its own work, and says why.

use flockwork_model::array::Array;
use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;
use flockwork_protocol::sabotage::Bug;
use flockwork_simulation::avoidance::AVOIDANCE_CHECKER;
use flockwork_simulation::pods::work;
use flockwork_simulation::unequal::{MB, Quirks, with};
use flockwork_simulation::world::{Options, World};

use super::SECOND;
use super::unequal::{SMALL, USUAL, array, cluster_with, has_violated, hungry, notes, options, runs_on, time_until};

/// Two nodes with one slot each, of which the first is busy for 100 s.
fn one_free_node(planted: Option<Bug>) -> World {
    let mut world = cluster_with(Options { slots: 1, planted, ..options(1) }, &[USUAL; 2]);
    let busy = world.submit(0, Spec { require: [("node".into(), "n0".into())].into(), ..work(100_000, 0) });
    world.wait_for_pod(busy);
    world
}

fn rows(lines: impl IntoIterator<Item = &'static str>) -> Spec {
    let array = Array { lines: lines.into_iter().map(str::to_owned).collect(), ..Array::default() };
    Spec { array: Some(Box::new(array)), command: vec!["work".into(), "{}".into()], ..Spec::default() }
}

#[test]
fn checker_finds_a_job_that_waits_after_one_failure() {
    for planted in [None, Some(Bug::AvoidAfterOneFailure)] {
        let mut world = one_free_node(planted);
        world.submit(0, Spec { retries: 1, ..work(100, 1) });
        world.heal_and_check();
        assert_eq!(has_violated(&world, AVOIDANCE_CHECKER), planted.is_some());
    }
}

#[test]
fn no_room_is_kept_for_jobs_that_have_begun_to_avoid_the_node() {
    let mut world = cluster_with(Options { slots: 4, ..options(1) }, &[USUAL, Quirks { lacks_module: true, ..USUAL }]);
    let require = [("node".into(), "n1".into())].into();
    world.submit(0, array(4, Spec { preemptible: true, require, ..work(900_000, 0) }));
    world.run_for(SECOND * 10);
    world.submit(0, array(40, with("IMPORTS", 1, work(100_000, 0))));
    world.run_for(SECOND * 20);
    for _ in 0..100 {
        world.run_for(SECOND);
        assert!(world.run_until(SECOND * 10, |world| world.ledger.running().count() == 8));
    }
    world.assert_no_violation();
}

#[test]
fn retry_waits_for_another_node_only_after_three_failures_and_says_why() {
    let mut world = one_free_node(None);
    let node = world.nodes[1].id;
    let retry = |failures| {
        let mut spec = array(1, work(100, 0));
        spec.avoided_nodes = vec![node; failures];
        spec
    };
    assert!(time_until(&mut world, JobState::Succeeded, retry(2)).1 < 5.0);
    let job = world.submit(0, retry(3));
    world.run_for(SECOND * 30);
    let note = notes(&world, job);
    assert!(note.starts_with("it avoids n1 until 2") && note.ends_with("only failed there before the retry"), "{note}");
    for id in [job, job.of_task(1)] {
        assert!(world.explanation(id).contains("only failed there before the retry"));
    }
    assert!(world.explanation(job.of_task(1)).starts_with("it avoids n1"));
    assert_eq!(runs_on(&world.assert_recovers(), 1), 1);
}

#[test]
fn last_choice_stays_last_after_a_long_wait_for_a_queue() {
    for seed in 1..=4 {
        let mut world = cluster_with(options(seed), &[USUAL; 2]);
        let queue = Some(flockwork_model::queue::Queue { name: "db".into(), limit: 1, for_all: false, rate: None });
        let first = world.submit(0, Spec { queue: queue.clone(), ..work(9_000, 0) });
        world.wait_for_pod(first);
        let owner = world.owner(first);
        let mut retry = Spec { queue, ..work(100, 0) };
        retry.avoided_nodes = vec![world.nodes[owner].id];
        let (job, _) = time_until(&mut world, JobState::Succeeded, retry);
        assert!(world.ledger.runs_of(job).all(|run| run.node != owner), "seed {seed}");
    }
}

#[test]
fn three_bad_rows_cost_a_healthy_node_only_seconds() {
    let mut world = cluster_with(Options { slots: 1, ..options(1) }, &[USUAL; 3]);
    world.submit(0, rows(["4000 0"; 2].into_iter().chain(["10 1"; 3]).chain(["4000 0"; 35])));
    world.run_for(SECOND * 15);
    assert_eq!(world.ledger.running().count(), 3);
}

#[test]
fn each_failed_trial_doubles_the_rest() {
    let machines = [USUAL, USUAL, Quirks { lacks_module: true, ..USUAL }];
    let mut world = cluster_with(Options { slots: 1, ..options(1) }, &machines);
    world.submit(0, array(60, with("IMPORTS", 1, work(4_000, 0))));
    let runs = [5, 10, 20, 40].map(|seconds| {
        world.run_for(SECOND * seconds);
        runs_on(&world, 2)
    });
    assert_eq!(runs, [3, 4, 5, 6]);
}

#[test]
fn arrays_of_one_list_learn_together() {
    for seed in 1..=6 {
        let machines = [USUAL, USUAL, Quirks { lacks_module: true, ..USUAL }];
        let mut world = cluster_with(Options { slots: 2, ..options(seed) }, &machines);
        for number in 1..=24 {
            let key = Some(format!("group-0123456789abcdef-0/{number}"));
            world.submit(0, with("IMPORTS", 1, Spec { key, ..rows(["1000 0"]) }));
        }
        let failures = runs_on(&world.assert_recovers(), 2);
        assert!(failures <= 5, "seed {seed}: {failures}");
    }
}

#[test]
fn gate_holds_only_for_the_array_or_the_script_of_its_victim() {
    let shell = |text: &str| Spec { command: ["/bin/sh", "-c", text].map(str::to_owned).into(), ..Spec::default() };
    let large = with("MB", 230, shell("fit 600000"));
    for (victims, similar_waits) in [(vec![array(2, large.clone())], false), (vec![large.clone(), large], true)] {
        let mut world = cluster_with(options(1), &[SMALL]);
        for spec in victims {
            world.submit(0, spec);
        }
        world.run_for(SECOND * 6);
        assert!(time_until(&mut world, JobState::Succeeded, shell("echo 10")).1 < 2.0);
        let similar = world.submit(0, shell("nice python3 -u fit 10"));
        world.run_for(SECOND * 5);
        assert_eq!(world.pods(similar) == 0, similar_waits);
    }
}

#[test]
fn job_that_was_killed_twice_waits_for_more_memory_on_every_node() {
    let mut world = cluster_with(Options { memory_bytes: 400 * MB, ..options(1) }, &[SMALL; 4]);
    world.submit(0, array(12, hungry(70, 300_000)));
    world.run_for(SECOND * 10);
    time_until(&mut world, JobState::Succeeded, Spec { lost_limit: 2, ..hungry(250, 1_000) });
    assert_eq!(world.hunger.killed.len(), 2);
}
