//! Decides what the owner of a flow asks of the owners of its steps.
//!
//! 1. The owner submits all steps. They wait until the record of the flow has its first count.
//! 2. It follows one step after the other to its end, and then stores the last count.
//! 3. If the flow is cancelled, it cancels the steps, those that wait for others first. So a cancel starts no step.
//!
//! The answers are only in memory. The next owner asks again, which is safe: a step that exists is not created twice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::array::TaskCounts;
use flockwork_model::dependency::Dependency;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState, Version};
use flockwork_model::notes::Notes;
use flockwork_model::request::{ErrorCode, JobDraft, Request, Response, SubmitOutcome};
use flockwork_model::time::Moment;

/// How long the owner of a step may wait for a change before it answers.
const PATIENCE: Duration = Duration::from_secs(30);

/// How long the owner of a flow waits before it repeats a request that no node could answer.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A request of a flow's owner. The numbers are positions of steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FlowQuestion {
    /// Store all steps.
    Submit,
    /// Report the end of this step.
    Watch(usize),
    /// Cancel this step.
    Cancel(usize),
}

/// The next action of the owner for a flow.
#[derive(Debug, PartialEq)]
pub(crate) enum FlowAction {
    /// Submit these steps.
    Submit(Vec<JobDraft>),
    /// Send these requests, and decide again after an answer or at this moment.
    Ask(Vec<(FlowQuestion, Request)>, Option<Moment>),
    /// Store this count of the steps.
    Count(TaskCounts),
    /// End the flow before any step runs, for this reason.
    Fail(String),
}

/// The flows that this node runs as their owner.
#[derive(Debug, Default)]
pub(crate) struct Flows {
    running: BTreeMap<ObjectId, RunningFlow>,
    /// The unanswered requests. They outlive a change of the owner, because each may be open only once.
    open: BTreeSet<(ObjectId, FlowQuestion)>,
}

#[derive(Debug)]
struct RunningFlow {
    steps: Vec<StepOfFlow>,
    /// The outcome of the submit of the steps: the position of a refused step and the reason, if there is one.
    submitted: Option<Result<(), (usize, String)>>,
    /// The position of the first step whose end is not known.
    awaited: usize,
    /// The version of that step that its owner sent last.
    known: Option<Version>,
    /// The outcomes of the steps before it. Steps that other steps caused to be skipped are left out.
    ended: TaskCounts,
    /// The state in which each of these steps has ended, unless it was deleted.
    states: BTreeMap<ObjectId, JobState>,
    /// The notes of these steps.
    notes: Notes,
    /// The steps that no cancel has reached, each as its depth and its position.
    uncancelled: BTreeSet<(usize, usize)>,
    retry_at: Option<Moment>,
}

#[derive(Debug, Clone, Copy)]
struct StepOfFlow {
    id: ObjectId,
    /// The length of the longest chain of steps for which this one waits.
    depth: usize,
}

impl RunningFlow {
    fn new(record: &Job) -> Self {
        let mut depths: BTreeMap<&str, usize> = BTreeMap::new();
        let mut steps = Vec::new();
        for (step, (id, _)) in record.spec().steps.iter().zip(record.steps()) {
            let depth = step.awaited().filter_map(|(name, _)| Some(depths.get(name)? + 1)).max().unwrap_or(0);
            depths.insert(&step.name, depth);
            steps.push(StepOfFlow { id, depth });
        }
        let uncancelled = steps.iter().enumerate().map(|(position, step)| (step.depth, position)).collect();
        let ended = TaskCounts::default();
        Self {
            steps,
            submitted: None,
            awaited: 0,
            known: None,
            ended,
            states: BTreeMap::new(),
            notes: Notes::default(),
            uncancelled,
            retry_at: None,
        }
    }

