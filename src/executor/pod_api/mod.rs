//! The pod API receives heartbeats, progress, checkpoints and results from running pods for their node.
//!
//! Each pod gets an address on the loopback interface and a token of its own:
//!
//! ```text
//! POST $FLOCKWORK_POD_URL?kind=heartbeat
//! POST $FLOCKWORK_POD_URL?kind=progress      {"fraction": 0.4, "message": "second pass"}
//! POST $FLOCKWORK_POD_URL?kind=checkpoint    the bytes, up to 64 GiB
//! POST $FLOCKWORK_POD_URL?kind=checkpoint-file         the bytes of one file of a directory
//! POST $FLOCKWORK_POD_URL?kind=checkpoint-directory    {"files": {"a/b": FILE}}; saves these files as the checkpoint
//! POST $FLOCKWORK_POD_URL?kind=result        the bytes, up to 64 KiB
//! POST $FLOCKWORK_POD_URL?kind=requeue       ends the attempt; the job begins again
//! POST $FLOCKWORK_POD_URL?kind=command       {"host": "1", "command": ["ls"]}; becomes a tunnel into another rank
//! Authorization: Bearer $FLOCKWORK_POD_TOKEN
//! ```
//!
//! Invariants:
//! - A token is valid for one attempt, until the attempt ends or its reports are no longer accepted.
//! - A token is signed by the node (`token`), so a pod can neither guess nor change one.
//! - A body is accepted completely or not at all.
//! - The jobs of one person with a token use at most half of the memory for bodies, so they cannot block those of others.
//! - Every error says what is wrong, in the JSON format of the node's other errors.
//!
//! Heartbeats stay in this file. Progress goes to the node loop at most once a second, checkpoints and results at once.
//! The answer to a checkpoint or a result is sent when enough nodes have stored it, and says how many did.
//!
//! The server is separate from the node's API, with its own connections, memory and timeouts, so that pods cannot block
//! the node's clients. Handlers run inside the node and use the same functions without the server.

mod handover;
mod rank_commands;
mod saves;
mod stored_checkpoints;
mod time_limit;
mod token;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::{FutureExt, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::PodEvents;
use crate::output::log::AttemptLog;
use flockwork_io::clock;
use flockwork_model::blob::{Blob, MAX_CHECKPOINT_BYTES, MAX_RESULT_BYTES};
use flockwork_model::file_layers::GraceUse;
use flockwork_model::id::AttemptKey;
use flockwork_model::pod::{OutputTails, PodEvent, PodReport, RankStart, Rejected};
use flockwork_model::report::{MAX_MESSAGE_BYTES, MIN_PROGRESS_INTERVAL, Progress};
use flockwork_model::request::Receipt;
use flockwork_model::spec::Spec;
use flockwork_model::stored::REPLACEABLE_HEADER;
use flockwork_model::time::Timestamp;

use self::stored_checkpoints::{StreamedBody, Uploads};
use self::token::TokenKey;
use crate::files::live::CheckpointHook;
use crate::supervision::oom_kills::KillProbe;
use crate::{ClusterAccess, FileStore};
use flockwork_io::http_connection::{self, HeaderLimits};
use flockwork_io::isolated_users::{JobConnections, is_isolated_user};
use flockwork_io::log::{debug, warn};
use flockwork_io::per_client::Semaphores;
use flockwork_io::polling::poll_with_turns;
use flockwork_io::socket_user::user_of_peer;

pub(crate) use handover::{CarriedEndpoint, CarriedSession, Endpoint, Pause};

/// Path of the pod API.
const PATH: &str = "/pod-status";

/// Maximum number of open connections of root and the user of the node. Further ones wait.
const MAX_CONNECTIONS: usize = 2_048;

/// Maximum number of open connections of each other OS user. Further ones are closed. So a job cannot cut off the others.
const MAX_CONNECTIONS_OF_USER: usize = 32;

/// Maximum number of open connections of all isolated jobs of one person. So they cannot use up the descriptors of the node.
const MAX_CONNECTIONS_OF_PERSON: usize = 512;

/// Maximum time for the headers of a request, and for an idle connection.
const HEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of a request's headers.
const MAX_HEADER_BYTES: usize = 16 << 10;
/// Maximum time for receiving a body. Pods are on the same machine, so one that takes longer only holds memory.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time that a request waits for free memory for its body. It is longer than [`BODY_TIMEOUT`], so the request gets
/// the memory of slow uploads in time.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time for storing a checkpoint or a result. `Peer` has its own, shorter deadline.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum memory in KiB for the bodies of all pods together. A body uses it until it is stored.
const MAX_TOTAL_BODY_KIB: usize = 64 << 10;
/// The part of this memory that all jobs of one person with a token can use. So their slow uploads do not block the jobs of
/// others.
const MAX_BODY_KIB_OF_PERSON: usize = MAX_TOTAL_BODY_KIB / 2;
/// Maximum size of a heartbeat's or progress report's body.
const MAX_SMALL_BODY_BYTES: u64 = 4 << 10;
/// How much of a body that is too large is read and dropped. Otherwise the connection would break before the client
/// reads the error.
const MAX_DISCARDED_BYTES: usize = 64 << 20;

/// Why the node rejected a report of a pod.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReportError {
    /// The token is invalid, or reports of its attempt are no longer accepted.
    #[error(
        "reports of this attempt are no longer accepted: it has ended, was stopped, or was replaced by another attempt"
    )]
    Stale,
    /// The checkpoint, result or other body is too large.
    #[error("the {what} is too large: at most {limit_bytes} bytes are allowed")]
    TooLarge {
        /// The kind of report.
        what: &'static str,
        /// The maximum size in bytes.
        limit_bytes: u64,
    },
    /// A field of the report has an invalid value.
    #[error("{field}: {message}")]
    Invalid {
        /// The name of the field.
        field: &'static str,
        /// The error and the valid values.
        message: String,
    },
    /// The attempt is already sending another checkpoint or result.
    #[error("this attempt is already sending a checkpoint or a result: send the next one after the answer")]
    Busy,
    /// A later attempt has already saved a newer checkpoint.
    #[error("a later attempt has already saved a newer checkpoint")]
    Overtaken,
    /// The next attempt must not continue from work that may be incomplete.
    #[error("the kernel has killed a process of this attempt for lack of memory, so its earlier checkpoint stays")]
    LostProcess,
    /// No node could store the report.
    #[error("no node could write the report to its disk in time")]
    NotStored,
    /// The person who has submitted the job has used up the quota of this node's disk.
    #[error("{}", Rejected::NoSpace)]
    NoSpace,
    /// The node does not know whether the report is stored.
    #[error("the node did not answer in time or is shutting down: the report may or may not be stored")]
    Unavailable,
}

