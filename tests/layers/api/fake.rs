//! Simulates a node for the tests of the HTTP API.
//!
//! The fake node is a task behind a real `Handle`, and answers from a few job records in memory. The tests change these
//! records through the methods of [`World`].

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flockwork_api::{ApiConfig, serve};
use flockwork_io::keys::found_cluster;
use flockwork_model::array::{ArrayProgress, TaskCounts, TaskOf};
use flockwork_model::attempt::{AttemptOutcome, Exit, Phase};
use flockwork_model::blob::{Blob, BlobId, MAX_TAIL_BYTES};
use flockwork_model::features::FEATURE_LEVEL;
use flockwork_model::id::{Actor, Dot, Generation, Incarnation, JobIdPrefix, KeyId, NodeId, ObjectId, Partition};
use flockwork_model::invite::{Secret, Token};
use flockwork_model::job::{Job, StopKind, StopRequest, Submission};
use flockwork_model::member::DrainProgress;
use flockwork_model::member::{
    ClusterSettings, ClusterView, Fingerprint, Load, Member, MemberState, NodeInfo, PartitionSet, Status, WIRE_VERSION,
};
use flockwork_model::output_order::OutputOrder;
use flockwork_model::queue::QueueStatus;
use flockwork_model::report::{Checkpoint, LogTail, LogTails, Progress, ResultRef, TailOrder};
use flockwork_model::request::{
    ErrorCode, Event, Explanation, JobDraft, JobFilter, JobPage, JobSnapshot, ListCursor, NodeImpact, Receipt, Request,
    RequestError, Response, SubmitOutcome, Submitted,
};
use flockwork_model::resources::{Cpus, Memory, Resources};
use flockwork_model::ring::Placement;
use flockwork_model::spec::{Driver, Durability};
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::wire::{LogChunk, LogPiece, Stream};
use flockwork_node::handle::{Command, Handle};
use flockwork_protocol::histogram::Histogram;
use flockwork_protocol::job_statistics::JobStatistics;
use flockwork_protocol::membership::{MemberReport, MembershipReport, SuspicionReport, Verdict};
use flockwork_protocol::snapshot::{Convergence, JobCounts, MissingCopies, Moving, Snapshot};
use flockwork_protocol::verdict::Assessment;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub const A: NodeId = NodeId(0xa0a0_a0a0);
pub const B: NodeId = NodeId(0xb0b0_b0b0);

/// Longest time that a test waits for anything.
pub const SOON: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
struct State {
    records: BTreeMap<ObjectId, Job>,
    keys: BTreeMap<String, ObjectId>,
    logs: BTreeMap<(Dot, Stream), (Vec<u8>, bool)>,
    /// For each attempt, the order in which it wrote to its outputs.
    orders: BTreeMap<Dot, OutputOrder>,
    blobs: BTreeMap<BlobId, Blob>,
    /// Copies that differ from the record in `records`, by job and node.
    copies: BTreeMap<(ObjectId, NodeId), Job>,
    unreachable: Vec<NodeId>,
    submitted: u64,
    writes: u64,
    draining: bool,
    not_ready: Option<String>,
    refuse: Option<RequestError>,
}

/// A fake node with a real HTTP server in front of it.
pub struct World {
    pub addr: SocketAddr,
    pub client: reqwest::Client,
    pub stop: CancellationToken,
    pub events: broadcast::Sender<(NodeId, Event)>,
    pub served: JoinHandle<std::io::Result<()>>,
    state: Arc<Mutex<State>>,
    changed: watch::Sender<u64>,
    snapshots: watch::Sender<Arc<Snapshot>>,
}

pub async fn world() -> World {
    world_with(ApiConfig::default()).await
}

pub async fn world_with(config: ApiConfig) -> World {
    let state = Arc::new(Mutex::new(State::default()));
    let (changed, _) = watch::channel(0);
    let (commands, requests) = mpsc::channel(64);
    let (snapshots, seen) = watch::channel(snapshot(&State::default()));
    let (events, _) = broadcast::channel(16);
    let handle = Handle::new(commands, seen, events.clone());
    tokio::spawn(answer_commands(requests, Arc::clone(&state), changed.clone()));
    let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let addr = listener.local_addr().unwrap();
    let stop = CancellationToken::new();
    let served = tokio::spawn(serve([listener], handle, config, stop.clone()));
    let client = reqwest::Client::builder().no_proxy().timeout(SOON * 2).build().unwrap();
    World { addr, client, stop, events, served, state, changed, snapshots }
}

