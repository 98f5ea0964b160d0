//! Sends requests to a node in the same process, for the HTTP API and for programs that embed a node.
//!
//! - A [`Handle`] is cheap to clone.
//! - Requests go to the node's loop over a bounded channel. If the channel is full, the request fails at once with
//!   [`ErrorCode::SlowDown`].
//! - Membership, placement and convergence are in the latest [`Snapshot`], which can be read without a request.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, broadcast, mpsc, oneshot, watch};

use super::calls::Calls;
use crate::transfers::{Transfers, not_in_reach};
use flockwork_model::activity::NodeActivity;
use flockwork_model::blob::{Blob, BlobFetchResult, BlobRef};
use flockwork_model::config::Config;
use flockwork_model::export::records::ExportedJob;
use flockwork_model::features::all_have_level;
use flockwork_model::file::FileContent;
use flockwork_model::id::{JobIdPrefix, NodeId, ObjectId};
use flockwork_model::invite::{Invite, Token};
use flockwork_model::job::{ACCEPTED_SUCCESS_LEVEL, Update, Version};
use flockwork_model::member::{DrainOrder, DrainProgress, PartitionSet};
use flockwork_model::merge_trace::MergeTrace;
use flockwork_model::queue::QueueStatus;
use flockwork_model::request::{
    EncodedJob, ErrorCode, Event, Explanation, JobDraft, JobFilter, JobPage, JobSnapshot, JobToCreate, ListCursor,
    NodeImpact, Receipt, Request, RequestError, Response, SubmitOutcome, Submitted,
};
use flockwork_model::roster::{Permission, TokenSelection};
use flockwork_model::schedule::ScheduleAction;
use flockwork_model::spec::Spec;
use flockwork_model::stored::{FileRequest, MAX_SMALL_BLOB_BYTES};
use flockwork_model::sync_report::DiskPace;
use flockwork_model::time::Timestamp;
use flockwork_model::wire::{LogChunk, LogRequest};
use flockwork_protocol::membership::MembershipReport;
use flockwork_protocol::snapshot::Snapshot;

/// The maximum time for which one call of [`Handle::watch`] waits for a change.
const WATCH_CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long [`Handle::list`] searches until it returns an incomplete page.
const MAX_SEARCH_TIME: Duration = Duration::from_secs(2);

/// How many parts of lists are read at the same time. Each can keep the loops of all nodes busy for milliseconds.
const MAX_CONCURRENT_LISTS: usize = 4;

/// The pieces of files that a node stores at the same time, in bytes. Answers about jobs wait for the same disks.
const MAX_PIECE_BYTES: usize = 32 << 20;

/// Pieces up to this size have a limit of their own, [`MAX_SMALL_PIECE_BYTES`]. So they do not wait behind large files.
const SMALL_PIECE_BYTES: u32 = 256 << 10;
const MAX_SMALL_PIECE_BYTES: usize = 8 << 20;

/// Receives the answer to a request.
#[doc(hidden)]
pub type ReplySender<T> = oneshot::Sender<Result<T, RequestError>>;

