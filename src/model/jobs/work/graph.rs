//! `Graph` decides which steps the retry of a flow runs again, and for which runs they wait.
//!
//! A *step* here is any job or array with all its retries, inside or outside of a flow. Its first run says for which steps it
//! waits, because a retry drops the dependencies that have ended. A retried flow ends as a first run with the same outcomes would:
//!
//! - A step runs again if it lacks a success, or if a step before it runs again or has done so since.
//! - A step also runs again if a second success has replaced files that were read. The steps after it then read the same files.
//! - A step stays as it is if it waits for an outcome that no longer can come.
//! - A job that waits for a whole flow runs again only when that flow has succeeded, with its retries.
//! - Two flows that only share an earlier job are retried apart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Fact, Member, Work};
use crate::dependency::{Condition, Dependency};
use crate::id::ObjectId;
use crate::job::JobState;

/// Steps and flows. A job that the caller has not added counts as expired.
#[derive(Debug, Default)]
pub struct Graph {
    /// By the ids of their first runs.
    steps: BTreeMap<ObjectId, Step>,
    first_runs: BTreeMap<ObjectId, ObjectId>,
    flows: BTreeMap<ObjectId, Fact>,
}

#[derive(Debug)]
struct Step {
    /// Without the retries of single tasks. At least one, and the oldest is first.
    runs: Vec<Member>,
    /// The members whose results count. At least one, and the oldest is first.
    results: Vec<Member>,
    /// The newest run that has all rows without a success.
    to_repeat: Arc<Fact>,
    state: JobState,
}

/// An earlier step that has a retry, or gets one now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Input {
    /// The run to wait for, and to take files from.
    pub after: Dependency,
    /// A job with a result that the waiting step has not seen. The step must wait for it, so that its older runs become void.
    pub unseen: Option<ObjectId>,
}

impl Step {
    fn of(work: &Work) -> Option<Self> {
        let runs: Vec<Member> = work.members.iter().filter(|member| member.number.is_none()).cloned().collect();
        if let [only] = &work.members[..] {
            return Some(Self {
                results: runs.clone(),
                runs,
                to_repeat: Arc::clone(&only.fact),
                state: only.fact.state,
            });
        }
        let rows = work.rows();
        let counted: BTreeSet<ObjectId> = rows.iter().map(|row| row.counted().member).collect();
        let results: Vec<Member> = work.members.iter().filter(|run| counted.contains(&run.fact.id)).cloned().collect();
        let open: Vec<_> = rows.iter().filter(|row| row.counted().state != JobState::Succeeded).collect();
        let has_open_rows = |run: &&Member| open.iter().all(|row| row.number.is_none_or(|number| run.has(number)));
        let to_repeat = Arc::clone(&runs.iter().rfind(has_open_rows)?.fact);
        let state = match work.members.iter().find(|member| !member.fact.state.is_terminal()) {
            Some(unfinished) => unfinished.fact.state,
            None if open.is_empty() => JobState::Succeeded,
            None => to_repeat.state,
        };
        (!results.is_empty()).then_some(Self { runs, results, to_repeat, state })
    }

    fn first(&self) -> &Fact {
        &self.runs[0].fact
    }

    fn run(&self, job: ObjectId) -> Option<&Fact> {
        self.runs.iter().map(|run| &*run.fact).find(|run| run.id == job)
    }

    /// Returns the input from an earlier step whose retries have ended. `None` if the run that this step names stays.
    fn input_from(&self, earlier: &Self, condition: Condition) -> Option<Input> {
        let newest = earlier.results.last()?;
        let named = self.runs.iter().rev().flat_map(|run| run.fact.after.keys()).find_map(|job| earlier.run(*job));
        // The user has chosen a job outside of the flow by its id, so its redo does not replace it.
        let is_in_same_flow = self.first().flow.is_some() && self.first().flow == earlier.first().flow;
        let is_chosen = !is_in_same_flow && named.is_some_and(|run| run.state == JobState::Succeeded);
        let has_new_success = earlier.state == JobState::Succeeded && newest.fact.retry_of.is_some();
        if is_chosen || !has_new_success || condition == Condition::Failed {
            return None;
        }
        let is_array = earlier.first().tasks().is_some();
        let has_seen = |own: &Member| {
            let names_other_run = !is_array && own.fact.after.keys().any(|job| earlier.run(*job).is_some());
            own.fact.after.contains_key(&newest.fact.id) || own.order > newest.order && !names_other_run
        };
        // Each array of a work gives a reader the files of all.
        let after = if is_array {
            Dependency { job: named.map_or(earlier.to_repeat.id, |run| run.id), condition: Condition::Ended }
        } else {
            Dependency { job: newest.fact.id, condition }
        };
        Some(Input { after, unseen: (!self.results.iter().all(has_seen)).then_some(newest.fact.id) })
    }
}

