//! The HTTP client of the command line sends requests to any node that answers.
//!
//! - A client has one or more addresses. It begins with the node that answered last. If a node refuses the connection,
//!   does not answer, or is not ready, the client tries the next address. Any node answers for the whole cluster.
//! - A [`race`] of connections selects the first address, and each next one. The request goes to one node at a time.
//! - A request whose answer was lost may have been carried out. Reads can be repeated, and so can submits, whose jobs
//!   have idempotency keys. All other requests have [`RetrySafety::OnlyIfUnsent`]: a lost answer is then an error.
//! - Reads are monotonic: each request says what the client has [`seen`], and a node that knows less refuses it.
//!   That cannot protect the first read, so a node keeps its client if a single connection breaks.
//! - With a token, requests go over HTTPS to nodes of the token's cluster (`login`). Without one, they go over HTTP to
//!   nodes of this machine, or to insecure nodes.
//! - If no node can be reached directly, requests take the [`ssh_routes`] of the login.
//! - Every wait has a timeout: for a connection, for an answer, and for any node at all. If a node sends nothing for
//!   [`STALL_TIMEOUT`], the client asks it whether it is alive.
//! - The exception is a command that was typed at a prompt. It waits until an [`outage`] of the network is over.

mod breakdown;
pub mod call;
pub mod compression;
pub(crate) mod connections;
mod crowding;
pub mod endpoints;
pub mod events;
pub mod job_list;
pub mod known_nodes;
mod liveness;
pub mod node_clock;
pub mod old_node;
pub(crate) mod outage;
mod race;
mod relay;
mod request;
mod reserved_port;
pub(crate) mod seen;
pub mod shared_ssh;
mod slow_notice;
mod ssh_routes;
mod tunnel;

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::BytesMut;
use flockwork_io::https::client_config;
use flockwork_io::socket_user::user_of_listener;
use flockwork_model::id::{KeyId, ObjectId};
use flockwork_model::invite::Token;
use flockwork_model::job::JobState;
use flockwork_model::timeouts::BUSY_RETRY_TIMEOUT;
use flockwork_views::{ErrorBody, ErrorView, JobStage, SEEN_HEADER};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use reqwest::tls::TlsInfo;
use reqwest::{StatusCode, header};
use serde_json::Value;
use tokio::time::Instant;
use tokio_util::io::ReaderStream;

use self::breakdown::Breakdown;
use self::compression::Links;
use self::known_nodes::StoredLogin;
use self::liveness::Liveness;
use self::request::{Request, RetrySafety};
use self::seen::Seen;
use self::ssh_routes::SshRoutes;
use super::output::error::{Failure, Kind};
use super::settings::login::Login;
use super::settings::ssh_hosts::Way;
use super::settings::state::StateFolder;
use crate::output::render::warn;

/// How long a node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node may send nothing, before or within an answer, until the client asks whether it is alive.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The size of the parts in which a file is read and sent.
const FILE_PART_BYTES: usize = 256 << 10;

/// How long a command that follows a job (`run`, `wait`, `logs -f`) or uploads a file retries if no node answers.
const FOLLOW_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// How much one try counts at most for an upload, or at a prompt. The rest was a slow transfer, or a suspend.
const MAX_COUNTED_TRY: Duration = Duration::from_secs(FOLLOW_RETRY_TIMEOUT.as_secs() / 3);

/// The longest line of a stream.
const MAX_LINE_BYTES: usize = 16 << 20;

/// The longest answer that the client reads, in bytes.
const MAX_ANSWER_BYTES: usize = 256 << 20;

/// The first and the longest delay before the client tries all addresses again. The delay doubles each time.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// The pools of connections. Each has a fixed time limit for new ones.
#[derive(Debug, Clone)]
struct Pools {
    usual: reqwest::Client,
    for_slow_nodes: Arc<OnceLock<Option<reqwest::Client>>>,
    ssh: Option<Arc<SshRoutes>>,
}

fn http_builder(tls: rustls::ClientConfig) -> reqwest::ClientBuilder {
    // The proxy settings of the environment are for the web, not for this cluster.
    reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .tls_info(true)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .user_agent(concat!("flockwork/", env!("CARGO_PKG_VERSION")))
}

