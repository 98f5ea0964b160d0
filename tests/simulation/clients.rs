//! Simulates clients that submit, read, watch, list, change and cancel jobs through random nodes.
//!
//! - The clients remember every answer, because that is what the cluster has promised.
//! - If a submit with a key fails, or its coordinator dies, the clients repeat it through another node until it is
//!   acknowledged.
//! - A submit without a key is not repeated, because its client cannot know whether the job exists.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::array::Array;
use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, FileRef};
use flockwork_model::id::{JobIdPrefix, ObjectId};
use flockwork_model::job::JobState;
use flockwork_model::member::PartitionSet;
use flockwork_model::queue::Queue;
use flockwork_model::request::{
    ErrorCode, JobDraft, JobFilter, JobSnapshot, Request, RequestError, Response, SubmitOutcome, Submitted,
};
use flockwork_model::resources::Gpus;
use flockwork_model::spec::{OnPartition, Spec};
use flockwork_model::timeouts::{FILE_TIMEOUT, GATHER_TIMEOUT, REQUEST_TIMEOUT, SUBMIT_TIMEOUT};
use flockwork_protocol::client_requests::RequestId;

use crate::network::short;
use crate::pods::work;
use crate::world::{STATUS_SPREAD_TIMEOUT, SimEvent, World};

/// The tolerance of a deadline for clocks that differ, and for a busy instant.
const EXTRA_ANSWER_DELAY: Duration = Duration::from_millis(500);

/// The clients' requests, and the answers to them.
#[derive(Debug, Default)]
pub struct Clients {
    /// The mean time between two requests, in milliseconds. If it is `None`, the clients send none.
    pub pace_ms: Option<f64>,
    /// How long a submit waits for slow replicas, as with the header `Flockwork-Wait`.
    pub patience: Duration,
    /// Jobs that were acknowledged.
    pub jobs: BTreeMap<ObjectId, Tracked>,
    pub keys: BTreeMap<String, Keyed>,
    /// Stored files that were acknowledged.
    pub files: BTreeMap<ObjectId, FileRef>,
    pub file_uses: crate::files::UsesOfFiles,
    /// Answers that no test has taken yet.
    pub answers: BTreeMap<RequestId, Response>,
    open: BTreeMap<RequestId, OpenRequest>,
    next_key: u64,
    /// The keys whose submits were refused. A client repeats such a submit many times, which counts as one case.
    refused_keys: BTreeSet<String>,
}

/// The answers that clients received about a job.
#[derive(Debug, Clone)]
pub struct Tracked {
    /// The first final state that a client received from an owner.
    pub told: Option<JobState>,
    /// The state in the first sealed record that a client received.
    pub final_state: Option<JobState>,
    pub cancelled: bool,
}

/// An idempotency key, with the first spec that used it.
#[derive(Debug, Clone)]
pub struct Keyed {
    pub spec: Spec,
    pub job: Option<ObjectId>,
    /// True if the key was used for another spec as well.
    pub misused: bool,
}

/// A request as a client sends it.
#[derive(Debug, Clone)]
pub enum ClientRequest {
    Submit(Vec<JobDraft>),
    File(FileContent, Option<Blob>),
    Other(Request),
}

#[derive(Debug)]
struct OpenRequest {
    what: ClientRequest,
    process: u64,
    deadline: Duration,
    /// True if the coordinator was paused since the request.
    excused: bool,
}

impl Clients {
    pub fn opened(&mut self, id: RequestId, now: Duration, process: u64, what: ClientRequest) {
        let within = match &what {
            ClientRequest::File(..)
            | ClientRequest::Other(Request::StoreFile { .. } | Request::Keep { .. } | Request::Remove { .. }) => {
                FILE_TIMEOUT
            }
            ClientRequest::Submit(_) => SUBMIT_TIMEOUT + self.patience,
            ClientRequest::Other(Request::List { .. } | Request::Copy(_) | Request::NodeImpact(_)) => GATHER_TIMEOUT,
            ClientRequest::Other(request) => request.patience() + REQUEST_TIMEOUT,
        };
        let deadline = now + within + EXTRA_ANSWER_DELAY;
        self.open.insert(id, OpenRequest { what, process, deadline, excused: false });
    }

