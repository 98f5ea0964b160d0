//! Tests that a flow runs whole, once and in order, whatever happens to its owner.

use flockwork_model::flow::Step;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::schedule::Schedule;
use flockwork_model::spec::Spec;

use super::{SECOND, cluster, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

/// A flow in which each step waits for the one before it, with this condition.
fn chain(specs: impl IntoIterator<Item = Spec>, condition: &str) -> Spec {
    let step = |(position, spec): (usize, Spec)| Step {
        name: position.to_string(),
        spec,
        after: position.checked_sub(1).map(|earlier| format!("{earlier}:{condition}")).into_iter().collect(),
        ..Step::default()
    };
    Spec { steps: specs.into_iter().enumerate().map(step).collect(), ..Spec::default() }
}

fn steps(world: &World, flow: ObjectId) -> Vec<ObjectId> {
    world.merged(flow).unwrap().steps().into_iter().map(|(id, _)| id).collect()
}

fn pods_of_steps(world: &World, flow: ObjectId) -> Vec<usize> {
    steps(world, flow).into_iter().map(|step| world.pods(step)).collect()
}

#[test]
fn steps_run_once_whenever_the_owner_of_their_flow_dies() {
    for delay_ms in [0, 5, 20, 100] {
        let mut world = cluster(5);
        let later = Spec { delay: Some(SECOND), ..work(100, 0) };
        let flow = world.submit(0, chain(vec![later; 6], "ok"));
        world.run_for(SECOND / 1_000 * delay_ms);
        let owner = world.owner(flow);
        world.kill(owner);
        world.wait_for(flow, JobState::Succeeded);
        assert_eq!(pods_of_steps(&world, flow), [1; 6], "after {delay_ms} ms");
        world.assert_recovers();
    }
}

#[test]
fn refusal_of_the_last_step_runs_no_step_and_spares_the_job_with_its_key() {
    let mut world = cluster(3);
    let other = world.submit(0, Spec { key: Some("taken".into()), ..work(5_000, 0) });
    let flow = world.submit(0, chain([work(10, 0), Spec { key: Some("taken".into()), ..work(10, 0) }], "ok"));
    assert!(world.wait_for(flow, JobState::Failed).flow_text().unwrap().starts_with("step 1 was refused"));
    world.wait_for(other, JobState::Succeeded);
    assert_eq!(pods_of_steps(&world, flow), [0, 0]);
    world.assert_recovers();
}

#[test]
fn cancel_starts_no_step_that_waits_for_any_end() {
    let mut world = cluster(4);
    let flow = world.submit(0, chain(vec![work(30_000, 0); 8], "any"));
    world.wait_for_pod(steps(&world, flow)[0]);
    world.cancel(1, flow).unwrap();
    world.wait_for(flow, JobState::Cancelled);
    assert_eq!(pods_of_steps(&world, flow), [1, 0, 0, 0, 0, 0, 0, 0]);
    world.assert_recovers();
}

#[test]
fn schedule_skips_planned_times_until_all_steps_of_its_run_have_ended() {
    let mut world = cluster_of(Options { skew_ms: 0, ..Options::new(1, 3) });
    let schedule = Some(Box::new(Schedule { every: Some(SECOND * 4), ..Schedule::default() }));
    let id = world.submit(0, Spec { schedule, ..chain(vec![work(3_000, 0); 2], "ok") });
    world.run_for(SECOND * 27);
    world.cancel(0, id).unwrap();
    world.wait_for(id, JobState::Cancelled);
    let is_run = |job: &ObjectId| world.merged(*job).is_some_and(|job| job.is_flow());
    let runs: Vec<ObjectId> = world.jobs_held().into_iter().filter(is_run).collect();
    assert_eq!(runs.iter().map(|run| pods_of_steps(&world, *run)).collect::<Vec<_>>(), [[1, 1]; 3]);
    world.assert_recovers();
}
