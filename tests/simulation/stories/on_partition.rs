//! Tests exclusive jobs (`--on-partition pause`), which never run on two sides of a network partition at once.

use std::time::Duration;

use flockwork_model::attempt::Phase;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::spec::{OnPartition, Spec};

use super::{SECOND, WAIT_TIMEOUT, cluster, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

/// Whether the node's copy of the job has an attempt in this phase.
fn has_attempt_in(phase: Phase, world: &World, node: usize, job: ObjectId) -> bool {
    let record = world.peer(node).and_then(|peer| peer.records().get(job)).map(|held| held.record());
    record.is_some_and(|record| record.attempts.values().any(|attempt| attempt.outcome.phase == phase))
}

#[test]
fn exclusive_job_runs_again_only_after_its_paused_executor_ended_it() {
    let mut world = cluster(4);
    let job = world.submit(0, Spec { on_partition: OnPartition::Pause, ..work(WAIT_TIMEOUT.as_millis() as u64, 0) });
    let away = world.wait_for_pod(job);
    world.pause(away);
    let others = world.others(&[away]);
    world.wait_until("the attempt is marked lost", |world| {
        others.iter().any(|node| has_attempt_in(Phase::Lost, world, *node, job))
    });
    world.resume(away);
    world.wait_until("a second attempt runs", |world| world.pods(job) == 2);
    world.run_for(SECOND);
    assert!(world.ledger.overlaps.is_empty(), "no attempts overlap");
    world.cancel(others[0], job).unwrap();
    world.assert_recovers();
}

#[test]
fn restarted_nodes_wait_before_they_run_a_lost_exclusive_job_again() {
    let mut world = cluster(4);
    let job = world.submit(0, Spec { on_partition: OnPartition::Pause, ..work(WAIT_TIMEOUT.as_millis() as u64, 0) });
    let away = world.wait_for_pod(job);
    let others = world.others(&[away]);
    world.run_for(SECOND * 20);
    world.partition_network(&[away]);
    world.wait_until("the attempt is marked lost", |world| {
        others.iter().any(|node| has_attempt_in(Phase::Lost, world, *node, job))
    });
    let marked_lost_at = world.now;
    others.iter().for_each(|node| world.kill(*node));
    others.iter().for_each(|node| world.start(*node));
    world.wait_until("a second attempt runs", |world| world.pods(job) == 2);
    // The time to suspect four members, and to end a pod.
    assert!(
        world.now - marked_lost_at >= SECOND * 10,
        "the second attempt started after only {:?}",
        world.now - marked_lost_at
    );
    world.heal();
    world.cancel(others[0], job).unwrap();
    world.assert_recovers();
}

#[test]
fn exclusive_job_runs_once_if_one_member_gives_both_sides_a_majority() {
    let mut world = cluster(5);
    let delay = Some(SECOND * 20);
    let job = world.submit(0, Spec { on_partition: OnPartition::Pause, delay, ..work(15_000, 0) });
    world.run_for(SECOND);
    world.kill(4);
    world.partition_network(&[0, 1]);
    world.run_for(SECOND * 30);
    assert_eq!(world.pods(job), 0, "neither side is a majority");
    world.heal();
    for (here, there) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        world.block_packets(here, there);
        world.block_packets(there, here);
    }
    world.start(4);
    world.wait_for_pod(job);
    world.wait_for(job, JobState::Succeeded);
    assert!(world.ledger.overlaps.is_empty(), "no attempts overlap");
    world.heal();
    world.assert_recovers();
}

#[test]
fn new_owner_waits_until_the_other_side_has_ended_an_exclusive_job() {
    for seed in 1..=8 {
        let mut world = cluster_of(Options::new(seed, 5));
        let delay = Some(SECOND * 10);
        let job = world.submit(0, Spec { on_partition: OnPartition::Pause, delay, ..work(15_000, 0) });
        world.run_for(SECOND * 5);
        let owner = world.owner(job);
        let another = world.disks_with(job).into_iter().find(|node| *node != owner).expect("the job has three copies");
        world.run_for(Duration::from_millis(4_000 + 30 * seed));
        world.partition_network(&[owner, another]);
        world.wait_until("the majority runs the job", |world| {
            world.ledger.runs_of(job).any(|run| run.started.is_some() && ![owner, another].contains(&run.node))
        });
        assert!(world.ledger.overlaps.is_empty(), "attempts on both sides overlap, with seed {seed}");
        world.heal();
        world.wait_for(job, JobState::Succeeded);
        world.assert_recovers();
    }
}

#[test]
fn replaced_owner_does_not_start_an_exclusive_job_beside_its_successor() {
    let mut claimed_twice = 0;
    for seed in 1..=12 {
        let mut world = cluster_of(Options::new(seed, 6));
        let delay = Some(SECOND * 2);
        let exclusive = Spec { on_partition: OnPartition::Pause, delay, ..work(WAIT_TIMEOUT.as_millis() as u64, 0) };
        let job = world.submit(0, exclusive);
        let owner = world.owner(job);
        world.partition_network(&[owner]);
        world.wait_for_pod(job);
        // The new node reaches both sides. With it, the owner, which only suspects the others so far, sees a majority
        // again. A relay would end that too soon.
        world.network.refuses_relays = true;
        let new_node = world.add_machine();
        world.start(new_node);
        // If the new node is an active replica of the job, it tells the owner about the pod.
        claimed_twice +=
            u32::from(world.run_until(SECOND * 15, |world| has_attempt_in(Phase::Claimed, world, owner, job)));
        world.heal();
        world.run_for(SECOND * 5);
        assert!(world.ledger.overlaps.is_empty(), "attempts overlap, with seed {seed}");
        world.cancel(owner, job).unwrap();
        world.assert_recovers();
    }
    assert!(claimed_twice > 2, "the owner claimed the job as well in only {claimed_twice} runs");
}