/// Sends requests to one of several nodes.
#[derive(Debug)]
pub struct Client {
    http: Pools,
    tls: rustls::ClientConfig,
    /// `http://host:port` or `https://host:port`, at least one.
    bases: Vec<String>,
    /// The header for requests over HTTPS.
    authorization: Option<header::HeaderValue>,
    /// The lease for which uploads ask. `None`: a day.
    lease: Option<Duration>,
    /// Index of the node that answered last.
    preferred: Arc<AtomicUsize>,
    /// How long to retry if no node answers. It counts only after a node has answered once.
    retry_timeout: Duration,
    has_answer: Arc<AtomicBool>,
    /// Whether to retry if a node is in reach, but the nodes with the data are not.
    waits_for_data: AtomicBool,
    links: Links,
    liveness: Liveness,
    /// Whether the user has not named the addresses. Then only programs of this user and of root get requests without a
    /// token.
    has_guessed_addresses: bool,
    /// The login whose addresses this client renews.
    stored_login: Option<StoredLogin>,
    pub(crate) seen: Arc<Mutex<Seen>>,
}

/// Why a node gave no answer.
#[derive(Debug)]
enum AddressError {
    /// The request was not sent.
    Unsent(Breakdown),
    /// The node refused the request and did nothing, but may accept it later.
    Busy(StatusCode, Option<ErrorView>),
    /// The request was sent, and the answer was lost.
    Lost(Breakdown),
}

impl Client {
    /// Creates a client of the nodes at `addresses`. See [`base_of`] for their format.
    pub fn new(addresses: &[String], login: Option<&Login>) -> Result<Self, Failure> {
        let bases: Vec<String> = addresses.iter().map(|address| base_of(address, login)).collect::<Result<_, _>>()?;
        if bases.is_empty() {
            return Err(Failure::usage("--addr is empty").with_hint("write HOST:PORT, for instance 127.0.0.1:7070"));
        }
        let internal =
            |error: &dyn std::fmt::Display| Failure::internal(format!("cannot create the HTTP client: {error}"));
        // No certificate belongs to the cluster 0. Without a token, no request uses HTTPS.
        let cluster = login.map_or(KeyId(0), |login| login.token.cluster);
        let tls = client_config(cluster).map_err(|error| internal(&error))?;
        let authorization = login.map(|login| {
            let mut value = header::HeaderValue::from_str(&format!("Bearer {}", login.token.to_header()))?;
            value.set_sensitive(true);
            Ok(value)
        });
        let authorization = authorization.transpose().map_err(|error: header::InvalidHeaderValue| internal(&error))?;
        let http = http_builder(tls.clone()).build().map_err(|error| internal(&error))?;
        Ok(Self {
            http: Pools {
                usual: http,
                for_slow_nodes: Arc::default(),
                ssh: login.and_then(|_| SshRoutes::of(cluster)),
            },
            tls,
            bases,
            authorization,
            lease: None,
            preferred: Arc::default(),
            retry_timeout: Duration::ZERO,
            has_answer: Arc::default(),
            waits_for_data: AtomicBool::new(true),
            links: Links::default(),
            liveness: Liveness::default(),
            has_guessed_addresses: false,
            stored_login: None,
            seen: Arc::default(),
        })
    }

    /// Returns the same client for addresses that the user has not named. Where no node runs, any user of this machine
    /// can wait for requests, which can contain passwords.
    pub fn with_guessed_addresses(self) -> Self {
        Self { has_guessed_addresses: true, ..self }
    }

    /// Returns the same client for the addresses of the stored login `token`. It keeps them current in `state`.
    pub(crate) fn renewing(self, token: Token, state: StateFolder) -> Self {
        Self { stored_login: Some(StoredLogin { token, state }), ..self }
    }

    /// Returns the same client with the memory that all clients of one command share.
    pub(crate) fn sharing(self, seen: &Arc<Mutex<Seen>>) -> Self {
        Self { seen: Arc::clone(seen), ..self }
    }

    /// Keeps later answers about a job as new as an event that has reported this state.
    pub fn remember_state(&self, job: ObjectId, state: JobState) {
        self.seen.lock().raise(job, JobStage::of(state));
    }