impl World {
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.addr)
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock().unwrap());
        self.changed.send_modify(|count| *count += 1);
        result
    }

    fn write<T>(&self, job: ObjectId, by: NodeId, write: impl FnOnce(&mut Job, Dot, Timestamp) -> T) -> T {
        self.change(|state| {
            let (dot, at) = state.next_dot(by);
            write(state.records.get_mut(&job).unwrap(), dot, at)
        })
    }

    /// Claims an attempt of `job` for `node`, and starts its pod. Returns the write id of the claim.
    pub fn start(&self, job: ObjectId, node: NodeId) -> Dot {
        let claim = self.write(job, A, |record, dot, at| {
            record.claim(dot, actor(node), at);
            dot
        });
        self.write(job, node, |record, dot, at| record.start(dot, claim, at));
        claim
    }

    /// Reports the last output of a running attempt, as its executor does at intervals.
    pub fn report_output(&self, job: ObjectId, claim: Dot, last: &'static str, offset: u64, at: Timestamp) {
        let blob = Blob::new(last);
        self.change(|state| state.blobs.insert(blob.id(), blob.clone()));
        let tail = LogTail { offset, blob: blob.reference(), as_of: Some(at) };
        let tails = LogTails { stdout: Some(tail), ..LogTails::default() };
        self.write(job, claim.actor.node, |record, dot, _| record.save_result_and_tails(dot, claim, None, tails));
    }

    /// Ends an attempt and its outputs. The last part of each output is stored with the record.
    pub fn finish(&self, job: ObjectId, claim: Dot, phase: Phase, exit: Option<Exit>) {
        let tail = |stream| {
            self.change(|state| {
                let (bytes, ended) = state.logs.entry((claim, stream)).or_default();
                *ended = true;
                let offset = bytes.len().saturating_sub(MAX_TAIL_BYTES as usize);
                let blob = Blob::new(bytes[offset..].to_vec());
                state.blobs.insert(blob.id(), blob.clone());
                (blob.size() > 0).then(|| LogTail { offset: offset as u64, blob: blob.reference(), as_of: None })
            })
        };
        let order = self.change(|state| {
            let blob = Blob::new(state.orders.entry(claim).or_default().encode([0, 0], MAX_TAIL_BYTES as usize));
            state.blobs.insert(blob.id(), blob.clone());
            (blob.size() > 0).then(|| TailOrder { written: 1, blob: blob.reference() })
        });
        let tails = LogTails { stdout: tail(Stream::Stdout), stderr: tail(Stream::Stderr), order };
        let by_executor = phase != Phase::Lost;
        let executor = self.state.lock().unwrap().records[&job].attempts[&claim].claim.executor.node;
        self.write(job, if by_executor { executor } else { A }, |record, dot, at| {
            if by_executor {
                record.save_result_and_tails(dot, claim, None, tails);
            }
            record.advance(
                claim,
                AttemptOutcome { phase, reported_by_executor: by_executor, dot, at, exit, reason: String::new() },
            );
        });
    }

    /// Names a directory of files that is stored nowhere.
    pub fn leave_missing_files(&self, job: ObjectId, claim: Dot) {
        let files = flockwork_model::file::FileRef { id: ObjectId(9 << 120), size: 1, executable: false };
        self.write(job, claim.actor.node, |record, dot, _| record.save_files(dot, claim, files));
    }

    /// Reports the progress of an attempt, with a checkpoint and a result.
    pub fn report(&self, job: ObjectId, claim: Dot, progress: Progress, saved: &[u8], result: &[u8]) {
        let (saved, result) = (Blob::new(saved.to_vec()), Blob::new(result.to_vec()));
        self.change(|state| {
            state.blobs.extend([(saved.id(), saved.clone()), (result.id(), result.clone())]);
        });
        self.write(job, claim.actor.node, |record, dot, at| {
            let (number, node, serial) = (1, claim.actor.node, progress.serial);
            let blob = saved.reference();
            record.report_progress(dot, claim, progress);
            record.save_checkpoint(
                dot,
                Checkpoint { chain: 0, number, node, serial, claim, blob, saved_at: at, stored: None },
            );
            record.save_result_and_tails(dot, claim, Some(ResultRef::left(result.reference())), LogTails::default());
        });
    }

    /// Marks an attempt as one whose checkpoints come with its log tails.
    pub fn promise_tails(&self, job: ObjectId, claim: Dot) {
        self.write(job, claim.actor.node, |record, dot, _| {
            record.update_attempt(dot, claim, |attempt| attempt.has_tails_of_checkpoints = true);
        });
    }

    /// Appends bytes to an output of an attempt.
    pub fn log(&self, claim: Dot, stream: Stream, bytes: &[u8]) {
        self.change(|state| {
            let mut length = |stream| state.logs.entry((claim, stream)).or_default().0.len() as u64;
            let written = Stream::BOTH.map(&mut length);
            state.orders.entry(claim).or_default().note(stream, written, Timestamp(0));
            state.logs.entry((claim, stream)).or_default().0.extend_from_slice(bytes);
        });
    }

    /// Makes a node unreachable: requests for its logs and blobs fail from now on.
    pub fn disconnect(&self, node: NodeId) {
        self.change(|state| state.unreachable.push(node));
    }

    /// Changes the copy of the first job on `node` only.
    pub fn set_copy(&self, node: NodeId, change: impl FnOnce(&mut Job, Dot)) -> ObjectId {
        self.change(|state| {
            let mut record = state.records.values().next().unwrap().clone();
            let (dot, _) = state.next_dot(node);
            change(&mut record, dot);
            let id = record.id;
            state.copies.insert((id, node), record);
            id
        })
    }

    /// Answers all following submits and reads of jobs with this error.
    pub fn refuse_everything(&self, refusal: Option<RequestError>) {
        self.change(|state| state.refuse = refusal);
    }

    pub fn set_not_ready(&self, reason: &str) {
        self.change(|state| {
            state.not_ready = Some(reason.to_owned());
            self.snapshots.send_replace(snapshot(state));
        });
    }

    /// Ends the suspicion of the node `B`.
    pub fn set_all_alive(&self) {
        self.snapshots.send_modify(|snapshot| {
            let snapshot = Arc::make_mut(snapshot);
            snapshot.view.get_mut(&B).unwrap().state = MemberState::Alive;
            snapshot.assessment =
                Assessment::without_reports(&snapshot.view, snapshot.placement.fingerprint(), snapshot.now.wall);
        });
    }

    pub fn job_count(&self) -> usize {
        self.state.lock().unwrap().records.len()
    }

    /// Adds a job with this id.
    /// Lets the owner of an array count its tasks.
    pub fn count_tasks(&self, array: ObjectId, tasks: TaskCounts) {
        self.write(array, A, |job, dot, at| {
            job.count_tasks(dot, ArrayProgress { revision: 1, at, started_at: at, is_halted: false, tasks });
        });
    }

    /// Adds a task to an array. Returns its id.
    pub fn add_task(&self, array: ObjectId, number: u32) -> ObjectId {
        self.change(|state| {
            let id = array.of_task(number);
            let (dot, _) = state.next_dot(A);
            let mut submission = Submission::clone(&state.records[&array].submission);
            submission.spec.array = None;
            submission.task_of = Some(TaskOf { array, number });
            state.records.insert(id, Job::new(id, Arc::new(submission), dot));
            id
        })
    }

    pub fn insert_job(&self, id: ObjectId) {
        self.change(|state| {
            let (dot, at) = state.next_dot(A);
            let spec = flockwork_model::spec::Spec { command: vec!["true".into()], ..Default::default() };
            let submission = Submission::new(spec, at, A, vec![A, B]);
            state.records.insert(id, Job::new(id, Arc::new(submission), dot));
        });
    }
}

