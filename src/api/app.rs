//! Holds the state that all handlers share, and asks the node for them within the limits of the client.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use futures_util::future::BoxFuture;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::auth::console_name::ConsoleName;
use super::auth::requester::{Requester, checked_for_change};
use super::config::ApiConfig;
use super::diagnostics::request_counts::Counts;
use super::http::errors::ApiError;
use super::jobs::monotonic_reads;
use super::jobs::watches::Watches;
use super::limits::adaptive_submits::{Admission, Admitted};
use super::limits::client_shares::{Remotes, Share};
use super::limits::turns::{Turn, Work};
use super::status::job_index::JobIndex;
use flockwork_model::id::{JobIdPrefix, ObjectId};
use flockwork_model::job::{Job, JobState, Version};
use flockwork_model::request::{ErrorCode, JobFilter, JobPage, JobSnapshot, ListCursor, RequestError};
use flockwork_model::roster::Role;
use flockwork_model::verdict::ClusterState;
use flockwork_model::wire::MAX_LIST_RECORDS;
use flockwork_node::files::ClusterFiles;
use flockwork_node::handle::Handle;
use flockwork_node::work::NewRetries;
use flockwork_protocol::unknown_job::unknown_job;

/// Longest time in which the node answers a long poll if nothing changes.
pub(super) const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before the next long poll after one that failed.
const LONG_POLL_RETRY_DELAY: Duration = Duration::from_millis(250);

/// All clients without a token together get this part of `max_requests`. Every job can send such requests.
const STRANGERS_SHARE: usize = 16;

/// The place of an open request among all requests of its kind, and among those of its token.
#[derive(Debug)]
pub(crate) struct RequestSlot {
    _of_all: OwnedSemaphorePermit,
    of_token: Option<Turn>,
}

impl RequestSlot {
    /// Waits until the token of the request has memory to send a stored file of this size.
    pub(super) async fn download_turn(&self, bytes: u64) -> Option<Turn> {
        Some(Turn::wait_for(self.of_token.as_ref()?.share(), Work::Download(bytes)).await)
    }
}

/// State that all handlers share, and the own handle of a request that waits for slow replicas.
#[derive(Debug, Clone)]
pub(crate) struct App(Arc<Shared>, Option<Arc<Handle>>);

#[derive(Debug)]
struct Shared {
    handle: Handle,
    config: ApiConfig,
    stop: CancellationToken,
    counts: Counts,
    short: Arc<Semaphore>,
    /// The places of clients without a token among the short requests.
    of_strangers: Arc<Semaphore>,
    submits: Admission,
    long: Arc<Semaphore>,
    body_bytes: Arc<Semaphore>,
    remotes: Remotes,
    files: ClusterFiles,
    index: JobIndex,
    watches: Watches,
    new_retries: NewRetries,
    retries_of_runs: tokio::sync::Mutex<()>,
    console_name: ConsoleName,
}