impl From<Rejected> for ReportError {
    fn from(rejected: Rejected) -> Self {
        match rejected {
            Rejected::Stale => Self::Stale,
            Rejected::Overtaken => Self::Overtaken,
            Rejected::NotStored => Self::NotStored,
            Rejected::NoSpace => Self::NoSpace,
            Rejected::OtherRank => Self::Invalid { field: "rank", message: rejected.to_string() },
        }
    }
}

/// The server of the pod API, and the state that all sessions share. Clones are cheap.
#[derive(Debug, Clone)]
pub(crate) struct PodApi {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    url: String,
    listener: TcpListener,
    secret: [u8; 32],
    /// Each connection shares this lock, and a [`Pause`] has it alone.
    connections: Arc<tokio::sync::RwLock<()>>,
    pausing: tokio::sync::Notify,
    has_begun: OnceLock<()>,
    token_key: TokenKey,
    sessions: Mutex<BTreeMap<AttemptKey, Arc<PodSession>>>,
    pending: Mutex<PendingReports>,
    events: PodEvents,
    /// Free memory for bodies, in KiB.
    memory: Arc<Semaphore>,
    /// The part of `memory` that each person with a token can still use, by the name of the token.
    shares: Semaphores<String>,
    /// The connections that OS users can still open, except root and the user of the node.
    users: Semaphores<u32>,
    owners: JobConnections,
    uploads: Uploads,
    cluster: OnceLock<Arc<dyn ClusterAccess>>,
    tracker: TaskTracker,
    runtime: Handle,
    closing: CancellationToken,
}

/// Reports that the node loop has not answered yet.
#[derive(Debug, Default)]
struct PendingReports {
    next: u64,
    answers: BTreeMap<u64, oneshot::Sender<Result<Receipt, Rejected>>>,
}

impl PodApi {
    /// Creates the server. It runs from [`begin_to_accept`](Self::begin_to_accept) until `closing` is cancelled.
    ///
    /// # Errors
    /// If there is no Tokio runtime.
    pub(crate) fn start(
        Endpoint { listener, secret }: Endpoint,
        events: PodEvents,
        tracker: TaskTracker,
        closing: CancellationToken,
    ) -> io::Result<Self> {
        let runtime = Handle::try_current().map_err(io::Error::other)?;

        listener.set_nonblocking(true)?;
        let addr = listener.local_addr()?;
        let listener = TcpListener::from_std(listener)?;
        let shared = Arc::new(Shared {
            url: format!("http://{addr}{PATH}"),
            listener,
            secret,
            connections: Arc::default(),
            pausing: tokio::sync::Notify::new(),
            has_begun: OnceLock::new(),
            token_key: TokenKey::new(&secret),
            sessions: Mutex::default(),
            pending: Mutex::default(),
            events,
            memory: Arc::new(Semaphore::new(MAX_TOTAL_BODY_KIB)),
            shares: Semaphores::default(),
            users: Semaphores::default(),
            owners: JobConnections::new(MAX_CONNECTIONS_OF_PERSON, MAX_CONNECTIONS_OF_USER),
            uploads: Uploads::new(),
            cluster: OnceLock::new(),
            tracker,
            runtime,
            closing,
        });
        Ok(Self { shared })
    }

    /// Sets the store for large checkpoints. Only the first call has an effect.
    pub(crate) fn set_files(&self, files: Arc<dyn FileStore>) {
        let _ = self.shared.uploads.files.set(files);
    }

    /// Sets the way to the ranks on other nodes. Only the first call has an effect.
    pub(crate) fn set_cluster(&self, others: Arc<dyn ClusterAccess>) {
        let _ = self.shared.cluster.set(others);
    }

