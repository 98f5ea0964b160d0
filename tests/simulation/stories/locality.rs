//! Tests that a job prefers the node that has produced its large inputs, and never waits for it.

use std::collections::BTreeSet;

use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;

use super::{SECOND, cluster};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::World;

const LARGE: u64 = 64 << 20;

/// Submits a job that takes a whole node, reads the files of `sources`, and leaves `size` bytes.
fn step(world: &mut World, sources: &[ObjectId], size: u64) -> ObjectId {
    let spec = Spec {
        after: sources.iter().map(|job| Dependency { job: *job, condition: Condition::Succeeded }).collect(),
        files_from: sources.iter().map(|job| (job.to_string(), *job)).collect(),
        slots: world.options.slots,
        ..work(3_000, 0)
    };
    let job = world.submit(0, spec);
    world.ledger.left_files.insert(job, FileRef { id: ObjectId(!job.0), size, executable: false });
    job
}

fn node_of(world: &mut World, job: ObjectId) -> usize {
    world.wait_for(job, JobState::Succeeded);
    world.ledger.runs_of(job).last().unwrap().node
}

#[test]
fn chain_stays_on_one_node_only_if_its_files_are_large() {
    for (size, stays) in [(LARGE, true), (1_000, false)] {
        let mut world = cluster(5);
        let mut chain = vec![step(&mut world, &[], size)];
        for previous in 0..6 {
            chain.push(step(&mut world, &[chain[previous]], size));
        }
        let nodes: BTreeSet<usize> = chain.iter().map(|job| node_of(&mut world, *job)).collect();
        assert_eq!(nodes.len() == 1, stays, "{nodes:?}");
        world.assert_no_violation();
    }
}

#[test]
fn producer_of_most_bytes_is_preferred() {
    let mut world = cluster(5);
    let sources = [LARGE, 3 * LARGE, LARGE].map(|size| step(&mut world, &[], size));
    let reader = step(&mut world, &sources, 0);
    assert_eq!(node_of(&mut world, reader), node_of(&mut world, sources[1]));
}

#[test]
fn readers_do_not_wait_for_a_full_or_dead_producer() {
    let mut world = cluster(5);
    let source = step(&mut world, &[], LARGE);
    let readers = [(); 3].map(|()| step(&mut world, &[source], 0));
    let producer = node_of(&mut world, source);
    world.run_for(SECOND);
    assert_eq!(world.ledger.running().count(), 3);
    assert!(readers.map(|job| node_of(&mut world, job)).contains(&producer));

    world.kill(producer);
    world.wait_until_down(producer);
    let spec = world.ledger.spec_of(readers[0]).unwrap().clone();
    let late = world.submit(world.others(&[producer])[0], spec);
    assert_ne!(node_of(&mut world, late), producer);
    world.assert_no_violation();
}