/// A request to the node's loop. The duration in `Submit` and `Ask` is the [patience](Handle::patience).
#[derive(Debug)]
pub enum Command {
    /// Submit jobs. The answer is [`Response::Submitted`], with one outcome for each job in the same order.
    Submit(Vec<JobDraft>, Duration, ReplySender<Response>),
    /// Ask the nodes that can answer, or only the given node.
    Ask(Request, Option<NodeId>, Duration, ReplySender<Response>),
    /// Read a part of a log, from the node that ran the attempt.
    ReadLog(NodeId, LogRequest, ReplySender<LogChunk>),
    /// Read what the running attempts of a node use: all of them, or those of a job and its tasks.
    ReadActivity(NodeId, Option<ObjectId>, ReplySender<NodeActivity>),
    /// Read the merges of a job that a node remembers.
    ReadMerges(NodeId, ObjectId, ReplySender<Vec<MergeTrace>>),
    /// Read a blob, from this node or from one of the given nodes.
    ReadBlob(BlobRef, Vec<NodeId>, ReplySender<Blob>),
    /// Start to drain this node (`true`), or stop draining it (`false`).
    Drain(bool, ReplySender<()>),
    /// Start to drain this node, and return its running jobs.
    DrainNow(ReplySender<()>),
    /// Let this node take jobs (`true`), or return its jobs and take none (`false`).
    SetOpen(bool, ReplySender<()>),
    /// Forget a member that is down or has left.
    Forget(NodeId, ReplySender<()>),
    /// Free a stored file when its leases have ended, unless a job needs it.
    ReleaseFile(ObjectId, ReplySender<()>),
    /// Make an invite that is valid for this time. The answer also has its end.
    Invite(Duration, ReplySender<(Invite, Timestamp)>),
    /// End all invites, and remove the keys of a node from the cluster if one is given.
    Revoke(Option<NodeId>, ReplySender<()>),
    /// Make a token that contains these addresses of nodes.
    CreateToken(Permission, Vec<String>, ReplySender<Token>),
    /// Revoke all tokens with this name. The flag says whether their jobs are cancelled.
    RevokeToken(TokenSelection, bool, ReplySender<()>),
    /// Set the value of a secret. `None` removes it.
    SetSecret(String, Option<Vec<u8>>, ReplySender<()>),
    /// Read a new snapshot.
    Snapshot(ReplySender<Arc<Snapshot>>),
    /// Read the state of each member, with the reasons.
    Members(ReplySender<Box<MembershipReport>>),
    /// Note that a client has asked how many nodes the jobs need.
    NoteScalingRequest { min_nodes: u32 },
}

/// Sends requests to a node in the same process.
#[derive(Debug, Clone)]
pub struct Handle {
    commands: mpsc::Sender<Command>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    events: broadcast::Sender<(NodeId, Event)>,
    list_slots: Arc<Semaphore>,
    piece_bytes: Arc<Semaphore>,
    small_piece_bytes: Arc<Semaphore>,
    /// The loop owns them, so that a handle keeps no part of a stopped node alive.
    calls: Weak<Calls>,
    transfers: Weak<Transfers>,
    config: Option<Arc<Config>>,
    patient_until: Option<Instant>,
}

impl Handle {
    /// Creates a handle from the client side of the loop's channels.
    ///
    /// - `commands` carries the requests to the loop.
    /// - `snapshots` has the latest snapshot, which the loop renews regularly.
    /// - `events` carries all events of the cluster, each with the node that sent it.
    pub fn new(
        commands: mpsc::Sender<Command>,
        snapshots: watch::Receiver<Arc<Snapshot>>,
        events: broadcast::Sender<(NodeId, Event)>,
    ) -> Self {
        let [list_slots, piece_bytes, small_piece_bytes] =
            [MAX_CONCURRENT_LISTS, MAX_PIECE_BYTES, MAX_SMALL_PIECE_BYTES]
                .map(|permits| Arc::new(Semaphore::new(permits)));
        Self {
            commands,
            snapshots,
            events,
            list_slots,
            piece_bytes,
            small_piece_bytes,
            calls: Weak::new(),
            transfers: Weak::new(),
            config: None,
            patient_until: None,
        }
    }

    pub(super) fn of_node(self, calls: &Weak<Calls>, transfers: &Arc<Transfers>, config: Config) -> Self {
        Self { calls: Weak::clone(calls), transfers: Arc::downgrade(transfers), config: Some(Arc::new(config)), ..self }
    }

    #[doc(hidden)]
    pub fn calls(&self) -> Result<Arc<Calls>, RequestError> {
        self.calls.upgrade().ok_or_else(shutting_down)
    }