    /// The URL to which pods send their reports.
    pub(crate) fn url(&self) -> &str {
        &self.shared.url
    }

    /// Creates the session of an attempt, and its token. `submitted_by` is the field of the job's spec.
    pub(crate) fn open_session(&self, key: AttemptKey, submitted_by: Option<&str>) -> (Arc<PodSession>, String) {
        // Two ids can always be written as JSON. Without a token, the pod could only not report anything.
        let token = self.shared.token_key.token_of(key).unwrap_or_default();
        let session = Arc::new(PodSession {
            key,
            shared: Arc::clone(&self.shared),
            person: submitted_by.map(str::to_owned),
            memory_share: submitted_by.map(|name| self.shared.shares.get(name.to_owned(), MAX_BODY_KIB_OF_PERSON)),
            upload_slot: Arc::new(Semaphore::new(1)),
            revoked: CancellationToken::new(),
            time_limit: time_limit::ChangedTimeLimit::default(),
            kills: OnceLock::new(),
            rank: OnceLock::new(),
            entered_other_rank: OnceLock::new(),
            log: OnceLock::new(),
            checkpoint_hook: OnceLock::new(),
            has_checkpoint_path: OnceLock::new(),
            has_requeued: OnceLock::new(),
            has_own_reports: OnceLock::new(),
            saves: saves::Saves::default(),
            stopping: CancellationToken::new(),
            grace_use: Mutex::default(),
            activity: Mutex::new(PodActivity {
                is_open: true,
                last_report_at: Instant::now(),
                has_started: false,
                unreported_start: None,
                waiting: 0,
                serial: 0,
                progress: None,
                sent_at: None,
                is_send_scheduled: false,
                result: None,
                has_sent_checkpoint: false,
            }),
        });
        lock(&self.shared.sessions).insert(key, Arc::clone(&session));
        (session, token)
    }

    /// Passes on the node loop's answer to the report with this number.
    pub(crate) fn answer(&self, number: u64, result: Result<Receipt, Rejected>) {
        let pending = lock(&self.shared.pending).answers.remove(&number);
        if let Some(answer) = pending {
            // Sending fails if the pod no longer waits for the answer.
            let _ = answer.send(result);
        }
    }
}

/// One attempt's access to the pod API.
#[derive(Debug)]
pub(crate) struct PodSession {
    pub(crate) key: AttemptKey,
    /// Set when the pod runs as a process.
    pub(crate) kills: OnceLock<KillProbe>,
    shared: Arc<Shared>,
    /// The name of the token with which the job was submitted.
    person: Option<String>,
    /// The memory for bodies that the jobs of the same person can still use. `None` if the job was submitted without a
    /// token.
    memory_share: Option<Arc<Semaphore>>,
    /// Allows one upload at a time, because each checkpoint replaces the previous one.
    upload_slot: Arc<Semaphore>,
    /// Cancelled when the session is revoked, to end an upload that has not arrived completely. Its memory is needed.
    revoked: CancellationToken,
    activity: Mutex<PodActivity>,
    pub(crate) time_limit: time_limit::ChangedTimeLimit,
    /// Set before the start, if the pod is a rank.
    pub(crate) rank: OnceLock<Arc<RankStart>>,
    /// Set when the pod starts a command in another rank.
    pub(crate) entered_other_rank: OnceLock<()>,
    /// Set before the start.
    pub(crate) log: OnceLock<Arc<AttemptLog>>,
    /// Set before the start, if the job has `files_out`.
    pub(crate) checkpoint_hook: OnceLock<CheckpointHook>,
    /// Set before the start, if the node saves the checkpoints of the pod.
    pub(crate) has_checkpoint_path: OnceLock<()>,
    /// Set if the pod has asked to begin again.
    pub(crate) has_requeued: OnceLock<()>,
    /// Set by the first request of the pod.
    has_own_reports: OnceLock<()>,
    pub(crate) saves: saves::Saves,
    /// Cancelled when the grace period of the pod begins.
    pub(crate) stopping: CancellationToken,
    pub(crate) grace_use: Mutex<GraceUse>,
}

/// The activity of a pod, as its requests to the node show it.
#[derive(Debug)]
struct PodActivity {
    is_open: bool,
    last_report_at: Instant,
    has_started: bool,
    /// When the pod started. `None` after the node loop was told.
    unreported_start: Option<Timestamp>,
    /// Number of reports that are being received or stored. Meanwhile the pod waits, and its heartbeat timeout does not run.
    waiting: u32,
    /// Number of reports that have an order: progress, checkpoints and results.
    serial: u64,
    /// The latest progress that was not sent to the node loop yet.
    progress: Option<Progress>,
    sent_at: Option<Instant>,
    /// Whether a task will send the progress when it is due.
    is_send_scheduled: bool,
    result: Option<Bytes>,
    has_sent_checkpoint: bool,
}

impl PodSession {
    /// Records that the pod runs. This also counts as its first heartbeat. The node loop is told by
    /// [`report_start`](Self::report_start), or before the first report of the pod.
    pub(crate) fn mark_started(&self) {
        let mut activity = lock(&self.activity);
        activity.last_report_at = Instant::now();
        activity.unreported_start = Some(clock::wall());
        activity.has_started = true;
    }