    /// Removes the requests of a process that died. Returns the keys of the submits to repeat.
    pub fn remove_coordinator(&mut self, process: u64) -> Vec<String> {
        let lost: Vec<RequestId> =
            self.open.iter().filter(|(_, open)| open.process == process).map(|(id, _)| *id).collect();
        let lost = lost.into_iter().filter_map(|id| self.open.remove(&id));
        lost.flat_map(|open| match open.what {
            ClientRequest::File(..) => Vec::new(),
            ClientRequest::Submit(drafts) => drafts.into_iter().filter_map(|draft| draft.spec.key).collect(),
            ClientRequest::Other(_) => Vec::new(),
        })
        .collect()
    }

    pub fn coordinator_paused(&mut self, process: u64) {
        self.open.values_mut().filter(|open| open.process == process).for_each(|open| open.excused = true);
    }

    /// The number of requests without an answer.
    pub fn waiting(&self) -> usize {
        self.open.len()
    }
}

impl World {
    /// Starts or stops random requests, one every `pace_ms` milliseconds on average.
    pub fn set_client_pace(&mut self, pace_ms: Option<f64>) {
        let was_quiet = self.clients.pace_ms.is_none();
        self.clients.pace_ms = pace_ms;
        if was_quiet && pace_ms.is_some() {
            self.schedule(Duration::ZERO, SimEvent::ClientStep);
        }
    }

    pub fn client_step(&mut self) {
        let Some(pace) = self.clients.pace_ms else {
            return;
        };
        let next = self.rng.ms(0.0, pace * 2.0);
        self.schedule(next, SimEvent::ClientStep);
        let Some(node) = self.random_coordinator() else {
            return;
        };
        let jobs: Vec<ObjectId> = self.clients.jobs.keys().copied().collect();
        let job = self.rng.pick(&jobs);
        let request = match (self.rng.number(0..100), job) {
            (0..45, _) | (_, None) => {
                let draft = self.random_draft();
                self.submit_drafts(node, vec![draft]);
                return;
            }
            (45..52, _) => {
                let count = self.rng.number(2..9);
                let drafts = (0..count).map(|_| self.random_draft()).collect();
                self.submit_drafts(node, drafts);
                return;
            }
            // An expired job may be submitted again, and is then another job.
            (52..56, _) if !self.options.jobs_expire() => {
                let keys: Vec<String> = self.clients.keys.keys().cloned().collect();
                let chosen = self.rng.number(0..keys.len().max(1) as u64) as usize;
                let Some(key) = keys.get(chosen) else { return };
                let draft = self.repeated_draft(key);
                self.submit_drafts(node, vec![draft]);
                return;
            }
            (52..57, Some(_)) => return self.use_random_file(node),
            (57..64, Some(job)) => Request::Job(JobIdPrefix::from(job)),
            (64..70, Some(job)) => self.random_update(job),
            (70..82, Some(job)) => Request::Watch { job, known: None, patience: Duration::from_secs(3) },
            (82..90, Some(job)) => Request::Cancel { job: job.into(), reason: "no longer wanted".into() },
            (90..94, Some(job)) => Request::Explain(JobIdPrefix::from(job)),
            (94..96, Some(job)) => Request::Copy(JobIdPrefix::from(job)),
            (96..98, Some(_)) => {
                return if self.rng.chance(80.0) { self.store_random_file(node) } else { self.store_random_list(node) };
            }
            (_, Some(_)) => {
                let (filter, partitions) = (JobFilter::default(), PartitionSet::default());
                Request::List { filter, after: None, limit: 20, partitions, accepts_encoded: self.rng.chance(50.0) }
            }
        };
        self.ask(node, request);
    }

    /// A random node that takes requests.
    pub(crate) fn random_coordinator(&mut self) -> Option<usize> {
        let up: Vec<usize> =
            self.up().into_iter().filter(|node| self.process(*node).is_some_and(|process| !process.paused)).collect();
        self.rng.pick(&up)
    }

