//! Tests one fault at a time in a simulated cluster, in a few lines each.
//!
//! Each test ends with [`World::assert_recovers`], in which all checkers check the whole world. With the variable `TRACE`,
//! it prints all events.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod arrays;
mod avoidance;
mod cache;
mod checkers;
mod clocks;
mod copies;
mod deaths;
mod dependencies;
mod files;
mod flows;
mod hooks;
mod jobs;
mod lasting_faults;
mod ledger;
mod locality;
mod long_work;
mod members;
mod on_partition;
mod outages;
mod overload;
mod part_time;
mod partitions;
mod piece_repair;
mod placement;
mod queues;
mod random_runs;
mod restarts;
mod results;
mod rounds;
mod schedules;
mod seals;
mod sharing;
mod spreading;
mod stops;
mod unequal;
mod usage;
mod verdicts;

use flockwork_model::id::ObjectId;
use flockwork_model::spec::Spec;

use flockwork_simulation::story_steps::{SECOND, WAIT_TIMEOUT};
use flockwork_simulation::world::{Options, Trace, World};

/// A cluster whose nodes have found each other.
fn cluster(nodes: usize) -> World {
    cluster_of(Options::new(1, nodes))
}

fn cluster_of(options: Options) -> World {
    started(World::new(options))
}

fn started(mut world: World) -> World {
    if std::env::var_os("TRACE").is_some() {
        world.trace = Trace::Print;
    }
    for node in 0..world.nodes.len() {
        world.start(node);
    }
    world.wait_until("the cluster converges", |world| world.up().iter().all(|node| world.converged(*node)));
    world
}

/// Submits a job whose owner is `node`. It starts after [`WAIT_TIMEOUT`].
fn submit_owned_by(world: &mut World, node: usize, spec: Spec) -> ObjectId {
    for _ in 0..200 {
        let job = world.submit(node, Spec { delay: Some(WAIT_TIMEOUT), ..spec.clone() });
        if world.owner(job) == node {
            return job;
        }
        world.cancel(node, job).expect("the job is cancelled");
    }
    panic!("n{node} decided for none of 200 jobs");
}