pub fn actor(node: NodeId) -> Actor {
    Actor { node, generation: Generation(1) }
}

impl State {
    fn next_dot(&mut self, by: NodeId) -> (Dot, Timestamp) {
        self.writes += 1;
        (Dot { actor: actor(by), counter: self.writes }, Timestamp(1_700_000_000_000 + self.writes * 1_000))
    }

    fn find(&self, prefix: JobIdPrefix) -> Result<JobSnapshot, RequestError> {
        let mut found = self.records.range(prefix.low..=prefix.high);
        match (found.next(), found.next()) {
            (None, _) => Err(RequestError::no_such_job(prefix)),
            (Some((_, record)), None) => Ok(JobSnapshot {
                record: Arc::new(record.clone()),
                version: record.version(),
                by: A,
                by_owner: true,
                as_of: Timestamp(1_700_000_999_000),
                replicas: vec![(A, true), (B, false)],
            }),
            (Some(_), Some(_)) => {
                Err(RequestError::new(ErrorCode::Conflict, format!("several jobs have ids that begin with {prefix}")))
            }
        }
    }

    fn submit(&mut self, draft: JobDraft) -> Result<Submitted, RequestError> {
        let JobDraft { spec, retry_of } = draft;
        let receipt = match spec.durability {
            Durability::All => Receipt { stored: 1, wanted: 2, replicas: vec![A] },
            Durability::One | Durability::Majority => Receipt { stored: 2, wanted: 2, replicas: vec![A, B] },
        };
        if let Some(id) = spec.key.as_ref().and_then(|key| self.keys.get(key)) {
            let known = &self.records[id];
            if *known.spec() != spec {
                return Err(RequestError {
                    field: Some("key".into()),
                    ..RequestError::new(ErrorCode::Conflict, "another spec has this key")
                });
            }
            return Ok(Submitted { id: *id, state: known.state(), existed: true, receipt });
        }
        self.submitted += 1;
        let id = ObjectId(u128::from(self.submitted) << 112 | 0xfeed);
        if let Some(key) = &spec.key {
            self.keys.insert(key.clone(), id);
        }
        let (dot, at) = self.next_dot(A);
        let submission = Submission { retry_of, ..Submission::new(spec, at, A, vec![A, B]) };
        let record = Job::new(id, Arc::new(submission), dot);
        let state = record.state();
        self.records.insert(id, record);
        Ok(Submitted { id, state, existed: false, receipt })
    }