    /// Tells the node loop that the pod runs, if it does not know yet.
    pub(crate) fn report_start(&self) {
        self.report_start_of(&mut lock(&self.activity));
    }

    /// Whether the pod runs.
    pub(crate) fn has_started(&self) -> bool {
        lock(&self.activity).has_started
    }

    fn report_start_of(&self, activity: &mut PodActivity) {
        if let Some(at) = activity.unreported_start.take() {
            self.send_event(PodEvent::Started { key: self.key, at });
        }
    }

    /// When the pod sent its last report. The current time while a report is being stored.
    pub(crate) fn last_report_at(&self) -> Instant {
        let activity = lock(&self.activity);
        if activity.waiting > 0 || self.shared.is_paused() { Instant::now() } else { activity.last_report_at }
    }

    /// Makes the token invalid. Returns the progress that was not sent to the node loop yet, and the last result.
    pub(crate) fn revoke(&self) -> (Option<Progress>, Option<Bytes>) {
        lock(&self.shared.sessions).remove(&self.key);
        self.revoked.cancel();
        let mut activity = lock(&self.activity);
        activity.is_open = false;
        (activity.progress.take(), activity.result.clone())
    }

    /// Whether the pod has ever sent a checkpoint.
    pub(crate) fn has_sent_checkpoint(&self) -> bool {
        lock(&self.activity).has_sent_checkpoint
    }

