//! Tests that an outcome gets its hook once and soon, whatever happens to its owner.

use flockwork_model::array::Array;
use flockwork_model::flow::Step;
use flockwork_model::job::{Job, JobState, Update};
use flockwork_model::request::Request;
use flockwork_model::schedule::Schedule;
use flockwork_model::spec::Spec;

use super::{SECOND, cluster};
use flockwork_simulation::hooks::reported_state;
use flockwork_simulation::pods::work;
use flockwork_simulation::world::World;

fn alerting(spec: Spec) -> Spec {
    Spec { on_failure: Some("work 1000 0".into()), ..spec }
}

fn every(seconds: u32, spec: Spec) -> Spec {
    Spec { schedule: Some(Box::new(Schedule { every: Some(SECOND * seconds), ..Schedule::default() })), ..spec }
}

/// A flow whose second step is an array of failing tasks.
fn failing_flow() -> Spec {
    let array = Spec { array: Some(Box::new(Array::of_range("1-3"))), ..work(200, 1) };
    let step = |name: &str, spec| Step { name: name.into(), spec, ..Step::default() };
    Spec { steps: vec![step("good", work(100, 0)), step("bad", array)], ..Spec::default() }
}

#[track_caller]
fn wait_for_hooks(world: &mut World, count: usize) -> Vec<Job> {
    world.wait_until("the hooks succeed", |world| {
        world.hooks().iter().filter(|hook| hook.state() == JobState::Succeeded).count() >= count
    });
    world.hooks()
}

fn states(world: &World) -> Vec<String> {
    world.hooks().iter().map(|hook| reported_state(hook).to_owned()).collect()
}

#[test]
fn failed_run_of_a_flow_has_one_hook_whenever_its_owner_dies() {
    for delay_ms in [0, 2, 5, 10, 20, 40, 80, 500] {
        let mut world = cluster(5);
        let schedule = world.submit(0, alerting(every(10, failing_flow())));
        let owner = world.owner(schedule);
        world.poll_until_some("the run fails", |world| {
            world.peer(owner)?.records().newest_task(schedule).filter(|(_, state)| *state == JobState::Failed)
        });
        world.run_for(SECOND / 1_000 * delay_ms);
        world.power_off(owner);
        let of = wait_for_hooks(&mut world, 1)[0].submission.hook_of.clone().unwrap();
        let task = world.merged(of.source).unwrap();
        assert!(task.failures() == 1 && of.tails[0].is_some(), "after {delay_ms} ms: {of:?}");
        world.cancel(world.up()[0], schedule).unwrap();
        assert_eq!(states(&world.assert_recovers()), ["failed"], "after {delay_ms} ms");
    }
}

#[test]
fn both_sides_of_a_network_partition_create_the_same_hook() {
    let mut world = cluster(3);
    let job = world.submit(0, alerting(Spec { hold: true, total_timeout: Some(SECOND * 20), ..work(10, 0) }));
    world.run_for(SECOND);
    world.partition_network(&[0]);
    let hook = wait_for_hooks(&mut world, 1)[0].id;
    world.wait_until("both sides have the hook", |world| world.has(0, hook) && world.has(1, hook));
    assert_eq!(world.assert_recovers().merged(job).unwrap().hooks(), [hook]);
}

#[test]
fn schedule_reports_its_first_failure_and_its_recovery_across_owners() {
    let mut world = cluster(3);
    let schedule = world.submit(0, alerting(every(2, work(10, 0))));
    for is_failing in [false, true, true, false, true] {
        world.ledger.failing_nodes = (0..3).filter(|_| is_failing).collect();
        world.run_for(SECOND * 7);
        let owner = world.owner(schedule);
        world.kill(owner);
        world.wait_until_down(owner);
        world.run_for(SECOND * 5);
        world.start(owner);
    }
    world.cancel(0, schedule).unwrap();
    assert_eq!(states(&world.assert_recovers()), ["failed", "succeeded", "failed"]);
}

#[test]
fn array_has_one_hook_and_a_cancel_is_no_failure() {
    let mut world = cluster(3);
    world.submit(0, alerting(Spec { array: Some(Box::new(Array::of_range("1-20"))), ..work(10, 1) }));
    wait_for_hooks(&mut world, 1);
    let long = world.submit(0, alerting(Spec { on_end: Some("work 10 1".into()), ..work(60_000, 0) }));
    world.cancel(0, long).unwrap();
    assert_eq!(states(&world.assert_recovers()), ["failed", "cancelled"]);
}

#[test]
fn hooks_of_one_owner_run_on_all_nodes_of_a_full_cluster() {
    let mut world = cluster(3);
    for _ in 0..3 * world.options.slots {
        let long = world.submit(0, work(100_000, 0));
        world.wait_for_pod(long);
    }
    for _ in 0..6 {
        world.submit(0, alerting(Spec { queue: "q".parse().ok(), queue_timeout: Some(SECOND), ..work(10, 0) }));
    }
    world.wait_until("three hooks run", |world| world.ledger.running().filter(|run| run.slots == 0).count() == 3);
    wait_for_hooks(&mut world, 6);
    world.assert_recovers();
}

#[test]
fn people_take_turns_in_the_slot_for_hooks_and_cannot_stay_in_it() {
    let mut world = cluster(1);
    for person in ["ana"; 20].into_iter().chain(["bo"]) {
        world.submit(0, alerting(Spec { submitted_by: Some(person.into()), ..work(10, 1) }));
    }
    let (ended, waiting): (Vec<Job>, Vec<Job>) =
        wait_for_hooks(&mut world, 4).into_iter().partition(|hook| hook.state().is_terminal());
    assert!(ended.iter().any(|hook| hook.spec().submitted_by.as_deref() == Some("bo")));
    let update = Update { timeout: Some(SECOND * 9_000), ..Update::default() };
    let request = world.ask(0, Request::Update { job: waiting[9].id.into(), update }).unwrap();
    assert!(world.answer(request).unwrap_err().message.contains("is a hook"));
    world.assert_recovers();
}