    /// Returns the same client with the node and the connections of `other`, which has the same addresses.
    /// In a network partition, a job and its uploads must go to the same side.
    pub fn beside(self, other: &Self) -> Self {
        Self {
            http: other.http.clone(),
            preferred: Arc::clone(&other.preferred),
            has_answer: Arc::clone(&other.has_answer),
            ..self
        }
    }

    /// Returns the same client for a long-running command. After the first answer, it retries for
    /// [`FOLLOW_RETRY_TIMEOUT`] if no node answers, and at a prompt without a limit.
    pub fn persistent(self) -> Self {
        Self { retry_timeout: FOLLOW_RETRY_TIMEOUT, ..self }
    }

    /// From now on, a request fails soon if a node is in reach but cannot answer it.
    pub fn stop_waiting_for_data(&self) {
        self.waits_for_data.store(false, Ordering::Relaxed);
    }

    /// How long to retry a request that a node in reach cannot answer.
    fn data_timeout(&self, retry_timeout: Duration) -> Duration {
        if self.waits_for_data.load(Ordering::Relaxed) { retry_timeout.max(BUSY_RETRY_TIMEOUT) } else { Duration::ZERO }
    }

    pub async fn has_live_node(&self) -> bool {
        let answers: FuturesUnordered<_> = self.bases.iter().map(|base| self.is_alive(base)).collect();
        answers.any(std::future::ready).await
    }

    fn pool_for(&self, base: &str) -> reqwest::Client {
        if let Some(pool) = self.ssh_pool(base) {
            return pool;
        }
        let build =
            || http_builder(self.tls.clone()).connect_timeout(CONNECT_TIMEOUT * crowding::PATIENCE_FACTOR).build().ok();
        let patient = crowding::is_slow(base).then(|| self.http.for_slow_nodes.get_or_init(build).as_ref());
        patient.flatten().unwrap_or(&self.http.usual).clone()
    }

    /// The future is boxed, because it is large and nearly every future of a command contains it.
    fn ask_for_bytes<'a>(&'a self, request: &'a Request) -> LocalBoxFuture<'a, Result<(StatusCode, Vec<u8>), Failure>> {
        Box::pin(self.try_addresses(request, async move |base| {
            let response = tokio::select! {
                response = self.send(base, request, Some(request.timeout())) => response?,
                never = slow_notice::show(), if request.is_patient => never,
            };
            let status = response.status();
            node_clock::handle_answer(response.headers());
            if response.headers().contains_key(flockwork_model::stored::FEW_COPIES_HEADER) {
                warn(
                    "some uploaded files have fewer copies than wanted, because other nodes did not store them in \
                     time: see `flockwork status`"
                        .to_owned(),
                );
            }
            let body = read_body(response).await?;
            self.seen.lock().handle_answer(request, &body);
            Ok((status, body))
        }))
    }