    fn record_activity(&self) -> Result<MutexGuard<'_, PodActivity>, ReportError> {
        let mut activity = lock(&self.activity);
        if !activity.is_open {
            return Err(ReportError::Stale);
        }
        activity.last_report_at = Instant::now();
        Ok(activity)
    }

    /// Handles a heartbeat.
    pub(crate) fn heartbeat(&self) -> Result<(), ReportError> {
        self.record_activity().map(drop)
    }

    /// Counts a passed check of the pod's services as a heartbeat, unless the pod sends reports itself.
    pub(crate) fn handle_passed_check(&self) {
        if self.has_own_reports.get().is_none() {
            // A pod that has ended needs no heartbeat.
            let _ = self.heartbeat();
        }
    }

    /// Handles the request to end this attempt and to begin the job again.
    fn requeue(&self) -> Result<(), ReportError> {
        let mut activity = self.record_activity()?;
        self.has_requeued.get_or_init(|| ());
        self.report(&mut activity, PodReport::Requeue);
        Ok(())
    }

    /// Handles a progress report. `fraction` is from 0 to 1.
    pub(crate) fn progress(self: &Arc<Self>, fraction: f64, message: String) -> Result<(), ReportError> {
        if !(0.0..=1.0).contains(&fraction) {
            let message = format!("{fraction} is not allowed: the value must be from 0 to 1");
            return Err(ReportError::Invalid { field: "fraction", message });
        }
        if message.len() > MAX_MESSAGE_BYTES || message.contains(char::is_control) {
            let message = format!("must be one line of at most {MAX_MESSAGE_BYTES} bytes");
            return Err(ReportError::Invalid { field: "message", message });
        }
        let mut activity = self.record_activity()?;
        activity.serial += 1;
        let permille = (fraction * 1_000.0).round() as u16;
        activity.progress = Some(Progress { serial: activity.serial, permille, message });
        if activity.is_send_scheduled {
            return Ok(());
        }
        let next = activity.sent_at.map(|at| at + MIN_PROGRESS_INTERVAL).filter(|at| *at > Instant::now());
        match next {
            None => self.send_progress(&mut activity),
            Some(at) => {
                activity.is_send_scheduled = true;
                let session = Arc::clone(self);
                let waiting = async move {
                    let closing = session.shared.closing.clone();
                    if tokio::time::timeout_at(at, closing.cancelled()).await.is_err() {
                        let mut activity = lock(&session.activity);
                        activity.is_send_scheduled = false;
                        session.send_progress(&mut activity);
                    }
                };
                self.shared.tracker.spawn_on(waiting, &self.shared.runtime);
            }
        }
        Ok(())
    }

    fn send_progress(&self, activity: &mut PodActivity) {
        if let Some(progress) = activity.progress.take().filter(|_| activity.is_open) {
            activity.sent_at = Some(Instant::now());
            self.report(activity, PodReport::Progress(progress));
        }
    }

    fn report(&self, activity: &mut PodActivity, report: PodReport) {
        self.report_start_of(activity);
        self.send_event(PodEvent::Reported { key: self.key, report });
    }

    fn send_event(&self, event: PodEvent) {
        // Sending fails if the node loop has ended before this server.
        self.shared.events.send(event);
    }

    /// Handles a result. The last one counts. Returns like [`checkpoint`](Self::checkpoint).
    pub(crate) async fn result(&self, bytes: Bytes) -> Result<Receipt, ReportError> {
        if bytes.len() as u64 > MAX_RESULT_BYTES {
            return Err(ReportError::TooLarge { what: "result", limit_bytes: MAX_RESULT_BYTES });
        }
        // The bytes are copied, because a small slice would keep its whole buffer in memory. They are also reported
        // with the attempt's end, in case they cannot be stored now.
        let bytes = Bytes::copy_from_slice(&bytes);
        let blob = Blob::new(bytes.clone());
        self.upload(Some(bytes), true, |answer, serial| PodReport::Result { answer, serial, blob }).await
    }

    /// Handles a checkpoint. Returns when it is stored on enough nodes, or on as many as stored it in time.
    pub(crate) async fn checkpoint(&self, bytes: Bytes) -> Result<Receipt, ReportError> {
        if bytes.len() as u64 > MAX_CHECKPOINT_BYTES {
            return Err(ReportError::TooLarge { what: "checkpoint", limit_bytes: MAX_CHECKPOINT_BYTES });
        }
        let hashing = tokio::task::spawn_blocking(move || Blob::new(bytes));
        let blob = hashing.await.map_err(|_| ReportError::Unavailable)?;
        self.upload(None, true, |answer, serial| PodReport::Checkpoint {
            answer,
            serial,
            at: clock::wall(),
            blob,
            tails: self.tails(),
        })
        .await
    }

    fn tails(&self) -> Box<OutputTails> {
        Box::new(self.log.get().map(|log| log.tails()).unwrap_or_default())
    }

    /// Sends a report to the node loop and waits for the answer. `make` creates the report from the number of the
    /// answer and the serial number of the report. `result` is kept until the attempt ends. `None` means that the
    /// report is a checkpoint.
    async fn upload(
        &self,
        result: Option<Bytes>,
        files_have_copies: bool,
        make: impl FnOnce(u64, u64) -> PodReport,
    ) -> Result<Receipt, ReportError> {
        let _waiting = self.begin_wait()?;
        // A service goes on after a kill, and a job with several tasks leaves out the one that has lost a process.
        let may_save = |spec: &Spec| spec.restart || !spec.serve.is_empty() || spec.array.is_some();
        if result.is_none() && self.kills.get().and_then(KillProbe::victim).is_some_and(|pod| !may_save(pod.spec())) {
            return Err(ReportError::LostProcess);
        }
        if let Some(hook) = self.checkpoint_hook.get().filter(|_| result.is_none()) {
            hook.await_files(self.key, &self.stopping).await;
            self.grace_use.lock().saved_checkpoint = self.stopping.is_cancelled();
        }
        let saves = result.is_none().then(|| self.saves.begin_report(self.key.claim));
        let serial = {
            let mut activity = lock(&self.activity);
            activity.serial += 1;
            match result {
                Some(result) => activity.result = Some(result),
                None => activity.has_sent_checkpoint = true,
            }
            activity.serial
        };
        let (answer_to, answered) = oneshot::channel();
        let answer = {
            let mut pending = lock(&self.shared.pending);
            pending.next += 1;
            let number = pending.next;
            pending.answers.insert(number, answer_to);
            number
        };
        self.report(&mut lock(&self.activity), make(answer, serial));
        let told = tokio::select! {
            told = timeout(ANSWER_TIMEOUT, answered) => Some(told),
            () = self.shared.closing.cancelled() => None,
        };
        match told {
            Some(Ok(Ok(result))) => {
                let receipt = result?;
                if let Some(saves) = saves {
                    self.saves.handle_accepted(self.key, saves, files_have_copies && receipt.stored >= receipt.wanted);
                }
                Ok(receipt)
            }
            Some(Ok(Err(_)) | Err(_)) | None => {
                lock(&self.shared.pending).answers.remove(&answer);
                Err(ReportError::Unavailable)
            }
        }
    }

    /// Stops the heartbeat timeout until the returned value is dropped.
    pub(crate) fn begin_wait(&self) -> Result<Waiting<'_>, ReportError> {
        self.record_activity()?.waiting += 1;
        Ok(Waiting(self))
    }

    /// Reserves memory for a body of up to `bytes`, and waits until there is enough.
    ///
    /// All of it is reserved at once. If uploads reserved it part by part, several could wait for each other.
    async fn reserve_memory(&self, bytes: u64) -> Result<Vec<OwnedSemaphorePermit>, ErrorResponse> {
        let kib = u32::try_from(bytes.div_ceil(1 << 10)).unwrap_or(u32::MAX);
        let reserving = async {
            let mut reserved = Vec::new();
            // In this order, an upload that waits for the share of its person keeps no memory from others.
            for memory in self.memory_share.iter().chain([&self.shared.memory]) {
                reserved.push(Arc::clone(memory).acquire_many_owned(kib).await.ok()?);
            }
            Some(reserved)
        };
        timeout(MEMORY_TIMEOUT, reserving).await.ok().flatten().ok_or_else(|| {
            let message = "the pods of this node are sending more data than it has memory for: try again later";
            ErrorResponse::new(StatusCode::TOO_MANY_REQUESTS, "slow_down", message)
        })
    }

    /// Reserves the right to upload a body. Each attempt can upload one at a time.
    fn acquire_upload_slot(&self) -> Result<OwnedSemaphorePermit, ReportError> {
        Arc::clone(&self.upload_slot).try_acquire_owned().map_err(|_| ReportError::Busy)
    }
}

