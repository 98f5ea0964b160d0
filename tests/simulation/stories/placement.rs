//! Tests placement for jobs of hours: holds, backfill, packing and bad nodes.

use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::service::{Check, Service};
use flockwork_model::spec::Spec;

use flockwork_protocol::sabotage::Bug;

use flockwork_model::array::Array;
use flockwork_model::attempt::Exit;
use flockwork_model::gpu::WithheldGpus;
use flockwork_model::job::{JobState, Update};
use flockwork_model::pod::PodEnd;
use flockwork_simulation::pods::work;
use flockwork_simulation::workloads::report::Figures;
use flockwork_simulation::workloads::{self, HOUR, Row, central};
use flockwork_simulation::world::{Options, World};

use super::{SECOND, cluster_of};

fn hours(hours: u64) -> Duration {
    Duration::from_secs(hours * HOUR)
}

fn row(submit: u64, seconds: u64, gpus: u32, user: &str) -> Row {
    Row { submit, seconds, gpus, limit: 4 * HOUR, user: user.to_owned(), nodes: 1 }
}

fn long(hours: u64) -> Spec {
    work(hours * HOUR * 1_000, 0)
}

fn array(tasks: u32, spec: Spec) -> Spec {
    Spec { array: Some(Box::new(Array::of_range(format!("1-{tasks}")))), ..spec }
}

fn on_first_node(spec: Spec) -> Spec {
    Spec { require: [("place".to_owned(), "n0".to_owned())].into(), ..spec }
}

fn leisurely(seed: u64, nodes: usize, slots: u32) -> World {
    let mut world = World::new(Options { nodes, slots, ..workloads::options(seed) });
    (0..nodes).for_each(|node| world.start(node));
    world.run_for(SECOND * 30);
    world
}

/// Submits a job, and gives it the time to start or to get its hold.
fn settle(world: &mut World, spec: Spec) -> ObjectId {
    let job = world.submit(0, spec);
    world.run_for(SECOND * 30);
    job
}

/// A sweep of tasks of about two hours, with a job of `user` for a whole node in it.
fn large_among_small(user: &str) -> Vec<Row> {
    // The checker expects the order of the submits, which holds only beyond the skew of the clocks.
    let task = |at: u64| row(if at < 32 { 0 } else { 120 + (at - 32) * 25 }, 5_400 + at * 997 % 3_600, 1, "ana");
    (0..32).map(task).chain([row(60, HOUR, 8, user)]).chain((32..160).map(task)).collect()
}

fn violation_with(bug: Option<Bug>, rows: &[Row]) -> String {
    let mut world = World::new(Options { planted: bug, ..workloads::options(1) });
    world.replay(rows, drop);
    world.findings.violations.first().map(ToString::to_string).unwrap_or_default()
}

#[test]
fn large_job_starts_when_the_tasks_in_its_way_have_ended() {
    for rows in ["ana", "bo"].map(large_among_small) {
        let starts = World::new(workloads::options(1)).replay(&rows, drop).unwrap();
        let (own, ideal) = (Figures::of(&rows, &starts), Figures::of(&rows, &central::starts(&rows)));
        assert!(own.longest_wait_of_large < 2.6 && own.mean_wait < ideal.mean_wait * 1.15, "{own:?} {ideal:?}");
    }
}

#[test]
fn checkers_find_starvation_and_idle_capacity() {
    assert!(violation_with(Some(Bug::IgnoreHolds), &large_among_small("ana")).contains("starves"));
    let mut rows = [8, 8, 8, 7].map(|gpus| row(0, HOUR, gpus, "ana")).to_vec();
    rows[3].limit = 3 * HOUR;
    rows.extend([row(60, HOUR, 8, "ana"), Row { limit: HOUR, ..row(120, 600, 1, "ana") }]);
    assert_eq!(violation_with(None, &rows), "");
    assert!(violation_with(Some(Bug::NeverBackfill), &rows).contains("idles"));
}