    /// Returns a handle whose requests wait for slow replicas, together for at most `patience` from now.
    #[doc(hidden)]
    #[must_use]
    pub fn with_patience(&self, patience: Duration) -> Self {
        Self { patient_until: Some(Instant::now() + patience), ..self.clone() }
    }

    /// How long requests may still wait for slow replicas.
    #[doc(hidden)]
    pub fn patience(&self) -> Duration {
        self.patient_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    /// Submits jobs. If the outer result is an error, no job was accepted.
    ///
    /// # Errors
    /// The node is too busy, not ready, or shutting down.
    pub async fn submit(&self, drafts: Vec<JobDraft>) -> Result<Vec<Result<Submitted, RequestError>>, RequestError> {
        submitted(self.send(|answer| Command::Submit(drafts, self.patience(), answer)).await?)
    }

    /// How long this node keeps ended jobs without a `ttl`.
    #[doc(hidden)]
    pub fn retention(&self) -> Option<Duration> {
        self.config().map(|config| config.retention)
    }

    #[doc(hidden)]
    pub fn config(&self) -> Option<&Config> {
        self.config.as_deref()
    }

    /// Keeps these jobs for the `ttl` of `request`, counted from now. `request` also names the person who asks.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    #[doc(hidden)]
    pub async fn keep(
        &self,
        jobs: &[ObjectId],
        request: Spec,
    ) -> Result<Vec<Result<Submitted, RequestError>>, RequestError> {
        let ttl = request.ttl.unwrap_or_default();
        submitted(self.request(Request::Keep { jobs: jobs.to_vec(), ttl, token: request.token_id }).await?)
    }

    /// Removes the files, logs and checkpoints of these ended jobs.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    #[doc(hidden)]
    pub async fn remove(&self, jobs: &[ObjectId]) -> Result<Vec<Result<Submitted, RequestError>>, RequestError> {
        submitted(self.request(Request::Remove { jobs: jobs.to_vec() }).await?)
    }

    pub(crate) async fn collect(
        &self,
        jobs: &[ObjectId],
    ) -> Result<Vec<Result<Submitted, RequestError>>, RequestError> {
        submitted(self.request(Request::Collect { jobs: jobs.to_vec() }).await?)
    }

    /// Stores the jobs of an export under their own ids. Jobs that exist stay as they are.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    #[doc(hidden)]
    pub async fn import(&self, jobs: Vec<ExportedJob>) -> Result<Vec<Result<Submitted, RequestError>>, RequestError> {
        let to_create = |job: ExportedJob| JobToCreate {
            id: job.record.id,
            submission: Arc::clone(&job.record.submission),
            blob: None,
            imported: Some(Arc::new(job)),
        };
        let jobs = jobs.into_iter().map(to_create).collect();
        submitted(self.request(Request::Submit { jobs, accept_without_ownership: false }).await?)
    }

    /// Stores a part of a file: a piece with its bytes, or a list of stored parts. [`ClusterFiles`] stores whole files.
    ///
    /// [`ClusterFiles`]: super::files::ClusterFiles
    ///
    /// # Errors
    /// No node could write it to its disk in time, or this node is too busy or shutting down.
    pub(super) async fn store_file(
        &self,
        content: FileContent,
        blob: Option<Blob>,
        request: FileRequest,
    ) -> Result<Receipt, RequestError> {
        let bytes = blob.as_ref().map_or(0, |blob| blob.size() as u32);
        let free = if bytes <= SMALL_PIECE_BYTES { &self.small_piece_bytes } else { &self.piece_bytes };
        let (counted, handle) = (Arc::clone(free).acquire_many_owned(bytes).await, self.clone());
        // The piece stays in memory until it is stored, also if the caller stops waiting.
        let storing = tokio::spawn(async move {
            let _counted = counted;
            content.validate()?;
            if let Some(piece) = blob.as_ref().filter(|blob| blob.size() > MAX_SMALL_BLOB_BYTES)
                && let Some(transfers) = handle.transfers.upgrade()
                && let Some(stored) = transfers.store(piece, &request).await
            {
                return Ok(handle.await_slow_disks(content.id(), request, stored?).await);
            }
            handle.store_file_at(None, content, blob, request).await
        });
        storing.await.map_err(|_| shutting_down())?
    }

    /// Returns a better receipt for a piece whose bytes have arrived, if the replicas only need time to commit it.
    async fn await_slow_disks(&self, piece: ObjectId, request: FileRequest, receipt: Receipt) -> Receipt {
        if receipt.stored >= receipt.wanted
            || self.patience().is_zero()
            || !self.snapshot().assessment.reports.values().any(|report| report.defects.disk == DiskPace::Slow)
        {
            return receipt;
        }
        let later = self.use_file(None, piece, FileRequest { is_repeated: true, ..request }).await;
        later.ok().filter(|later| later.stored >= later.wanted).unwrap_or(receipt)
    }

    /// Has the replica `to`, or the owner, store a part of a file with a use.
    pub(super) async fn store_file_at(
        &self,
        to: Option<NodeId>,
        content: FileContent,
        blob: Option<Blob>,
        usage: FileRequest,
    ) -> Result<Receipt, RequestError> {
        let snapshot = self.snapshot();
        let file = JobToCreate::of_file(content, blob, snapshot.now.wall, snapshot.node, &snapshot.placement);
        let request = Request::StoreFile { file, usage, accept_without_ownership: true };
        receipt_in(self.send(|answer| Command::Ask(request, to, self.patience(), answer)).await?)
    }

    /// Has the replica `to`, or the owner, add a use to a file that it has.
    pub(super) async fn use_file(
        &self,
        to: Option<NodeId>,
        file: ObjectId,
        usage: FileRequest,
    ) -> Result<Receipt, RequestError> {
        receipt_in(
            self.send(|answer| Command::Ask(Request::UseFile { file, usage }, to, self.patience(), answer)).await?,
        )
    }

    /// Sends a request to the nodes that can answer it.
    pub(crate) async fn request(&self, request: Request) -> Result<Response, RequestError> {
        self.send(|answer| Command::Ask(request, None, self.patience(), answer)).await
    }

    /// Sends a request to one node.
    #[doc(hidden)]
    pub async fn request_from(&self, node: NodeId, request: Request) -> Result<Response, RequestError> {
        self.send(|answer| Command::Ask(request, Some(node), self.patience(), answer)).await
    }

    async fn ask_about_job(&self, request: Request) -> Result<JobSnapshot, RequestError> {
        let Response::Job(snapshot) = self.request(request).await? else {
            return Err(wrong_answer());
        };
        Ok(snapshot)
    }

    /// Reads the job whose id is `prefix` or begins with it.
    ///
    /// # Errors
    /// No job matches, several jobs match, or no node that has the job can be reached.
    pub async fn job(&self, prefix: JobIdPrefix) -> Result<JobSnapshot, RequestError> {
        self.ask_about_job(Request::Job(prefix)).await
    }

    /// Reads a job like [`job`](Self::job), for a caller that goes on to read its files, or those of its tasks.
    ///
    /// # Errors
    /// As [`job`](Self::job).
    #[doc(hidden)]
    pub async fn job_to_read(&self, prefix: JobIdPrefix) -> Result<JobSnapshot, RequestError> {
        let is_supported = all_have_level(&self.snapshot().view, ACCEPTED_SUCCESS_LEVEL);
        self.ask_about_job(if is_supported { Request::JobToRead(prefix) } else { Request::Job(prefix) }).await
    }

    /// Reads the job as soon as its version differs from `known`, or after `timeout`.
    ///
    /// # Errors
    /// As [`job`](Self::job).
    pub async fn watch(
        &self,
        job: ObjectId,
        known: Option<Version>,
        timeout: Duration,
    ) -> Result<JobSnapshot, RequestError> {
        let until = Instant::now() + timeout;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            // Short calls, so that another replica takes over soon if a node dies.
            let patience = left.min(WATCH_CALL_TIMEOUT);
            let snapshot = self.ask_about_job(Request::Watch { job, known, patience }).await?;
            if known != Some(snapshot.version) || left.is_zero() {
                return Ok(snapshot);
            }
        }
    }

