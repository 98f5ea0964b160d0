//! Measures how many random seeds the checkers need to find each planted bug.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flockwork_model::array::Array;
use flockwork_model::blob::Blob;
use flockwork_model::file::FileContent;
use flockwork_model::id::ObjectId;
use flockwork_model::request::{JobDraft, Response, SubmitOutcome};
use flockwork_model::schedule::{Overlap, Schedule};
use flockwork_model::spec::{Durability, Spec};
use flockwork_protocol::sabotage::Bug;

use crate::dependencies::flow_runs_while_a_node_returns;
use crate::explore::{Run, explore};
use crate::pods::work;
use crate::results;
use crate::sharing;
use crate::world::{Options, Trace, World};

/// The distance between the first seeds of two trials.
const TRIAL_SEED_DISTANCE: u64 = 1_000;

/// How to search for each bug.
#[derive(Debug, Clone, Copy)]
pub struct SearchOptions {
    pub minutes: f64,
    /// How often each bug is searched for, each time with other seeds.
    pub trials: u64,
    /// The largest number of seeds in one trial.
    pub max_seeds: u64,
}

/// How a bug was found.
#[derive(Debug)]
pub struct BugResult {
    pub bug: Bug,
    /// The number of seeds that each trial needed; `None` if the trial did not find the bug.
    pub seeds: Vec<Option<u64>>,
    /// The checkers that found the bug, and how often.
    pub by: BTreeMap<&'static str, u64>,
}

impl BugResult {
    pub fn found_in_all_trials(&self) -> bool {
        self.seeds.iter().all(Option::is_some)
    }

    /// The median number of seeds. A trial that did not find the bug counts as the longest.
    pub fn median(&self) -> Option<u64> {
        let mut seeds: Vec<u64> = self.seeds.iter().map(|seeds| seeds.unwrap_or(u64::MAX)).collect();
        seeds.sort_unstable();
        Some(seeds[seeds.len() / 2]).filter(|median| *median != u64::MAX)
    }
}

/// Searches for every bug, on all processors.
pub fn search_all(options: SearchOptions, told: impl Fn(&BugResult) + Sync) -> Vec<BugResult> {
    let next = AtomicUsize::new(0);
    let caught = Mutex::new(Vec::new());
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while let Some(bug) = Bug::SEARCHED.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let one = search_one(*bug, options);
                    told(&one);
                    caught.lock().unwrap().push(one);
                }
            });
        }
    });
    let mut caught = caught.into_inner().unwrap();
    caught.sort_by_key(|one| one.bug);
    caught
}

fn search_one(bug: Bug, options: SearchOptions) -> BugResult {
    let mut caught = BugResult { bug, seeds: Vec::new(), by: BTreeMap::new() };
    for trial in 0..options.trials {
        let first = trial * TRIAL_SEED_DISTANCE;
        let checker = (first..first + options.max_seeds)
            .find_map(|seed| Some((seed - first + 1, find_violation(bug, options, seed)?)));
        caught.seeds.push(checker.map(|(seeds, _)| seeds));
        if let Some((_, checker)) = checker {
            *caught.by.entry(checker).or_default() += 1;
        }
    }
    caught
}

/// The checker that finds the bug first in this run, if one does.
fn find_violation(bug: Bug, options: SearchOptions, seed: u64) -> Option<&'static str> {
    let run = Run { planted: Some(bug), ..Run::of(seed, options.minutes) };
    let run = || scenario_of(bug).map_or_else(|| explore(run, Trace::Off), |scenario| scenario(bug, seed));
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(world) => world.findings.violations.first().map(|violation| violation.checker),
        Err(_) => Some("an assertion of the protocol"),
    }
}

/// The results as a Markdown table.
pub fn table(caught: &[BugResult], options: SearchOptions) -> String {
    let mut text = format!("| planted bug | seeds until caught, median of {} | by |\n|---|---|---|\n", options.trials);
    for one in caught {
        let median =
            one.median().map_or_else(|| format!("not within {}", options.max_seeds), |median| median.to_string());
        let by: Vec<String> = one.by.iter().map(|(checker, times)| format!("{checker} ({times})")).collect();
        writeln!(text, "| `{:?}` | {median} | {} |", one.bug, by.join(", "))
            .expect("writing to a String does not fail");
    }
    text
}

const SECOND: Duration = Duration::from_secs(1);

/// Runs a cluster with a planted bug and a random seed.
type Scenario = fn(Bug, u64) -> World;