    fn list(&self, filter: &JobFilter, after: Option<ListCursor>, limit: u32) -> JobPage {
        if let Some(array) = filter.array {
            let is_listed = |record: &&Job| {
                record.submission.task_of.is_some_and(|task| task.array == array)
                    && filter.state.is_none_or(|state| record.state() == state)
                    && after.is_none_or(|after| after.job < record.id)
            };
            let mut records: Vec<_> = self.records.values().filter(is_listed).cloned().map(Arc::new).collect();
            let more = records.len() > limit as usize;
            records.truncate(limit as usize);
            return JobPage { records, more, ..JobPage::default() };
        }
        let on_node = |record: &Job, node| {
            record.representative_attempt().is_some_and(|attempt| attempt.claim.executor.node == node)
        };
        let records = self
            .records
            .values()
            .filter(|record| filter.state.is_none_or(|state| record.state() == state))
            .filter(|record| record.submission.task_of.is_none())
            .filter(|record| {
                let name = record.spec().name.as_deref();
                filter.name_pattern().is_none_or(|pattern| name.is_some_and(|name| pattern.matches(name)))
            })
            .filter(|record| !filter.overlapped || !record.overlaps().is_empty())
            .filter(|record| filter.node.is_none_or(|node| on_node(record, node)))
            .filter(|record| after.is_none_or(|after| ListCursor::of(record) < after))
            .cloned()
            .map(Arc::new)
            .collect();
        let missing = self.unreachable.iter().copied().collect();
        let mut page = JobPage { records, missing, ..JobPage::default() };
        page.sort_and_truncate(limit as usize);
        page
    }

    fn cancel(&mut self, job: JobIdPrefix, reason: String) -> Result<JobSnapshot, RequestError> {
        let id = self.find(job)?.record.id;
        let (dot, at) = self.next_dot(A);
        let stop = StopRequest { kind: StopKind::Cancelled, dot, at, reason, skipped: false };
        self.records.get_mut(&id).expect("it was found above").request_stop(stop);
        self.find(job)
    }

    fn explain(&self, job: JobIdPrefix) -> Result<Explanation, RequestError> {
        let found = self.find(job)?;
        Ok(Explanation {
            id: found.record.id,
            state: found.record.state(),
            reason: "waits for free resources".into(),
            avoidance: None,
            waiting_for: Some(flockwork_model::job::WaitingFor::Resources),
            owner: A,
            due_at: None,
            ahead: Some(3),
            nodes: vec![(A, Some("no free slot".into())), (B, None)],
        })
    }

