//! Holds the counts of messages and commits in `docs/internals/ledger.md`. `--nocapture` prints them.

use std::collections::BTreeMap;

use flockwork_model::array::Array;
use flockwork_model::job::JobState;
use flockwork_model::request::JobDraft;
use flockwork_model::spec::Spec;

use super::{SECOND, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

fn quiet_cluster(nodes: usize, slots: u32) -> World {
    let mut world = cluster_of(Options { slots, partitions: 256, ..Options::new(1, nodes) });
    world.run_for(SECOND * 30);
    world.counts = Some(BTreeMap::new());
    world
}

fn array(tasks: u32, ms: u64) -> Spec {
    Spec {
        array: Some(Box::new(Array::of_range(format!("1-{tasks}")))),
        command: vec!["sleep".into(), ms.to_string()],
        ..Spec::default()
    }
}

/// Checks the counts so far, divided by `units`. Kinds without a limit share that of `other`.
#[track_caller]
fn assert_counts(world: &mut World, what: &str, units: u32, limits: &[(&str, f64)]) {
    let counts = world.counts.take().unwrap().into_iter().map(|(kind, count)| (kind, count as f64 / f64::from(units)));
    let mut counts: BTreeMap<String, f64> = counts.collect();
    println!("{what}: {counts:.2?}");
    for (kind, limit) in limits {
        let count = if *kind == "other" { counts.values().sum() } else { counts.remove(*kind).unwrap_or(0.0) };
        assert!(count <= *limit, "{what}: {count} of {kind}");
    }
}

#[test]
fn task_in_a_large_cluster() {
    let mut world = quiet_cluster(50, 2);
    let id = world.submit(0, array(600, 5_000));
    world.wait_for(id, JobState::Succeeded);
    assert_counts(
        &mut world,
        "task of 5 s",
        600,
        &[("Commit", 3.6), ("Push", 5.5), ("Stored", 5.5), ("Gossip", 7.5), ("Probe", 21.0), ("other", 3.7)],
    );
    world.assert_recovers();
}

#[test]
fn task_on_nodes_with_many_slots() {
    let mut world = quiet_cluster(16, 32);
    let id = world.submit(0, array(4_096, 1_000));
    world.wait_for(id, JobState::Succeeded);
    assert_counts(&mut world, "task of 1 s", 4_096, &[("Commit", 2.1), ("Push", 3.8), ("Stored", 3.8), ("other", 4.5)]);
    world.assert_no_violation();
}

#[test]
fn short_single_jobs_of_one_submit_share_their_claims() {
    let mut world = quiet_cluster(1, 2);
    let drafts = (0..1_000).map(|_| JobDraft { spec: Spec { array: None, ..array(1, 1) }, retry_of: None });
    world.submit_drafts(0, drafts.collect());
    world.wait_until("all have run", |world| world.ledger.runs.len() == 1_000);
    assert!(world.ledger.followed > 500, "only {} jobs started without a commit before them", world.ledger.followed);
    world.assert_recovers();
}

#[test]
fn idle_second_of_a_node_with_records() {
    let mut world = quiet_cluster(50, 2);
    (0..200).for_each(|_| _ = world.submit(0, work(10, 0)));
    world.run_for(SECOND * 600);
    world.counts = Some(BTreeMap::new());
    world.run_for(SECOND * 60);
    assert_counts(
        &mut world,
        "idle second",
        50 * 60,
        &[("Commit", 0.0), ("Gossip", 0.4), ("Probe", 8.1), ("other", 0.1)],
    );
    world.assert_recovers();
}

#[test]
fn join_of_one_node() {
    let mut world = World::new(Options { partitions: 256, ..Options::new(1, 50) });
    (0..49).for_each(|node| world.start(node));
    world.run_for(SECOND * 60);
    world.counts = Some(BTreeMap::new());
    world.start(49);
    world.run_for(SECOND * 20);
    assert!((0..50).all(|node| world.converged(node)));
    assert_counts(&mut world, "join", 1, &[("Commit", 110.0), ("Gossip", 2500.0), ("Probe", 8200.0), ("other", 200.0)]);
}

#[test]
fn young_tasks_run_once_if_their_owner_dies() {
    for age_ms in [700, 3_000, 5_100, 5_300] {
        let mut world = quiet_cluster(20, 2);
        let id = world.submit(0, array(120, 5_000));
        world.run_for(SECOND * age_ms / 1_000);
        let owner = world.owner(id);
        world.kill(owner);
        world.wait_for(id, JobState::Succeeded);
        for task in (1..=120).map(|number| id.of_task(number)) {
            assert!(world.ledger.runs_of(task).filter(|run| run.node != owner).count() <= 1, "after {age_ms} ms");
        }
        world.assert_recovers();
    }
}
