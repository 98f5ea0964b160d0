//! Serves the HTTP API, the metrics and the web console of one node.
//!
//! Invariants:
//!
//! - Every node answers for the whole cluster.
//! - The handlers ask the node through its [`Handle`]. They keep only counters, limits, and an index of jobs that
//!   exists while a console is open (`job_index`).
//! - All errors have one form (`errors`).
//! - Every buffer, queue and number of requests has a limit, and every wait has a deadline.
//! - A panic in a handler causes one answer with status 500. The node keeps running.
//! - Clients need a token, except the OS user of the node on its own machine (`access`). Each route names the role that
//!   it needs, in the attribute `security` of its documentation.
//! - The OpenAPI document is generated from the handlers, so it is never out of date.
//!
//! There are two kinds of requests, with separate limits. Short requests are answered at once. Long requests are event
//! streams, followed logs and waits: they keep their connection, and end when the node stops.
#![allow(clippy::disallowed_methods, reason = "the HTTP server sets the deadlines of its sockets and requests")]

mod auth;
mod cluster;
mod console;
mod diagnostics;
mod http;
mod jobs;
mod limits;
mod status;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Bytes;
use axum::extract::DefaultBodyLimit;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::IntoResponse;
use rustix::process::{Resource, getrlimit};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tower_http::catch_panic::CatchPanicLayer;
use tower_http::compression::CompressionLayer;
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use self::auth::access;
use self::auth::browser_checks::ConsoleName;
use self::auth::requester::Requester;
use self::cluster::autoscale;
use self::cluster::impact;
use self::cluster::invites;
use self::cluster::nodes;
use self::cluster::secrets;
use self::cluster::tokens;
use self::diagnostics::debug;
use self::diagnostics::faults;
use self::diagnostics::health;
use self::diagnostics::health::Counts;
use self::http::compression;
use self::http::errors::ApiError;
use self::http::input;
use self::http::openapi;
use self::http::server;
use self::jobs::backup;
use self::jobs::bulk;
use self::jobs::events;
use self::jobs::files;
use self::jobs::logs;
use self::jobs::queues;
use self::jobs::read;
use self::jobs::schedules;
use self::jobs::services;
use self::jobs::submit;
use self::jobs::watches::Watches;
use self::limits::adaptive_submits::{Admission, Admitted};
use self::limits::client_shares::{Remotes, Share};
use self::limits::turns::{Turn, Work};
use self::status::job_index::JobIndex;
use self::status::merges;
use self::status::summary;
use self::status::timeline;
use crate::io::credentials::Credentials;
use crate::io::faults::Faults;
use crate::model::id::{JobIdPrefix, ObjectId};
use crate::model::job::Version;
use crate::model::request::{ErrorCode, JobFilter, JobPage, JobSnapshot, ListCursor, RequestError};
use crate::model::roster::Role;
use crate::node::files::ClusterFiles;
use crate::node::handle::Handle;