    /// Cancels the job. If the job has ended or is already cancelled, this changes nothing and is no error.
    ///
    /// # Errors
    /// As [`job`](Self::job).
    pub async fn cancel(&self, prefix: JobIdPrefix, reason: String) -> Result<JobSnapshot, RequestError> {
        self.ask_about_job(Request::Cancel { job: prefix, reason }).await
    }

    /// Pauses or resumes a schedule.
    ///
    /// # Errors
    /// As [`job`](Self::job). Also if the job is no schedule.
    pub async fn pause(&self, prefix: JobIdPrefix, is_paused: bool) -> Result<JobSnapshot, RequestError> {
        self.ask_about_job(Request::Pause { job: prefix, is_paused }).await
    }

    /// Changes, holds or releases a job or an array that has not ended.
    ///
    /// # Errors
    /// As [`job`](Self::job). Also if the update cannot apply to the job, or if a member is too old.
    pub async fn update(&self, prefix: JobIdPrefix, update: Update) -> Result<JobSnapshot, RequestError> {
        self.ask_about_job(Request::Update { job: prefix, update }).await
    }

    /// Triggers or retires a schedule. Returns the new run, or the changed schedule.
    ///
    /// # Errors
    /// As [`pause`](Self::pause). Also if the schedule may begin no run now.
    pub async fn act_on_schedule(
        &self,
        prefix: JobIdPrefix,
        action: ScheduleAction,
    ) -> Result<JobSnapshot, RequestError> {
        self.ask_about_job(Request::Schedule { job: prefix, action }).await
    }