    /// Answers a request that does not wait. With `to`, that node is asked.
    fn answer(&mut self, request: Request, to: Option<NodeId>) -> Result<Response, RequestError> {
        match request {
            Request::Job(job) | Request::JobToRead(job) => {
                self.refuse.clone().map_or_else(|| self.find(job), Err).map(Response::Job)
            }
            Request::Cancel { job, reason } => self.cancel(job, reason).map(Response::Job),
            Request::Pause { job, is_paused } => {
                let id = self.find(job)?.record.id;
                let (dot, at) = self.next_dot(A);
                self.records.get_mut(&id).expect("it was found above").set_paused(dot, is_paused, at);
                self.find(job).map(Response::Job)
            }
            Request::Update { job, update } => {
                let id = self.find(job)?.record.id;
                let (dot, at) = self.next_dot(A);
                self.records.get_mut(&id).expect("it was found above").update(dot, at, &update);
                self.find(job).map(Response::Job)
            }
            Request::Schedule { job, .. } => self.find(job).map(Response::Job),
            Request::Explain(job) => self.explain(job).map(Response::Explanation),
            Request::List { filter, after, limit, .. } => Ok(Response::Jobs(self.list(&filter, after, limit))),
            Request::Copy(job) => {
                let own = self.copies.get(&(job.low, to.unwrap_or(A))).or_else(|| self.records.get(&job.low));
                Ok(Response::Copy(own.cloned().map(Arc::new)))
            }
            Request::NodeImpact(_) => Ok(Response::NodeImpact(NodeImpact {
                partitions: (0..15).map(Partition).collect(),
                running: 3,
                stuck: 1,
                stuck_jobs: vec![ObjectId(7)],
                held: 20,
                thin: 5,
                only_here: 2,
            })),
            Request::Queues { .. } => Ok(Response::Queues(vec![QueueStatus {
                name: "db".into(),
                limit: 5,
                set_by: None,
                rate: None,
                running: 5,
                waiting: 41,
                oldest_waiting: Some(Timestamp(1_700_000_000_000)),
                excess: None,
            }])),
            Request::Drain(_) => Ok(Response::Drain(DrainProgress {
                status: Status::Draining,
                running: 0,
                to_hand_off: 0,
                partitions: 0,
            })),
            // Stored files need real nodes: see tests/cluster.
            Request::StoreFile { .. } => Err(RequestError::new(ErrorCode::Full, "the disks are full")),
            Request::Submit { .. }
            | Request::UseFile { .. }
            | Request::Keep { .. }
            | Request::Remove { .. }
            | Request::Collect { .. }
            | Request::MarkReplacedPart { .. }
            | Request::Watch { .. }
            | Request::Events { .. }
            | Request::EqualJobs { .. } => {
                unreachable!("the API sends no such request, or `answer_commands` handles it")
            }
        }
    }
}

