//! Carries out commands with the pure core and facts in memory. Ids are random, and each job ends at its submit.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::dependency::Condition;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::time::Timestamp;
use flockwork_model::work::names::{Candidate, Target, pick};
use flockwork_model::work::{Fact, Graph, Parts, Reach, Tasks, Work};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Action, Command, Plan, Response, System, sorted};
use crate::jobs::work::search::search;

/// The job that several flows read.
const DATA: ObjectId = ObjectId(1);

/// A job or an array that runs a step.
#[derive(Clone)]
struct Job {
    work: usize,
    step: usize,
    tasks: Vec<u32>,
    is_array: bool,
    sources: Vec<ObjectId>,
}

pub struct Core {
    rng: StdRng,
    submits: Vec<(ObjectId, Plan)>,
    works: Vec<(ObjectId, Plan)>,
    facts: BTreeMap<ObjectId, Fact>,
    jobs: BTreeMap<ObjectId, Job>,
    /// The first run of each step of each work, or its newest run in a flow.
    steps: BTreeMap<(usize, usize), ObjectId>,
    files: BTreeMap<ObjectId, String>,
    trace: Vec<String>,
}

impl Core {
    pub fn new(seed: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            submits: Vec::new(),
            works: Vec::new(),
            facts: BTreeMap::from([(DATA, Fact::new(DATA, JobState::Succeeded, Timestamp(1 << 40)))]),
            jobs: BTreeMap::new(),
            steps: BTreeMap::new(),
            files: BTreeMap::new(),
            trace: Vec::new(),
        }
    }

    /// The steps of one flow get their times in any order.
    fn new_fact(&mut self, command: Command) -> Fact {
        let at = (1 << 40) + command.tick as u64 * 1_000 + self.rng.random_range(0..10_u64);
        Fact::new(ObjectId(self.rng.random()), JobState::Succeeded, Timestamp(at))
    }

    fn work(&self, id: ObjectId, reach: Reach) -> Work {
        search(&Vec::from_iter(self.facts.values()), id, reach)
    }

    fn graph(&self) -> Graph {
        let mut graph = Graph::default();
        for fact in self.facts.values() {
            if !fact.steps().is_empty() {
                graph.add_flow(fact.clone());
            } else if fact.id == DATA || fact.flow.is_some() && fact.retry_of.is_none() {
                graph.add_step(fact.clone(), &self.work(fact.id, Reach::Retries));
            }
        }
        graph
    }

    fn files_of(&self, id: ObjectId, is_reader: bool) -> Vec<String> {
        let fact = &self.facts[&id];
        if !fact.steps().is_empty() {
            let work = self.work(id, Reach::Whole);
            let counted = work.counted_steps();
            let steps = self.facts[&work.first_flow(id)].steps();
            return sorted(steps.iter().flat_map(|step| self.files_of(counted[step], false)).collect());
        }
        if fact.tasks().is_none() {
            return Vec::from_iter(self.files.get(&id).cloned());
        }
        let rows = self.work(id, Reach::Retries).rows();
        let runs = rows.iter().map(|row| if is_reader { row.for_reader(id, fact.state) } else { row.for_fetch(id) });
        runs.filter_map(|run| self.files.get(&run.job).cloned()).collect()
    }

    fn execute(&mut self, command: Command, mut fact: Fact, job: Job) {
        fact.is_skipped = fact.after.iter().any(|(earlier, condition)| match condition {
            Condition::Succeeded => self.facts[earlier].state != JobState::Succeeded,
            Condition::Failed => self.facts[earlier].state != JobState::Failed,
            Condition::Ended => false,
        });
        let read: Vec<String> = job.sources.iter().flat_map(|source| self.files_of(*source, true)).collect();
        for &task in &job.tasks {
            if fact.is_skipped {
                fact.state = JobState::Cancelled;
                break;
            }
            let id = if job.is_array { fact.id.of_task(task) } else { fact.id };
            let mut run = Fact { task_of: Some(fact.id), ..Fact::new(id, JobState::Succeeded, fact.submitted_at) };
            if command.fails(job.step, task) {
                run.state = JobState::Failed;
                fact.state = JobState::Failed;
            }
            self.facts.insert(id, run);
            self.files.insert(id, command.line(job.step, task, &read));
            self.trace.push(self.files[&id].clone());
        }
        if job.is_array {
            fact.parts = Parts::Tasks(Tasks { numbers: job.tasks.iter().copied().collect(), ..Tasks::default() });
        }
        if fact.flow.is_some() || fact.retry_of.is_none() {
            self.steps.insert((job.work, job.step), fact.id);
        }
        self.jobs.insert(fact.id, job);
        self.facts.insert(fact.id, fact);
    }

    fn end_flow(&mut self, mut flow: Fact, steps: Vec<ObjectId>) {
        if steps.iter().any(|step| self.facts[step].state == JobState::Failed) {
            flow.state = JobState::Failed;
        }
        self.facts.insert(flow.id, Fact { parts: Parts::Steps(steps), ..flow });
    }

    fn begin(&mut self, command: Command, whole: Fact, plan: Plan) {
        let work = self.works.len();
        self.works.push((whole.id, plan));
        let mut steps: Vec<ObjectId> = Vec::new();
        for step in plan.steps() {
            let mut fact =
                if plan.is_flow { Fact { flow: Some(whole.id), ..self.new_fact(command) } } else { whole.clone() };
            for (earlier, condition) in plan.after(step) {
                fact.after.insert(steps[earlier], condition.parse().unwrap());
            }
            let mut sources: Vec<ObjectId> = plan.sources(step).map(|earlier| steps[earlier]).collect();
            if plan.reads_data {
                fact.after.insert(DATA, Condition::Succeeded);
                sources.push(DATA);
            }
            steps.push(fact.id);
            self.execute(
                command,
                fact,
                Job { work, step, tasks: plan.tasks(step), is_array: plan.arrays[step], sources },
            );
        }
        if plan.is_flow {
            self.end_flow(whole, steps);
        }
    }

    /// Returns a retry with the open tasks, which waits only for its sources.
    fn draft(&mut self, command: Command, old: ObjectId) -> (Fact, Job) {
        let mut job = self.jobs[&old].clone();
        if let Some(open) = self.work(old, Reach::Retries).to_retry(old) {
            job.tasks = Vec::from_iter(open);
        }
        let mut after = self.facts[&old].after.clone();
        after.retain(|earlier, _| job.sources.contains(earlier));
        (Fact { retry_of: Some(old), after, ..self.new_fact(command) }, job)
    }

    fn retry_flow(&mut self, command: Command, named: ObjectId) {
        let graph = self.graph();
        let chosen = graph.to_retry(&[named]).unwrap();
        let repeated = BTreeSet::from_iter(chosen.clone());
        let flow = self.new_fact(command);
        let mut new_ids: BTreeMap<ObjectId, ObjectId> = BTreeMap::new();
        for old in chosen {
            let (mut fact, mut job) = self.draft(command, old);
            for input in graph.inputs(old, &repeated) {
                let new_id = |id: ObjectId| new_ids.get(&id).copied().unwrap_or(id);
                let earlier = graph.first_run(input.after.job);
                if let Some(unseen) = input.unseen {
                    job.tasks = self.works[job.work].1.tasks(job.step);
                    fact.after.insert(new_id(unseen), input.after.condition);
                }
                if let Some(source) = job.sources.iter_mut().find(|source| graph.first_run(**source) == earlier) {
                    fact.after.remove(&*source);
                    *source = new_id(input.after.job);
                    fact.after.insert(*source, input.after.condition);
                }
            }
            new_ids.insert(old, fact.id);
            self.execute(command, Fact { flow: Some(flow.id), ..fact }, job);
        }
        self.end_flow(flow, new_ids.into_values().collect());
    }

    fn fetch_name(&self, name: u8, user: u8) -> Response {
        let schedules = self.submits.iter().copied().filter(|(_, plan)| plan.is_schedule);
        let jobs = self.jobs.iter().map(|(id, job)| (*id, self.works[job.work].1));
        let mut candidates: Vec<Candidate> = Vec::new();
        let mut lone_retries = BTreeMap::new();
        for (job, plan) in schedules.chain(jobs).filter(|(_, plan)| plan.name == name) {
            let Fact { flow, retry_of, task_of, submitted_at, .. } = self.facts[&job];
            let target = match (flow, retry_of) {
                _ if task_of.is_some() => continue,
                (Some(flow), _) => Target::Flow(flow),
                (None, Some(old)) if plan.is_flow => {
                    lone_retries.insert(job, old);
                    continue;
                }
                (None, None) if plan.is_schedule => Target::Schedule(job),
                (None, _) => Target::Job(job),
            };
            let os_user = plan.user.map(|user| user.to_string());
            candidates.push(Candidate { job, target, submitted_at, is_unfinished: false, retry_of, os_user });
        }
        for candidate in &mut candidates {
            candidate.skip_lone_retries(&lone_retries);
        }
        let id = match pick(candidates, &user.to_string(), true)?.target {
            Target::Schedule(schedule) => self.newest_success(schedule)?,
            Target::Job(id) | Target::Array(id) | Target::Flow(id) => id,
            Target::Group(group) => panic!("no job has the group {group}"),
        };
        Some(self.files_of(id, false))
    }

    fn newest_success(&self, schedule: ObjectId) -> Option<ObjectId> {
        self.facts.values().rev().filter(|run| run.task_of == Some(schedule)).find_map(|run| {
            if !run.steps().is_empty() {
                return self.graph().has_succeeded(run.id).then_some(run.id);
            }
            let counted = *self.work(run.id, Reach::Retries).row(None)?.for_reader(run.id, run.state);
            (counted.state == JobState::Succeeded).then_some(counted.job)
        })
    }
}