    /// Explains why the job runs or does not run.
    ///
    /// # Errors
    /// As [`job`](Self::job).
    pub async fn explain(&self, prefix: JobIdPrefix) -> Result<Explanation, RequestError> {
        let Response::Explanation(explanation) = self.request(Request::Explain(prefix)).await? else {
            return Err(wrong_answer());
        };
        Ok(explanation)
    }

    /// Reads one page of the list of all jobs, newest first. It can have fewer than `limit` jobs, or none, although more
    /// follow: [`JobPage::next`] tells.
    ///
    /// # Errors
    /// The node is too busy, not ready, or shutting down.
    pub async fn list(
        &self,
        filter: JobFilter,
        after: Option<ListCursor>,
        limit: u32,
    ) -> Result<JobPage, RequestError> {
        let only_dependent = filter.dependent;
        let mut page = self.list_with_retries(filter, after, limit).await?;
        if only_dependent {
            page.complete_until = page.next();
            page.records.retain(|record| record.is_dependent());
        }
        Ok(page)
    }

    /// Like [`list`](Self::list), but the condition `dependent` also accepts all retries.
    pub(crate) async fn list_with_retries(
        &self,
        filter: JobFilter,
        after: Option<ListCursor>,
        limit: u32,
    ) -> Result<JobPage, RequestError> {
        let page = self.list_encoded(filter, after, limit).await?;
        let decoded = tokio::task::spawn_blocking(|| page.decode()).await;
        decoded.map_err(|error| RequestError::new(ErrorCode::Internal, error.to_string()))?
    }

    /// Like [`list`](Self::list), but the caller decodes the records, and `dependent` also accepts all retries.
    #[doc(hidden)]
    pub async fn list_encoded(
        &self,
        filter: JobFilter,
        after: Option<ListCursor>,
        limit: u32,
    ) -> Result<JobPage<EncodedJob>, RequestError> {
        let until = Instant::now() + MAX_SEARCH_TIME;
        let mut page = self.read_list(filter.clone(), after, limit).await?;
        while let Some(after) = page.next()
            && let Some(left @ 1..) = limit.checked_sub(page.records.len() as u32)
            && !page.is_large
            && Instant::now() < until
        {
            page.append(self.read_list(filter.clone(), Some(after), left).await?);
        }
        Ok(page)
    }