async fn answer_commands(mut requests: mpsc::Receiver<Command>, state: Arc<Mutex<State>>, changed: watch::Sender<u64>) {
    while let Some(command) = requests.recv().await {
        let (state, changed, mut changes) = (Arc::clone(&state), changed.clone(), changed.subscribe());
        tokio::spawn(async move {
            let lock = || state.lock().unwrap();
            match command {
                Command::Submit(drafts, _, answer) => {
                    let outcome =
                        |draft| lock().submit(draft).map_or_else(SubmitOutcome::Refused, SubmitOutcome::Written);
                    let refused = lock().refuse.clone();
                    let accept = || Ok(Response::Submitted(drafts.into_iter().map(outcome).collect()));
                    let _ = answer.send(refused.map_or_else(accept, Err));
                    changed.send_modify(|count| *count += 1);
                }
                Command::Ask(Request::Watch { job, known, patience }, _, _, answer) => {
                    let result = tokio::time::timeout(patience, async {
                        loop {
                            changes.borrow_and_update();
                            let result = lock().find(job.into());
                            if result.as_ref().map_or(true, |result| Some(result.version) != known) {
                                return result;
                            }
                            changes.changed().await.unwrap();
                        }
                    });
                    let result = result.await.unwrap_or_else(|_| lock().find(job.into()));
                    let _ = answer.send(result.map(Response::Job));
                }
                Command::Ask(request, to, _, answer) => {
                    let _ = answer.send(lock().answer(request, to));
                    changed.send_modify(|count| *count += 1);
                }
                Command::ReadLog(node, request, answer) => {
                    let read = || {
                        let state = lock();
                        if state.unreachable.contains(&node) {
                            return Err(RequestError::new(ErrorCode::Unavailable, "the node cannot be reached"));
                        }
                        let none = (Vec::new(), false);
                        let other = Stream::BOTH.into_iter().find(|stream| *stream != request.stream);
                        let (mut bytes, mut pieces, mut end) = (Vec::new(), Vec::new(), true);
                        for (stream, offset) in
                            std::iter::once((request.stream, request.offset)).chain(other.zip(request.other_offset))
                        {
                            let (log, ended) = state.logs.get(&(request.claim, stream)).unwrap_or(&none);
                            let from = (offset as usize).min(log.len());
                            let to = (from + request.limit as usize - bytes.len()).min(log.len());
                            if to > from {
                                bytes.extend(&log[from..to]);
                                pieces.push(LogPiece {
                                    stream,
                                    offset,
                                    size: (to - from) as u64,
                                    missing: None,
                                    written_at: None,
                                });
                            }
                            end &= *ended && to == log.len();
                        }
                        Ok(LogChunk { offset: request.offset, bytes, end, pieces: Some(pieces) })
                    };
                    let wait = Duration::from_millis(request.wait_ms.into());
                    let result = tokio::time::timeout(wait, async {
                        loop {
                            changes.borrow_and_update();
                            match read() {
                                Ok(chunk) if chunk.bytes.is_empty() && !chunk.end => changes.changed().await.unwrap(),
                                result => return result,
                            }
                        }
                    });
                    let result = result.await.unwrap_or_else(|_| read());
                    let _ = answer.send(result);
                }
                Command::ReadActivity(_, _, answer) => {
                    drop(answer.send(Ok(flockwork_model::activity::NodeActivity::default())));
                }
                Command::ReadMerges(_, _, answer) => drop(answer.send(Ok(Vec::new()))),
                Command::NoteScalingRequest { .. } => {}
                Command::ReadBlob(blob, nodes, answer) => {
                    let state = lock();
                    let reachable = nodes.iter().any(|node| !state.unreachable.contains(node));
                    let found = state.blobs.get(&blob.id).filter(|_| reachable).cloned();
                    let missing =
                        || RequestError::new(ErrorCode::Unavailable, "no node that can be reached has this content");
                    let _ = answer.send(found.ok_or_else(missing));
                }
                Command::Drain(on, answer) => {
                    lock().draining = on;
                    let _ = answer.send(Ok(()));
                }
                Command::DrainNow(answer) | Command::SetOpen(_, answer) | Command::ReleaseFile(_, answer) => {
                    let _ = answer.send(Ok(()));
                }
                Command::Forget(_, answer) => {
                    let hint = "only a node that is down is forgotten: `flockwork drain node-b`, then stop it";
                    let _ = answer.send(Err(RequestError::new(ErrorCode::Conflict, "node-b is alive").with_hint(hint)));
                }
                Command::Invite(valid_for, answer) => {
                    let invite = found_cluster(vec!["127.0.0.1:7071".to_owned()]);
                    answer.send(Ok((invite, Timestamp(1_700_000_000_000) + valid_for))).unwrap();
                }
                Command::Revoke(_, answer) => answer.send(Ok(())).unwrap(),
                Command::CreateToken(_, addresses, answer) => {
                    let token = Token { cluster: KeyId(1), secret: Secret([7; 16]), addresses };
                    answer.send(Ok(token)).unwrap();
                }
                Command::RevokeToken(_, _, answer) | Command::SetSecret(_, _, answer) => answer.send(Ok(())).unwrap(),
                Command::Snapshot(answer) => {
                    let _ = answer.send(Ok(snapshot(&lock())));
                }
                Command::Members(answer) => {
                    let _ = answer.send(Ok(Box::new(report())));
                }
            }
        });
    }
}