    fn random_draft(&mut self) -> JobDraft {
        if self.rng.chance(2.0) {
            let flow = self.random_flow(1_000);
            return JobDraft { spec: self.with_random_hooks(flow, 25.0), retry_of: None };
        }
        let ms = if self.rng.chance(10.0) { self.rng.number(2_000..15_000) } else { self.rng.number(10..1_500) };
        let failures = if self.rng.chance(25.0) { self.rng.number(1..4) as u32 } else { 0 };
        let mut spec = Spec { retries: self.rng.number(0..4) as u32, ..work(ms, failures) };
        spec.backoff.initial = Duration::from_millis(200);
        if self.rng.chance(10.0) {
            spec.timeout = Some(self.rng.ms(100.0, 2_000.0));
        }
        if self.rng.chance(6.0) {
            spec.total_timeout = Some(self.rng.ms(500.0, 20_000.0));
        }
        if self.rng.chance(4.0) {
            spec.queue_timeout = Some(self.rng.ms(500.0, 10_000.0));
        }
        if self.rng.chance(8.0) {
            spec.delay = Some(self.rng.ms(100.0, 5_000.0));
        }
        if self.rng.chance(10.0) {
            spec.priority = self.rng.number(0..5) as i32;
        }
        if self.rng.chance(10.0) {
            spec.slots = 2;
            // Each node has as many GPUs as slots, so the job waits only if a GPU is not given back.
            spec.gpus = Gpus { millis: 2_000 };
        }
        if self.rng.chance(3.0) {
            // No node has this label, so the job waits until its time limit.
            spec.require = [("gpu".to_owned(), "yes".to_owned())].into();
            (spec.queue_timeout, spec.priority) = (Some(self.rng.ms(40_000.0, 90_000.0)), 5);
        }
        if self.rng.chance(10.0) {
            let Spec { command, .. } = work(self.rng.number(2_000..20_000), failures);
            (spec.command, spec.on_partition) = (command, OnPartition::Pause);
        }
        // The tasks of an array that no node can run would fail one after the other, each after its time limit.
        if self.rng.chance(4.0) && spec.require.is_empty() {
            spec.array = Some(Box::new(Array::of_range(format!("1-{}", self.rng.number(2..30)))));
            spec.parallel = self.rng.chance(30.0).then(|| self.rng.number(1..5) as u32);
            spec.halt = self.rng.chance(30.0).then(|| "now,fail=2".to_owned());
            if self.rng.chance(50.0) {
                "sleep".clone_into(&mut spec.command[0]);
            }
        } else if self.rng.chance(0.5) && spec.require.is_empty() {
            // The owner claims such short tasks early.
            let array = Some(Box::new(Array::of_range(format!("1-{}", self.rng.number(60..150)))));
            spec = Spec { array, slots: spec.slots, ..work(if self.rng.chance(70.0) { 1 } else { 60 }, 0) };
        }
        if self.rng.chance(6.0) {
            let limit = self.rng.number(1..4) as u32;
            spec.queue =
                Some(Queue { name: format!("queue-{}", self.rng.number(0..3)), limit, for_all: false, rate: None });
        }
        if self.rng.chance(4.0) {
            spec.after = self.random_dependency().into_iter().collect();
        }
        if self.rng.chance(5.0) {
            let files: Vec<FileRef> = self.clients.files.values().copied().collect();
            spec.files_in = self.rng.pick(&files).map(|file| ("input".to_owned(), file)).into_iter().collect();
        }
        if self.rng.chance(15.0) {
            spec.lost_limit = self.rng.number(0..2) as u32;
        }
        if ms.is_multiple_of(10) {
            // With a short wait, both sides of a network partition replace attempts.
            spec.lost_after = Some(Duration::from_millis(500));
        }
        self.share_at_random(&mut spec);
        spec = self.with_random_nodes(spec);
        spec = self.add_needs_at_random(spec);
        spec = self.with_random_hooks(spec, 5.0);
        if self.rng.chance(60.0) {
            self.clients.next_key += 1;
            let key = format!("key-{}", self.clients.next_key);
            spec.key = Some(key.clone());
            self.clients.keys.insert(key, Keyed { spec: spec.clone(), job: None, misused: false });
        }
        JobDraft { spec, retry_of: None }
    }

    /// Repeats a submit. In 30 % of cases, the spec differs, so the key is misused.
    fn repeated_draft(&mut self, key: &str) -> JobDraft {
        let misuse = self.rng.chance(30.0);
        let keyed = self.clients.keys.get_mut(key).expect("the key was chosen from the known keys");
        let mut spec = keyed.spec.clone();
        if misuse {
            keyed.misused = true;
            spec.retries += 4;
        }
        JobDraft { spec, retry_of: None }
    }

    pub fn repeat_submit(&mut self, key: &str) {
        let Some(keyed) = self.clients.keys.get(key) else {
            return;
        };
        if keyed.job.is_some() {
            return;
        }
        let draft = JobDraft { spec: keyed.spec.clone(), retry_of: None };
        if self.random_coordinator().and_then(|node| self.submit_drafts(node, vec![draft])).is_none() {
            self.schedule(Duration::from_secs(1), SimEvent::RepeatSubmit { key: key.to_owned() });
        }
    }

