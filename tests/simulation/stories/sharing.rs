//! Tests the order of the cluster, fair shares, changes of jobs and preemption.

use flockwork_model::array::Array;
use flockwork_model::id::KeyId;
use flockwork_model::job::{JobState, Update};
use flockwork_model::queue::Queue;
use flockwork_model::request::ErrorCode;
use flockwork_model::spec::Spec;

use super::{SECOND, cluster, cluster_of};
use flockwork_simulation::pods::work;
use flockwork_simulation::sharing;
use flockwork_simulation::world::{Options, World};

fn small_cluster(nodes: usize, slots: u32) -> World {
    cluster_of(Options { slots, ..Options::new(1, nodes) })
}

fn array(tasks: u32, spec: Spec) -> Spec {
    Spec { array: Some(Box::new(Array::of_range(format!("1-{tasks}")))), ..spec }
}

/// A job of a person with the role `submit`.
fn of(person: &str, spec: Spec) -> Spec {
    let token_id = Some(KeyId(1));
    Spec { submitted_by: Some(person.to_owned()), token_id, ..spec }
}

fn hold(is_held: bool) -> Update {
    Update { hold: Some(is_held), ..Update::default() }
}

#[test]
fn priority_and_second_person_pass_a_backlog_on_every_node() {
    sharing::urgent_jobs_behind_a_backlog(None, 1).assert_no_violation();
}

#[test]
fn two_people_get_equal_shares_with_arrays_and_with_single_jobs() {
    for (seed, are_arrays) in (1..).zip([[false, false], [true, false], [false, true], [true, true]]) {
        sharing::two_people_with_backlogs(None, seed, are_arrays).assert_no_violation();
    }
}

#[test]
fn job_that_fits_nowhere_delays_no_other() {
    sharing::job_behind_one_that_fits_nowhere(None, 1).assert_no_violation();
}

#[test]
fn job_preempts_no_more_than_it_needs() {
    (1..=3).for_each(|seed| sharing::job_meets_preemptible_ones(None, seed).assert_no_violation());
}

#[test]
fn only_the_priority_of_an_administrator_passes_other_people() {
    let mut world = small_cluster(3, 1);
    let heavy = world.submit(0, of("ana", array(3, work(150_000, 0))));
    world.run_for(SECOND * 150);
    world.wait_for(heavy, JobState::Succeeded);
    world.submit(0, of("bo", array(60, work(1_000, 0))));
    world.run_for(SECOND * 3);
    let job = world.submit(0, of("ana", Spec { priority: 1_000, ..work(100, 0) }));
    world.run_for(SECOND * 3);
    let reason = world.explanation(job);
    assert!(
        world.pods(job) == 0 && reason.contains("jobs of bo are ahead, because that person has used less"),
        "{reason}"
    );
    world.update(1, job, Update { priority: Some(1), by_admin: true, ..Update::default() }).unwrap();
    world.run_for(SECOND * 3);
    assert_eq!(world.state(job), Some(JobState::Succeeded));
    world.assert_recovers();
}

#[test]
fn large_job_does_not_starve_beside_the_small_jobs_of_two_people() {
    let mut world = cluster(3);
    for person in ["ana", "bo"] {
        world.submit(0, of(person, array(2_000, work(2_300, 0))));
        world.run_for(SECOND / 3);
    }
    let large = world.submit(0, of("bo", Spec { slots: 4, ..work(100, 0) }));
    assert!(world.run_until(SECOND * 100, |world| world.pods(large) == 1));
    world.assert_no_violation();
}

#[test]
fn lower_parallel_also_holds_the_tasks_that_exist_and_a_higher_one_starts_more() {
    let mut world = cluster(3);
    let job = world.submit(0, array(100, work(3_000, 0)));
    world.wait_until("all slots are used", |world| world.ledger.running().count() == 12);
    world.update(1, job, Update { parallel: Some(2), ..Update::default() }).unwrap();
    world.run_for(SECOND * 4);
    assert!(!world.run_until(SECOND * 15, |world| world.ledger.running().count() > 2));
    world.wait_until("two tasks run", |world| world.ledger.running().count() == 2);
    world.update(2, job, Update { parallel: Some(0), ..Update::default() }).unwrap();
    world.wait_until("all slots are used again", |world| world.ledger.running().count() == 12);
    world.wait_for(job, JobState::Succeeded);
    assert_eq!(world.assert_recovers().ledger.runs.len(), 100);
}