fn node_info(node: NodeId, name: &str, http_port: u16) -> NodeInfo {
    let capacity =
        Resources { cpus: Cpus::whole(4), memory: Memory { bytes: 8 << 30 }, slots: 4, ..Resources::default() };
    NodeInfo {
        node,
        name: name.into(),
        generation: Generation(1),
        incarnation: Incarnation(2),
        cluster_addr: "127.0.0.1:7400".parse().unwrap(),
        http_addr: SocketAddr::from(([127, 0, 0, 1], http_port)),
        status: Status::Serving,
        revision: 0,
        capacity,
        gpus: Vec::new(),
        weight: 1,
        load: Load { used: Resources { slots: 1, ..Resources::default() }, cpu_permille: 250, ..Load::default() },
        idle_since: None,
        leaves_when_idle: false,
        lacks_root: false,
        waiting: Vec::new(),
        services: Vec::new(),
        labels: [("zone".to_owned(), "east".to_owned())].into(),
        drivers: [Driver::Process].into(),
        held_partitions: PartitionSet::default(),
        ring: Fingerprint(7),
        cluster: ClusterSettings {
            name: "test".into(),
            partitions: 16,
            replicas: 2,
            forget_after: Duration::from_secs(86_400),
        },
        wire_version: WIRE_VERSION,
        version: "0.1.0".into(),
        feature_level: FEATURE_LEVEL,
        suspicions: [].into(),
        departed: [].into(),
        dismissed: [].into(),
        awaited: None,
        hides_alias: false,
    }
}

fn report() -> MembershipReport {
    let since = Timestamp(1_700_000_490_000);
    let suspicion = SuspicionReport {
        since,
        until: since + Duration::from_secs(5),
        voters: [A].into(),
        silent: true,
        refused: false,
        remembered: false,
    };
    let member = |facts: NodeInfo, state, suspicion: Option<SuspicionReport>| MemberReport {
        node: facts.node,
        name: facts.name,
        generation: facts.generation,
        incarnation: facts.incarnation,
        status: facts.status,
        state,
        since,
        round_trip_ms: suspicion.as_ref().map(|_| 0.25),
        suspicion,
    };
    MembershipReport {
        local_health: 1,
        withheld_until: None,
        conflict: None,
        complaints: vec!["two processes run as node b0b0b0b0".to_owned()],
        members: vec![
            member(node_info(A, "node-a", 7401), MemberState::Alive, None),
            member(node_info(B, "node-b", 7402), MemberState::Suspect, Some(suspicion)),
        ],
        history: vec![Verdict {
            at: since,
            node: B,
            was: Some(MemberState::Alive),
            is: Some(MemberState::Suspect),
            reason: "does not answer".to_owned(),
        }],
    }
}

fn snapshot(state: &State) -> Arc<Snapshot> {
    let since = Moment::from_start(Duration::from_secs(5));
    let mut own = node_info(A, "node-a", 7401);
    if state.draining {
        own.status = Status::Draining;
    }
    let members = [(own.clone(), MemberState::Alive), (node_info(B, "node-b", 7402), MemberState::Suspect)];
    let view: ClusterView =
        members.into_iter().map(|(facts, state)| (facts.node, Member { info: facts, state, since })).collect();
    let placement = Arc::new(Placement::new(&view, 16, 2));
    let fingerprints = vec![(A, placement.fingerprint()), (B, Fingerprint(1))];
    Arc::new(Snapshot {
        now: Now { moment: Moment::from_start(Duration::from_secs(15)), wall: Timestamp(1_700_000_500_000) },
        node: A,
        generation: Generation(1),
        node_info: own,
        not_ready: state.not_ready.clone(),
        complaints: vec!["two processes run as node b0b0b0b0".to_owned()],
        seeds_unanswered: 3,
        absences: BTreeMap::new(),
        hold_back: None,
        local_health: 1,
        assessment: Assessment::without_reports(&view, placement.fingerprint(), Timestamp(1_700_000_500_000)),
        view,
        placement,
        quarantined: Vec::new(),
        convergence: Convergence {
            fingerprints,
            replicated_partitions: 16,
            in_sync: 15,
            misplaced_copies: 2,
            missing_copies: MissingCopies { objects: 87, copied_from: Some(Timestamp(1_700_000_560_000)) },
            moving: Some(Moving {
                since: Timestamp(1_700_000_490_000),
                since_moment: since,
                records: 40,
                handed_off: 38,
                partitions: 5,
                waiting_to_be_sent: 7,
            }),
            ..Convergence::default()
        },
        jobs: JobCounts { held: 3, ..JobCounts::default() },
        statistics: JobStatistics::default(),
        counters: vec![("probes_sent", 42)],
        paths: Default::default(),
        clock_skews_ms: Vec::new(),
        round_trips: Histogram::default(),
        commit_times: Histogram::default(),
        free_disk_bytes: 0,
    })
}