    /// Takes the Peer's answer to a request.
    pub fn handle_reply(&mut self, node: usize, id: RequestId, response: Response) {
        let Some(open) = self.clients.open.remove(&id) else {
            return self.report_violation(
                "a request is answered once",
                format!("n{node} answers {id:?}, which was answered before"),
            );
        };
        self.count_judged("a request is answered once", 1);
        self.count_judged("every request is answered in time", usize::from(!open.excused));
        match (&open.what, &response) {
            (ClientRequest::Submit(drafts), Response::Submitted(outcomes)) => {
                let text = || format!("{} of {}", outcomes.len(), drafts.len());
                self.check("a submit is answered for every job in it", drafts.len() == outcomes.len(), text);
                for (draft, outcome) in drafts.iter().zip(outcomes) {
                    let is_kept = !matches!(outcome, SubmitOutcome::NotOwner);
                    self.check("a submit is stored or refused", is_kept, || format!("n{node} does neither"));
                    match outcome {
                        SubmitOutcome::Written(submitted) => self.handle_submitted(node, &draft.spec, submitted),
                        SubmitOutcome::Refused(refusal) => self.handle_submit_error(node, &draft.spec, refusal),
                        SubmitOutcome::NotOwner => {}
                    }
                }
            }
            (ClientRequest::Other(Request::Keep { .. } | Request::Remove { .. }), Response::Submitted(_)) => {}
            (ClientRequest::Other(Request::StoreFile { file, usage, .. }), Response::Submitted(outcomes)) => {
                self.handle_used_file(node, file, usage, outcomes);
            }
            (ClientRequest::File(content, _), Response::Submitted(outcomes)) => {
                self.handle_stored_file(node, content.reference(), outcomes);
            }
            (ClientRequest::Other(request), Response::Job(answer)) => {
                self.handle_job_answer(node, answer, matches!(request, Request::Cancel { .. }));
                if let Request::Update { update, .. } = request {
                    self.check_update(&answer.record, update);
                }
            }
            (
                ClientRequest::Other(
                    Request::Job(prefix) | Request::Cancel { job: prefix, .. } | Request::Explain(prefix),
                ),
                Response::Refused(refusal),
            ) => self.handle_job_error(node, prefix.low, refusal),
            (ClientRequest::Other(Request::Watch { job, .. }), Response::Refused(refusal)) => {
                self.handle_job_error(node, *job, refusal);
            }
            _ => self.note(node, || "answers a client".to_owned()),
        }
        self.note_read_successes(id, &response);
        self.clients.answers.insert(id, response);
    }

    fn handle_submitted(&mut self, node: usize, spec: &Spec, submitted: &Submitted) {
        let Submitted { id, receipt, .. } = submitted;
        self.note(node, || format!("acknowledges {}: {} of {} copies", short(id.0), receipt.stored, receipt.wanted));
        self.check_receipt(*id, receipt);
        self.count_judged("without faults every submit is acknowledged", usize::from(!self.disturbances.any));
        if let Some(keyed) = spec.key.as_ref().and_then(|key| self.clients.keys.get_mut(key))
            && keyed.spec == *spec
        {
            let before = *keyed.job.get_or_insert(*id);
            let text = || format!("{} and {}", short(before.0), short(id.0));
            self.check("one key with one spec is one job", before == *id, text);
        }
        // After its record has expired, a job may be submitted again.
        let is_open = |node: &crate::world::Node| node.disk.records.get(id).is_some_and(|record| !record.is_final());
        if self.nodes.iter().any(is_open) && self.may_have_expired(*id) {
            self.saved_work.forget(*id);
            self.ledger.safe_results.remove(id);
            self.seals.remove(id);
            self.seals_judged.remove(id);
            self.ended_arrays.remove(id);
        }
        let tracked = Tracked { told: None, final_state: None, cancelled: false };
        self.clients.jobs.entry(*id).or_insert(tracked);
    }