    /// Sends a request whose answer is read as a stream, which may never end.
    async fn open(&self, request: &Request) -> Result<Stream<'_>, Failure> {
        let (status, outcome) = self
            .try_addresses(request, async |base| {
                let sent = self.send(base, request, None);
                let response = tokio::time::timeout(request.answer_within, sent)
                    .await
                    .unwrap_or_else(|_| Err(AddressError::Lost(Breakdown::TimedOut)))?;
                let status = response.status();
                if status.is_success() {
                    return Ok((status, Ok((base.to_owned(), response))));
                }
                Ok((status, Err(read_body(response).await?)))
            })
            .await?;
        match outcome {
            Ok((base, response)) => Ok(Stream { client: self, base, response, unread: BytesMut::new() }),
            Err(body) => match self.check_answer(status, &body).await {
                Err(failure) => Err(failure),
                Ok((status, _)) => {
                    Err(Failure::internal(format!("the node answered with status {status} instead of a stream")))
                }
            },
        }
    }

    /// Makes the address after `base` the preferred one, after the node at `base` stopped answering within a stream.
    fn prefer_next_after(&self, base: &str) {
        if let Some(at) = self.bases.iter().position(|known| known == base) {
            self.preferred.store((at + 1) % self.bases.len(), Ordering::Relaxed);
        }
    }

    /// Calls `attempt` for every address, beginning with the preferred one, until one returns an answer. Retries with a
    /// delay if no address does.
    async fn try_addresses<T>(
        &self,
        request: &Request,
        attempt: impl AsyncFn(&str) -> Result<T, AddressError>,
    ) -> Result<T, Failure> {
        let begun = Instant::now();
        let mut delay = RETRY_DELAYS.0;
        let mut notice = outage::Notice::default();
        // The time that counts against the limit.
        let mut waited = Duration::ZERO;
        let (mut is_broken_upload, mut may_have_arrived) = (false, false);
        let mut may_reconnect = self.bases.len() > 1;
        'round: loop {
            let tried_at = Instant::now();
            let preferred = self.preferred.load(Ordering::Relaxed);
            let mut errors = Vec::new();
            // A node that has answered needs no race.
            let mut proven = self.has_answer.load(Ordering::Relaxed).then_some(preferred);
            let ways = self.ways();
            for way in ways {
                self.take_way(*way);
                let mut untried: Vec<usize> = (preferred..self.bases.len()).chain(0..preferred).collect();
                while let Some((at, outcome)) =
                    self.try_next(request, proven.take(), &mut untried, &mut errors, &attempt).await
                {
                    let base = &self.bases[at];
                    may_have_arrived |= matches!(outcome, Err(AddressError::Lost(_)));
                    match outcome {
                        Ok(answer) => {
                            outage::handle_answer(base);
                            self.remember_way(base);
                            self.preferred.store(at, Ordering::Relaxed);
                            if !self.has_answer.swap(true, Ordering::Relaxed) {
                                self.learn_nodes(at).boxed_local().await;
                            }
                            return Ok(answer);
                        }
                        // Another try would store only the rest of the pipe.
                        Err(error @ (AddressError::Lost(_) | AddressError::Busy(..))) if request.reads_pipe() => {
                            let failure = no_answer_failure(vec![(base.as_str(), error)], false, None);
                            return Err(failure.with_hint("a pipe can be read only once: try again, or name a file"));
                        }
                        Err(AddressError::Lost(why)) if request.repeat == RetrySafety::OnlyIfUnsent => {
                            let message = format!("{base} received the request, but its answer was lost ({why})");
                            return Err(Failure::new(Kind::Unreachable, message).with_hint(
                                "the request may have been carried out: see `flockwork ps` and `flockwork nodes`",
                            ));
                        }
                        Err(AddressError::Lost(why))
                            if may_reconnect && !matches!(why, Breakdown::TimedOut | Breakdown::Stalled) =>
                        {
                            may_reconnect = false;
                            proven = Some(at);
                        }
                        Err(error) => errors.push((base.as_str(), error)),
                    }
                }
                if *way == Way::Direct && Box::pin(crowding::learns_from(&errors)).await {
                    continue 'round;
                }
                if errors.iter().any(|(_, error)| !matches!(error, AddressError::Unsent(_))) {
                    break;
                }
                // The next round begins with the same way as this one.
                self.take_way(ways[0]);
            }
            let errors = ssh_routes::join_errors(errors, ways[0]);
            let had_contact = outage::has_any_answered(&self.bases);
            let is_refused = errors.iter().any(|(_, error)| matches!(error, AddressError::Busy(..)));
            is_broken_upload |= request.is_upload && !is_refused;
            let patience = match (had_contact, is_broken_upload) {
                (false, _) => Duration::ZERO,
                (true, true) => FOLLOW_RETRY_TIMEOUT,
                (true, false) => self.retry_timeout,
            };
            let is_attended = !patience.is_zero() && outage::is_attended();
            let is_first_try = delay == RETRY_DELAYS.0;
            let counts_from_failure = !is_refused && (is_attended || request.is_upload);
            if !counts_from_failure {
                waited += tried_at.elapsed();
            } else if !is_first_try {
                waited += tried_at.elapsed().min(MAX_COUNTED_TRY);
            }
            waited += delay;
            // If a node is alive, the network is not the cause, and the request may never succeed.
            let limit = if is_attended && !is_refused && !self.has_live_node().await {
                waited = Duration::ZERO;
                None
            } else {
                Some(self.limit_after(&errors, patience))
            };
            let hint = request.advice_if_lost.as_deref().filter(|_| may_have_arrived);
            let hint = hint.or_else(|| had_contact.then(|| request.advice_after_outage()));
            let failure = no_answer_failure(errors, self.stored_login.is_some(), hint);
            // Until a node has noticed a network partition, it can take all of the limit to refuse one submit.
            if limit.is_some_and(|limit| waited > limit) && !(is_first_try && is_refused) {
                return Err(failure);
            }
            if limit != Some(Duration::ZERO) && begun.elapsed() > STALL_TIMEOUT {
                notice.show(&failure.message, tried_at, limit);
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(RETRY_DELAYS.1);
        }
    }

    /// How long to retry a request with these errors. `patience` is the limit if no node is in reach.
    fn limit_after(&self, errors: &[(&str, AddressError)], patience: Duration) -> Duration {
        if errors.iter().any(|(_, error)| matches!(error, AddressError::Busy(StatusCode::TOO_MANY_REQUESTS, _))) {
            patience.max(BUSY_RETRY_TIMEOUT)
        } else if errors.iter().all(|(_, error)| matches!(error, AddressError::Unsent(_))) {
            patience
        } else {
            self.data_timeout(patience)
        }
    }

    async fn send(
        &self,
        base: &str,
        request: &Request,
        within: Option<Duration>,
    ) -> Result<reqwest::Response, AddressError> {
        let sent = self.send_with(&self.pool_for(base), base, request, within).await;
        if matches!(&sent, Err(AddressError::Unsent(Breakdown::NoFreePort)))
            && let Some((_, address)) = base.split_once("://")
            && let Ok(Ok(socket)) = tokio::time::timeout(CONNECT_TIMEOUT, reserved_port::connect(address)).await
            && let Ok(http) = http_builder(self.tls.clone()).unix_socket(socket).build()
        {
            return self.send_with(&http, base, request, within).await;
        }
        sent
    }

    async fn send_with(
        &self,
        http: &reqwest::Client,
        base: &str,
        request: &Request,
        within: Option<Duration>,
    ) -> Result<reqwest::Response, AddressError> {
        if let Some(why) = self.reason_to_avoid(base) {
            return Err(AddressError::Unsent(why));
        }
        let mut builder = http
            .request(request.method.clone(), format!("{base}{}", request.path))
            .header(header::ACCEPT, &*request.accept);
        if let Some(authorization) = self.authorization.as_ref().filter(|_| base.starts_with("https://")) {
            builder = builder.header(header::AUTHORIZATION, authorization);
        }
        if !request.query.is_empty() {
            builder = builder.query(&request.query);
        }
        for (name, value) in &request.headers {
            builder = builder.header(*name, value);
        }
        if let Some(seen) = self.seen.lock().header_for(request) {
            builder = builder.header(SEEN_HEADER, seen.to_string());
        }
        let link = self.links.to(base);
        if let Some((content_type, body)) = &request.body {
            builder = builder.header(header::CONTENT_TYPE, *content_type);
            builder = if request.moves_file {
                link.upload_bytes(builder, body.clone()).await
            } else if request.is_upload {
                link.upload_json(builder, body.clone()).await
            } else {
                builder.body(body.clone())
            };
        } else if request.moves_file || request.has_long_answer && link.packs_uploads() {
            builder = link.download(builder);
        }
        if let Some((path, bar)) = &request.file {
            let opened = tokio::fs::File::open(path).await;
            let file = opened
                .map_err(|error| AddressError::Unsent(Breakdown::Other(format!("{}: {error}", path.display()))))?;
            let bar = bar.clone();
            let parts =
                ReaderStream::with_capacity(file, FILE_PART_BYTES).inspect_ok(move |part| bar.inc(part.len() as u64));
            builder = link.upload_parts(builder.header(header::CONTENT_TYPE, "application/octet-stream"), parts);
        }
        if let Some(within) = within {
            builder = builder.timeout(within);
        }
        // If no other node may be asked, the client waits for this one up to the timeout of the request.
        let can_switch = self.bases.len() > 1 && request.repeat == RetrySafety::Freely;
        let sent = tokio::select! {
            biased;
            sent = builder.send() => sent,
            () = self.until_stalled(base), if can_switch => return Err(AddressError::Lost(Breakdown::Stalled)),
        };
        let response = match sent.map_err(|error| (error.is_connect() || error.is_builder(), Breakdown::of(&error))) {
            Ok(response) => response,
            Err((_, Breakdown::NoHttps)) => return Err(crowding::explain_plain_answer(address_in(base)).await),
            Err((true, why)) => return Err(AddressError::Unsent(why)),
            Err((false, why)) => return Err(AddressError::Lost(why)),
        };
        self.links.handle_response(base, &response);
        self.liveness.handle_response(base);
        let status = response.status();
        if status == StatusCode::SERVICE_UNAVAILABLE || status == StatusCode::TOO_MANY_REQUESTS {
            let body = read_body(response).await.unwrap_or_default();
            return Err(AddressError::Busy(
                status,
                serde_json::from_slice::<ErrorBody>(&body).ok().map(|body| body.error),
            ));
        }
        Ok(response)
    }

    /// Returns the certificate of the first node, which uses HTTPS.
    pub async fn certificate(&self) -> Result<Vec<u8>, String> {
        let base = self.bases.first().ok_or("there is no address")?;
        let asked = self.pool_for(base).get(format!("{base}/livez")).timeout(CONNECT_TIMEOUT).send().await;
        let answer = asked.map_err(|error| Breakdown::of(&error).to_string())?;
        let certificate = answer.extensions().get::<TlsInfo>().and_then(TlsInfo::peer_certificate);
        certificate.map(<[u8]>::to_vec).ok_or_else(|| "it does not use https".to_owned())
    }

    /// Whether the node that has answered last runs on another machine. Within one, copying is faster than comparing.
    pub fn is_remote(&self) -> bool {
        self.bases.get(self.preferred.load(Ordering::Relaxed)).is_some_and(|base| self.links.to(base).packs_uploads())
    }

    /// The addresses to which this client sends requests, with `http://` or `https://`.
    pub fn bases(&self) -> Vec<String> {
        self.bases.iter().filter(|base| self.reason_to_avoid(base).is_none()).cloned().collect()
    }

    /// Returns why this client must not send requests to `base`: a program of another OS user could get them.
    fn reason_to_avoid(&self, base: &str) -> Option<Breakdown> {
        let address: SocketAddr = base.strip_prefix("http://").filter(|_| self.has_guessed_addresses)?.parse().ok()?;
        match user_of_listener(address).ok()? {
            Some(user) if user == 0 || user == rustix::process::geteuid().as_raw() => None,
            Some(user) => Some(Breakdown::OtherUser(user)),
            // Another user could begin to listen between this check and the connection.
            None => address.ip().is_loopback().then(|| Breakdown::Other("Connection refused".to_owned())),
        }
    }
}