/// The node is handling a report, and the pod waits for the answer.
pub(crate) struct Waiting<'a>(&'a PodSession);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut activity = lock(&self.0.activity);
        activity.waiting -= 1;
        activity.last_report_at = Instant::now();
    }
}

/// Accepts connections until the executor shuts down.
async fn accept(shared: Arc<Shared>) {
    let own_slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    // The connections of all other users share one thread.
    let turn_of_others = Arc::new(Semaphore::new(1));
    loop {
        let next = async {
            let own_slot = Arc::clone(&own_slots).acquire_owned().await.ok();
            let unpaused = Arc::clone(&shared.connections).read_owned().await;
            (own_slot, unpaused, shared.listener.accept().await)
        };
        let (own_slot, unpaused, accepted) = tokio::select! {
            () = shared.closing.cancelled() => return,
            () = shared.pausing.notified() => continue,
            next = next => next,
        };
        match accepted {
            Ok((socket, _)) => {
                // Clients that have closed their end share one number, which no user has.
                let user = user_of_peer(&socket).ok().flatten().unwrap_or(u32::MAX);
                let is_own = user == 0 || user == rustix::process::geteuid().as_raw();
                let slots = if is_own { own_slot.map(|slot| vec![slot]) } else { slots_of_user(&shared, user) };
                let Some(slots) = slots else { continue };
                let turn = (!is_own).then(|| Arc::clone(&turn_of_others));
                let serving = Arc::clone(&shared);
                shared.tracker.spawn(async move {
                    let _held = (slots, unpaused);
                    let take_turn = || async { turn.as_ref()?.acquire().await.ok() };
                    tokio::select! {
                        () = serving.closing.cancelled() => {}
                        () = poll_with_turns(serve(&serving, socket), take_turn) => {}
                    }
                });
            }
            Err(error) => {
                warn!(%error, "cannot accept a connection of a pod");
                // Usually the node has reached its limit of open files. Without a pause, this loop would use a whole
                // CPU.
                if timeout(Duration::from_millis(100), shared.closing.cancelled()).await.is_ok() {
                    return;
                }
            }
        }
    }
}

/// Reserves a connection for an OS user other than root and that of the node. Returns `None` if the user, or the owner of its
/// job, has too many.
fn slots_of_user(shared: &Shared, user: u32) -> Option<Vec<OwnedSemaphorePermit>> {
    let mut slots = vec![shared.users.get(user, MAX_CONNECTIONS_OF_USER).try_acquire_owned().ok()?];
    if is_isolated_user(user) {
        slots.push(shared.owners.try_reserve(user)?);
    }
    Some(slots)
}

async fn serve(shared: &Arc<Shared>, socket: TcpStream) {
    let of_handler = Arc::clone(shared);
    let handler = move |request| {
        let shared = Arc::clone(&of_handler);
        async move { Ok(answer(&shared, request).await) }.boxed()
    };
    let limits = HeaderLimits { timeout: HEADER_TIMEOUT, max_bytes: MAX_HEADER_BYTES };
    if let Err(error) = http_connection::serve(Box::new(socket), limits, Box::new(handler), &shared.closing).await {
        debug!(%error, "a connection of a pod ended with an error");
    }
}

async fn answer(shared: &Shared, request: Request) -> Response {
    let mut response = handle_request(shared, request).await.unwrap_or_else(IntoResponse::into_response);
    if shared.is_paused() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// An error response.
struct ErrorResponse {
    status: StatusCode,
    code: &'static str,
    message: String,
    hint: Option<&'static str>,
    field: Option<&'static str>,
}

impl ErrorResponse {
    fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), hint: None, field: None }
    }

    fn invalid(field: &'static str, message: impl Into<String>) -> Self {
        let refused = Self::new(StatusCode::UNPROCESSABLE_ENTITY, "invalid", message);
        Self { field: Some(field), ..refused }
    }
}

impl From<ReportError> for ErrorResponse {
    fn from(error: ReportError) -> Self {
        let message = error.to_string();
        match error {
            ReportError::Stale => Self::new(StatusCode::UNAUTHORIZED, "unauthorized", message),
            ReportError::TooLarge { .. } => Self::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message),
            ReportError::Invalid { field, message } => Self::invalid(field, message),
            ReportError::Busy => Self::new(StatusCode::TOO_MANY_REQUESTS, "slow_down", message),
            ReportError::Overtaken | ReportError::LostProcess => Self::new(StatusCode::CONFLICT, "conflict", message),
            ReportError::NotStored | ReportError::NoSpace => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, "full", message)
            }
            ReportError::Unavailable => Self::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message),
        }
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        let Self { status, code, message, hint, field } = self;
        let body = json!({"error": {"code": code, "message": message, "hint": hint, "field": field}});
        let mut response = (status, axum::Json(body)).into_response();
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

/// The kinds of reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Heartbeat,
    Progress,
    Checkpoint,
    CheckpointFile,
    CheckpointDirectory,
    Result,
    Requeue,
    Command,
}

impl Kind {
    const ALL: [Self; 8] = [
        Self::Heartbeat,
        Self::Progress,
        Self::Checkpoint,
        Self::CheckpointFile,
        Self::CheckpointDirectory,
        Self::Result,
        Self::Requeue,
        Self::Command,
    ];