/// Settings of the HTTP server.
#[derive(Debug, Clone)]
pub struct ApiConfig {
    /// Names that clients may use for this node in the `Host` header, besides `localhost` and all IP addresses. The
    /// node answers 403 to any other name. Otherwise a hostile website could make its own domain name point to this
    /// node, and the browsers of its visitors would let it read the answers (DNS rebinding).
    pub allowed_hosts: Vec<String>,
    /// Whether clients without a token may use the name `localhost`. The default is `true`. Set it to `false` if another
    /// program can listen on the same port of `127.0.0.1` or `::1`: browsers would treat its pages like those of the node.
    pub allows_localhost: bool,
    /// Longest time in which a client sends the headers of a request, and longest idle time between two requests. The
    /// default is 15 s. A higher value helps slow clients, but idle clients then keep their connections for longer.
    pub header_timeout: Duration,
    /// Longest time in which a client sends the body of a request. The default is 60 s.
    pub body_timeout: Duration,
    /// Longest time in which the node answers a short request. The default is 30 s, more than the node's own deadlines.
    pub answer_timeout: Duration,
    /// Answers clients of every OS user and every machine. By default, only the OS user of this process and root are
    /// answered without a token, from this machine.
    pub insecure: bool,
    /// The credentials of the node ([`Node::credentials`](crate::node::Node::credentials)). With them, the server also
    /// speaks HTTPS and accepts tokens.
    pub credentials: Option<Arc<Credentials>>,
    /// Highest number of open connections. Further clients wait until a connection is free. The default is 2048. The
    /// value must exceed `max_long_requests`. Otherwise long requests can take all connections. The last sixteenth is for
    /// the user of the node and root. Others then get 429, or take the place of an address that has more connections.
    pub max_connections: usize,
    /// Highest number of connections from one remote address. The node answers 429 to further ones. The default is 256.
    /// On this machine, each OS user counts like an address, but the user of the node and root have no limit. An isolated
    /// job gets a sixteenth.
    pub max_connections_per_address: usize,
    /// Highest number of short requests that are answered at once. The node answers 429 to further ones. The default is
    /// 512. A request counts from the moment when its body has arrived.
    pub max_requests: usize,
    /// Highest number of open event streams, logs and waits. The node answers 429 to further ones. The default is 1024.
    /// Each token can have half of them.
    pub max_long_requests: usize,
    /// Highest number of bytes in all request bodies that the node holds at once. The node answers 429 to further ones.
    /// The default is 256 MiB. Each token can use half of them.
    pub max_body_bytes_in_all: usize,
    /// Highest number of bytes in all request bodies from one remote address. The default is 64 MiB, and the minimum is
    /// 16 MiB, the size of the largest body. On this machine, each OS user counts like an address.
    pub max_body_bytes_per_address: usize,
    /// Time for open requests to finish when the node stops. The default is 5 s.
    pub shutdown_grace: Duration,
    /// The faults that `POST /debug/faults` sets. By default they are disarmed, and the node answers 403.
    pub faults: Faults,
}

impl Default for ApiConfig {
    fn default() -> Self {
        Self {
            allowed_hosts: Vec::new(),
            allows_localhost: true,
            insecure: false,
            credentials: None,
            header_timeout: Duration::from_secs(15),
            body_timeout: Duration::from_secs(60),
            answer_timeout: Duration::from_secs(30),
            max_connections: 2_048,
            max_connections_per_address: 256,
            max_requests: 512,
            max_long_requests: 1_024,
            max_body_bytes_in_all: 256 << 20,
            max_body_bytes_per_address: 64 << 20,
            shutdown_grace: Duration::from_secs(5),
            faults: Faults::disarmed(),
        }
    }
}

/// Serves HTTP and HTTPS on all `listeners` until `stop` is cancelled. Open requests then have `shutdown_grace` to
/// finish.
///
/// # Errors
/// The certificate cannot be stored. Clients and a lack of file descriptors cause no error: the server logs a warning and
/// continues.
pub async fn serve(
    listeners: impl IntoIterator<Item = TcpListener>,
    handle: Handle,
    config: ApiConfig,
    stop: CancellationToken,
) -> io::Result<()> {
    let app = App::new(handle, config, stop.clone());
    let router = router(&app);
    server::run(listeners.into_iter().collect(), router, app, stop).await
}

/// Returns the OpenAPI document that `/openapi.json` serves.
pub fn openapi() -> utoipa::openapi::OpenApi {
    let (short, unbounded) = documented_routes();
    let mut document = unbounded.merge(short).into_openapi();
    openapi::complete(&mut document);
    document
}

/// Longest time in which the node answers a long poll if nothing changes.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before the next long poll after one that failed.
const LONG_POLL_RETRY_DELAY: Duration = Duration::from_millis(250);

/// All clients without a token together get this part of `max_requests`. Every job can send such requests.
const STRANGERS_SHARE: usize = 16;

/// The place of an open request among all requests of its kind, and among those of its token.
#[derive(Debug)]
struct RequestSlot {
    _of_all: OwnedSemaphorePermit,
    of_token: Option<Turn>,
}

impl RequestSlot {
    /// Waits until the token of the request has memory to send a stored file of this size.
    async fn download_turn(&self, bytes: u64) -> Option<Turn> {
        Some(Turn::wait_for(self.of_token.as_ref()?.share(), Work::Download(bytes)).await)
    }
}

/// State that all handlers share.
#[derive(Debug, Clone)]
struct App(Arc<Shared>);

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
    console_name: ConsoleName,
}

