//! Tests that jobs with `cache` reuse the attempts of equal jobs, also after a node has died.

use std::time::Duration;

use flockwork_model::array::Array;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;

use super::{SECOND, cluster};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::World;

/// An array with a task for each of these lines.
fn sweep(lines: impl Iterator<Item = u32>) -> Spec {
    let array = Array { lines: lines.map(|line| format!("row {line}")).collect(), ..Array::default() };
    Spec { array: Some(Box::new(array)), cache: true, ..work(50, 0) }
}

fn run(world: &mut World, spec: Spec, end: JobState) -> ObjectId {
    let id = world.submit(world.up()[0], spec);
    world.wait_for(id, end);
    id
}

fn tasks_that_ran(world: &World, array: ObjectId, tasks: u32) -> Vec<u32> {
    (1..=tasks).filter(|number| world.pods(array.of_task(*number)) > 0).collect()
}

#[test]
fn only_new_lines_run_although_the_first_owner_is_dead() {
    let mut world = cluster(5);
    let first = run(&mut world, sweep(2..=19), JobState::Succeeded);
    world.run_for(SECOND);
    let owner = world.owner(first);
    world.kill(owner);
    let second = run(&mut world, sweep(1..=20), JobState::Succeeded);
    assert_eq!(tasks_that_ran(&world, second, 20), [1, 20]);
    let result_of = |task| world.merged(task).unwrap().result().unwrap().1;
    assert_eq!(result_of(second.of_task(2)), result_of(first.of_task(1)));
    world.assert_recovers();
}

#[test]
fn failures_and_jobs_of_other_people_are_not_reused() {
    let mut world = cluster(3);
    let of = |person: &str, failures| Spec { cache: true, submitted_by: Some(person.into()), ..work(50, failures) };
    let failed = [(); 2].map(|()| run(&mut world, of("ana", 1), JobState::Failed));
    let succeeded = ["ana", "bob", "ana"].map(|person| run(&mut world, of(person, 0), JobState::Succeeded));
    assert_eq!((failed.map(|job| world.pods(job)), succeeded.map(|job| world.pods(job))), ([1, 1], [1, 1, 0]));
    world.assert_recovers();
}

#[test]
#[ignore = ".ci/long"]
fn reused_result_outlives_the_job_that_ran_and_a_restart() {
    let mut world = cluster(4);
    let job = |hours: u64| Spec { cache: true, ttl: Some(Duration::from_secs(hours * 3_600)), ..work(50, 0) };
    let first = run(&mut world, job(1), JobState::Succeeded);
    let second = run(&mut world, job(24), JobState::Succeeded);
    world.run_for(SECOND * 3 * 3_600);
    assert!(world.merged(first).is_none(), "the first job has expired");
    for node in 0..4 {
        world.kill(node);
        world.start(node);
        world.wait_until("the cluster converges", |world| world.up().iter().all(|node| world.converged(*node)));
    }
    let third = run(&mut world, job(24), JobState::Succeeded);
    assert_eq!((world.pods(second), world.pods(third)), (0, 0));
    assert_eq!(world.merged(third).unwrap().representative_reuse().unwrap().origin, first);
    world.assert_recovers();
}

#[test]
fn thousand_cached_tasks_take_two_seconds_of_virtual_time() {
    let mut world = cluster(3);
    run(&mut world, sweep(1..=1_000), JobState::Succeeded);
    let again = world.submit(1, sweep(1..=1_000));
    assert!(world.run_until(2 * SECOND, |world| world.state(again) == Some(JobState::Succeeded)));
    assert_eq!(tasks_that_ran(&world, again, 1_000), [0; 0]);
}