    /// Reads what the nodes find in a short time.
    async fn read_list(
        &self,
        filter: JobFilter,
        after: Option<ListCursor>,
        limit: u32,
    ) -> Result<JobPage<EncodedJob>, RequestError> {
        let _slot = self.list_slots.acquire().await;
        let partitions = PartitionSet::default();
        let answer = self.request(Request::List { filter, after, limit, partitions, accepts_encoded: true }).await?;
        if let Response::Jobs(page) = answer {
            return Ok(page.encode());
        }
        let Response::EncodedJobs(page) = answer else { return Err(wrong_answer()) };
        Ok(page)
    }

    /// Reads the state of all queues, in the order of their names.
    ///
    /// # Errors
    /// The node is too busy, not ready, or shutting down.
    pub async fn queues(&self) -> Result<Vec<QueueStatus>, RequestError> {
        let Response::Queues(mut queues) =
            self.request(Request::Queues { partitions: PartitionSet::default() }).await?
        else {
            return Err(wrong_answer());
        };
        queues.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(queues)
    }

    /// Reads a part of an attempt's log from `node`, which ran the attempt.
    ///
    /// # Errors
    /// The node cannot be reached, or has no such log.
    pub(super) async fn read_log_of_executor(
        &self,
        node: NodeId,
        request: LogRequest,
    ) -> Result<LogChunk, RequestError> {
        self.send(|answer| Command::ReadLog(node, request, answer)).await
    }

    /// Reads what the running attempts of `node` use.
    #[doc(hidden)]
    pub async fn activity(&self, node: NodeId, job: Option<ObjectId>) -> Result<NodeActivity, RequestError> {
        self.send(|answer| Command::ReadActivity(node, job, answer)).await
    }

    /// Reads the last merges of concurrent copies of a job on `node`.
    #[doc(hidden)]
    pub async fn merges(&self, node: NodeId, job: ObjectId) -> Result<Vec<MergeTrace>, RequestError> {
        self.send(|answer| Command::ReadMerges(node, job, answer)).await
    }

    /// Reads a blob, such as a result or a log tail: from this node, else from `nodes` one after the other.
    ///
    /// # Errors
    /// No node that can be reached has the blob.
    pub async fn read_blob(&self, blob: BlobRef, nodes: Vec<NodeId>) -> Result<Blob, RequestError> {
        self.send(|answer| Command::ReadBlob(blob, nodes, answer)).await
    }

    /// Reads the blob of a piece. A loss of all its copies is a lasting error, so that no job waits for them.
    pub(crate) async fn read_piece(&self, blob: BlobRef, nodes: Vec<NodeId>) -> Result<Blob, RequestError> {
        let read = self.read_blob(blob, nodes).await;
        if read.as_ref().is_err_and(|error| *error == not_in_reach())
            && let Some(transfers) = self.transfers.upgrade()
        {
            return match Box::pin(transfers.search(blob)).await {
                BlobFetchResult::Found(found) => Ok(found),
                BlobFetchResult::Failed => read,
                BlobFetchResult::Absent => {
                    Err(RequestError::new(ErrorCode::NotFound, "all copies of a piece of the file are lost or damaged"))
                }
            };
        }
        read
    }

