//! Checks the order of the cluster, fair shares and preemption, and adds them to the random requests of the clients.
//!
//! Order and fairness are promised only without faults, and need long backlogs. So their checkers have scenarios of their own.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::array::Array;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState, Update};
use flockwork_model::request::{JobDraft, Request, Response, SubmitOutcome};
use flockwork_model::spec::{OnPartition, Spec};
use flockwork_protocol::preemption::MIN_RUN_TIME;
use flockwork_protocol::sabotage::Bug;

use crate::network::short;
use crate::pods::work;
use crate::world::{Options, World};

const ORDER_CHECKER: &str = "the best job starts first";
const SHARES_CHECKER: &str = "people with backlogs get equal shares";
const PREEMPTION_CHECKER: &str = "a preemption stops only what it may";

const SECOND: Duration = Duration::from_secs(1);
/// The run time of the jobs in a backlog.
const TASK_MS: u64 = 2_000;

impl World {
    /// Gives a new job a person, and sometimes makes it preemptible or holds it.
    pub fn share_at_random(&mut self, spec: &mut Spec) {
        spec.submitted_by = self.rng.pick(&[None, Some("ana"), Some("bo")]).flatten().map(str::to_owned);
        let is_long = spec.command[1].parse::<u64>().is_ok_and(|ms| ms > 5_000);
        spec.preemptible = self.rng.chance(if is_long { 50.0 } else { 5.0 });
        spec.hold = self.rng.chance(2.0);
    }

    /// Returns a request that changes a job that has not ended, or else `any`.
    pub fn random_update(&mut self, any: ObjectId) -> Request {
        let is_open = |job: &ObjectId| {
            self.up().iter().filter_map(|node| self.peer(*node)).any(|it| it.records().open().contains(job))
        };
        let open: Vec<ObjectId> = self.clients.jobs.keys().copied().filter(is_open).collect();
        let job = self.rng.pick(&open).unwrap_or(any);
        let none = Update::default();
        let update = match self.rng.number(0..6) {
            0 => Update { priority: Some(self.rng.number(0..9) as i32 - 3), by_admin: self.rng.chance(50.0), ..none },
            1 => Update { timeout: Some(SECOND * self.rng.number(0..20) as u32), ..none },
            2 => Update { total_timeout: Some(SECOND * self.rng.number(0..40) as u32), ..none },
            3 => Update { parallel: Some(self.rng.number(0..5) as u32), ..none },
            hold => Update { hold: Some(hold == 4), ..none },
        };
        Request::Update { job: job.into(), update }
    }

    /// Checks the record in the answer to an update.
    pub fn check_update(&mut self, record: &Job, update: &Update) {
        let is_set = update.priority.is_none_or(|priority| priority == record.priority())
            && update.hold.is_none_or(|hold| hold == record.is_held())
            && update.parallel.is_none_or(|most| most == record.parallel().unwrap_or(0))
            && update.timeout.is_none_or(|limit| limit == record.timeout().unwrap_or_default())
            && update.total_timeout.is_none_or(|limit| limit == record.total_timeout().unwrap_or_default());
        self.check("an update sets its values", is_set, || format!("{} after {update:?}", short(record.id.0)));
    }

    /// Resumes the jobs and arrays that are held, as their users would. Tasks must follow their arrays by themselves.
    pub fn resume_held_jobs(&mut self) {
        let records = self.up().into_iter().filter_map(|node| self.peer(node)).map(|peer| peer.records());
        let open = records.flat_map(|records| records.open().iter().filter_map(|job| records.get(*job)));
        let held = open.filter(|held| !held.summary.is_task() && held.record().is_held());
        let held: BTreeSet<ObjectId> = held.map(|held| held.job()).collect();
        let Some(node) =
            self.up().into_iter().find(|node| self.process(*node).is_some_and(|it| it.leave_until.is_none()))
        else {
            return;
        };
        for job in held {
            self.ask(
                node,
                Request::Update { job: job.into(), update: Update { hold: Some(false), ..Update::default() } },
            );
        }
    }

    /// Returns whether a pod that is told to end is preempted, and checks its run time if so.
    pub fn check_preemption(&mut self, record: &Job, run: usize) -> bool {
        let (claim, started) = (self.ledger.runs[run].claim, self.ledger.runs[run].started);
        let has_rival = record.attempts.iter().any(|(dot, attempt)| *dot != claim && attempt.is_live());
        let follows_rank = record.round(claim).is_some_and(|round| round.is_broken());
        if !record.spec().preemptible || has_rival || follows_rank || record.state().is_terminal() {
            return false;
        }
        // A slow disk delays the start, and a missing majority ends an exclusive job at any time.
        let ran = self.now - started.unwrap_or(self.now);
        // A straggler gives way to no other job, so it has no minimum run time.
        let is_straggler = record.attempts.get(&claim).is_some_and(|attempt| attempt.is_straggler);
        if !self.disturbances.any
            && !is_straggler
            && record.spec().on_partition == OnPartition::Run
            && ran + SECOND < MIN_RUN_TIME
        {
            self.report_violation(PREEMPTION_CHECKER, format!("{} is stopped after {ran:?}", short(record.id.0)));
        }
        true
    }

    fn submit_specs(&mut self, specs: Vec<Spec>) -> Vec<ObjectId> {
        let request = self.submit_drafts(0, specs.into_iter().map(JobDraft::from).collect()).expect("the node is up");
        self.run_until(SECOND * 10, |world| world.clients.answers.contains_key(&request));
        let Some(Response::Submitted(outcomes)) = self.clients.answers.remove(&request) else {
            panic!("the submit was not answered");
        };
        let id =
            |outcome| if let SubmitOutcome::Written(job) = outcome { job.id } else { panic!("refused: {outcome:?}") };
        outcomes.into_iter().map(id).collect()
    }

