//! Finds out whether the jobs have ended for which another job waits.
//!
//! The owner of the waiting job asks the owners of the other jobs, one job after the other. The answers are only in
//! memory. If the owner fails, the next owner reads the dependencies in the record and asks again.
//!
//! A step first waits until its flow has stored all steps.
//!
//! All jobs that wait for the same job share one question. Its answer is a whole record, which can have a megabyte.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::file_layers::LARGE_OUTPUT_BYTES;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{Job, Version};
use flockwork_model::request::{ErrorCode, Request, Response};

/// How long the owner of a job may wait for a change before it answers.
const PATIENCE: Duration = Duration::from_secs(30);

/// The jobs of this owner that wait for others.
#[derive(Debug, Default)]
pub struct Dependencies {
    /// For each waiting job, the number of its dependencies that are known to hold.
    holding: BTreeMap<ObjectId, usize>,
    /// The waiting jobs whose next dependency can never hold.
    impossible: BTreeSet<ObjectId>,
    /// The open questions, by the job that they are about.
    questions: BTreeMap<ObjectId, Question>,
    /// For each waiting job, the large outputs of its dependencies that hold.
    outputs: BTreeMap<ObjectId, BTreeMap<ObjectId, LargeOutput>>,
}

/// The files that a job has left, and the node that has produced them.
#[derive(Debug, Clone, Copy)]
struct LargeOutput {
    node: NodeId,
    bytes: u64,
}

impl LargeOutput {
    fn of(record: &Job) -> Option<Self> {
        let attempt = record.attempt_with_files()?;
        let bytes = attempt.files?.size;
        (bytes >= LARGE_OUTPUT_BYTES).then_some(Self { node: attempt.claim.executor.node, bytes })
    }
}

#[derive(Debug, Default)]
struct Question {
    /// The version of the job that its owner sent last.
    known: Option<Version>,
    /// The jobs that wait for the answer, each with the position and the condition of its dependency. A step has no
    /// condition for its flow.
    waiting: BTreeMap<ObjectId, (usize, Option<Condition>)>,
}

/// The next step for a job that waits.
#[derive(Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "it is only returned, and never stored")]
pub enum DependencyStep {
    /// All dependencies hold.
    Start,
    /// The job can never start, for this reason.
    Skip(String),
    /// The job must not start, because its flow was stopped.
    CancelWithFlow(ObjectId),
    /// Send this request about this job.
    Ask(ObjectId, Request),
    /// The question about the next dependency is open already.
    Wait,
}

/// The consequence of an answer for its question.
#[derive(Debug, PartialEq)]
pub enum QuestionOutcome {
    /// The job has changed, but has not ended. Send this request.
    AskAgain(Request),
    /// The job has ended, or has stored its steps. These jobs waited, and have a next step now.
    Ended(Vec<ObjectId>),
    /// The job could not be read. These jobs waited, and must ask again later.
    Unknown(Vec<ObjectId>),
}

impl Dependencies {
    /// Returns the next step for a job that waits.
    pub fn next_step(&mut self, record: &Job) -> DependencyStep {
        let position = *self.holding.entry(record.id).or_default();
        let flow = record.submission.flow.map(|flow| (flow, None));
        let mut awaited = flow.into_iter().chain(record.spec().after.iter().map(|it| (it.job, Some(it.condition))));
        let Some((job, condition)) = awaited.nth(position) else { return DependencyStep::Start };
        if self.impossible.contains(&record.id) {
            let Some(condition) = condition else { return DependencyStep::CancelWithFlow(job) };
            return DependencyStep::Skip(format!("it starts only if {job} {}", Dependency { job, condition }.verb()));
        }
        let is_open = self.questions.contains_key(&job);
        self.questions.entry(job).or_default().waiting.insert(record.id, (position, condition));
        if is_open { DependencyStep::Wait } else { DependencyStep::Ask(job, watch(job, None)) }
    }

    /// Handles the answer to the question about the job `awaited`.
    pub fn handle_response(&mut self, awaited: ObjectId, response: &Response) -> QuestionOutcome {
        let Question { known, mut waiting } = self.questions.remove(&awaited).unwrap_or_default();
        waiting.retain(|job, (position, _)| self.holding.get(job) == Some(position));
        let answer = if let Response::Job(answer) = response { answer.by_owner.then_some(answer) } else { None };
        let is_deleted = matches!(response, Response::Refused(error) if error.code == ErrorCode::NotFound);
        let holds = |condition: Option<Condition>| match (answer.map(|answer| &answer.record), condition) {
            (Some(record), Some(condition)) => Dependency { job: awaited, condition }.holds(record),
            (Some(flow), None) if flow.stop.is_some() => Some(false),
            (Some(flow), None) => flow.has_stored_steps().then_some(true),
            // Only jobs that have ended are deleted. How such a job ended is not known any more.
            (None, condition) => is_deleted.then_some(condition == Some(Condition::Ended)),
        };
        let output = answer.and_then(|answer| LargeOutput::of(&answer.record));
        let mut is_decided = false;
        for (job, (position, condition)) in &waiting {
            match holds(*condition) {
                Some(true) => {
                    self.holding.insert(*job, position + 1);
                    if let Some(output) = output {
                        self.outputs.entry(*job).or_default().insert(awaited, output);
                    }
                }
                Some(false) => drop(self.impossible.insert(*job)),
                None => continue,
            }
            is_decided = true;
        }
        if is_decided || waiting.is_empty() {
            return QuestionOutcome::Ended(waiting.into_keys().collect());
        }
        // An owner with too many open requests answers at once, with the known version.
        let Some(answer) = answer.filter(|answer| known != Some(answer.version)) else {
            return QuestionOutcome::Unknown(waiting.into_keys().collect());
        };
        self.questions.insert(awaited, Question { known: Some(answer.version), waiting });
        QuestionOutcome::AskAgain(watch(awaited, Some(answer.version)))
    }