    /// Handles an answer. Returns `false` if it brings no news, so that the request must be repeated later.
    fn handle_response(&mut self, question: FlowQuestion, response: &Response) -> bool {
        let is_deleted = matches!(response, Response::Refused(error) if error.code == ErrorCode::NotFound);
        let answer = if let Response::Job(answer) = response { Some(answer) } else { None };
        match question {
            FlowQuestion::Submit => {
                self.submitted = outcome_of_submit(response);
                self.submitted.is_some()
            }
            FlowQuestion::Cancel(position) => {
                let is_done = is_deleted || answer.is_some();
                if is_done {
                    self.uncancelled.remove(&(self.steps[position].depth, position));
                }
                is_done
            }
            FlowQuestion::Watch(position) if position != self.awaited => true,
            FlowQuestion::Watch(position) => {
                match answer.filter(|answer| answer.by_owner) {
                    // The outcome of a deleted step is not known any more.
                    None if is_deleted => self.ended.cancelled += 1,
                    None => return false,
                    Some(answer) if !answer.record.state().is_terminal() => {
                        return self.known.replace(answer.version) != Some(answer.version);
                    }
                    Some(answer) if self.is_skipped_for_a_step(&answer.record) => {
                        self.states.insert(answer.record.id, JobState::Cancelled);
                    }
                    Some(answer) => {
                        self.states.insert(answer.record.id, answer.record.state());
                        *self.ended.of(answer.record.state()) += 1;
                        self.notes.has_outputs |= answer.record.has_outputs();
                        for note in answer.record.notes() {
                            self.notes.add(&note);
                        }
                    }
                }
                (self.awaited, self.known) = (position + 1, None);
                true
            }
        }
    }

    /// Whether the step was skipped, and the end of an earlier step explains that. If the earlier step has failed on one
    /// side of a network partition and succeeded on the other, the skipped step is work that the flow lacks.
    fn is_skipped_for_a_step(&self, step: &Job) -> bool {
        let is_skipped = step.state() == JobState::Cancelled && step.stop.as_ref().is_some_and(|stop| stop.skipped);
        let is_ruled_out =
            |after: &Dependency| self.states.get(&after.job).is_some_and(|state| !after.holds_after(*state));
        is_skipped && step.spec().after.iter().any(is_ruled_out)
    }

    /// Returns the requests that cancel the deepest steps that are left.
    fn cancels(&self, flow: ObjectId) -> impl Iterator<Item = (FlowQuestion, Request)> + '_ {
        let deepest = self.uncancelled.last().map_or(0, |(depth, _)| *depth);
        self.uncancelled.range((deepest, 0)..).map(move |(_, position)| {
            let (job, reason) = (self.steps[*position].id.into(), format!("its flow {flow} was cancelled"));
            (FlowQuestion::Cancel(*position), Request::Cancel { job, reason })
        })
    }
}

/// Returns whether all steps are stored, or the first one that was refused. Returns `None` if this is not known yet.
fn outcome_of_submit(response: &Response) -> Option<Result<(), (usize, String)>> {
    let Response::Submitted(outcomes) = response else { return None };
    let refused = outcomes.iter().enumerate().find_map(|(position, outcome)| match outcome {
        SubmitOutcome::Refused(error)
            if !matches!(error.code, ErrorCode::Unavailable | ErrorCode::SlowDown) && !error.is_late_write() =>
        {
            Some(Err((position, error.message.clone())))
        }
        SubmitOutcome::Refused(_) | SubmitOutcome::Written(_) | SubmitOutcome::NotOwner => None,
    });
    refused.or_else(|| outcomes.iter().all(|outcome| matches!(outcome, SubmitOutcome::Written(_))).then_some(Ok(())))
}

impl Flows {
    /// Returns what to do next for a flow that has not ended.
    pub(crate) fn next_action(&mut self, now: Moment, record: &Job) -> FlowAction {
        let id = record.id;
        let flow = self.running.entry(id).or_insert_with(|| RunningFlow::new(record));
        flow.retry_at.take_if(|at| *at <= now);
        if flow.retry_at.is_some() {
            return FlowAction::Ask(Vec::new(), flow.retry_at);
        }
        if !record.has_stored_steps() {
            return match &flow.submitted {
                Some(Ok(())) => {
                    FlowAction::Count(TaskCounts { running: flow.steps.len() as u32, ..Default::default() })
                }
                Some(Err((position, why))) => {
                    let name = record.spec().steps.get(*position).map_or("", |step| &step.name);
                    FlowAction::Fail(format!("step {name} was refused, and no step runs: {why}"))
                }
                None if self.open.insert((id, FlowQuestion::Submit)) => {
                    FlowAction::Submit(record.steps().into_iter().map(|(_, draft)| draft).collect())
                }
                None => FlowAction::Ask(Vec::new(), None),
            };
        }
        let Some(step) = flow.steps.get(flow.awaited) else { return FlowAction::Count(flow.ended) };
        let watch = Request::Watch { job: step.id, known: flow.known, patience: PATIENCE };
        let mut requests = vec![(FlowQuestion::Watch(flow.awaited), watch)];
        let cancels = (id, FlowQuestion::Cancel(0))..=(id, FlowQuestion::Cancel(usize::MAX));
        if record.stop.is_some() && self.open.range(cancels).next().is_none() {
            requests.extend(flow.cancels(id));
        }
        requests.retain(|(question, _)| self.open.insert((id, *question)));
        FlowAction::Ask(requests, None)
    }