impl App {
    fn new(handle: Handle, config: ApiConfig, stop: CancellationToken) -> Self {
        let config = limit_by_open_files(config);
        let semaphore = |permits: usize| Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)));
        Self(Arc::new(Shared {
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
            console_name: ConsoleName::random(),
        }))
    }

    fn handle(&self) -> &Handle {
        &self.0.handle
    }

    fn config(&self) -> &ApiConfig {
        &self.0.config
    }

    fn console_name(&self) -> &ConsoleName {
        &self.0.console_name
    }

    fn counts(&self) -> &Counts {
        &self.0.counts
    }

    fn stop(&self) -> &CancellationToken {
        &self.0.stop
    }

    fn index(&self) -> &JobIndex {
        &self.0.index
    }

    fn files(&self) -> ClusterFiles {
        self.0.files.with_own_limits()
    }

    /// Reserves one of `max_requests`, until the slot is dropped.
    fn short_slot(&self) -> Result<RequestSlot, ApiError> {
        self.slot(&self.0.short, |share| &share.requests).ok_or_else(|| {
            let limit = self.config().max_requests;
            ApiError::slow_down(format!("this node answers at most {limit} requests at once"))
                .with_hint("each token can have half of them")
        })
    }

    /// Starts the submit of a single job, if few enough are in progress.
    fn submit_slot(&self) -> Result<Admitted<'_>, ApiError> {
        let busy = || ApiError::slow_down("this node already has as many submits in progress as it can answer quickly");
        self.0.submits.admit(Instant::now()).ok_or_else(busy)
    }

    /// Reserves one of `max_long_requests`, until the slot is dropped.
    fn long_slot(&self) -> Result<RequestSlot, ApiError> {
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
    async fn turn(&self, work: Work) -> Option<Turn> {
        Some(Turn::wait_for(self.share_for_turns()?, work).await)
    }

    /// The share whose turns the present request needs. `None` for administrators, and without a token.
    fn share_for_turns(&self) -> Option<Arc<Share>> {
        self.token_share().filter(|_| Requester::current().role() != Some(Role::Admin))
    }

    /// The share of the token with which the present request was sent. `None` without a token.
    fn token_share(&self) -> Option<Arc<Share>> {
        match Requester::current() {
            Requester::Token(permission) => Some(self.0.remotes.share_of_token(permission.name)),
            Requester::Trusted | Requester::Stranger => None,
        }
    }

    /// Asks the node a small question when it is the sender's turn.
    async fn answer<T>(&self, request: impl Future<Output = Result<T, RequestError>>) -> Result<T, ApiError> {
        let _turn = self.turn(Work::OneJob).await;
        self.in_time(request).await
    }

    /// Reads a page of jobs when it is the sender's turn.
    async fn list(&self, filter: JobFilter, after: Option<ListCursor>, limit: u32) -> Result<JobPage, ApiError> {
        self.answer_about_many(self.handle().list(filter, after, limit)).await
    }

    /// Asks the node a question about many jobs when it is the sender's turn.
    async fn answer_about_many<T>(
        &self,
        request: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, ApiError> {
        let _turn = self.turn(Work::ManyJobs).await;
        self.in_time(request).await
    }

    /// Waits for an answer of the node, at most for `answer_timeout`.
    async fn in_time<T>(&self, request: impl Future<Output = Result<T, RequestError>>) -> Result<T, ApiError> {
        match timeout(self.config().answer_timeout, request).await {
            Ok(answer) => answer.map_err(ApiError::from),
            Err(_) => Err(ApiError::unavailable("the node did not answer in time")),
        }
    }

    /// Reads a job. A stored file counts as unknown: its id is a hash of the content, and others could find out whether a
    /// certain file is stored.
    async fn job(&self, prefix: JobIdPrefix) -> Result<JobSnapshot, ApiError> {
        let answer = self.answer(self.handle().job(prefix)).await?;
        if answer.record.is_file() { Err(RequestError::no_such_job(prefix).into()) } else { Ok(answer) }
    }

    /// Returns the job as soon as its version differs from `known`. Returns `None` if the job does not change within
    /// about `max_wait`, or if no node can answer at the moment. After an error, further calls would fail as well.
    async fn wait_for_change(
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
    async fn delay_retry(&self) -> Result<(), ApiError> {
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

fn shutting_down() -> ApiError {
    ApiError::unavailable("this node is shutting down")
}

#[derive(OpenApi)]
#[openapi(
    info(
        title = "flockwork",
        description = "Runs jobs on a cluster of equal nodes. Every node answers for the whole cluster.\n\n\
                       - Times are RFC 3339 in UTC. Durations are texts like `1m30s`, or numbers of seconds.\n\
                       - `{id}` of a job is its id, or its first digits: at least 4, and enough to be unique.\n\
                       - Clients on other machines need HTTPS and a token. On its own machine, a node answers the OS \
                       user who started it without a token.\n\
                       - Every error has the form of `ErrorBody`. Unknown fields and parameters are errors.\n\
                       - Each job is stored on several nodes, its replicas. One of them, its owner, decides when and \
                       where it runs.",
    ),
    tags(
        (name = "jobs", description = "Submit, read and cancel jobs"),
        (name = "files", description = "Store files for jobs, and read those that jobs have left"),
        (name = "nodes", description = "List, drain and remove nodes"),
        (name = "events", description = "Follow changes as they happen"),
        (name = "debug", description = "Diagnostics of one node, for operators"),
        (name = "health", description = "Health checks, metrics, the OpenAPI document and the web page"),
    )
)]
struct Document;

/// Returns the routes with their documentation: first those that count towards `max_requests`, then the others.
fn documented_routes() -> (OpenApiRouter<App>, OpenApiRouter<App>) {
    let short = OpenApiRouter::new()
        .routes(routes!(read::list))
        .routes(routes!(timeline::list))
        .routes(routes!(files::store_directory))
        .routes(routes!(files::list))
        .routes(routes!(summary::summary))
        .routes(routes!(submit::submit))
        .routes(routes!(read::read, read::cancel))
        .routes(routes!(submit::retry))
        .routes(routes!(bulk::cancel))
        .routes(routes!(bulk::retry))
        .routes(routes!(read::pause))
        .routes(routes!(schedules::trigger))
        .routes(routes!(schedules::retire))
        .routes(routes!(read::resume))
        .routes(routes!(read::locate))
        .routes(routes!(read::explain))
        .routes(routes!(queues::list))
        .routes(routes!(services::list))
        .routes(routes!(nodes::list))
        .routes(routes!(autoscale::autoscale))
        .routes(routes!(nodes::forget))
        .routes(routes!(impact::impact))
        .routes(routes!(invites::create, invites::end_all))
        .routes(routes!(invites::revoke))
        .routes(routes!(tokens::create, tokens::list))
        .routes(routes!(tokens::revoke))
        .routes(routes!(secrets::set, secrets::list))
        .routes(routes!(secrets::remove))
        .routes(routes!(nodes::drain, nodes::undrain, nodes::drain_progress))
        .routes(routes!(debug::convergence))
        .routes(routes!(debug::members))
        .routes(routes!(debug::ring))
        .routes(routes!(debug::copies))
        .routes(routes!(merges::report))
        .routes(routes!(faults::show, faults::set));
    let unbounded = OpenApiRouter::with_openapi(Document::openapi())
        .routes(routes!(read::wait))
        .routes(routes!(logs::read))
        .routes(routes!(files::store))
        .routes(routes!(backup::export))
        .routes(routes!(backup::import))
        .routes(routes!(files::read))
        .routes(routes!(files::result))
        .routes(routes!(services::read))
        .routes(routes!(events::of_job))
        .routes(routes!(events::all))
        .routes(routes!(health::live))
        .routes(routes!(health::ready))
        .routes(routes!(health::metrics))
        .routes(routes!(document))
        .routes(routes!(console::page));
    (short, unbounded)
}

fn router(app: &App) -> Router {
    let (short, unbounded) = documented_routes();
    let short = short
        .layer(DefaultBodyLimit::disable()) // `take_slot` limits the size
        .layer(axum::middleware::from_fn_with_state(app.clone(), access::take_slot));
    let (router, _) = unbounded.merge(short).split_for_parts();
    with_common_layers(console::add_files(router), app)
}

/// Adds the layers that all requests pass, from the outside in: count the request, catch panics, check access.
fn with_common_layers(router: Router<App>, app: &App) -> Router {
    let panics = app.clone();
    router
        .fallback(no_such_path)
        .method_not_allowed_fallback(no_such_method)
        .layer(axum::middleware::from_fn_with_state(app.clone(), access::admit))
        .layer(CompressionLayer::new().compress_when(compression::CompleteAnswer))
        .layer(CatchPanicLayer::custom(move |_| {
            panics.counts().count_panic();
            ApiError::internal("the node had an internal error while it answered; its log has the details")
                .into_response()
        }))
        .layer(axum::middleware::from_fn_with_state(app.clone(), health::count))
        .with_state(app.clone())
}

async fn no_such_path(uri: Uri) -> ApiError {
    ApiError::not_found(format!("the path {} does not exist", uri.path()))
        .with_hint("GET /openapi.json lists all paths; / is the web page")
}

async fn no_such_method(method: Method, uri: Uri) -> ApiError {
    ApiError::method_not_allowed(format!("the path {} does not support the method {method}", uri.path()))
        .with_hint("the Allow header and GET /openapi.json list the methods")
}

/// Get this OpenAPI document
#[utoipa::path(get, path = "/openapi.json", tag = "health", operation_id = "get_openapi", security(()),
    responses((status = 200, description = "The OpenAPI document", body = Object)))]