/// An answer that is read piece by piece.
#[derive(Debug)]
pub struct Stream<'a> {
    client: &'a Client,
    base: String,
    response: reqwest::Response,
    /// Received bytes that `next_line` has not returned yet.
    unread: BytesMut,
}

impl Stream<'_> {
    /// Returns the next bytes, or `None` at the end of the answer. Fails if the connection breaks or the node stops
    /// answering.
    pub async fn next(&mut self) -> Result<Option<bytes::Bytes>, String> {
        tokio::select! {
            biased;
            chunk = self.response.chunk() => chunk.map_err(|error| Breakdown::of(&error).to_string()),
            () = self.client.until_stalled(&self.base) => Err(Breakdown::Stalled.to_string()),
        }
    }

    /// Returns the next line without its end, or `None` at the end of the answer. Fails like [`next`](Self::next), and if
    /// a line is too long.
    pub async fn next_line(&mut self) -> Result<Option<BytesMut>, String> {
        loop {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let mut line = self.unread.split_to(end + 1);
                line.truncate(end);
                return Ok(Some(line));
            }
            if self.unread.len() > MAX_LINE_BYTES {
                return Err(format!("it sent a line of more than {MAX_LINE_BYTES} bytes"));
            }
            match self.next().await? {
                Some(bytes) => self.unread.extend_from_slice(&bytes),
                None => return Ok(None),
            }
        }
    }

    /// Closes the stream early, makes the next node the preferred one, and returns a message for the user.
    pub fn give_up(self, why: &str) -> String {
        self.client.prefer_next_after(&self.base);
        format!("the connection to {} was lost: {why}", address_in(&self.base))
    }
}