    /// The size of a body that the node reads into memory. It streams a larger checkpoint, and all files.
    fn limit_bytes(self) -> u64 {
        match self {
            Self::Heartbeat | Self::Progress | Self::Requeue | Self::Command => MAX_SMALL_BODY_BYTES,
            Self::Checkpoint | Self::CheckpointDirectory => MAX_CHECKPOINT_BYTES,
            Self::CheckpointFile => 0,
            Self::Result => MAX_RESULT_BYTES,
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Heartbeat => "heartbeat",
            Self::Progress => "progress",
            Self::Checkpoint => "checkpoint",
            Self::CheckpointFile => "checkpoint-file",
            Self::CheckpointDirectory => "checkpoint-directory",
            Self::Result => "result",
            Self::Requeue => "requeue",
            Self::Command => "command",
        }
    }
}

/// The body of [`Kind::Progress`].
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ProgressBody {
    fraction: f64,
    #[serde(default)]
    message: String,
}

async fn handle_request(shared: &Shared, request: Request) -> Result<Response, ErrorResponse> {
    if request.uri().path() != PATH {
        let message = format!("the pod API has no path {}", request.uri().path());
        let hint = Some("send reports to the URL in FLOCKWORK_POD_URL; the node's API for clients has another address");
        return Err(ErrorResponse { hint, ..ErrorResponse::new(StatusCode::NOT_FOUND, "not_found", message) });
    }
    if request.method() != Method::POST {
        let message = format!("the method {} is not allowed: use POST", request.method());
        return Err(ErrorResponse::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", message));
    }
    let session = session_of(shared, &request)?;
    let kind = kind_of(&request)?;
    session.has_own_reports.get_or_init(|| ());
    let is_checkpoint = matches!(kind, Kind::Checkpoint | Kind::CheckpointFile | Kind::CheckpointDirectory);
    if is_checkpoint && session.has_checkpoint_path.get().is_some() {
        let message = "this job has --checkpoint, so its node saves that path: write the state there instead";
        return Err(ErrorResponse::invalid("kind", message));
    }
    match kind {
        Kind::Heartbeat | Kind::Progress | Kind::Requeue => {
            execute(&session, kind, read_body(&session, kind, request).await?).await
        }
        Kind::Command => rank_commands::start(&session, request).await,
        // If the pod closes its connection, the node still stores the bytes. So the upload must keep its slot and memory.
        Kind::Checkpoint | Kind::CheckpointFile | Kind::CheckpointDirectory | Kind::Result => {
            tokio::spawn(handle_upload(session, kind, request)).await.map_err(|_| ReportError::Unavailable)?
        }
    }
}

async fn handle_upload(session: Arc<PodSession>, kind: Kind, request: Request) -> Result<Response, ErrorResponse> {
    // The files of a directory may arrive together.
    let _turn = (kind != Kind::CheckpointFile).then(|| session.acquire_upload_slot()).transpose()?;
    // The body may have to wait for memory that other pods use.
    let _waiting = session.begin_wait()?;
    let reading = session.revoked.run_until_cancelled(read_body(&session, kind, request));
    let body = reading.await.ok_or(ReportError::Stale)??;
    execute(&session, kind, body).await
}

/// Executes a request after its body was read.
async fn execute(session: &Arc<PodSession>, kind: Kind, body: ReceivedBody) -> Result<Response, ErrorResponse> {
    let body = match body {
        ReceivedBody::Complete(body) => body,
        ReceivedBody::Streamed(body) if kind == Kind::Checkpoint => return Ok(stored(session.save_file(body).await?)),
        ReceivedBody::Streamed(body) => {
            return Ok(axum::Json(json!({"file": session.store_file(body).await?})).into_response());
        }
    };
    match kind {
        Kind::Heartbeat => {
            session.heartbeat()?;
            let mut answer = session.time_limit.as_json();
            if session.kills.get().and_then(KillProbe::victim).is_some() {
                answer["lost_process"] = true.into();
            }
            return Ok(axum::Json(answer).into_response());
        }
        Kind::Requeue => session.requeue()?,
        Kind::Progress => {
            let ProgressBody { fraction, message } = serde_json::from_slice(&body.bytes).map_err(|error| {
                let message = format!("the body must be like {{\"fraction\": 0.4, \"message\": \"…\"}}: {error}");
                ErrorResponse::invalid("body", message)
            })?;
            session.progress(fraction, message)?;
        }
        Kind::Result => return Ok(stored(session.result(body.bytes).await?)),
        Kind::Checkpoint => return Ok(stored(session.checkpoint(body.bytes).await?)),
        Kind::CheckpointDirectory => return Ok(stored(session.save_directory(body.bytes).await?)),
        Kind::CheckpointFile => unreachable!("`read_body` streams all files"),
        Kind::Command => unreachable!("`rank_commands` reads its own body"),
    }
    Ok(axum::Json(json!({})).into_response())
}

fn stored(receipt: Receipt) -> Response {
    let Receipt { stored, wanted, .. } = receipt;
    let status = if stored < wanted { StatusCode::ACCEPTED } else { StatusCode::OK };
    (status, axum::Json(json!({"stored": stored, "wanted": wanted}))).into_response()
}

fn session_of(shared: &Shared, request: &Request) -> Result<Arc<PodSession>, ErrorResponse> {
    let refused = |message: &str| {
        let hint = Some("send the header `Authorization: Bearer TOKEN` with the token from FLOCKWORK_POD_TOKEN");
        ErrorResponse { hint, ..ErrorResponse::new(StatusCode::UNAUTHORIZED, "unauthorized", message) }
    };
    let given =
        request.headers().get(header::AUTHORIZATION).ok_or_else(|| refused("the header Authorization is missing"))?;
    let token = given.to_str().ok().and_then(|text| {
        let (scheme, token) = text.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
    });
    let token = token.ok_or_else(|| refused("the header Authorization contains no bearer token"))?;
    let attempt = shared.token_key.attempt_of(token);
    attempt.and_then(|attempt| lock(&shared.sessions).get(&attempt).cloned()).ok_or_else(|| {
        refused(
            "the token belongs to no running attempt on this node: the attempt has ended, was stopped or was replaced",
        )
    })
}

fn kind_of(request: &Request) -> Result<Kind, ErrorResponse> {
    let wrong = |message: String| ErrorResponse::invalid("kind", message);
    let query = request.uri().query().unwrap_or_default();
    let mut kind = None;
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if name != "kind" {
            return Err(ErrorResponse::invalid(
                "query",
                format!("`{name}` is not a parameter of the pod API: the only one is `kind`"),
            ));
        }
        let found = Kind::ALL.into_iter().find(|kind| kind.as_str() == value);
        let found = found.ok_or_else(|| {
            wrong(format!("`{value}` is not allowed: use {}", Kind::ALL.map(Kind::as_str).join(", ")))
        })?;
        if kind.replace(found).is_some() {
            return Err(wrong("`kind` is given more than once".to_owned()));
        }
    }
    kind.ok_or_else(|| {
        wrong("add `?kind=` with heartbeat, progress, checkpoint, result or requeue to the URL".to_owned())
    })
}