async fn document(_: input::NoQuery) -> Result<impl IntoResponse, ApiError> {
    let text =
        openapi_text().map_err(|error| ApiError::internal(format!("cannot write the OpenAPI document: {error}")))?;
    Ok((StatusCode::OK, [(header::CONTENT_TYPE, "application/json")], text))
}

fn openapi_text() -> Result<Bytes, serde_json::Error> {
    static TEXT: std::sync::OnceLock<Bytes> = std::sync::OnceLock::new();
    if let Some(text) = TEXT.get() {
        return Ok(text.clone());
    }
    let text = Bytes::from(serde_json::to_vec(&openapi())?);
    Ok(TEXT.get_or_init(|| text).clone())
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::http::{Request, StatusCode};
    use axum::routing::get;
    use tokio::sync::{broadcast, mpsc, watch};
    use tower::ServiceExt;

    use super::*;
    use crate::model::id::{Generation, NodeId};
    use crate::model::member::{ClusterView, NodeInfo};
    use crate::model::ring::Placement;
    use crate::protocol::histogram::Histogram;
    use crate::protocol::job_statistics::JobStatistics;
    use crate::protocol::snapshot::{Convergence, JobCounts, Snapshot};

    fn snapshot() -> Snapshot {
        let node_info = NodeInfo::sample(1);
        Snapshot {
            now: crate::model::time::Now::default(),
            node: NodeId(1),
            generation: Generation(1),
            node_info,
            not_ready: None,
            complaints: Vec::new(),
            seeds_unanswered: 0,
            absences: Default::default(),
            hold_back: None,
            local_health: 0,
            view: ClusterView::new(),
            placement: Arc::new(Placement::new(&ClusterView::new(), 1, 1)),
            convergence: Convergence::default(),
            quarantined: Vec::new(),
            jobs: JobCounts::default(),
            statistics: JobStatistics::default(),
            counters: Vec::new(),
            clock_skews_ms: Vec::new(),
            round_trips: Histogram::default(),
            commit_times: Histogram::default(),
            free_disk_bytes: 0,
        }
    }

    #[tokio::test]
    async fn panic_in_a_handler_is_answered_with_500_and_counted() {
        let (commands, _) = mpsc::channel(1);
        let (_, snapshots) = watch::channel(Arc::new(snapshot()));
        let handle = Handle::new(commands, snapshots, broadcast::channel(1).0);
        let config = ApiConfig { insecure: true, ..ApiConfig::default() };
        let app = App::new(handle, config, CancellationToken::new());
        let panics = Router::new().route("/panics", get(async || -> StatusCode { panic!("as asked") }));
        let router = with_common_layers(panics.route("/metrics", get(health::metrics)), &app);
        let ask = async |path: &str| {
            let request = Request::get(path).header("host", "localhost").body(Body::empty()).unwrap();
            let response = router.clone().oneshot(request).await.unwrap();
            let status = response.status();
            let bytes = axum::body::to_bytes(response.into_body(), 1 << 20).await.unwrap();
            (status, String::from_utf8(bytes.to_vec()).unwrap())
        };
        let (status, body) = ask("/panics").await;
        assert_eq!(status, StatusCode::INTERNAL_SERVER_ERROR);
        assert!(body.contains("\"code\":\"internal\"") && !body.contains("as asked"), "{body}");
        let (_, metrics) = ask("/metrics").await;
        assert!(metrics.contains("flockwork_http_panics_total 1"), "{metrics}");
        assert!(metrics.contains("route=\"/panics\",status=\"500\"} 1"), "{metrics}");
    }
}