    /// Whether this node or one of `nodes` has an undamaged copy of the blob. Each checks its own disk.
    #[doc(hidden)]
    pub async fn is_intact(&self, blob: BlobRef, nodes: Vec<NodeId>) -> bool {
        let Some(transfers) = self.transfers.upgrade() else { return self.read_blob(blob, nodes).await.is_ok() };
        let snapshot = self.snapshot();
        let others = nodes.iter().filter(|node| **node != snapshot.node).filter_map(|node| snapshot.view.get(node));
        let others = others.map(|member| (member.info.node, member.info.cluster_addr)).collect();
        nodes.contains(&snapshot.node)
            && (transfers.reader.was_checked(blob).await || self.read_blob(blob, Vec::new()).await.is_ok())
            || Box::pin(transfers.is_intact_on(blob, others)).await
    }

    /// Starts to drain this node (`true`), or stops draining it (`false`).
    ///
    /// # Errors
    /// The node is too busy, or shutting down.
    pub async fn drain(&self, on: bool) -> Result<(), RequestError> {
        self.send(|answer| Command::Drain(on, answer)).await
    }

    /// Starts to drain this node, and stops its jobs so that they continue elsewhere. They use no retry.
    ///
    /// # Errors
    /// The node is too busy, or shutting down.
    pub async fn drain_now(&self) -> Result<(), RequestError> {
        self.send(Command::DrainNow).await
    }

    /// Gives another node an order to drain, or only asks it for its progress.
    #[doc(hidden)]
    pub async fn drain_other(&self, node: NodeId, order: Option<DrainOrder>) -> Result<DrainProgress, RequestError> {
        let Response::Drain(progress) = self.request_from(node, Request::Drain(order)).await? else {
            return Err(wrong_answer());
        };
        Ok(progress)
    }

    /// Sets whether this node takes jobs. If not, it stops its jobs so that they continue elsewhere, and keeps its records.
    ///
    /// # Errors
    /// The node is too busy, or shutting down.
    pub async fn set_open(&self, is_open: bool) -> Result<(), RequestError> {
        self.send(|answer| Command::SetOpen(is_open, answer)).await
    }

    /// Counts the jobs and records that would be affected if `node` went down.
    ///
    /// # Errors
    /// This node is too busy, or shutting down.
    pub async fn dependents(&self, node: NodeId) -> Result<NodeImpact, RequestError> {
        let Response::NodeImpact(impact) = self.request(Request::NodeImpact(node)).await? else {
            return Err(wrong_answer());
        };
        Ok(impact)
    }

    /// Forgets a member that is down or has left, on all nodes. Use this if the member will not return.
    ///
    /// # Errors
    /// The member is alive or unknown, or this node is too busy or shutting down.
    pub async fn forget(&self, node: NodeId) -> Result<(), RequestError> {
        self.send(|answer| Command::Forget(node, answer)).await
    }

    /// Frees a stored file when its leases have ended, unless a job needs it.
    ///
    /// # Errors
    /// The node is too busy, or shutting down.
    #[doc(hidden)]
    pub async fn release_file(&self, file: ObjectId) -> Result<(), RequestError> {
        self.send(|answer| Command::ReleaseFile(file, answer)).await
    }

    /// Makes an invite that admits further nodes. Returns it with its end.
    ///
    /// # Errors
    /// The node runs without security, is too busy, or shutting down.
    pub async fn invite(&self, valid_for: Duration) -> Result<(Invite, Timestamp), RequestError> {
        self.send(|answer| Command::Invite(valid_for, answer)).await
    }

    /// Ends all invites. If there is a `node`, it no longer belongs to the cluster, and can never return with its key.
    ///
    /// # Errors
    /// The node runs without security, does not know the other one, is too busy, or shutting down.
    pub async fn revoke(&self, node: Option<NodeId>) -> Result<(), RequestError> {
        self.send(|answer| Command::Revoke(node, answer)).await
    }

    /// Makes a token, with which a person or program uses the HTTP interface. `addresses` are those of nodes for clients.
    ///
    /// # Errors
    /// The node runs without security, is too busy, or shutting down.
    pub async fn create_token(&self, permission: Permission, addresses: Vec<String>) -> Result<Token, RequestError> {
        self.send(|answer| Command::CreateToken(permission, addresses, answer)).await
    }