    fn submit_backlog(&mut self, person: &str, jobs: usize, is_array: bool) {
        let spec = Spec { submitted_by: Some(person.to_owned()), ..work(TASK_MS, 0) };
        let array = Spec { array: Some(Box::new(Array::of_range(format!("1-{jobs}")))), ..spec.clone() };
        self.submit_specs(if is_array { vec![array] } else { vec![spec; jobs] });
    }

    /// Submits a job that only one node can run, and checks that it starts when the job that runs there ends, or the next.
    fn check_start(&mut self, spec: Spec, node: usize) {
        let submitted_at = self.now;
        let job =
            self.submit_specs(vec![Spec { require: [("place".to_owned(), format!("n{node}"))].into(), ..spec }])[0];
        self.run_until(SECOND * 20, |world| world.ledger.runs_of(job).any(|run| run.ended.is_some()));
        let waited = self.ledger.runs_of(job).find_map(|run| run.started).map(|started| started - submitted_at);
        let is_in_time = waited.is_some_and(|waited| waited <= Duration::from_millis(2 * TASK_MS));
        self.check(ORDER_CHECKER, is_in_time, || format!("{} has waited {waited:?} for n{node}", short(job.0)));
    }
}

fn cluster(planted: Option<Bug>, seed: u64, nodes: usize, slots: u32) -> World {
    let mut world = World::new(Options { planted, slots, skew_ms: 1_000, ..Options::new(seed, nodes) });
    (0..nodes).for_each(|node| world.start(node));
    world.run_for(SECOND * 10);
    world
}

/// All nodes own waiting jobs of one person. Then jobs with a priority arrive, and jobs of other people.
pub fn urgent_jobs_behind_a_backlog(planted: Option<Bug>, seed: u64) -> World {
    let mut world = cluster(planted, seed, 5, 1);
    world.submit_backlog("ana", 400, false);
    // After a minute, the owners of the backlog ask for growing reservations.
    world.run_for(SECOND * 65);
    for node in 0..5 {
        world.check_start(Spec { priority: 1_000, submitted_by: Some("ana".to_owned()), ..work(100, 0) }, node);
        world.check_start(Spec { submitted_by: Some("bo".to_owned()), ..work(100, 0) }, node);
    }
    world
}

/// A job that no node can run waits before another job of the same person.
pub fn job_behind_one_that_fits_nowhere(planted: Option<Bug>, seed: u64) -> World {
    let mut world = cluster(planted, seed, 1, 1);
    world.submit_specs(vec![Spec { require: [("place".to_owned(), "nowhere".to_owned())].into(), ..work(100, 0) }]);
    world.run_for(SECOND * 2);
    world.check_start(work(100, 0), 0);
    world
}

/// Two people submit long backlogs to ten nodes, one after the other, each as an array or as single jobs.
pub fn two_people_with_backlogs(planted: Option<Bug>, seed: u64, are_arrays: [bool; 2]) -> World {
    let mut world = cluster(planted, seed, 10, 1);
    // The first backlog alone would fill the nodes until the count ends.
    world.submit_backlog("ana", 800, are_arrays[0]);
    world.run_for(SECOND * 12);
    world.submit_backlog("bo", 500, are_arrays[1]);
    // The second person catches up first.
    world.run_for(SECOND * 40);
    let (from, time) = (world.now, SECOND * 100);
    world.run_for(time);
    let jobs_of = |person: &str| {
        let runs = world.ledger.runs.iter().filter(|run| run.started >= Some(from));
        runs.filter(|run| {
            world.ledger.spec_of(run.job).is_some_and(|spec| spec.submitted_by.as_deref() == Some(person))
        })
        .count()
    };
    let (ana, bo) = (jobs_of("ana"), jobs_of("bo"));
    let possible = (10 * time.as_millis() / u128::from(TASK_MS)) as usize;
    let is_fair = ana.min(bo) * 100 >= (ana + bo) * 45 && (ana + bo) * 100 >= possible * 90;
    world.check(SHARES_CHECKER, is_fair, || format!("ana has started {ana} jobs and bo {bo}, of {possible} that fit"));
    world
}

/// Preemptible jobs fill all nodes, and more of them wait. A job for two slots arrives just after their start.
pub fn job_meets_preemptible_ones(planted: Option<Bug>, seed: u64) -> World {
    let mut world = cluster(planted, seed, 3, 2);
    let background = world.submit_specs(vec![Spec { preemptible: true, ..work(30_000, 0) }; 8]);
    world.run_until(SECOND * 10, |world| world.ledger.running().count() == 6);
    let job = world.submit_specs(vec![Spec { slots: 2, ..work(1_000, 0) }])[0];
    let has_run =
        world.run_until(SECOND * 12, |world| world.merged(job).is_some_and(|it| it.state() == JobState::Succeeded));
    world.check(ORDER_CHECKER, has_run, || format!("{} waits behind preemptible jobs", short(job.0)));
    world.heal_and_check();
    let records: Vec<Job> = background.iter().filter_map(|job| world.merged(*job)).collect();
    let attempts: usize = records.iter().map(|record| record.attempts.len()).sum();
    let is_right = attempts == 10 && records.iter().all(|record| record.state() == JobState::Succeeded);
    world.check(PREEMPTION_CHECKER, is_right, || {
        format!("8 jobs without retries have had {attempts} attempts, or failed")
    });
    world
}