#[test]
fn jobs_with_one_gpu_leave_a_whole_node_free() {
    for seed in 1..=20 {
        let mut world = cluster_of(Options::new(seed, 3));
        let requests: Vec<_> = (0..8)
            .map(|at| {
                world.run_for(SECOND / 10 * (seed % 4) as u32);
                world.ask_to_submit(at % 3, row(0, HOUR, 1, "ana").spec())
            })
            .collect();
        requests.into_iter().for_each(|request| _ = world.outcome(request).unwrap());
        world.run_for(SECOND * 3);
        let large = settle(&mut world, row(0, HOUR, 4, "ana").spec());
        assert_eq!(world.pods(large), 1, "seed {seed}");
    }
}

#[test]
fn urgent_job_for_two_nodes_starts_within_two_task_lengths() {
    for seed in 1..=10 {
        let mut world = cluster_of(Options::new(seed, 3));
        settle(&mut world, array(2_000, work(1_000, 0)));
        let job = world.submit(1, Spec { nodes: Some(2), slots: 4, priority: 1_000, ..work(100, 0) });
        assert!(world.run_until(SECOND * 2, |world| world.pods(job) == 2), "seed {seed}");
    }
}

#[test]
fn held_capacity_runs_short_and_preemptible_jobs_and_waits_for_a_longer_limit() {
    for seed in 1..=3 {
        let mut world = leisurely(seed, 2, 4);
        let limited = |time, limit| Spec { timeout: Some(hours(limit)), ..long(time) };
        let specs = [
            limited(3, 4),
            Spec { slots: 4, ..long(1) },
            limited(1, 5),
            limited(2, 3),
            Spec { preemptible: true, ..long(9) },
        ];
        let jobs @ [first, large, _, short, _] = specs.map(|spec| settle(&mut world, on_first_node(spec)));
        assert_eq!(jobs.map(|job| world.pods(job)), [1, 0, 0, 1, 1], "seed {seed}");
        let before = world.explanation(large);
        world.update(0, short, Update { timeout: Some(hours(5)), ..Update::default() }).unwrap();
        world.run_for(SECOND * 30);
        assert!(before.contains("at the latest") && world.explanation(large) != before, "{before}");
        world.run_for(hours(3));
        assert_eq!(
            (world.pods(large), [first, short].map(|job| world.state(job))),
            (1, [Some(JobState::Succeeded); 2])
        );
    }
}

#[test]
fn hold_behind_an_endless_job_lapses_and_then_lasts_twice_as_long() {
    let mut world = leisurely(1, 1, 2);
    for spec in [long(999), Spec { slots: 2, ..long(1) }, array(999, work(600_000, 0))] {
        settle(&mut world, spec);
    }
    world.run_for(hours(1) / 2);
    let mut running = String::new();
    for _ in 0..23 {
        running += &world.ledger.running().count().to_string();
        world.run_for(hours(1));
    }
    assert_eq!(running, "11111122211111111111122");
}

#[test]
fn node_on_which_an_array_fails_gets_few_of_its_tasks_and_other_jobs_as_before() {
    let mut world = cluster_of(Options::new(1, 3));
    world.ledger.failing_nodes.insert(0);
    let tasks = settle(&mut world, array(200, work(2_000, 0)));
    let other = world.submit(0, on_first_node(Spec { slots: 3, ..work(10, 0) }));
    assert!(world.run_until(SECOND * 2, |world| world.pods(other) == 1));
    world.wait_for(tasks, JobState::Failed);
    let spoiled = world.ledger.runs.iter().filter(|run| run.node == 0).count();
    assert!(spoiled <= 12, "{spoiled}");
}

#[test]
fn jobs_that_a_node_has_lost_twice_wait_for_another_one() {
    let mut world = cluster_of(Options { slots: 1, ..Options::new(1, 2) });
    let [_, job] = [on_first_node(work(900_000, 0)), long(1)].map(|spec| settle(&mut world, spec));
    for _ in 0..7 {
        world.kill(1);
        world.run_for(SECOND * 5);
        world.start(1);
        world.run_for(SECOND * 130);
    }
    assert_eq!(world.ledger.runs_of(job).map(|run| run.node).collect::<Vec<_>>(), [1, 1, 0]);
}