async fn read_body(mut response: reqwest::Response) -> Result<Vec<u8>, AddressError> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| AddressError::Lost(Breakdown::of(&error)))? {
        if body.len() + chunk.len() > MAX_ANSWER_BYTES {
            return Err(AddressError::Lost(Breakdown::Other(format!(
                "the answer is longer than {MAX_ANSWER_BYTES} bytes"
            ))));
        }
        body.extend_from_slice(&chunk);
    }
    if compression::is_packed(&response) {
        return compression::unpack(body, MAX_ANSWER_BYTES)
            .map_err(|error| AddressError::Lost(Breakdown::Other(error.to_string())));
    }
    Ok(body)
}

/// Parses an answer. Converts the error of a node to a [`Failure`].
fn parse_answer(status: StatusCode, body: &[u8]) -> Result<(StatusCode, Value), Failure> {
    if status.is_success() {
        if body.is_empty() {
            return Ok((status, Value::Null));
        }
        let body = serde_json::from_slice(body).map_err(|_| call::not_json())?;
        return Ok((status, body));
    }
    // If all jobs of a request were refused for the same reason, the status is an error, but each job has an entry.
    if let Ok(answers @ Value::Object(_)) = serde_json::from_slice::<Value>(body)
        && answers.get("jobs").is_some_and(Value::is_array)
    {
        return Ok((status, answers));
    }
    let Ok(ErrorBody { error }) = serde_json::from_slice(body) else {
        return Err(call::foreign_error(status));
    };
    let kind = match status {
        StatusCode::NOT_FOUND => Kind::NotFound,
        StatusCode::INSUFFICIENT_STORAGE => Kind::Refused,
        status if status.is_client_error() => Kind::Refused,
        _ => Kind::Internal,
    };
    Err(Failure { kind, ..error.into() })
}