#[test]
fn held_array_starts_no_task_even_after_its_owner_has_died() {
    let mut world = cluster(3);
    let job = world.submit(0, Spec { hold: true, ..array(60, work(2_000, 0)) });
    world.run_for(SECOND * 5);
    assert!(world.ledger.runs.is_empty() && world.explanation(job).contains("paused"));
    world.update(1, job, hold(false)).unwrap();
    world.wait_until("all slots are used", |world| world.ledger.running().count() == 12);
    world.update(2, job, hold(true)).unwrap();
    world.run_for(SECOND * 5);
    let owner = world.owner(job);
    world.kill(owner);
    world.run_for(SECOND * 20);
    assert_eq!(world.ledger.runs.len(), 12);
    world.update(world.up()[0], job, hold(false)).unwrap();
    world.wait_for(job, JobState::Succeeded);
    world.assert_recovers();
}

#[test]
fn changes_on_both_sides_of_a_network_partition_merge() {
    let mut world = cluster(3);
    let job = world.submit(0, Spec { hold: true, ..work(100, 0) });
    world.run_for(SECOND);
    world.partition_network(&[0]);
    world.run_for(SECOND * 15);
    world.update(0, job, Update { priority: Some(7), ..Update::default() }).unwrap();
    world.update(1, job, Update { timeout: Some(SECOND * 9), ..Update::default() }).unwrap();
    let record = world.assert_recovers().merged(job).unwrap();
    assert_eq!((record.priority(), record.timeout(), record.state()), (7, Some(SECOND * 9), JobState::Succeeded));
}

#[test]
fn longer_total_timeout_saves_a_running_job_and_an_ended_one_refuses_changes() {
    let mut world = cluster(3);
    let job = world.submit(0, Spec { total_timeout: Some(SECOND * 5), ..work(10_000, 0) });
    world.wait_for_pod(job);
    let longer = Update { total_timeout: Some(SECOND * 50), ..Update::default() };
    assert_eq!(world.update(1, job, Update { parallel: Some(1), ..longer }).unwrap_err().code, ErrorCode::Conflict);
    assert!(world.merged(job).unwrap().changes.is_none());
    world.update(1, job, longer).unwrap();
    assert_eq!(world.wait_for(job, JobState::Succeeded).attempts.len(), 1);
    world.run_for(SECOND);
    assert_eq!(world.update(2, job, longer).unwrap_err().code, ErrorCode::Conflict);
    world.assert_recovers();
}

#[test]
fn youngest_job_is_preempted_and_continues_from_its_checkpoint() {
    let mut world = small_cluster(3, 1);
    let jobs = [0; 3].map(|_| {
        let job = world.submit(0, Spec { preemptible: true, ..work(400_000, 0) });
        world.run_for(SECOND * 10);
        job
    });
    // Each job saves after 100 s, the youngest last. Its node gossips that within a minute.
    world.run_for(SECOND * 160);
    let urgent = world.submit(0, work(5_000, 0));
    world.wait_for_pod(urgent);
    assert!(world.explanation(jobs[2]).contains("attempt 1 was preempted"), "{}", world.explanation(jobs[2]));
    world.wait_until("the job continues", |world| world.pods(jobs[2]) == 2);
    assert_eq!(world.ledger.runs_of(jobs[2]).last().unwrap().depth, 1);
    assert_eq!(jobs.map(|job| world.pods(job)), [1, 1, 2]);
    world.assert_recovers();
}

#[test]
fn job_without_a_place_in_its_queue_preempts_nothing() {
    let mut world = small_cluster(3, 1);
    let queue = Some(Queue { name: "one".to_owned(), limit: 1, for_all: false, rate: None });
    let first = world.submit(0, Spec { queue: queue.clone(), ..work(30_000, 0) });
    world.wait_for_pod(first);
    world.submit(0, array(2, Spec { preemptible: true, ..work(60_000, 0) }));
    world.run_for(SECOND * 2);
    world.submit(0, Spec { queue, ..work(100, 0) });
    assert_eq!(world.assert_recovers().ledger.runs.len(), 4);
}

#[test]
fn closed_node_returns_its_job_keeps_its_records_and_takes_jobs_when_it_opens() {
    let mut world = small_cluster(2, 1);
    let set_open = |world: &mut World, node: usize, is_open: bool| {
        let now = world.local_now(node);
        world.running_work.returning.insert(node);
        world.call(node, |peer| peer.set_open(now, is_open));
        world.pump(node);
    };
    let job = world.submit(0, work(20_000, 0));
    let first = world.wait_for_pod(job);
    set_open(&mut world, first, false);
    world.wait_until("the other node runs the job", |world| world.ledger.running().any(|run| run.node != first));
    let next = world.submit(first, work(100, 0));
    world.run_for(SECOND * 5);
    assert!(world.has(first, job) && world.pods(next) == 0);
    set_open(&mut world, first, true);
    world.wait_for(next, JobState::Succeeded);
    assert_eq!(world.ledger.runs_of(next).next().unwrap().node, first);
    assert_eq!(world.wait_for(job, JobState::Succeeded).failures(), 0);
    world.assert_recovers();
}