    /// Returns the node that has produced most bytes of the job's large inputs.
    pub(crate) fn producer_for(&self, record: &Job) -> Option<(NodeId, u64)> {
        let outputs = self.outputs.get(&record.id)?;
        let mut by_node: BTreeMap<NodeId, u64> = BTreeMap::new();
        for output in record.spec().sources().filter_map(|source| outputs.get(&source)) {
            let bytes = by_node.entry(output.node).or_default();
            *bytes = bytes.saturating_add(output.bytes);
        }
        by_node.into_iter().max_by_key(|(_, bytes)| *bytes)
    }

    /// Forgets a job that does not wait any more, or that another node owns now.
    pub fn remove(&mut self, job: ObjectId) {
        self.holding.remove(&job);
        self.impossible.remove(&job);
        self.outputs.remove(&job);
    }
}

fn watch(job: ObjectId, known: Option<Version>) -> Request {
    Request::Watch { job, known, patience: PATIENCE }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    use flockwork_model::id::{Actor, Dot, Generation, NodeId};
    use flockwork_model::job::{StopKind, StopRequest, Submission};
    use flockwork_model::request::{JobSnapshot, RequestError};
    use flockwork_model::spec::Spec;
    use flockwork_model::time::Timestamp;

    fn job(id: u128, after: &[(u128, Condition)]) -> Job {
        let after = after.iter().map(|(job, condition)| Dependency { job: ObjectId(*job), condition: *condition });
        let spec = Spec { command: vec!["true".into()], after: after.collect(), ..Spec::default() };
        let submission = Submission::new(spec, Timestamp(1), NodeId(1), vec![NodeId(1)]);
        Job::new(ObjectId(id), Arc::new(submission), dot(1))
    }

    fn dot(counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter }
    }

    fn answer(record: Job) -> Response {
        let version = record.version();
        let (by, as_of) = (NodeId(1), Timestamp(2));
        Response::Job(JobSnapshot {
            record: Arc::new(record),
            version,
            by,
            by_owner: true,
            as_of,
            replicas: Vec::new(),
        })
    }

    fn cancelled(mut job: Job) -> Job {
        let stop = StopRequest {
            kind: StopKind::Cancelled,
            dot: dot(2),
            at: Timestamp(2),
            reason: String::new(),
            skipped: false,
        };
        job.request_stop(stop);
        job
    }

    fn ask(job: u128) -> DependencyStep {
        DependencyStep::Ask(ObjectId(job), watch(ObjectId(job), None))
    }

    fn skip(job: u128) -> DependencyStep {
        DependencyStep::Skip(format!("it starts only if {} succeeds", ObjectId(job)))
    }

    #[test]
    fn each_job_is_awaited_in_turn() {
        let (mut dependencies, waiting) =
            (Dependencies::default(), job(9, &[(1, Condition::Ended), (2, Condition::Succeeded)]));
        assert_eq!(dependencies.next_step(&waiting), ask(1));
        let mut hear_pending = || dependencies.handle_response(ObjectId(1), &answer(job(1, &[])));
        assert!(matches!(hear_pending(), QuestionOutcome::AskAgain(_)));
        assert_eq!(hear_pending(), QuestionOutcome::Unknown(vec![waiting.id]), "nothing is new");
        for awaited in [1, 2] {
            assert_eq!(dependencies.next_step(&waiting), ask(awaited));
            dependencies.handle_response(ObjectId(awaited), &answer(cancelled(job(awaited, &[]))));
        }
        assert_eq!(dependencies.next_step(&waiting), skip(2));
    }

    #[test]
    fn jobs_that_wait_for_the_same_job_share_a_question() {
        let (mut dependencies, after) = (Dependencies::default(), [(1, Condition::Ended)]);
        assert_eq!(dependencies.next_step(&job(8, &after)), ask(1));
        assert_eq!(dependencies.next_step(&job(9, &after)), DependencyStep::Wait);
        dependencies.remove(ObjectId(8));
        let outcome = dependencies.handle_response(ObjectId(1), &answer(cancelled(job(1, &[]))));
        assert_eq!(outcome, QuestionOutcome::Ended(vec![ObjectId(9)]));
        assert_eq!(dependencies.next_step(&job(9, &after)), DependencyStep::Start);
    }

    #[test]
    fn expired_job_counts_as_ended() {
        let expired = Response::Refused(RequestError::new(ErrorCode::NotFound, "no such job"));
        for (condition, step) in [(Condition::Ended, DependencyStep::Start), (Condition::Succeeded, skip(1))] {
            let (mut dependencies, waiting) = (Dependencies::default(), job(9, &[(1, condition)]));
            dependencies.next_step(&waiting);
            dependencies.handle_response(ObjectId(1), &expired);
            assert_eq!(dependencies.next_step(&waiting), step);
        }
    }
}