impl System<Command> for Core {
    async fn run(&mut self, command: Command) -> Response {
        let fact = self.new_fact(command);
        match command.action {
            Action::Submit(plan) => {
                self.submits.push((fact.id, plan));
                if plan.is_schedule {
                    self.facts.insert(fact.id, fact);
                } else {
                    self.begin(command, fact, plan);
                }
            }
            Action::Trigger { submit } => {
                let (schedule, plan) = self.submits[submit];
                let id = schedule.of_task(command.tick as u32);
                self.begin(command, Fact { id, task_of: Some(schedule), ..fact }, plan);
            }
            Action::RetryFlow { work } => self.retry_flow(command, self.works[work].0),
            Action::RetryStep { work, step, task } => {
                let old = self.steps[&(work, step)];
                let (mut retry, mut job) = self.draft(command, old);
                if let Some(task) = task {
                    retry.retry_of = Some(old.of_task(task));
                    job = Job { tasks: vec![task], is_array: false, ..job };
                }
                self.execute(command, retry, job);
            }
            Action::FetchFlow { work } => return Some(self.files_of(self.works[work].0, false)),
            Action::FetchName { name, user, .. } => return self.fetch_name(name, user),
        }
        Some(sorted(std::mem::take(&mut self.trace)))
    }
}
