//! Carries out commands with the cache lookups of one owner, and records in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use flockwork_model::array::{ArrayProgress, TaskCounts, TaskOf, task_spec, template};
use flockwork_model::attempt::{AttemptOutcome, Phase};
use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::file::FileRef;
use flockwork_model::id::{Actor, Dot, Generation, NodeId, ObjectId};
use flockwork_model::job::{EqualJob, Job, Submission, Version};
use flockwork_model::request::{self, JobSnapshot};
use flockwork_model::spec::Spec;
use flockwork_model::time::Timestamp;
use flockwork_model::work::Origins;
use flockwork_protocol::cache_lookups::{CacheLookups, CacheStep};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::{Action, Command, Response, System};

const ACTOR: Actor = Actor { node: NodeId(1), generation: Generation(1) };

/// The directory of which each task gets a part.
const INPUTS: FileRef = FileRef { id: ObjectId(1), size: 2, executable: false };

pub struct Core {
    rng: StdRng,
    /// Also serves as the clock.
    writes: u64,
    lookups: CacheLookups,
    records: BTreeMap<ObjectId, Arc<Job>>,
    offers: Vec<EqualJob>,
    /// The jobs of the last submit.
    steps: Vec<ObjectId>,
    /// For each task of each step, the tick at which its newest result was made.
    results: BTreeMap<(usize, u32), u64>,
}

impl Core {
    pub fn new(seed: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            writes: 0,
            lookups: CacheLookups::default(),
            records: BTreeMap::new(),
            offers: Vec::new(),
            steps: Vec::new(),
            results: BTreeMap::new(),
        }
    }

    fn dot(&mut self) -> Dot {
        self.writes += 1;
        Dot { actor: ACTOR, counter: self.writes }
    }

    fn new_job(&mut self, spec: Spec, retry_of: Option<ObjectId>, task_of: Option<TaskOf>) -> Job {
        let id = task_of.map_or(ObjectId(self.rng.random()), |task| task.array.of_task(task.number));
        let submission = Submission::new(spec, Timestamp(self.writes), ACTOR.node, Vec::new());
        Job::new(id, Arc::new(Submission { retry_of, task_of, ..submission }), self.dot())
    }

    fn answer_about(&self, input: ObjectId) -> request::Response {
        // Any other answer lets the id stand for the content.
        let Some(record) = self.records.get(&input).cloned() else { return request::Response::EqualJobs(Vec::new()) };
        request::Response::Job(JobSnapshot {
            record,
            version: Version(0),
            by: ACTOR.node,
            by_owner: true,
            as_of: Timestamp(self.writes),
            replicas: Vec::new(),
        })
    }

    /// Reuses or runs a job. Returns the tick of its result, which is stored as the size of its files.
    fn finish(&mut self, mut job: Job, array: Option<&Job>, tick: usize) -> u64 {
        while job.attempts.is_empty() {
            let dot = self.dot();
            match self.lookups.next_step(&job, array) {
                CacheStep::StoreInputsHash(hash) => job.set_inputs_hash(dot, hash),
                CacheStep::Wait(inputs) if inputs.is_empty() => {
                    assert!(self.lookups.poll_request().is_some(), "the job waits for no answer");
                    let offers = request::Response::EqualJobs(self.offers.clone());
                    if let [(_, Some(equal))] = self.lookups.handle_response(&offers)[..] {
                        job.reuse(dot, equal);
                    }
                }
                CacheStep::Wait(inputs) => {
                    for input in inputs {
                        let answer = self.answer_about(input);
                        self.lookups.handle_input(input, &answer);
                    }
                }
                CacheStep::Run => {
                    let at = Timestamp(self.writes);
                    job.claim(dot, ACTOR, at);
                    job.start(self.dot(), dot, at);
                    job.save_files(self.dot(), dot, FileRef { id: job.id, size: tick as u64, executable: false });
                    let outcome = AttemptOutcome {
                        phase: Phase::Succeeded,
                        reported_by_executor: true,
                        dot: self.dot(),
                        at,
                        exit: None,
                        reason: String::new(),
                    };
                    job.advance(dot, outcome);
                    self.offers.extend(job.offer_for_reuse(job.cache_key().unwrap(), ACTOR.node));
                }
            }
        }
        self.lookups.remove(job.id);
        let made_at = job.file_layers()[0].size;
        self.records.insert(job.id, Arc::new(job));
        made_at
    }

    fn submit(&mut self, mut job: Job, step: usize, tasks: &[u32], tick: usize) {
        if job.spec().array.is_none() {
            let made_at = self.finish(job, None, tick);
            self.results.insert((step, tasks[0]), made_at);
            return;
        }
        for &number in tasks {
            let spec = task_spec(&template(job.spec()), number, &number.to_string());
            let task = self.new_job(spec, None, Some(TaskOf { array: job.id, number }));
            let made_at = self.finish(task, Some(&job), tick);
            self.results.insert((step, number), made_at);
        }
        let counts = TaskCounts { succeeded: tasks.len() as u32, ..TaskCounts::default() };
        job.count_tasks(self.dot(), ArrayProgress::following(None, Timestamp(self.writes), counts));
        let origins = Origins::of(tasks.iter().map(|number| Arc::clone(&self.records[&job.id.of_task(*number)])));
        job.task_origins = Some(origins);
        self.records.insert(job.id, Arc::new(job));
    }

    fn lines(&self, only: Option<usize>) -> Vec<String> {
        let results = self.results.iter().filter(|((step, _), _)| only.is_none_or(|only| only == *step));
        results.map(|((step, task), tick)| format!("{step}{task}@{tick}")).collect()
    }
}

impl System<Command> for Core {
    async fn run(&mut self, Command { action, tick, chain }: Command) -> Response {
        match action {
            Action::Submit { versions } => {
                self.steps.clear();
                for (step, version) in versions.into_iter().enumerate() {
                    let mut spec = Spec { command: vec![format!("{step} {version}")], cache: true, ..Spec::default() };
                    if chain.arrays[step] {
                        spec.array = serde_json::from_value(json!({"range": "1-2"})).unwrap();
                    }
                    if chain.has_task_files(step) {
                        spec.files_in.insert("{}".to_owned(), INPUTS);
                    }
                    if let Some(&job) = self.steps.last() {
                        spec.after.push(Dependency { job, condition: Condition::Succeeded });
                        if chain.reads[step] {
                            spec.files_from.insert("d".to_owned(), job);
                        }
                    }
                    let job = self.new_job(spec, None, None);
                    self.steps.push(job.id);
                    self.submit(job, step, &chain.tasks(step), tick);
                }
                Some(self.lines(None))
            }
            Action::Redo { step, task } => {
                let old = task.map_or(self.steps[step], |task| self.steps[step].of_task(task));
                let mut spec = self.records[&old].spec().clone();
                spec.renews_cache = true;
                let job = self.new_job(spec, Some(old), None);
                self.submit(job, step, &task.map_or_else(|| chain.tasks(step), |task| vec![task]), tick);
                Some(self.lines(Some(step)))
            }
        }
    }
}