    /// Revokes the selected tokens. With `cancels_jobs`, the nodes cancel the jobs of those with the role `submit`.
    ///
    /// # Errors
    /// There is no such token. The node runs without security, is too busy, or shutting down.
    pub async fn revoke_token(&self, tokens: TokenSelection, cancels_jobs: bool) -> Result<(), RequestError> {
        self.send(|answer| Command::RevokeToken(tokens, cancels_jobs, answer)).await
    }

    /// Sets the value of a secret. `None` removes it.
    ///
    /// # Errors
    /// There is no such secret, or there are too many. The node runs without security, is too busy, or shutting down.
    pub async fn set_secret(&self, name: String, value: Option<Vec<u8>>) -> Result<(), RequestError> {
        self.send(|answer| Command::SetSecret(name, value, answer)).await
    }

    /// Reads a new snapshot of the node's state.
    ///
    /// # Errors
    /// The node is too busy, or shutting down.
    pub async fn fresh_snapshot(&self) -> Result<Arc<Snapshot>, RequestError> {
        self.send(Command::Snapshot).await
    }

    /// Tells placement that an autoscaler may be watching. A busy node drops this; the autoscaler will ask again.
    #[doc(hidden)]
    pub fn note_scaling_request(&self, min_nodes: u32) {
        _ = self.commands.try_send(Command::NoteScalingRequest { min_nodes });
    }

    /// Reads the state of each member, with the reasons.
    ///
    /// # Errors
    /// The node is too busy, or shutting down.
    pub async fn members(&self) -> Result<Box<MembershipReport>, RequestError> {
        self.send(Command::Members).await
    }

    /// Returns the latest snapshot without waiting. It is up to two seconds old.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshots.borrow())
    }

    /// Returns a receiver that is notified of every new snapshot.
    pub fn snapshots(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.snapshots.clone()
    }

    /// Returns a receiver for all further events of the cluster, each with the node that sent it. A receiver that is
    /// too slow misses events. Its next `recv` then returns their number as an error.
    pub fn events(&self) -> broadcast::Receiver<(NodeId, Event)> {
        self.events.subscribe()
    }

    /// Whether the loop of the node has ended, so that no request can succeed any more.
    #[doc(hidden)]
    pub fn is_stopped(&self) -> bool {
        self.commands.is_closed()
    }

    async fn send<T>(&self, command: impl FnOnce(ReplySender<T>) -> Command) -> Result<T, RequestError> {
        let (answer, answered) = oneshot::channel();
        self.commands.try_send(command(answer)).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => {
                RequestError::new(ErrorCode::SlowDown, "this node already handles the maximum number of requests")
                    .with_hint("try again in a second, or ask another node")
            }
            mpsc::error::TrySendError::Closed(_) => shutting_down(),
        })?;
        answered.await.unwrap_or_else(|_| Err(shutting_down()))
    }
}

fn receipt_in(response: Response) -> Result<Receipt, RequestError> {
    Ok(submitted(response)?.pop().ok_or_else(wrong_answer)??.receipt)
}

fn submitted(response: Response) -> Result<Vec<Result<Submitted, RequestError>>, RequestError> {
    let Response::Submitted(outcomes) = response else { return Err(wrong_answer()) };
    let result = |outcome| match outcome {
        SubmitOutcome::Written(submitted) => Ok(submitted),
        SubmitOutcome::Refused(error) => Err(error),
        SubmitOutcome::NotOwner => Err(wrong_answer()),
    };
    Ok(outcomes.into_iter().map(result).collect())
}

/// The error for an answer that does not belong to the request. Only a faulty node sends one.
fn wrong_answer() -> RequestError {
    RequestError::new(ErrorCode::Internal, "a node answered with something else than the request asks for")
}

fn shutting_down() -> RequestError {
    RequestError::new(ErrorCode::Unavailable, "this node is shutting down").with_hint("ask another node")
}