impl Graph {
    /// Adds a flow, without its steps.
    pub fn add_flow(&mut self, flow: Fact) {
        self.flows.insert(flow.id, flow);
    }

    /// Adds a job with its `work`, as [`Reach::Retries`](super::Reach) finds it. A retried array needs its tasks.
    pub fn add_step(&mut self, job: Fact, work: &Work) {
        let step = match work.number_of(job.id) {
            None => Step::of(work),
            // A job can wait for one task.
            number => {
                let retries = work.members.iter().filter(|member| member.number == number);
                Step::of(&Work::of(retries.map(|member| Arc::clone(&member.fact)).chain([Arc::new(job)])))
            }
        };
        let Some(step) = step else { return };
        let first = step.runs[0].first;
        self.first_runs.extend(step.runs.iter().map(|run| (run.fact.id, first)).chain([(first, first)]));
        self.steps.insert(first, step);
    }

    pub fn contains(&self, job: ObjectId) -> bool {
        self.first_runs.contains_key(&job) || self.flows.contains_key(&job)
    }

    /// Returns the first run of a step. Any other id stays.
    pub fn first_run(&self, job: ObjectId) -> ObjectId {
        self.first_runs.get(&job).copied().unwrap_or(job)
    }

    /// Returns the jobs for which a step waits, or the steps of a flow.
    pub fn earlier(&self, job: ObjectId) -> Vec<ObjectId> {
        match self.step(job) {
            Some(step) => step.first().after.keys().copied().collect(),
            None => self.flows.get(&job).map(|flow| flow.steps().to_vec()).unwrap_or_default(),
        }
    }

    /// Returns all runs of a step, and their flows.
    pub fn runs_and_flows(&self, job: ObjectId) -> Vec<ObjectId> {
        let runs = self.step(job).into_iter().flat_map(|step| &step.runs);
        runs.flat_map(|run| [run.first, run.fact.id].into_iter().chain(run.fact.flow)).collect()
    }

    /// Returns the run that a retry of this step repeats, and the state of the step after its retries.
    pub fn to_repeat(&self, job: ObjectId) -> Option<(ObjectId, JobState)> {
        self.step(job).map(|step| (step.to_repeat.id, step.state))
    }

    /// Whether a step or a flow has succeeded, with its retries.
    pub fn has_succeeded(&self, job: ObjectId) -> bool {
        let Some(flow) = self.flows.get(&job) else {
            return self.step(job).is_some_and(|step| step.state == JobState::Succeeded);
        };
        let steps = || flow.steps().iter().filter_map(|step| self.step(*step));
        let is_settled = |step: &Step| {
            (step.state == JobState::Succeeded || step.to_repeat.is_skipped) && !self.runs_again(step, &BTreeSet::new())
        };
        let is_retried = |step: &Step| {
            step.state == JobState::Succeeded && step.results.iter().any(|run| run.fact.retry_of.is_some())
        };
        flow.state == JobState::Succeeded || steps().any(is_retried) && steps().all(is_settled)
    }

    /// Returns the jobs to repeat for the flows of the named jobs. Each follows those for which it waits.
    ///
    /// # Errors
    /// The job with this id and state has not ended.
    pub fn to_retry(&self, named: &[ObjectId]) -> Result<Vec<ObjectId>, (ObjectId, JobState)> {
        let mut own = self.own_steps(named);
        let needed = self.in_order(own.iter().copied(), |job| own.contains(&job) || !self.has_succeeded(job));
        let needed = BTreeSet::from_iter(needed);
        let mut chosen = BTreeSet::new();
        let mut jobs = Vec::new();
        for first in self.in_order(self.steps.keys().copied(), |_| true) {
            let Some(step) = self.steps.get(&first) else { continue };
            // A step of another flow joins only if it follows a step that runs again.
            let follows = |job: &ObjectId| {
                let job = self.first_run(*job);
                own.contains(&job) && (step.first().flow.is_none() || chosen.contains(&job))
            };
            if step.first().after.keys().any(follows) {
                own.insert(first);
            } else if !needed.contains(&first) {
                continue;
            }
            if !step.state.is_terminal() {
                return Err((step.to_repeat.id, step.state));
            }
            if self.runs_again(step, &chosen) {
                chosen.insert(first);
                jobs.push(step.to_repeat.id);
            }
        }
        Ok(jobs)
    }