/// Bugs that need a rare order of events have a scenario of their own instead of random faults.
fn scenario_of(bug: Bug) -> Option<Scenario> {
    const SCENARIOS: [(Bug, Scenario); 20] = [
        (Bug::AcceptNoSuccess, |bug, seed| results::node_returns_with_an_older_success(Some(bug), seed).0),
        (Bug::ForgetReads, |bug, seed| results::node_returns_with_a_later_step(Some(bug), seed).0),
        (Bug::TrustFirstAbsence, |bug, seed| flow_runs_while_a_node_returns(Some(bug), seed).0),
        (Bug::TrustProbesAlone, faults_last),
        (Bug::ReturnWithoutProof, faults_last),
        (Bug::ServeWithStalledDisk, faults_last),
        (Bug::StopAtFirstMisfit, |bug, seed| sharing::job_behind_one_that_fits_nowhere(Some(bug), seed)),
        (Bug::IgnoreOtherOwners, |bug, seed| sharing::urgent_jobs_behind_a_backlog(Some(bug), seed)),
        (Bug::IgnoreShares, |bug, seed| sharing::two_people_with_backlogs(Some(bug), seed, [false, false])),
        (Bug::PreemptAtOnce, |bug, seed| sharing::job_meets_preemptible_ones(Some(bug), seed)),
        (Bug::IgnoreLateReports, executor_returns_after_its_jobs_were_replaced),
        (Bug::LeaveWithoutHandoff, node_with_the_only_copy_is_stopped),
        (Bug::TrustMinority, node_is_cut_off_while_others_run_long_jobs),
        (Bug::ForgetHooksAtTakeover, jobs_fail_while_their_owner_is_paused),
        (Bug::OutliveRound, rank_fails_early),
        (Bug::ForgetHalt, task_succeeds_after_its_array_ended),
        (Bug::StopWatchingAtEnd, task_succeeds_after_its_array_ended),
        (Bug::MarkHandledTooEarly, owner_dies_before_a_run_begins),
        (Bug::ForgetNeededFiles, job_needs_a_file_for_longer_than_its_retention),
        (Bug::DropFilesAtStart, job_needs_a_file_for_longer_than_its_retention),
    ];
    SCENARIOS.iter().find(|(planted, _)| *planted == bug).map(|(_, scenario)| *scenario)
}

fn faults_last(bug: Bug, seed: u64) -> World {
    let mut world = cluster(bug, seed, 5);
    world.check_progress_in_lasting_faults();
    world
}

fn cluster(bug: Bug, seed: u64, nodes: usize) -> World {
    let file_retention = SECOND * 3_600;
    let mut world = World::new(Options { planted: Some(bug), skew_ms: 0, file_retention, ..Options::new(seed, nodes) });
    (0..nodes).for_each(|node| world.start(node));
    world.run_for(SECOND * 10);
    world
}

fn submit(world: &mut World, specs: Vec<Spec>) -> Vec<ObjectId> {
    let drafts = specs.into_iter().map(|spec| JobDraft { spec, retry_of: None }).collect();
    let request = world.submit_drafts(0, drafts).expect("the node is up");
    world.run_until(SECOND * 10, |world| world.clients.answers.contains_key(&request));
    let Some(Response::Submitted(outcomes)) = world.clients.answers.remove(&request) else {
        panic!("the submit was not answered");
    };
    let written = outcomes.into_iter().map(|outcome| {
        let SubmitOutcome::Written(submitted) = outcome else { panic!("the submit was refused: {outcome:?}") };
        submitted.id
    });
    written.collect()
}

/// The jobs of one queue have one owner. Other nodes run them, and report their ends before the next owner takes over.
fn jobs_fail_while_their_owner_is_paused(bug: Bug, seed: u64) -> World {
    let mut world = cluster(bug, seed, 3);
    let spec = Spec { queue: "q=99".parse().ok(), on_failure: Some("work 10 0".into()), ..work(2_000, 1) };
    let count = 3 * world.options.slots as usize;
    let job = submit(&mut world, vec![spec; count])[0];
    world.run_for(SECOND * 3 / 2);
    let owns = |node: &usize| world.peer(*node).is_some_and(|peer| peer.decides_for(peer.records().partition_of(job)));
    let owner = (0..3).find(owns).expect("a node decides for the job");
    world.pause(owner);
    world.run_for(SECOND * 30);
    world.heal_and_check();
    world
}

/// A node is cut off while it runs a task. The others count the task as failed, and the array ends. Then the node
/// returns and reports a success.
fn task_succeeds_after_its_array_ended(bug: Bug, seed: u64) -> World {
    let mut world = cluster(bug, seed, 6);
    let is_halted = bug == Bug::ForgetHalt;
    let (tasks, halt) = if is_halted { (300, Some("now,fail=1".to_owned())) } else { (12, None) };
    let array = Array::of_range(format!("1-{tasks}"));
    let spec = Spec { array: Some(Box::new(array)), halt, lost_limit: 0, ..work(8_000, 0) };
    let array = submit(&mut world, vec![spec])[0];
    world.run_for(SECOND * 2);
    // A node that stores the array would continue it alone.
    let has_array = |node: usize| world.peer(node).is_some_and(|peer| peer.records().get(array).is_some());
    let executor = world.ledger.running().map(|run| run.node).find(|node| !has_array(*node));
    let executor = executor.expect("three of six nodes store the array, and others run its tasks");
    world.partition_network(&[executor]);
    world.run_for(SECOND * 30);
    world.heal();
    world.run_for(SECOND * 60);
    world.heal_and_check();
    world
}