#[test]
fn job_that_lacks_a_withheld_gpu_holds_none_of_the_others() {
    let mut world = leisurely(1, 1, 2);
    world.call(0, |peer| peer.withhold_gpus(WithheldGpus { foreign: 1, ..WithheldGpus::default() }));
    let jobs = [2, 1, 1].map(|gpus| settle(&mut world, row(0, HOUR, gpus, "ana").spec()));
    assert_eq!(jobs.map(|job| world.pods(job)), [0, 1, 0]);
}

#[test]
fn packing_leaves_a_node_on_which_single_jobs_keep_failing() {
    let mut world = leisurely(1, 3, 4);
    let mut node_of_next = || {
        let job = settle(&mut world, row(0, 1, 1, "ana").spec());
        world.ledger.failing_nodes.insert(world.ledger.runs[0].node);
        world.ledger.runs_of(job).next().unwrap().node
    };
    let first = node_of_next();
    assert_eq!([(); 5].map(|()| node_of_next() == first), [true, true, true, false, false]);
}

fn submitted_by(job: ObjectId, mut spec: Spec) -> Spec {
    spec.submitter_jobs = vec![job];
    spec
}

#[test]
fn hold_behind_one_endless_job_admits_only_its_steps_and_short_jobs() {
    for seed in 1..=6 {
        let mut world = leisurely(seed, 2, 4);
        let [driver, large] =
            [long(999), Spec { slots: 4, ..long(1) }].map(|spec| settle(&mut world, on_first_node(spec)));
        // Gossip names only the first classes of an owner.
        for limit in 1..=16 {
            world.submit(0, on_first_node(Spec { timeout: Some(hours(limit)), ..long(1) }));
        }
        let short = Spec { timeout: Some(SECOND * 300), ..work(1_000, 0) };
        let specs = [submitted_by(large, long(1)), submitted_by(driver, long(1)), short];
        let jobs = specs.map(|spec| settle(&mut world, on_first_node(spec)));
        assert_eq!((jobs.map(|job| world.pods(job)), world.ledger.runs.len()), ([0, 1, 1], 3), "seed {seed}");
    }
}

#[test]
fn step_passes_the_hold_on_each_node_of_a_job_for_two() {
    let mut world = leisurely(1, 2, 1);
    let [driver, _, other] =
        [long(999), Spec { nodes: Some(2), ..long(1) }, long(1)].map(|spec| settle(&mut world, spec));
    let step = settle(&mut world, submitted_by(driver, long(1)));
    assert_eq!([other, step].map(|job| world.pods(job)), [0, 1]);
}

#[test]
fn hold_outlasts_restarts() {
    for (seed, nodes) in (1..=9).zip((1..=3).cycle()) {
        let mut world = cluster_of(Options::new(seed, nodes));
        let specs = [long(1), Spec { slots: 4, ..long(1) }, long(1), long(1)];
        let jobs = specs.map(|spec| settle(&mut world, on_first_node(spec)));
        for node in 0..nodes {
            world.restart_under_jobs(node, false, SECOND * 3);
            world.run_for(SECOND * 30);
        }
        assert_eq!(jobs.map(|job| world.pods(job)), [1, 0, 0, 0], "seed {seed}");
    }
}

#[test]
fn idle_node_returns_to_the_hold_of_a_job_for_two() {
    for (seed, is_killed) in (1..=8).zip([false, true].into_iter().cycle()) {
        let mut world = cluster_of(Options { slots: 1, ..Options::new(seed, 3) });
        let limited = |limit| Spec { timeout: Some(hours(limit)), ..long(limit) };
        let specs = [limited(2), limited(9), Spec { nodes: Some(2), ..limited(1) }, limited(5)];
        let jobs = specs.map(|spec| settle(&mut world, spec));
        assert_eq!(jobs.map(|job| world.pods(job)), [1, 1, 0, 0], "seed {seed}");
        let idle = (0..3).find(|node| world.ledger.running().all(|run| run.node != *node)).unwrap();
        if is_killed {
            world.kill(idle);
        } else {
            world.drain(idle, true);
        }
        world.run_for(SECOND * 30);
        if is_killed {
            world.start(idle);
        } else {
            world.drain(idle, false);
        }
        world.run_for(SECOND * 60);
        assert_eq!(jobs.map(|job| world.pods(job)), [1, 1, 0, 0], "seed {seed}");
    }
}