/// A body, and the memory reserved for it.
struct UploadedBody {
    bytes: Bytes,
    _memory: Vec<OwnedSemaphorePermit>,
}

enum ReceivedBody {
    Complete(UploadedBody),
    Streamed(StreamedBody),
}

async fn read_body(session: &PodSession, kind: Kind, request: Request) -> Result<ReceivedBody, ErrorResponse> {
    let limit = kind.limit_bytes();
    let too_large = || ErrorResponse::from(ReportError::TooLarge { what: kind.as_str(), limit_bytes: limit });
    let is_replaceable =
        kind == Kind::Checkpoint || request.headers().get(REPLACEABLE_HEADER).is_some_and(|value| value == "true");
    let body = request.into_body();
    // Without the header Content-Length, the length is not known yet.
    let length = body.size_hint().upper();
    let max_bytes = length.unwrap_or(limit);
    if kind == Kind::CheckpointFile || kind == Kind::Checkpoint && max_bytes > limit {
        return Ok(ReceivedBody::Streamed(StreamedBody {
            head: None,
            rest: body.into_data_stream(),
            bytes: length,
            is_replaceable,
        }));
    }
    if max_bytes > limit {
        discard(body).await;
        return Err(too_large());
    }
    let memory = match kind {
        Kind::Checkpoint | Kind::CheckpointDirectory | Kind::Result => session.reserve_memory(max_bytes).await?,
        Kind::Heartbeat | Kind::Progress | Kind::Requeue | Kind::Command | Kind::CheckpointFile => Vec::new(),
    };
    let mut stream = body.into_data_stream();
    let reading = async {
        let mut bytes = Vec::new();
        while let Some(chunk) = stream.next().await {
            let chunk = chunk.map_err(|error| {
                ErrorResponse::new(StatusCode::BAD_REQUEST, "malformed", format!("the body ended early: {error}"))
            })?;
            bytes.extend_from_slice(&chunk);
            if bytes.len() as u64 > limit {
                break;
            }
        }
        Ok::<_, ErrorResponse>(bytes)
    };
    let bytes = timeout(BODY_TIMEOUT, reading).await.map_err(|_| {
        ErrorResponse::new(StatusCode::REQUEST_TIMEOUT, "timeout", "the body was not received in time")
    })??;
    let head = UploadedBody { bytes: bytes.into(), _memory: memory };
    if head.bytes.len() as u64 <= limit {
        Ok(ReceivedBody::Complete(head))
    } else if kind == Kind::Checkpoint {
        Ok(ReceivedBody::Streamed(StreamedBody { head: Some(head), rest: stream, bytes: None, is_replaceable }))
    } else {
        Err(too_large())
    }
}

/// Reads and drops a body that is too large, because a client that is still sending may not read the error. Limited in
/// size and time.
async fn discard(body: Body) {
    let reading = async {
        let mut stream = body.into_data_stream();
        let mut seen = 0;
        while let Some(Ok(chunk)) = stream.next().await {
            seen += chunk.len();
            if seen > MAX_DISCARDED_BYTES {
                return;
            }
        }
    };
    // The error response follows in any case.
    let _ = timeout(BODY_TIMEOUT, reading).await;
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
