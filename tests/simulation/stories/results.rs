//! Tests which success counts if a job has succeeded on both sides of a network partition.

use flockwork_model::array::Array;
use flockwork_model::job::JobState;
use flockwork_model::request::Request;
use flockwork_model::spec::Spec;
use flockwork_protocol::sabotage::Bug;

use super::{SECOND, cluster};
use flockwork_simulation::results::{
    READ_CHECKER, SHOWN_CHECKER, cut_during_first_step, node_returns_with_a_later_step,
    node_returns_with_an_older_success, step_with_files,
};
use flockwork_simulation::world::World;

fn has_violated(world: &World, checker: &str) -> bool {
    world.findings.violations.iter().any(|violation| violation.checker == checker)
}

#[test]
fn success_of_the_majority_stays_when_a_node_returns_with_an_older_one() {
    for seed in 0..4 {
        let (world, [_, split, _]) = node_returns_with_an_older_success(None, seed);
        world.assert_no_violation();
        assert_eq!(world.merged(split).unwrap().representative_attempt().unwrap().claim.number, 2);
    }
}

#[test]
fn flow_is_incomplete_if_its_step_has_read_the_success_that_does_not_count() {
    for seed in 0..4 {
        let (world, [flow, split, train]) = node_returns_with_a_later_step(None, seed);
        world.assert_no_violation();
        assert_eq!([flow, split, train].map(|job| world.merged(job).unwrap().is_incomplete()), [true, true, false]);
    }
}

#[test]
#[cfg(feature = "sabotage")]
fn checkers_find_a_replaced_success_and_a_forgotten_read() {
    assert!(has_violated(&node_returns_with_an_older_success(Some(Bug::AcceptNoSuccess), 0).0, SHOWN_CHECKER));
    assert!(has_violated(&node_returns_with_a_later_step(Some(Bug::ForgetReads), 0).0, READ_CHECKER));
}

#[test]
fn success_that_nobody_has_read_leaves_the_flow_whole() {
    let (mut world, [flow, split, _], cut_off) = cut_during_first_step(None, 1, [SECOND * 10, SECOND]);
    world.drain(cut_off, true);
    world.wait_for(flow, JobState::Succeeded);
    let world = world.assert_recovers();
    assert!(world.merged(split).unwrap().may_have_two_successes());
    assert!(!world.merged(flow).unwrap().is_incomplete());
}

#[test]
fn replaced_task_marks_its_ended_array_and_flow() {
    let mut world = cluster(3);
    let mut step = step_with_files("split", SECOND * 10, None);
    step.spec.array = Some(Box::new(Array::of_range("1-12")));
    let flow = world.submit(0, Spec { steps: vec![step], ..Spec::default() });
    let array = world.merged(flow).unwrap().steps()[0].0;
    let cut_off = world.wait_for_pod(array.of_task(1));
    world.partition_network(&[cut_off]);
    world.run_for(SECOND * 40);
    assert_eq!(world.state(flow), Some(JobState::Succeeded));
    let read = world.ask(cut_off, Request::JobToRead(array.of_task(1).into())).unwrap();
    world.answer(read).unwrap();
    let mut world = world.assert_recovers();
    world.wait_until("the flow is sealed", |world| world.is_sealed(flow) && world.is_sealed(array));
    assert!([array.of_task(1), array, flow].iter().all(|job| world.merged(*job).unwrap().is_incomplete()));
}

#[test]
fn flow_without_a_fault_gets_no_flag() {
    let mut world = cluster(5);
    let steps = vec![step_with_files("split", SECOND, None), step_with_files("train", SECOND, Some("split"))];
    let flow = world.submit(0, Spec { steps, ..Spec::default() });
    for (step, _) in world.wait_for(flow, JobState::Succeeded).steps() {
        let record = world.merged(step).unwrap();
        assert!(record.attempts.values().all(|attempt| !attempt.is_accepted && !attempt.was_read), "{record:?}");
    }
    world.assert_recovers();
}