    fn handle_submit_error(&mut self, node: usize, spec: &Spec, refusal: &RequestError) {
        self.note(node, || format!("rejects a submit: {refusal}"));
        let keyed = spec.key.as_ref().and_then(|key| self.clients.keys.get(key)).cloned();
        let is_expected = matches!(
            refusal.code,
            ErrorCode::Conflict | ErrorCode::Unavailable | ErrorCode::Full | ErrorCode::SlowDown
        );
        self.check("a valid submit is not rejected", is_expected, || format!("{refusal:?}"));
        match refusal.code {
            ErrorCode::Conflict => {
                let is_misused = keyed.as_ref().is_some_and(|keyed| keyed.misused);
                self.check("a key conflicts only with another spec", is_misused, || refusal.message.clone());
            }
            ErrorCode::Unavailable | ErrorCode::Full | ErrorCode::SlowDown => {
                // If all running nodes drain or leave, no node can take a job. A node that has stopped draining needs a
                // moment.
                let is_excused = self.disturbances.any || !self.another_node_serves(node, STATUS_SPREAD_TIMEOUT);
                let checker = "without faults every submit is acknowledged";
                if !is_excused {
                    self.report_violation(checker, refusal.message.clone());
                } else if spec.key.clone().is_none_or(|key| self.clients.refused_keys.insert(key)) {
                    self.record_exception(checker, refusal.message.clone());
                }
                if let Some(key) = spec.key.clone().filter(|_| keyed.as_ref().is_some_and(|keyed| keyed.spec == *spec))
                {
                    let after = self.rng.ms(200.0, 2_000.0);
                    self.schedule(after, SimEvent::RepeatSubmit { key });
                }
            }
            ErrorCode::Malformed
            | ErrorCode::NotFound
            | ErrorCode::TooLarge
            | ErrorCode::Invalid
            | ErrorCode::Internal => {}
        }
    }

    fn handle_job_answer(&mut self, node: usize, answer: &JobSnapshot, is_cancel: bool) {
        let job = answer.record.id;
        let state = answer.record.state();
        self.note(node, || format!("tells a client that {} is {}", short(job.0), state.as_str()));
        let has_version = answer.version == answer.record.version();
        self.check("an answer has the version of its record", has_version, || short(job.0));
        if is_cancel && !state.is_terminal() {
            self.check("a cancel sets a stop request", answer.record.stop.is_some(), || short(job.0));
        }
        self.note_shown_success(answer);
        if answer.by_owner {
            self.check_shown_checkpoint(node, &answer.record);
        }
        let Some(tracked) = self.clients.jobs.get_mut(&job) else {
            return;
        };
        tracked.cancelled |= is_cancel && !state.is_terminal();
        let sealed_as = answer.record.is_final().then(|| *tracked.final_state.get_or_insert(state));
        let (is_same, before) = (sealed_as.is_none_or(|first| first == state), tracked.told);
        if answer.by_owner && is_same && state.is_terminal() {
            tracked.told = before.or(Some(state));
        }
        if sealed_as.is_some() {
            let text = || format!("{} was sealed in two different states", short(job.0));
            self.check("a final state never changes", is_same, text);
        }
        if let Some(before) = before.filter(|_| answer.by_owner && is_same) {
            self.check_final_state(job, before, state);
        }
    }

    fn handle_job_error(&mut self, node: usize, job: ObjectId, refusal: &RequestError) {
        self.note(node, || format!("rejects a request about {}: {refusal}", short(job.0)));
        if self.clients.jobs.contains_key(&job) && refusal.code == ErrorCode::NotFound && !self.may_have_expired(job) {
            let text = format!("n{node} does not find {}, which was acknowledged", short(job.0));
            // The last node that leaves keeps the records that no other node can take, and says so. After its return,
            // it needs a moment until others see it and ask it.
            let on = self.disks_with(job);
            let is_away = |holder: &usize| self.nodes[*holder].has_left || self.has_just_returned(*holder);
            let was_taken_along = !on.is_empty() && on.iter().all(is_away);
            // A node that has not met the others yet acknowledges with its own copy.
            let view = self.peer(node).map(|peer| peer.membership().view());
            let is_new = |holder: &usize| view.is_some_and(|view| !view.contains_key(&self.nodes[*holder].id));
            if self.disturbances.any || was_taken_along || !on.is_empty() && on.iter().all(is_new) {
                self.record_exception("acknowledged jobs are known", text);
            } else {
                self.report_violation("acknowledged jobs are known", text);
            }
        }
    }

    /// Reports the requests whose deadline has passed.
    pub fn check_overdue_requests(&mut self) {
        let now = self.now;
        let is_overdue = |open: &OpenRequest| open.deadline < now && !open.excused;
        let overdue: Vec<RequestId> =
            self.clients.open.iter().filter(|(_, open)| is_overdue(open)).map(|(id, _)| *id).collect();
        for id in overdue {
            if let Some(open) = self.clients.open.remove(&id) {
                self.report_violation("every request is answered in time", format!("{:?}", open.what));
            }
        }
    }
}
