//! Checks that the result of a job stays what it was, also if the job has succeeded twice.
//!
//! Each attempt returns another result and leaves other files, so the claim of an attempt stands for its result.
//!
//! - The success that an owner on the larger side has shown to a client counts at the end.
//! - A step has read the success that counts at the end, or its flow is incomplete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::attempt::Phase;
use flockwork_model::file::FileRef;
use flockwork_model::flow::Step;
use flockwork_model::id::{AttemptKey, Dot, ObjectId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::member::majority_in_reach;
use flockwork_model::request::{JobSnapshot, Request, Response};
use flockwork_model::spec::Spec;
use flockwork_protocol::client_requests::RequestId;
use flockwork_protocol::sabotage::Bug;

use crate::network::short;
use crate::pods::work;
use crate::story_steps::SECOND;
use crate::world::{Options, World};

pub const SHOWN_CHECKER: &str = "a success that the larger side has shown stays";
pub const READ_CHECKER: &str = "a step has read the success that counts, or its flow is incomplete";

/// The successes that clients have seen, and those that pods have read.
#[derive(Debug, Default)]
pub struct Results {
    /// For each job, the claim of the first success that an owner on the larger side has shown.
    shown: BTreeMap<ObjectId, Dot>,
    /// The jobs whose shown success was unknown to a later owner on the larger side. All nodes that knew it were lost or cut off.
    hidden: BTreeSet<ObjectId>,
    /// The open questions of pods about their sources, each with the position of its run.
    questions: BTreeMap<RequestId, usize>,
    reads: BTreeMap<AttemptKey, Vec<Read>>,
}

/// The files of a success, as a pod has got them.
#[derive(Debug, Clone, Copy)]
struct Read {
    source: AttemptKey,
    /// The node that has answered, and the number of its process.
    from: (usize, u64),
}

/// The directory that the attempt with this claim leaves.
pub fn files_of_attempt(claim: Dot) -> FileRef {
    let id =
        u128::from(claim.actor.node.0) << 96 | u128::from(claim.actor.generation.0) << 48 | u128::from(claim.counter);
    FileRef { id: ObjectId(id), size: 1, executable: false }
}

/// The claim of the success that counts in this copy.
pub fn counted_success(record: &Job) -> Option<Dot> {
    record.counted_success().map(|(claim, _)| claim)
}

impl World {
    fn is_on_larger_side(&self, node: usize) -> bool {
        self.reaches_majority(node) && self.peer(node).is_some_and(|peer| majority_in_reach(peer.membership().view()))
    }

    /// Notes the success in an answer to a client.
    pub fn note_shown_success(&mut self, answer: &JobSnapshot) {
        let is_by_larger_side =
            answer.by_owner && self.place_of(answer.by).is_some_and(|by| self.is_on_larger_side(by));
        if is_by_larger_side && let Some(claim) = counted_success(&answer.record) {
            self.results.shown.entry(answer.record.id).or_insert(claim);
        }
    }

    /// Notes the shown successes that an owner on the larger side lacks in the records that it writes.
    pub fn note_hidden_successes(&mut self, node: usize, records: &[Arc<Job>]) {
        for record in records {
            let Some(claim) = self.results.shown.get(&record.id) else { continue };
            let knows_it = record.attempts.get(claim).is_some_and(|attempt| attempt.phase() == Phase::Succeeded);
            let is_owner = self.peer(node).is_some_and(|peer| peer.decides_for(peer.records().partition_of(record.id)));
            if !knows_it && is_owner && self.is_on_larger_side(node) {
                self.results.hidden.insert(record.id);
            }
        }
    }

    /// Lets a pod ask for the jobs whose files it gets, as its node does before the program starts.
    pub fn ask_for_sources(&mut self, node: usize, run: usize) {
        let job = self.ledger.runs[run].job;
        let sources: Vec<ObjectId> = self.ledger.spec_of(job).into_iter().flat_map(Spec::sources).collect();
        for source in sources {
            let id = self.next_request_id();
            self.results.questions.insert(id, run);
            if self.ask(node, Request::JobToRead(source.into())).is_none() {
                self.results.questions.remove(&id);
            }
        }
    }

    /// Notes the successes whose files a pod gets with this answer. The files of an array are those of its tasks.
    pub fn note_read_successes(&mut self, request: RequestId, response: &Response) {
        let (Some(run), Response::Job(answer)) = (self.results.questions.remove(&request), response) else { return };
        let Some(node) = self.place_of(answer.by) else { return };
        let Some(process) = self.process(node) else { return };
        let run = &self.ledger.runs[run];
        // A real pod would have waited for the answer, and would have asked again after an outdated one.
        if run.ended.is_some() || !answer.record.state().is_terminal() {
            return;
        }
        let records = process.peer.records();
        let tasks = records.iter().filter(|(job, _)| records.array_of_task(*job) == Some(answer.record.id));
        let tasks = tasks.map(|(_, held)| held.record());
        let mut reads = Vec::new();
        for record in tasks.chain([Arc::clone(&answer.record)]) {
            if let Some(claim) = counted_success(&record) {
                reads.push(Read { source: AttemptKey { job: record.id, claim }, from: (node, process.number) });
            }
        }
        self.results.reads.entry(AttemptKey { job: run.job, claim: run.claim }).or_default().extend(reads);
    }

    /// Whether the record has lost what only absent nodes knew, or its id has stood for two jobs.
    fn has_lost_history(&self, job: ObjectId) -> bool {
        self.overruled_by_seals.contains(&job) || self.ledger.submitted_twice.contains(&job)
    }

    pub fn judge_shown_success(&mut self, record: &Job) {
        let Some(shown) = self.results.shown.get(&record.id).copied() else { return };
        let counted = counted_success(record);
        let text = || format!("a client saw the success {shown} of {}, and {counted:?} counts", short(record.id.0));
        if counted != Some(shown) && (self.results.hidden.contains(&record.id) || self.has_lost_history(record.id)) {
            self.record_exception(SHOWN_CHECKER, text());
        } else {
            self.check(SHOWN_CHECKER, counted == Some(shown), text);
        }
    }

    /// Judges what the success that counts has read, if the job is a step or the task of one.
    pub fn judge_read_successes(&mut self, record: &Job) {
        let Some(claim) = counted_success(record) else { return };
        let Some(reads) = self.results.reads.remove(&AttemptKey { job: record.id, claim }) else { return };
        let array = record.submission.task_of.and_then(|task| self.merged(task.array));
        let flow = array.as_ref().unwrap_or(record).submission.flow.and_then(|flow| self.merged(flow));
        let Some(flow) = flow.filter(|flow| flow.state() == JobState::Succeeded) else { return };
        for Read { source, from: (node, process) } in reads {
            let Some(counted) = self.merged(source.job).map(|source| counted_success(&source)) else { continue };
            let is_right = counted == Some(source.claim) || flow.is_incomplete();
            let text = || {
                let (reader, source_id) = (short(record.id.0), short(source.job.0));
                format!(
                    "{reader} has read the success {} of {source_id} on n{node}, and {counted:?} counts",
                    source.claim
                )
            };
            // Until a node notices a fault, it knows only in its memory which files were read.
            let has_forgotten = self.process(node).is_none_or(|now| now.number != process);
            if !is_right && (has_forgotten || self.has_lost_history(source.job)) {
                self.record_exception(READ_CHECKER, text());
            } else {
                self.check(READ_CHECKER, is_right, text);
            }
        }
    }
}

/// A step that takes this long, leaves files, and reads those of `source`.
pub fn step_with_files(name: &str, takes: Duration, source: Option<&str>) -> Step {
    let spec = Spec { files_out: vec!["out".to_owned()], ..work(takes.as_millis() as u64, 0) };
    let after = source.iter().map(|source| (*source).to_owned()).collect();
    let files_from = source.iter().map(|source| ("in".to_owned(), (*source).to_owned())).collect();
    Step { name: name.to_owned(), spec, after, files_from, ..Step::default() }
}

/// Starts a flow of the steps `split` and `train` on three nodes, and cuts off the node that has run two thirds of `split`.
///
/// Returns the flow, its steps and that node.
pub fn cut_during_first_step(planted: Option<Bug>, seed: u64, takes: [Duration; 2]) -> (World, [ObjectId; 3], usize) {
    let mut world = World::new(Options { planted, ..Options::new(seed, 3) });
    (0..3).for_each(|node| world.start(node));
    world.run_for(SECOND * 10);
    let steps = vec![step_with_files("split", takes[0], None), step_with_files("train", takes[1], Some("split"))];
    let flow = world.submit(0, Spec { steps, ..Spec::default() });
    let steps = world.merged(flow).expect("the submit was acknowledged").steps();
    let executor = world.wait_for_pod(steps[0].0);
    world.run_for(takes[0] * 2 / 3);
    world.partition_network(&[executor]);
    (world, [flow, steps[0].0, steps[1].0], executor)
}

/// Both sides of a network partition finish `split`, and a client sees the success of the larger one. The other node returns.
pub fn node_returns_with_an_older_success(planted: Option<Bug>, seed: u64) -> (World, [ObjectId; 3]) {
    let (mut world, [flow, split, train], cut_off) = cut_during_first_step(planted, seed, [SECOND * 10, SECOND]);
    world.run_for(SECOND * 40);
    let request = world.ask(world.others(&[cut_off])[0], Request::Job(split.into())).expect("the node is up");
    world.answer(request).expect("the larger side knows the step");
    world.heal_and_check();
    (world, [flow, split, train])
}

/// Both sides finish `split`, but only the node that is cut off finishes `train`, with its own files of `split`.
pub fn node_returns_with_a_later_step(planted: Option<Bug>, seed: u64) -> (World, [ObjectId; 3]) {
    let (mut world, [flow, split, train], _) = cut_during_first_step(planted, seed, [SECOND * 30, SECOND * 15]);
    world.wait_until("both sides have finished the first step", |world| {
        world.ledger.runs_of(split).filter(|run| run.ended.is_some()).count() == 2
    });
    world.run_for(SECOND);
    world.heal_and_check();
    (world, [flow, split, train])
}