    /// Returns the flows without a success for which other jobs wait, each with one of these jobs.
    pub fn awaited_flows(&self) -> BTreeMap<ObjectId, ObjectId> {
        let mut awaited = BTreeMap::new();
        for step in self.steps.values().filter(|step| step.state != JobState::Succeeded) {
            for (job, condition) in &step.first().after {
                if *condition == Condition::Succeeded && self.flows.contains_key(job) {
                    awaited.insert(*job, step.to_repeat.id);
                }
            }
        }
        awaited.retain(|flow, _| !self.has_succeeded(*flow));
        awaited
    }

    /// Returns the dependencies that change for the retry of `job`, if the jobs in `repeated` run again with it.
    pub fn inputs(&self, job: ObjectId, repeated: &BTreeSet<ObjectId>) -> Vec<Input> {
        let Some(step) = self.step(job) else { return Vec::new() };
        let input = |(job, &condition): (&ObjectId, &Condition)| {
            let earlier = self.step(*job)?;
            match earlier.runs.iter().map(|run| run.fact.id).rfind(|run| repeated.contains(run)) {
                Some(job) => Some(Input { after: Dependency { job, condition }, unseen: Some(job) }),
                None => step.input_from(earlier, condition),
            }
        };
        step.first().after.iter().filter_map(input).collect()
    }

    fn step(&self, job: ObjectId) -> Option<&Step> {
        self.steps.get(self.first_runs.get(&job)?)
    }

    /// Returns the flows of the named jobs with their steps and retries. A job that began outside of a flow stands for all steps.
    fn own_steps(&self, named: &[ObjectId]) -> BTreeSet<ObjectId> {
        let steps_of = |job: &ObjectId| if self.flows.contains_key(job) { self.earlier(*job) } else { vec![*job] };
        let named: Vec<&Step> = named.iter().flat_map(steps_of).filter_map(|job| self.step(job)).collect();
        let flows: BTreeSet<ObjectId> = named.iter().filter_map(|step| step.first().flow).collect();
        let is_own = |step: &&Step| flows.is_empty() || step.first().flow.is_some_and(|flow| flows.contains(&flow));
        let steps = self.steps.values().filter(is_own);
        steps.flat_map(|step| self.runs_and_flows(step.first().id)).map(|job| self.first_run(job)).collect()
    }

    /// `chosen` has the first runs of the earlier steps that run again.
    fn runs_again(&self, step: &Step, chosen: &BTreeSet<ObjectId>) -> bool {
        let is_replaced = step.results.iter().any(|run| run.fact.has_replaced_result);
        let mut is_due = step.state != JobState::Succeeded || is_replaced;
        for (&job, &condition) in &step.first().after {
            let can_hold = if chosen.contains(&self.first_run(job)) {
                is_due = true;
                true
            } else if self.flows.contains_key(&job) {
                condition != Condition::Failed && self.has_succeeded(job)
            } else if let Some(earlier) = self.step(job) {
                is_due |= step.input_from(earlier, condition).is_some_and(|input| input.unseen.is_some());
                match condition {
                    Condition::Succeeded => earlier.state == JobState::Succeeded,
                    Condition::Failed => earlier.state == JobState::Failed,
                    Condition::Ended => true,
                }
            } else {
                // The outcome of that job is unknown. A handler for its failure runs again only if it ran before.
                condition != Condition::Failed || !step.to_repeat.is_skipped
            };
            if !can_hold {
                return false;
            }
        }
        is_due
    }

    /// Returns the wanted ones among these jobs and those before them, each after the jobs for which it waits.
    fn in_order(&self, jobs: impl Iterator<Item = ObjectId>, is_wanted: impl Fn(ObjectId) -> bool) -> Vec<ObjectId> {
        let mut sorted = Vec::new();
        let mut seen = BTreeSet::new();
        // Each job is on the stack twice: first to add its dependencies, and then to follow them.
        let mut stack: Vec<(ObjectId, bool)> = jobs.map(|job| (job, false)).collect();
        while let Some((job, is_ready)) = stack.pop() {
            if is_ready {
                sorted.push(job);
            } else if seen.insert(job) && is_wanted(job) {
                stack.push((job, true));
                stack.extend(self.earlier(job).into_iter().map(|earlier| (self.first_run(earlier), false)));
            }
        }
        sorted
    }
}