/// Returns the failure if no address gave an answer, with the reason for each address. `advice` replaces the hints for a
/// wrong address.
fn no_answer_failure(errors: Vec<(&str, AddressError)>, is_logged_in: bool, advice: Option<&str>) -> Failure {
    // An overloaded cluster refuses requests. It is not unreachable, so the exit code differs.
    if errors.iter().all(|(_, t)| matches!(t, AddressError::Busy(StatusCode::TOO_MANY_REQUESTS, _))) {
        let error = errors.into_iter().find_map(|(_, error)| match error {
            AddressError::Busy(_, error) => error,
            AddressError::Unsent(_) | AddressError::Lost(_) => None,
        });
        return error.map_or_else(|| Failure::new(Kind::Refused, "the node has too many requests"), Failure::from);
    }
    // If all nodes gave a reason, the connections are not the cause.
    let has_reason = |(_, error): &(&str, AddressError)| matches!(error, AddressError::Busy(_, Some(_)));
    if let Some((_, AddressError::Busy(_, Some(refused)))) = errors.first().filter(|_| errors.iter().all(has_reason)) {
        return Failure { kind: Kind::Unreachable, ..refused.clone().into() };
    }
    // A node that knows less than this client says which nodes are needed.
    for (_, error) in &errors {
        if let AddressError::Busy(_, Some(refused)) = error
            && refused.field.as_deref() == Some(SEEN_HEADER)
        {
            return Failure { kind: Kind::Unreachable, ..refused.clone().into() };
        }
    }
    let mut message = match errors.len() {
        1 => "no node answers: ".to_owned(),
        count => format!("none of {count} nodes answers: "),
    };
    for (at, (base, error)) in errors.iter().enumerate() {
        let separator = if at == 0 { "" } else { "; " };
        let why = match error {
            AddressError::Unsent(why) | AddressError::Lost(why) => why.to_string(),
            AddressError::Busy(_, Some(error)) => error.message.clone(),
            AddressError::Busy(_, None) => "not ready".to_owned(),
        };
        // Writing into a String cannot fail.
        let _ = write!(message, "{separator}{} ({why})", address_in(base));
    }
    Failure::new(Kind::Unreachable, message).with_hint(if let Some(advice) = advice {
        advice
    } else if is_logged_in {
        "these addresses are from `flockwork login`; name another node with --addr HOST:PORT or `flockwork login --ssh \
         HOST`, or use `flockwork logout`"
    } else if errors.iter().any(|(_, error)| matches!(error, AddressError::Unsent(Breakdown::OtherUser(_)))) {
        "if that is a node, ask its user to run `flockwork token create NAME`, and log in with `flockwork login TOKEN`"
    } else {
        "start a cluster with `flockwork up` (here) or `flockwork add --new-cluster HOST...`, or use one with \
         `flockwork login --ssh HOST` or --addr HOST:PORT"
    })
}