impl App {
    pub(super) fn new(handle: Handle, config: ApiConfig, stop: CancellationToken) -> Self {
        let config = limit_by_open_files(config);
        let semaphore = |permits: usize| Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)));
        Self(
            Arc::new(Shared {
                files: ClusterFiles::new(handle.clone()),
                handle,
                short: semaphore(config.max_requests),
                of_strangers: semaphore(config.max_requests.div_ceil(STRANGERS_SHARE)),
                submits: Admission::new(Instant::now()),
                long: semaphore(config.max_long_requests),
                body_bytes: semaphore(config.max_body_bytes_in_all),
                remotes: Remotes::new(&config),
                config,
                stop,
                counts: Counts::default(),
                index: JobIndex::default(),
                watches: Watches::default(),
                new_retries: NewRetries::default(),
                retries_of_runs: tokio::sync::Mutex::default(),
                console_name: ConsoleName::random(),
            }),
            None,
        )
    }

    pub(super) fn with_patience(&self, patience: Duration) -> Self {
        Self(Arc::clone(&self.0), Some(Arc::new(self.0.handle.with_patience(patience))))
    }

    pub(super) fn handle(&self) -> &Handle {
        self.1.as_deref().unwrap_or(&self.0.handle)
    }

    pub(super) fn config(&self) -> &ApiConfig {
        &self.0.config
    }

    /// Reads all tasks of an array, or those in one state, and returns what `pick` takes from them.
    pub(super) async fn tasks<T>(
        &self,
        array: ObjectId,
        state: Option<JobState>,
        pick: impl Fn(&Job) -> Option<T>,
    ) -> Result<Vec<T>, ApiError> {
        let (mut picked, filter) = (Vec::new(), JobFilter { array: Some(array), state, ..JobFilter::default() });
        self.for_each_job(filter, |task| picked.extend(pick(task))).await.map(|_| picked)
    }

    /// Shows `visit` all jobs that the filter accepts. Returns whether all nodes have answered.
    pub(super) async fn for_each_job(&self, filter: JobFilter, mut visit: impl FnMut(&Job)) -> Result<bool, ApiError> {
        let (mut is_complete, mut after) = (true, None);
        loop {
            let page = self.list(filter.clone(), after, MAX_LIST_RECORDS as u32).await?;
            page.records.iter().for_each(|job| visit(job));
            (is_complete, after) = (is_complete && page.missing.is_empty(), page.next());
            if after.is_none() {
                return Ok(is_complete);
            }
        }
    }

    /// Lets the earlier results of these new retries stay as long as theirs.
    pub(super) fn keep_works_of(&self, retries: Vec<ObjectId>) {
        self.0.new_retries.add(&self.0.handle, retries);
    }

    /// Orders the requests that retry runs of schedules.
    pub(super) fn retries_of_runs(&self) -> &tokio::sync::Mutex<()> {
        &self.0.retries_of_runs
    }

    pub(super) fn console_name(&self) -> &ConsoleName {
        &self.0.console_name
    }

    pub(super) fn counts(&self) -> &Counts {
        &self.0.counts
    }

    pub(super) fn stop(&self) -> &CancellationToken {
        &self.0.stop
    }

    pub(super) fn index(&self) -> &JobIndex {
        &self.0.index
    }

    pub(super) fn files(&self) -> ClusterFiles {
        self.0.files.with_own_limits(self.handle().clone())
    }

    pub(super) fn remotes(&self) -> &Remotes {
        &self.0.remotes
    }

    /// The bytes that all request bodies together can still use.
    pub(super) fn body_bytes(&self) -> &Arc<Semaphore> {
        &self.0.body_bytes
    }

    /// Reserves one of the places for short requests without a token.
    pub(super) fn stranger_slot(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let too_many = |_| ApiError::slow_down("this node has too many requests without a token");
        Arc::clone(&self.0.of_strangers).try_acquire_owned().map_err(too_many)
    }

    /// Reserves one of `max_requests`, until the slot is dropped.
    pub(super) fn short_slot(&self) -> Result<RequestSlot, ApiError> {
        self.slot(&self.0.short, |share| &share.requests).ok_or_else(|| {
            let limit = self.config().max_requests;
            ApiError::slow_down(format!("this node answers at most {limit} requests at once"))
                .with_hint("each token can have half of them")
        })
    }

    /// Starts the submit of a single job, if few enough are in progress.
    pub(super) fn submit_slot(&self) -> Result<Admitted<'_>, ApiError> {
        let busy = || ApiError::slow_down("this node already has as many submits in progress as it can answer quickly");
        self.0.submits.admit(Instant::now()).ok_or_else(busy)
    }

    /// Reserves one of `max_long_requests`, until the slot is dropped.
    pub(super) fn long_slot(&self) -> Result<RequestSlot, ApiError> {
        self.slot(&self.0.long, |share| &share.connections).ok_or_else(|| {
            let limit = self.config().max_long_requests;
            ApiError::slow_down(format!("this node has at most {limit} open streams, logs and waits"))
                .with_hint("each token can have half of them")
        })
    }

    fn slot(&self, of_all: &Arc<Semaphore>, of_token: fn(&Share) -> &Arc<Semaphore>) -> Option<RequestSlot> {
        let of_token = match self.token_share() {
            Some(share) => Some(Turn::try_take(share, of_token, 1)?),
            None => None,
        };
        Some(RequestSlot { _of_all: Arc::clone(of_all).try_acquire_owned().ok()?, of_token })
    }

    /// Waits until the sender of the current request may do the work. Administrators need no turn.
    pub(super) async fn turn(&self, work: Work) -> Option<Turn> {
        Some(Turn::wait_for(self.share_for_turns()?, work).await)
    }

    /// The share whose turns the present request needs. `None` for administrators, and without a token.
    pub(super) fn share_for_turns(&self) -> Option<Arc<Share>> {
        self.token_share().filter(|_| Requester::current().role() != Some(Role::Admin))
    }

    /// The share of the token with which the present request was sent. `None` without a token.
    pub(super) fn token_share(&self) -> Option<Arc<Share>> {
        match Requester::current() {
            Requester::Token(permission) => Some(self.0.remotes.share_of_token(permission.name)),
            Requester::Trusted | Requester::Stranger => None,
        }
    }

    /// Asks the node a small question when it is the sender's turn.
    pub(super) async fn answer<T>(
        &self,
        request: impl Future<Output = Result<T, RequestError>> + Send,
    ) -> Result<T, ApiError> {
        self.ask(Some(Work::OneJob), Box::pin(request)).await
    }

    /// Reads a page of jobs when it is the sender's turn.
    pub(super) async fn list(
        &self,
        filter: JobFilter,
        after: Option<ListCursor>,
        limit: u32,
    ) -> Result<JobPage, ApiError> {
        self.answer_about_many(self.handle().list(filter, after, limit)).await
    }

    /// Asks the node a question about many jobs when it is the sender's turn.
    pub(super) async fn answer_about_many<T>(
        &self,
        request: impl Future<Output = Result<T, RequestError>> + Send,
    ) -> Result<T, ApiError> {
        self.ask(Some(Work::ManyJobs), Box::pin(request)).await
    }

    /// Waits for an answer of the node, at most for `answer_timeout` and the patience of the client.
    pub(super) async fn in_time<T>(
        &self,
        request: impl Future<Output = Result<T, RequestError>> + Send,
    ) -> Result<T, ApiError> {
        self.ask(None, Box::pin(request)).await
    }

    /// Waits for a turn if `work` needs one, and then for the answer. The request is boxed, so that the program has this
    /// code once for each type of answer, and not for each caller.
    async fn ask<T>(&self, work: Option<Work>, request: BoxFuture<'_, Result<T, RequestError>>) -> Result<T, ApiError> {
        let _turn = match work {
            Some(work) => self.turn(work).await,
            None => None,
        };
        match timeout(self.config().answer_timeout + self.handle().patience(), request).await {
            Ok(answer) => answer.map_err(ApiError::from),
            Err(_) => Err(ApiError::unavailable("the node did not answer in time")),
        }
    }

    /// Reads a job that is at least as new as what the client has seen.
    pub(super) async fn job(&self, prefix: JobIdPrefix) -> Result<JobSnapshot, ApiError> {
        let found = self.job_as_found(prefix).await;
        monotonic_reads::checked(self, prefix, found).await
    }

    /// Reads a job like [`job`](Self::job), for a client that gets its files.
    pub(super) async fn job_to_read(&self, prefix: JobIdPrefix) -> Result<JobSnapshot, ApiError> {
        let found = self.only_job(prefix, self.answer(self.handle().job_to_read(prefix)).await);
        monotonic_reads::checked(self, prefix, found).await
    }

    /// Reads a job, whatever the client has seen of it.
    pub(super) async fn job_as_found(&self, prefix: JobIdPrefix) -> Result<JobSnapshot, ApiError> {
        self.only_job(prefix, self.answer(self.handle().job(prefix)).await)
    }

    /// Passes on the answer about a job. A stored file counts as unknown: its id is a hash of the content, and others could find out whether a
    /// certain file is stored.
    fn only_job(&self, prefix: JobIdPrefix, found: Result<JobSnapshot, ApiError>) -> Result<JobSnapshot, ApiError> {
        match found {
            Ok(answer) if answer.record.is_file() => Err(unknown_job(prefix, &self.handle().snapshot().view).into()),
            Err(error) if error.status == StatusCode::NOT_FOUND && self.seeks_cluster() => Err(error.with_hint(
                "this answer is incomplete: the node has not reached its cluster; `flockwork status` says why",
            )),
            answer => answer,
        }
    }

    /// Whether the node is split from a cluster of which it knows no member, as when no seed has answered.
    pub(super) fn seeks_cluster(&self) -> bool {
        let verdict = &self.handle().snapshot().assessment.verdict;
        verdict.state == ClusterState::Split && verdict.nodes.is_empty()
    }

    /// Returns the whole id of a job that the sender of the current request wants to change.
    ///
    /// # Errors
    /// There is no such job, or it belongs to somebody else.
    pub(super) async fn job_to_change(&self, prefix: JobIdPrefix) -> Result<JobIdPrefix, ApiError> {
        if Requester::current().role() == Some(Role::Admin) {
            return Ok(prefix);
        }
        checked_for_change(&self.job(prefix).await?.record, prefix)
    }

    /// Returns the job as soon as its version differs from `known`. Returns `None` if the job does not change within
    /// about `max_wait`, or if no node can answer at the moment. After an error, further calls would fail as well.
    pub(super) async fn wait_for_change(
        &self,
        job: ObjectId,
        known: Option<Version>,
        max_wait: Duration,
    ) -> Result<Option<JobSnapshot>, ApiError> {
        let max_wait = max_wait.min(LONG_POLL_TIMEOUT);
        let request =
            timeout(max_wait + self.config().answer_timeout, self.0.watches.watch(self.handle(), job, known, max_wait));
        let result = tokio::select! {
            () = self.stop().cancelled() => return Err(shutting_down()),
            result = request => result,
        };
        let error = match result {
            Ok(Some(Ok(answer))) => return Ok((Some(answer.version) != known).then_some(answer)),
            Ok(Some(Err(error))) => error,
            Ok(None) | Err(_) => return Ok(None),
        };
        match error.code {
            ErrorCode::SlowDown | ErrorCode::Unavailable => self.delay_retry().await.map(|()| None),
            ErrorCode::Malformed
            | ErrorCode::NotFound
            | ErrorCode::Conflict
            | ErrorCode::TooLarge
            | ErrorCode::Invalid
            | ErrorCode::Full
            | ErrorCode::Internal => Err(error.into()),
        }
    }

    /// Waits before a request is repeated that no node could answer. Fails if the node stops.
    pub(super) async fn delay_retry(&self) -> Result<(), ApiError> {
        tokio::select! {
            () = self.stop().cancelled() => Err(shutting_down()),
            () = tokio::time::sleep(LONG_POLL_RETRY_DELAY) => Ok(()),
        }
    }
}

/// Limits the connections to half of the files that this process may open. The node needs the others, for instance to
/// start jobs.
fn limit_by_open_files(config: ApiConfig) -> ApiConfig {
    let Some(files) = getrlimit(Resource::Nofile).current else { return config };
    let max_connections = config.max_connections.min(usize::try_from(files / 2).unwrap_or(usize::MAX)).max(2);
    let max_long_requests = config.max_long_requests.min(max_connections / 2);
    ApiConfig { max_connections, max_long_requests, ..config }
}

pub(super) fn shutting_down() -> ApiError {
    ApiError::unavailable("this node is shutting down")
}