    /// Handles the answer to a request. The caller then asks for the next action.
    pub(crate) fn handle_response(&mut self, now: Moment, flow: ObjectId, question: FlowQuestion, response: &Response) {
        self.open.remove(&(flow, question));
        if let Some(flow) = self.running.get_mut(&flow)
            && !flow.handle_response(question, response)
        {
            flow.retry_at = Some(now + RETRY_DELAY);
        }
    }

    /// The notes of the steps whose ends are known.
    pub(crate) fn notes(&self, flow: ObjectId) -> Notes {
        self.running.get(&flow).map(|flow| flow.notes.clone()).unwrap_or_default()
    }

    /// The flows that run.
    pub(crate) fn ids(&self) -> impl Iterator<Item = ObjectId> + '_ {
        self.running.keys().copied()
    }

    /// The steps of a flow that runs.
    pub(crate) fn steps_of(&self, flow: ObjectId) -> impl Iterator<Item = ObjectId> + '_ {
        self.running.get(&flow).into_iter().flat_map(|flow| flow.steps.iter().map(|step| step.id))
    }

    /// Forgets a flow that has ended, or that another node owns now.
    pub(crate) fn remove(&mut self, flow: ObjectId) {
        self.running.remove(&flow);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flockwork_model::flow::Step;
    use flockwork_model::id::{Actor, Dot, Generation, NodeId};
    use flockwork_model::job::{StopKind, StopRequest, Submission};
    use flockwork_model::request::JobSnapshot;
    use flockwork_model::spec::Spec;
    use flockwork_model::time::Timestamp;

    use super::*;

    const DOT: Dot = Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter: 1 };

    fn job(id: ObjectId, spec: Spec) -> Job {
        Job::new(id, Arc::new(Submission::new(spec, Timestamp(1), NodeId(1), vec![NodeId(1)])), DOT)
    }

    /// Counts a flow whose first step has failed, and whose second step was skipped.
    fn count_with_condition(condition: &str) -> TaskCounts {
        let step = |name: &str, after| Step { name: name.into(), after, ..Step::default() };
        let steps = vec![step("a", Vec::new()), step("b", vec![format!("a:{condition}")])];
        let record = job(ObjectId(1 << 100), Spec { steps, ..Spec::default() });
        let mut flow = RunningFlow::new(&record);
        let ends = [(StopKind::TimedOut, false), (StopKind::Cancelled, true)];
        for (position, ((id, draft), (kind, skipped))) in record.steps().into_iter().zip(ends).enumerate() {
            let mut step = job(id, draft.spec);
            step.request_stop(StopRequest { kind, dot: DOT, at: Timestamp(2), reason: String::new(), skipped });
            let answer = JobSnapshot {
                version: step.version(),
                record: Arc::new(step),
                by: NodeId(1),
                by_owner: true,
                as_of: Timestamp(2),
                replicas: Vec::new(),
            };
            assert!(flow.handle_response(FlowQuestion::Watch(position), &Response::Job(answer)));
        }
        flow.ended
    }

    #[test]
    fn skipped_step_counts_against_its_flow_unless_an_earlier_step_explains_it() {
        assert_eq!(count_with_condition("ok"), TaskCounts { failed: 1, ..TaskCounts::default() });
        assert_eq!(count_with_condition("failed"), TaskCounts { failed: 1, cancelled: 1, ..TaskCounts::default() });
    }
}