/// Returns a random idempotency key.
pub fn random_key() -> String {
    format!("cli-{:032x}", rand::random::<u128>())
}

/// Returns `host:port` of a base URL.
fn address_in(base: &str) -> &str {
    base.split_once("://").map_or(base, |(_, address)| address)
}

/// Returns the base URL of a node. Addresses are written as `HOST:PORT` or `HOST`, and can begin with `http://` or
/// `https://`. By default, a node that gets a token is reached over HTTPS.
pub(crate) fn base_of(address: &str, login: Option<&Login>) -> Result<String, Failure> {
    let wrong = |why: &str| {
        Failure::usage(format!("`{address}` is not the address of a node: {why}"))
            .with_hint("write HOST:PORT, for instance 127.0.0.1:7070; separate several by commas")
    };
    let text = address.trim();
    let (scheme, text) = text.split_once("://").map_or((None, text), |(scheme, text)| (Some(scheme), text));
    if scheme.is_some_and(|scheme| scheme != "http" && scheme != "https") {
        return Err(wrong("only http:// and https:// are supported"));
    }
    if scheme == Some("https") && login.is_none() {
        return Err(Failure::usage(format!("{address} needs a token"))
            .with_hint("an administrator makes one with `flockwork token create NAME`; log in with `flockwork login TOKEN`, or set \
             FLOCKWORK_TOKEN"));
    }
    let text = text.trim_end_matches('/');
    if text.is_empty() || text.contains(['/', '?', '#', '@']) || text.contains(char::is_whitespace) {
        return Err(wrong("it is neither HOST nor HOST:PORT"));
    }
    let has_port = match text.strip_prefix('[') {
        Some(v6) => v6.contains("]:"),
        None => text.contains(':'),
    };
    let with_port =
        if has_port { text.to_owned() } else { format!("{text}:{}", flockwork_io::node_options::DEFAULT_HTTP_PORT) };
    let port = with_port.rsplit(':').next().unwrap_or_default();
    if port.parse::<u16>().is_err() {
        return Err(wrong(&format!("{port} is not a port")));
    }
    let default = if login.is_some_and(|login| login.applies_to(&with_port)) { "https" } else { "http" };
    // `localhost` can also mean `::1`, where a program of another user may listen on the port of the node.
    let host = if with_port.starts_with("localhost:") { format!("127.0.0.1:{port}") } else { with_port.clone() };
    let base = format!("{}://{host}", scheme.unwrap_or(default));
    reqwest::Url::parse(&base).map_err(|error| wrong(&error.to_string()))?;
    Ok(base)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[ignore = ".ci/run"]
    async fn slow_refusal_is_followed_by_one_more_try() {
        let (client, tries) = (Client::new(&["127.0.0.1:9".to_owned()], None).unwrap(), AtomicUsize::new(0));
        let refuse = async |_: &str| -> Result<(), AddressError> {
            if tries.fetch_add(1, Ordering::Relaxed) == 0 {
                tokio::time::sleep(BUSY_RETRY_TIMEOUT).await;
            }
            Err(AddressError::Busy(StatusCode::SERVICE_UNAVAILABLE, None))
        };
        assert!(client.try_addresses(&Request::get("/v1/jobs"), refuse).await.is_err());
        assert_eq!(tries.into_inner(), 2);
    }

    #[test]
    fn address_formats_are_accepted_or_rejected() {
        assert_eq!(base_of("127.0.0.1:9", None).unwrap(), "http://127.0.0.1:9");
        assert_eq!(base_of("http://node-a:7070/", None).unwrap(), "http://node-a:7070");
        assert_eq!(base_of(" node-a ", None).unwrap(), "http://node-a:7070");
        assert_eq!(base_of("localhost:80", None).unwrap(), "http://127.0.0.1:80");
        assert_eq!(base_of("[::1]", None).unwrap(), "http://[::1]:7070");
        assert_eq!(base_of("[::1]:80", None).unwrap(), "http://[::1]:80");
        for wrong in ["", "https://a", "a:b", "a:70707", "a/b", "a b", "me@a"] {
            assert_eq!(base_of(wrong, None).unwrap_err().kind, Kind::Usage, "{wrong}");
        }
    }
}
