//! Tests arrays while nodes die and the network is partitioned.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::array::Array;
use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::id::{JobIdPrefix, ObjectId};
use flockwork_model::job::JobState;
use flockwork_model::request::{Request, RequestError, Response};
use flockwork_model::service::{Check, Service};
use flockwork_model::spec::Spec;

use super::{SECOND, cluster, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

/// An array whose tasks take `ms` milliseconds.
fn array(tasks: u32, ms: u64) -> Spec {
    Spec { array: Some(Box::new(Array::of_range(format!("1-{tasks}")))), ..work(ms, 0) }
}

/// How many pods the tasks of the array have had.
fn pods_of_tasks(world: &World, array: ObjectId, tasks: u32) -> Vec<usize> {
    (1..=tasks).map(|number| world.pods(array.of_task(number))).collect()
}

#[test]
fn array_runs_each_task_once() {
    let mut world = cluster(3);
    let id = world.submit(0, array(100, 200));
    let record = world.wait_for(id, JobState::Succeeded);
    assert_eq!(record.tasks.unwrap().tasks.succeeded, 100);
    assert_eq!(pods_of_tasks(&world, id, 100), [1; 100]);
    world.assert_recovers();
}

#[test]
fn array_goes_on_after_its_owner_died() {
    let mut world = cluster(4);
    let id = world.submit(0, array(60, 500));
    world.run_for(SECOND);
    let owner = world.owner(id);
    world.kill(owner);
    let record = world.wait_for(id, JobState::Succeeded);
    assert_eq!(record.tasks.unwrap().tasks.succeeded, 60);
    let again = pods_of_tasks(&world, id, 60).iter().filter(|pods| **pods > 1).count();
    assert!(again <= 4, "only tasks that ran on the dead node run again: {again}");
    world.assert_recovers();
}

#[test]
fn both_sides_of_a_network_partition_work_on_an_array() {
    let mut world = cluster_of(Options { slots: 2, ..Options::new(1, 5) });
    let id = world.submit(0, array(400, 1_000));
    world.run_for(SECOND);
    let owner = world.owner(id);
    let minority = [owner, world.others(&[owner])[0]];
    world.partition_network(&minority);
    world.run_for(SECOND * 30);
    world.heal();
    let record = world.wait_for(id, JobState::Succeeded);
    assert_eq!(record.tasks.unwrap().tasks.succeeded, 400);
    let again = pods_of_tasks(&world, id, 400).iter().filter(|pods| **pods > 1).count();
    // The smaller side runs about 100 tasks. Those that existed before, or before it noticed the partition, run twice.
    assert!(again <= 45, "{again} tasks ran twice");
    world.assert_recovers();
}

#[test]
fn parallel_limits_the_running_tasks() {
    let mut world = cluster(3);
    let id = world.submit(0, Spec { parallel: Some(3), ..array(12, 1_000) });
    let mut most = 0;
    while world.state(id) != Some(JobState::Succeeded) {
        let running = (1..=12).filter(|number| {
            let mut runs = world.ledger.runs_of(id.of_task(*number));
            runs.any(|run| run.started.is_some() && run.ended.is_none())
        });
        most = most.max(running.count());
        world.run_for(Duration::from_millis(100));
    }
    assert_eq!(most, 3);
    world.assert_recovers();
}

#[test]
fn cancelled_array_stops_its_tasks() {
    let mut world = cluster(3);
    let id = world.submit(0, array(1_000, 5_000));
    world.run_for(SECOND * 2);
    world.cancel(1, id).expect("the array is cancelled");
    let record = world.wait_for(id, JobState::Cancelled);
    assert_eq!(record.tasks.unwrap().tasks.cancelled, 1_000);
    world.assert_recovers();
}

#[test]
fn new_job_waits_for_few_tasks_of_an_old_array() {
    // The order of jobs depends on the clocks of their coordinators.
    let mut world = cluster_of(Options { skew_ms: 0, ..Options::new(1, 3) });
    world.submit(0, array(600, 1_000));
    world.run_for(SECOND * 10);
    let job = world.submit(1, work(100, 0));
    world.run_for(SECOND * 4);
    assert_eq!(world.state(job), Some(JobState::Succeeded));
    world.assert_recovers();
}

#[test]
fn array_expires_after_its_tasks() {
    let mut world = cluster(3);
    let id = world.submit(0, Spec { ttl: Some(SECOND * 3_600), ..array(10, 50) });
    world.wait_for(id, JobState::Succeeded);
    world.run_for(SECOND * 2 * 3_600);
    let left = |world: &World| (0..3).map(|node| world.nodes[node].disk.records.len()).sum::<usize>();
    assert_eq!(left(&world), 0);
    world.assert_recovers();
}

/// An array of 200 short tasks, then 20 tasks of five seconds.
fn short_then_long_tasks() -> Spec {
    let lines = [vec!["1".to_owned(); 200], vec!["5000".to_owned(); 20]].concat();
    let command = ["work", "{}", "0"].map(str::to_owned).into();
    Spec { array: Some(Box::new(Array { lines, ..Array::default() })), command, ..Spec::default() }
}

/// Waits until the node is the executor of more live attempts than it has slots.
fn wait_for_early_claims(world: &mut World, node: usize) {
    world.poll_until_some("tasks are claimed early", |world| {
        let executors = world.peer(node)?.records().iter().flat_map(|(_, held)| held.live_executors());
        let own = executors.filter(|executor| executor.node == world.nodes[node].id);
        (own.count() > world.nodes[node].slots as usize + 2).then_some(())
    });
}

#[test]
fn early_claims_behind_long_tasks_are_returned_and_run_once() {
    let mut world = cluster_of(Options { slots: 2, ..Options::new(1, 2) });
    let id = world.submit(0, short_then_long_tasks());
    world.wait_for(id, JobState::Succeeded);
    assert_eq!(pods_of_tasks(&world, id, 220), [1; 220]);
    let most_attempts = (1..=220).map(|number| world.merged(id.of_task(number)).unwrap().attempts.len()).max();
    assert_eq!(most_attempts, Some(2));
    world.assert_recovers();
}

#[test]
fn early_claims_of_a_dead_owner_run_elsewhere() {
    let mut world = cluster_of(Options { slots: 2, ..Options::new(1, 3) });
    let id = world.submit(0, array(400, 1));
    let owner = world.owner(id);
    wait_for_early_claims(&mut world, owner);
    world.kill(owner);
    assert_eq!(world.wait_for(id, JobState::Succeeded).tasks.unwrap().tasks.succeeded, 400);
    world.assert_recovers();
}

#[test]
fn early_claims_do_not_start_after_a_cancel() {
    let mut world = cluster_of(Options { slots: 2, ..Options::new(1, 1) });
    let id = world.submit(0, array(400, 1));
    wait_for_early_claims(&mut world, 0);
    world.cancel(0, id).unwrap();
    let started = pods_of_tasks(&world, id, 400);
    world.wait_for(id, JobState::Cancelled);
    assert_eq!(pods_of_tasks(&world.assert_recovers(), id, 400), started);
}

#[test]
fn tasks_of_sequences_run_once_although_some_are_postponed() {
    let mut world = cluster_of(Options { slots: 2, ..Options::new(1, 1) });
    let id = world.submit(0, array(400, 1));
    world.wait_for(id, JobState::Succeeded);
    assert!(world.ledger.followed > 100 && world.ledger.postponed > 10);
    assert_eq!(pods_of_tasks(&world, id, 400), [1; 400]);
    assert!((1..=400).all(|number| world.merged(id.of_task(number)).unwrap().attempts.len() == 1));
    world.assert_recovers();
}

#[test]
fn early_claims_of_a_dead_executor_run_elsewhere() {
    let mut world = cluster_of(Options { slots: 2, ..Options::new(1, 3) });
    let id = world.submit(0, array(400, 50));
    let executor = (world.owner(id) + 1) % 3;
    wait_for_early_claims(&mut world, executor);
    world.kill(executor);
    assert_eq!(world.wait_for(id, JobState::Succeeded).tasks.unwrap().tasks.succeeded, 400);
    world.assert_recovers();
}

#[test]
fn early_claims_delay_other_jobs_only_briefly() {
    // A clock that is ahead would give the job a later rank than the next tasks.
    for seed in 1..=4 {
        let mut world = cluster_of(Options { slots: 2, skew_ms: 1, ..Options::new(seed, 3) });
        world.submit(0, array(2_000, 100));
        for node in [0, 1, 2, 0, 1, 2] {
            wait_for_early_claims(&mut world, node);
            let (begun, job) = (world.now, world.submit(node, work(1, 0)));
            world.wait_for(job, JobState::Succeeded);
            assert!((world.now - begun).as_secs_f64() < 2.5, "{:?}", world.now - begun);
        }
    }
}

fn cancel_task(world: &mut World, array: ObjectId, number: u32) -> Result<Response, RequestError> {
    let job = JobIdPrefix { task: Some(number), ..array.into() };
    let request = world.ask(0, Request::Cancel { job, reason: "not needed".into() }).expect("the node is up");
    world.answer(request)
}

fn after_task(task: ObjectId, condition: Condition) -> Spec {
    Spec { after: vec![Dependency { job: task, condition }], ..work(100, 0) }
}

#[test]
fn task_that_was_cancelled_before_its_creation_never_runs_under_the_next_owner() {
    let mut world = cluster(4);
    let id = world.submit(0, Spec { parallel: Some(1), ..array(8, 2_000) });
    assert_eq!(world.state(id.of_task(7)), None);
    cancel_task(&mut world, id, 7).unwrap();
    world.run_for(SECOND);
    let owner = world.owner(id);
    world.kill(owner);
    let tasks = world.wait_for(id, JobState::Failed).tasks.unwrap().tasks;
    assert_eq!((tasks.succeeded, tasks.cancelled, world.pods(id.of_task(7))), (7, 1, 0));
    world.assert_recovers();
}

#[test]
fn job_waits_for_an_uncreated_task_while_the_owner_of_the_array_dies() {
    let mut world = cluster(4);
    let id = world.submit(0, Spec { parallel: Some(1), ..array(8, 2_000) });
    let next = world.submit(0, after_task(id.of_task(6), Condition::Succeeded));
    world.run_for(SECOND);
    assert_eq!(world.state(id.of_task(6)), None, "the wait creates no task");
    let owner = world.owner(id);
    world.kill(owner);
    world.wait_for_pod(next);
    assert_eq!(world.state(id.of_task(6)), Some(JobState::Succeeded));
    assert_eq!(world.state(id), Some(JobState::Running));
    world.assert_recovers();
}

#[test]
fn task_that_its_array_never_creates_counts_as_cancelled_at_once() {
    for is_halted in [false, true] {
        let mut world = cluster(3);
        let failing = Spec { retries: 0, array: array(50, 0).array, ..work(5_000, 1) };
        let id = world.submit(0, Spec { parallel: Some(1), halt: Some("soon,fail=1".into()), ..failing });
        let [if_ok, if_failed, in_any_case] = [Condition::Succeeded, Condition::Failed, Condition::Ended]
            .map(|condition| world.submit(1, after_task(id.of_task(40), condition)));
        world.run_for(SECOND);
        assert_eq!(world.pods(in_any_case), 0);
        if !is_halted {
            world.cancel(2, id).unwrap();
        }
        // A long poll that nothing wakes would take 30 s.
        world.run_for(SECOND * 10);
        let states = [if_ok, if_failed, in_any_case, id.of_task(40)].map(|job| world.state(job));
        assert_eq!(states, [Some(JobState::Cancelled), Some(JobState::Cancelled), Some(JobState::Succeeded), None]);
        world.assert_recovers();
    }
}

#[test]
fn task_that_shares_a_job_is_not_cancelled_alone() {
    let mut world = cluster(3);
    let tasks = Array { tasks_per_job: Some(5), ..Array::of_range("1-15") };
    let id = world.submit(0, Spec { parallel: Some(1), array: Some(Box::new(tasks)), ..work(2_000, 0) });
    let refusal = cancel_task(&mut world, id, 7).unwrap_err();
    assert_eq!(refusal.message, format!("cannot cancel task {id}.7 alone: one job runs the tasks 6-10"));
    assert_eq!(world.state(id.of_task(6)), None);
    cancel_task(&mut world, id, 6).unwrap();
    let Ok(Response::Job(answer)) = cancel_task(&mut world, id, 7) else { panic!("its job is cancelled") };
    assert_eq!((answer.record.id, answer.record.state()), (id.of_task(6), JobState::Cancelled));
    world.wait_for(id, JobState::Failed);
    assert_eq!([1, 6, 11].map(|number| world.pods(id.of_task(number))), [1, 0, 1]);
    world.assert_recovers();
}

#[test]
fn tasks_that_serve_one_port_never_share_a_node() {
    let mut world = cluster(3);
    let serve = vec![Service { name: "web".into(), port: 8_080, check: Check::Tcp }];
    let arrays = [0, 1, 2].map(|node| world.submit(node, Spec { serve: serve.clone(), ..array(3, 3_000) }));
    let mut most = 0;
    while arrays.iter().any(|id| world.state(*id) != Some(JobState::Succeeded)) {
        let tasks = arrays.iter().flat_map(|id| (1..=3).map(|number| id.of_task(number)));
        let runs = tasks.flat_map(|task| world.ledger.runs_of(task));
        let nodes: Vec<usize> = runs.filter(|run| run.ended.is_none()).map(|run| run.node).collect();
        assert_eq!(BTreeSet::from_iter(&nodes).len(), nodes.len(), "{nodes:?}");
        most = most.max(nodes.len());
        assert!(world.now < SECOND * 120, "the tasks do not end");
        world.run_for(SECOND / 10);
    }
    assert_eq!(most, 3);
    world.assert_recovers();
}

/// An array with `each` tasks for each node, sorted by node.
fn sorted_by_node(nodes: usize, each: usize, ms: u64) -> Spec {
    let lines = (0..nodes * each).map(|at| format!("n{}", at / each)).collect();
    let array = Some(Box::new(Array { lines, ..Array::default() }));
    Spec { array, require: [("node".to_owned(), "{}".to_owned())].into(), ..work(ms, 0) }
}

fn assert_sorted_rows_fill_the_slots(nodes: usize, each: usize) {
    let mut world = cluster_of(Options { slots: 4, ..Options::new(1, nodes) });
    let id = world.submit(0, sorted_by_node(nodes, each, 2_000));
    let (begun, ideal) = (world.now, SECOND * 2 * each as u32 / 4);
    while world.state(id) != Some(JobState::Succeeded) && world.now - begun < ideal * 2 {
        world.run_for(SECOND / 2);
    }
    let busy = ideal.div_duration_f64(world.now - begun);
    println!("slots busy: {busy:.3}");
    assert!(busy >= 0.9);
}

#[test]
fn rows_that_are_sorted_by_node_keep_all_nodes_busy() {
    assert_sorted_rows_fill_the_slots(3, 60);
}

#[test]
#[ignore = ".ci/long"]
fn ten_thousand_sorted_rows_keep_twenty_nodes_busy() {
    assert_sorted_rows_fill_the_slots(20, 500);
}

#[test]
fn rows_for_a_node_that_is_down_block_no_others() {
    for parallel in [None, Some(1)] {
        let mut world = cluster(3);
        world.kill(1);
        world.wait_until_down(1);
        let id = world.submit(0, Spec { parallel, ..sorted_by_node(3, 30, 100) });
        for number in 61..=90 {
            world.wait_for(id.of_task(number), JobState::Succeeded);
        }
        let reason = world.explanation(id);
        assert!(reason.contains("30 tasks wait for n1, which is down"), "{reason}");
        world.start(1);
        world.wait_for(id, JobState::Succeeded);
        world.assert_recovers();
    }
}