#[test]
fn array_whose_program_cannot_start_waits_a_while_for_a_busy_node() {
    for (busy_minutes, lacking, end) in
        [(5, 1..2, JobState::Succeeded), (5, 0..2, JobState::Failed), (60, 1..2, JobState::Failed)]
    {
        let mut world = leisurely(1, 2, 1);
        settle(&mut world, on_first_node(work(busy_minutes * 60_000, 0)));
        world.ledger.nodes_without_program.extend(lacking);
        let tasks = settle(&mut world, array(20, work(100, 0)));
        assert!(world.explanation(tasks).contains("because n0 has tried no task yet"));
        world.run_for(SECOND * 60 * (busy_minutes.min(10) + 2) as u32);
        assert_eq!(world.state(tasks), Some(end), "after {busy_minutes} minutes");
    }
}

#[test]
fn bad_rows_pause_a_sound_node_only_briefly() {
    let mut world = cluster_of(Options { slots: 1, ..Options::new(1, 2) });
    let lines = ["900000 0"].into_iter().chain(["10 1"; 20]).chain(["10 0"]).map(str::to_owned).collect();
    let array = Some(Box::new(Array { lines, ..Array::default() }));
    settle(&mut world, Spec { array, command: vec!["work".into(), "{}".into()], ..Spec::default() });
    assert_eq!(world.ledger.runs.len(), 22);
}

#[test]
fn broken_node_beside_tasks_of_hours_gets_few() {
    let mut world = leisurely(1, 3, 4);
    let tasks = world.submit(0, array(200, long(2)));
    for _ in 0..HOUR {
        world.run_for(SECOND);
        let process = world.process(2).unwrap().number;
        for run in world.ledger.live_runs().filter(|run| world.ledger.runs[*run].node == 2).collect::<Vec<_>>() {
            world.pod_ends(2, process, run, Some(PodEnd::Exited(Exit::Code(1))));
        }
    }
    let failed = world.merged(tasks).unwrap().tasks.unwrap().tasks.failed;
    assert!((4..=20).contains(&failed), "{failed}");
}

#[test]
fn equal_jobs_start_in_the_order_of_their_submits() {
    for (seed, nodes) in (1..=20).zip([2, 3, 5, 8].into_iter().cycle()) {
        let mut world = cluster_of(Options { slots: 1, ..Options::new(seed, nodes) });
        let submitted: Vec<ObjectId> =
            (0..11).map(|_| world.submit(1, on_first_node(row(0, 3, 1, "ana").spec()))).collect();
        world.wait_until("all have started", |world| world.ledger.runs.len() == submitted.len());
        assert_eq!(world.ledger.runs.iter().map(|run| run.job).collect::<Vec<_>>(), submitted, "seed {seed}");
    }
}

#[test]
#[ignore = ".ci/long"]
fn mixed_day_of_a_lab_leaves_no_usable_slot_idle() {
    let violations = |seed, planted| {
        let mut world = World::new(Options { planted, ..workloads::options(seed) });
        workloads::lab::run_day(&mut world);
        world.findings.violations.iter().map(ToString::to_string).collect::<String>()
    };
    assert_eq!([1, 2, 3, 4].map(|seed| violations(seed, None)), [""; 4]);
    assert!((1..=8).any(|seed| violations(seed, Some(Bug::NeverBackfill)).contains("idles")));
}

#[test]
fn no_hold_waits_for_a_service() {
    let mut world = cluster_of(Options { slots: 4, ..Options::new(1, 1) });
    let serve = vec![Service { name: "web".into(), port: 8_080, check: Check::Tcp }];
    let service = world.submit(0, Spec { serve, ..work(3_600_000, 0) });
    world.wait_for_pod(service);
    let whole = world.submit(0, Spec { slots: 4, ..work(100, 0) });
    world.run_for(SECOND * 20);
    let small = world.submit(0, work(100, 0));
    world.wait_for(small, JobState::Succeeded);
    world.cancel(0, service).unwrap();
    world.wait_for(whole, JobState::Succeeded);
}