/// A node with free slots is cut off for so long that it starts the jobs of the others. Then it returns.
fn node_is_cut_off_while_others_run_long_jobs(bug: Bug, seed: u64) -> World {
    let mut world = cluster(bug, seed, 3);
    world.drain(0, true);
    world.run_for(SECOND * 2);
    submit(&mut world, vec![work(120_000, 0); 4]);
    world.run_for(SECOND * 2);
    world.drain(0, false);
    world.run_for(SECOND * 2);
    world.partition_network(&[0]);
    world.run_for(world.options.repair_after + SECOND * 15);
    world.heal_and_check();
    world
}

/// A node is cut off until the others have started its jobs again. Then it returns, and stops its attempts.
fn executor_returns_after_its_jobs_were_replaced(bug: Bug, seed: u64) -> World {
    let mut world = cluster(bug, seed, 3);
    submit(&mut world, vec![work(60_000, 0); 4]);
    world.run_for(SECOND * 2);
    let executor = world.ledger.running().map(|run| run.node).next().expect("the jobs run");
    world.partition_network(&[executor]);
    world.run_for(SECOND * 20);
    world.heal_and_check();
    world
}

/// A node accepts a job while it is cut off. It is stopped shortly before the network is back.
fn node_with_the_only_copy_is_stopped(bug: Bug, seed: u64) -> World {
    let mut world = cluster(bug, seed, 3);
    world.partition_network(&[0]);
    world.run_for(SECOND * 10);
    submit(&mut world, vec![Spec { durability: Durability::One, ..work(100, 0) }]);
    world.leave(0);
    world.run_for(SECOND * 2);
    world.heal();
    world.run_for(SECOND * 10);
    world.heal_and_check();
    world
}

/// A job waits for two days and needs a file. The nodes keep unused files for an hour. They are without power for five.
fn job_needs_a_file_for_longer_than_its_retention(bug: Bug, seed: u64) -> World {
    let mut world = cluster(bug, seed, 3);
    let piece = Blob::new("needed");
    let content = FileContent::Piece(piece.reference());
    let file = content.reference();
    world.store_file(0, content, Some(piece));
    world.run_until(SECOND * 10, |world| world.clients.files.contains_key(&file.id));
    let files_in = [("data".to_owned(), file)].into();
    submit(&mut world, vec![Spec { files_in, delay: Some(SECOND * 48 * 3_600), ..work(100, 0) }]);
    world.run_for(SECOND * 2 * 3_600);
    let nodes = world.up();
    nodes.iter().for_each(|node| world.power_off(*node));
    world.run_for(SECOND * 5 * 3_600);
    nodes.iter().for_each(|node| world.start(*node));
    world.run_for(SECOND * 60);
    world.judge_files();
    world
}

/// One rank fails after a third of the time that the others need.
fn rank_fails_early(bug: Bug, seed: u64) -> World {
    let mut world = cluster(bug, seed, 3);
    submit(&mut world, vec![Spec { nodes: Some(3), ..work(30_000, 1) }]);
    (0..30).for_each(|_| world.run_for(SECOND));
    world
}

/// All nodes are busy, so a run of a schedule waits. Its owner dies. The next owner must know that run, or create it.
fn owner_dies_before_a_run_begins(bug: Bug, seed: u64) -> World {
    let mut world = cluster(bug, seed, 4);
    submit(&mut world, vec![work(90_000, 0); 16]);
    world.run_for(SECOND * 3);
    let every = Schedule { every: Some(SECOND * 5), overlap: Overlap::Allow, ..Schedule::default() };
    let schedule = submit(&mut world, vec![Spec { schedule: Some(Box::new(every)), ..work(100, 0) }])[0];
    let runs = |world: &World, node: usize| {
        let held = world.peer(node).into_iter().flat_map(|peer| peer.records().iter());
        let runs = held.map(|(job, _)| job).filter(|job| *job == schedule.of_task(job.task_number()));
        runs.map(|job| job.task_number()).collect::<Vec<u32>>()
    };
    let mut owner = None;
    for _ in 0..10_000 {
        owner = world.up().into_iter().find(|node| !runs(&world, *node).is_empty());
        if owner.is_some() {
            break;
        }
        world.run_for(Duration::from_millis(1));
    }
    world.kill(owner.expect("the first run begins after 5 s"));
    world.run_for(SECOND * 30);
    let mut times: Vec<u32> = world.up().into_iter().flat_map(|node| runs(&world, node)).collect();
    times.sort_unstable();
    times.dedup();
    let start = world.merged(schedule).expect("two replicas are up").submission.submitted_at.to_secs();
    let is_complete = times.first() == Some(&(start + 5)) && times.windows(2).all(|pair| pair[1] - pair[0] == 5);
    world.check("every planned time is handled once", is_complete, || format!("from {start} on: {times:?}"));
    world
}
