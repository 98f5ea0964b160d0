//! Checks that jobs start and are skipped as the jobs for which they wait have really ended.
//!
//! A job can have several ends, because each side of a network partition may give it one. Each of them may start or skip
//! a waiting job. A success counts only if a pod has exited with 0, whatever a record says.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::attempt::Exit;
use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::flow::Step;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState, Submission};
use flockwork_model::request::JobDraft;
use flockwork_model::spec::Spec;
use flockwork_protocol::sabotage::Bug;

use crate::network::short;
use crate::pods::work;
use crate::world::{Options, World};

/// The ends that jobs have had on any node.
#[derive(Debug, Default)]
pub struct Ends {
    states: BTreeMap<ObjectId, Vec<JobState>>,
    /// The jobs that have no pods of their own: arrays and flows.
    parents: BTreeSet<ObjectId>,
    /// The conditions of each array, which its tasks do not repeat.
    conditions_of_arrays: BTreeMap<ObjectId, Vec<Dependency>>,
    /// The arrays that create no further tasks.
    stopped_arrays: BTreeSet<ObjectId>,
    skipped: BTreeSet<ObjectId>,
}

/// Whether an end in this state meets the condition.
pub fn meets(state: JobState, condition: Condition) -> bool {
    match condition {
        Condition::Succeeded => state == JobState::Succeeded,
        Condition::Failed => state == JobState::Failed,
        Condition::Ended => state.is_terminal(),
    }
}

pub fn is_skipped(job: &Job) -> bool {
    job.state() == JobState::Cancelled && job.stop.as_ref().is_some_and(|stop| stop.skipped)
}

impl World {
    /// Notes the ends among the records that a node writes, and checks those of skipped jobs.
    pub fn note_ends(&mut self, node: usize, records: &[Arc<Job>]) {
        for record in records.iter().filter(|record| !record.is_file()) {
            if record.spec().array.is_some() && !self.ends.conditions_of_arrays.contains_key(&record.id) {
                self.ends.conditions_of_arrays.insert(record.id, record.spec().after.clone());
            }
            let is_stopped = record.stop.is_some() || record.tasks.as_ref().is_some_and(|tasks| tasks.is_halted);
            if record.spec().array.is_some() && is_stopped {
                self.ends.stopped_arrays.insert(record.id);
            }
            let state = record.state();
            if !state.is_terminal() {
                continue;
            }
            let states = self.ends.states.entry(record.id).or_default();
            if !states.contains(&state) {
                states.push(state);
            }
            if record.spec().array.is_some() || !record.spec().steps.is_empty() {
                self.ends.parents.insert(record.id);
            }
        }
        for record in records.iter().filter(|record| is_skipped(record) && !record.spec().after.is_empty()) {
            if self.ends.skipped.insert(record.id) {
                self.check_skip(node, record);
            }
        }
    }

    /// The states in which the job has ended so far.
    pub fn ends_of(&self, job: ObjectId) -> Vec<JobState> {
        let is_its_array = |array: &ObjectId| array.of_task(job.task_number()) == job;
        let has_record = self.ends.states.contains_key(&job) || !self.disks_with(job).is_empty();
        if !has_record && self.ends.stopped_arrays.iter().any(is_its_array) {
            // The task was never created.
            return vec![JobState::Cancelled];
        }
        let has_exited_well = || self.ledger.runs_of(job).any(|run| run.exit == Some(Exit::Code(0)));
        let is_real =
            |state: &JobState| *state != JobState::Succeeded || self.ends.parents.contains(&job) || has_exited_well();
        self.ends.states.get(&job).into_iter().flatten().copied().filter(is_real).collect()
    }

    /// Checks before a pod starts that the conditions of its job, or of its array, have come true.
    pub fn check_conditions(&mut self, node: usize, job: ObjectId, submission: &Submission) {
        let of_array = submission.task_of.and_then(|task| self.ends.conditions_of_arrays.get(&task.array));
        for after in of_array.unwrap_or(&submission.spec.after).clone() {
            let ends = self.ends_of(after.job);
            let is_met = ends.iter().any(|state| meets(*state, after.condition));
            let text = || format!("n{node} starts {} after {after}, whose ends are {ends:?}", short(job.0));
            self.check("a job starts only after its conditions have come true", is_met, text);
        }
    }

    fn check_skip(&mut self, node: usize, job: &Job) {
        const CHECKER: &str = "a job is skipped only if a condition can never come true";
        let conditions = &job.spec().after;
        let is_ruled_out =
            |after: &Dependency| self.ends_of(after.job).into_iter().any(|state| !meets(state, after.condition));
        let is_right = conditions.iter().any(is_ruled_out);
        let ends: Vec<_> = conditions.iter().map(|after| (after.to_string(), self.ends_of(after.job))).collect();
        let text = format!("n{node} skips {}, whose conditions have the ends {ends:?}", short(job.id.0));
        // A job that expires in the moment in which another one is submitted takes its outcome along.
        if !is_right && conditions.iter().any(|after| self.may_have_expired(after.job)) {
            self.record_exception(CHECKER, text);
        } else {
            self.check(CHECKER, is_right, || text);
        }
    }

    /// Returns a condition on a random job that has not expired, as the HTTP API demands.
    pub fn random_dependency(&mut self) -> Option<Dependency> {
        let jobs: Vec<ObjectId> = self.clients.jobs.keys().copied().collect();
        let condition = self.rng.pick(&[Condition::Succeeded, Condition::Ended, Condition::Failed])?;
        let job = self.rng.pick(&jobs).filter(|job| !self.may_have_expired(*job))?;
        Some(Dependency { job, condition })
    }

    /// Submits a flow, and jobs that wait for unfinished ones. Their questions are open for some seconds.
    pub fn submit_waiting_work(&mut self) {
        let Some(node) = self.random_coordinator() else { return };
        let mut specs = vec![self.random_flow(4_000)];
        let held = self.peer(node).map(|peer| peer.records().open().clone()).unwrap_or_default();
        let open: Vec<ObjectId> = held.into_iter().filter(|job| self.clients.jobs.contains_key(job)).collect();
        for condition in [Condition::Succeeded, Condition::Ended] {
            if let Some(job) = self.rng.pick(&open) {
                specs.push(Spec { after: vec![Dependency { job, condition }], ..work(50, 0) });
            }
        }
        self.submit_drafts(node, specs.into_iter().map(|spec| JobDraft { spec, retry_of: None }).collect());
    }
}

/// A flow with chains of short steps is submitted while one of four nodes is cut off. The node returns in the middle.
pub fn flow_runs_while_a_node_returns(planted: Option<Bug>, seed: u64) -> (World, ObjectId) {
    let mut world = World::new(Options { planted, slots: 20, ..Options::new(seed, 4) });
    (0..4).for_each(|node| world.start(node));
    world.run_for(Duration::from_secs(10));
    world.partition_network(&[3]);
    world.run_for(Duration::from_secs(8));
    let mut steps = Vec::new();
    for (chain, condition) in ["ok", "any"].into_iter().cycle().take(10).enumerate() {
        for link in 0..12_u32 {
            let earlier = link.checked_sub(1).map(|earlier| format!("step-{chain}-{earlier}:{condition}"));
            let spec = work(world.rng.number(50..400), 0);
            let after = earlier.into_iter().collect();
            steps.push(Step { name: format!("step-{chain}-{link}"), spec, after, ..Step::default() });
        }
    }
    let flow = world.submit(0, Spec { steps, ..Spec::default() });
    world.run_for(Duration::from_millis(500));
    world.heal_and_check();
    (world, flow)
}
