//! Connects the executor to the local Docker daemon, and removes leftover containers.
//!
//! - The node checks the daemon regularly, because the daemon may start later than the node, stop, and come back. The
//!   node offers to run containers only while the daemon answers.
//! - The node uses only the daemon's socket on this machine. Pods share directories and the network with their node,
//!   which a remote daemon could not provide.
//! - Each container has labels: one with the id of the node's directory, by which all containers of this node are
//!   found, and one with its pod's marker (`pod_marker`), by which leftovers of an earlier start are recognized.
//! - Leftover containers are removed each time the daemon becomes reachable. So they are also removed if the node was
//!   killed while the daemon was down.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use bollard::API_DEFAULT_VERSION;
use bollard::errors::Error;
use bollard::query_parameters::{ListContainersOptions, RemoveContainerOptions};
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::header::HOST;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::UnixStream;
use tokio::sync::Notify;

use super::container_files::ContainerFiles;
use crate::layout::{Layout, directory_id};
use crate::reaping::pod_marker::PodMarker;
use flockwork_io::log::{debug, info, warn};
use flockwork_model::id::AttemptKey;

/// Labels of a container. The last three are for people who list the daemon's containers.
pub(super) const LABEL_OF_DIRECTORY: &str = "flockwork.directory";
pub(super) const LABEL_OF_POD: &str = "flockwork.pod";
pub(super) const LABEL_OF_JOB: &str = "flockwork.job";
pub(super) const LABEL_OF_ATTEMPT: &str = "flockwork.attempt";
pub(super) const LABEL_OF_NODE: &str = "flockwork.node";

/// Interval between two checks of the daemon, and maximum duration of one check.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum time for one answer of the daemon. A higher value tolerates a daemon under load. A lower value shortens the
/// wait if the daemon hangs.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// An error of Docker can contain a path of any length.
const MAX_LOGGED_CHARS: usize = 300;
const MAX_ERROR_BYTES: usize = 64 << 10;

/// The state of the connection to the daemon.
#[derive(Debug)]
pub(crate) struct Docker {
    socket: Option<PathBuf>,
    client: Mutex<Option<bollard::Docker>>,
    /// Kept until the next connection, because Podman starts several programs to tell its version.
    is_podman: Mutex<Option<bool>>,
    /// Whether the daemon may have leftover containers.
    may_have_leftovers: AtomicBool,
    check_now: Notify,
    files: ContainerFiles,
    /// Work directories that the node can delete only with the help of Docker, each after the end of its pod.
    pub(super) left_dirs: Mutex<Vec<(Option<AttemptKey>, PathBuf)>>,
}

impl Docker {
    /// A connection to the daemon at `socket`, which is not checked yet. Without a socket, there is no daemon.
    pub(crate) fn at(socket: Option<PathBuf>) -> Self {
        Self {
            socket,
            client: Mutex::default(),
            is_podman: Mutex::default(),
            may_have_leftovers: AtomicBool::new(true),
            check_now: Notify::new(),
            files: ContainerFiles::default(),
            left_dirs: Mutex::default(),
        }
    }

    /// The client for the daemon, if the daemon answered the last check.
    pub(crate) fn client(&self) -> Option<bollard::Docker> {
        self.client.lock().clone()
    }

    /// Whether the daemon is Podman, which serves the API of Docker.
    pub(super) async fn is_podman(&self, client: &bollard::Docker) -> Result<bool, Error> {
        if let Some(known) = *self.is_podman.lock() {
            return Ok(known);
        }
        let components = call(client.version()).await?.components.unwrap_or_default();
        let is_podman = components.iter().any(|component| component.name.starts_with("Podman"));
        *self.is_podman.lock() = Some(is_podman);
        Ok(is_podman)
    }

    /// Requests a check soon, because the daemon did not answer or a container is left.
    pub(super) fn request_check(&self) {
        self.may_have_leftovers.store(true, Ordering::Relaxed);
        self.check_now.notify_one();
    }

    /// Checks whether the daemon answers.
    #[inline(never)]
    pub(crate) fn check(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(socket) = &self.socket else { return };
            let known = self.client();
            let checked = tokio::time::timeout(CHECK_TIMEOUT, async {
                match &known {
                    Some(client) => client.ping().await.map(|_| client.clone()),
                    None => {
                        let path = socket.to_string_lossy();
                        let client =
                            bollard::Docker::connect_with_unix(&path, CALL_TIMEOUT.as_secs(), API_DEFAULT_VERSION)?;
                        client.negotiate_version().await
                    }
                }
            });
            let found = checked.await.unwrap_or(Err(Error::RequestTimeoutError));
            match (&known, &found) {
                (None, Ok(_)) => {
                    info!(socket = %socket.display(), "Docker answers: this node can run containers");
                    *self.is_podman.lock() = None;
                    self.may_have_leftovers.store(true, Ordering::Relaxed);
                }
                (Some(_), Err(error)) => {
                    warn!(
                        socket = %socket.display(),
                        error = %error_text(error),
                        "Docker does not answer: this node runs no containers until it does"
                    );
                }
                (None, Err(error)) => {
                    debug!(socket = %socket.display(), error = %error_text(error), "Docker is not available");
                }
                (Some(_), Ok(_)) => {}
            }
            *self.client.lock() = found.ok();
        })
    }

    /// Removes the containers of this node's directory whose marker fulfils `doomed`. Returns their markers.
    pub(crate) async fn remove_marked(&self, directory: u64, doomed: impl Fn(&PodMarker) -> bool) -> Vec<PodMarker> {
        let Some(client) = self.client() else { return Vec::new() };
        if !self.may_have_leftovers.swap(false, Ordering::Relaxed) {
            return Vec::new();
        }
        let label = format!("{LABEL_OF_DIRECTORY}={directory:016x}");
        let filters = HashMap::from([("label".to_owned(), vec![label])]);
        let options = ListContainersOptions { all: true, filters: Some(filters), ..ListContainersOptions::default() };
        let listed = call(client.list_containers(Some(options))).await;
        let listed = listed.unwrap_or_else(|error| {
            warn!(error = %error_text(&error), "cannot list the containers of Docker");
            self.may_have_leftovers.store(true, Ordering::Relaxed);
            Vec::new()
        });
        // Docker may not answer for some of them, so the calls run at the same time.
        let removals = listed.into_iter().map(async |container| {
            let mark = PodMarker::parse(container.labels?.get(LABEL_OF_POD)?)?;
            if !doomed(&mark) {
                // Its pod may have failed to remove it, and still store its files.
                self.may_have_leftovers.store(true, Ordering::Relaxed);
                return None;
            }
            self.remove(&client, &container.id?).await.then_some(mark)
        });
        futures_util::future::join_all(removals).await.into_iter().flatten().collect()
    }

    /// Whether the node has the socket of a daemon, which may not answer yet.
    pub(crate) fn has_socket(&self) -> bool {
        self.socket.is_some()
    }

    /// Returns when the daemon must be checked again.
    pub(crate) async fn wait_for_next_check(&self) {
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            // A requested check runs soon, but with a short pause, so that repeated errors do not cause a busy loop.
            () = self.check_now.notified() => tokio::time::sleep(CHECK_INTERVAL / 20).await,
        }
    }

    /// Kills and removes a container. Returns whether it is removed. If not, the next check tries again.
    pub(crate) async fn remove(&self, client: &bollard::Docker, container: &str) -> bool {
        let options = RemoveContainerOptions { force: true, v: true, link: false };
        if !self.files.delete(client, container).await {
            self.may_have_leftovers.store(true, Ordering::Relaxed);
            return false;
        }
        if self.is_podman(client).await.unwrap_or(false) {
            // Podman would wait for the grace period. The call fails if the container has ended.
            let _ = call(client.kill_container(container, None)).await;
        }
        match call(client.remove_container(container, Some(options))).await {
            Ok(()) => true,
            Err(error) if status_of(&error) == Some(404) => true,
            Err(error) => {
                let error: String = error_text(&error).chars().take(MAX_LOGGED_CHARS).collect();
                warn!(container, error, "cannot remove a container, will retry");
                self.request_check();
                false
            }
        }
    }
}

/// Removes all containers of the executor that has used `dir`. No executor may run there. Returns whether there were any.
#[inline(never)]
pub fn remove_containers_of(dir: &Path, socket: Option<PathBuf>) -> BoxFuture<'_, bool> {
    Box::pin(async move {
        let Ok(directory) = directory_id(&Layout { dir: dir.to_owned() }) else { return false };
        let docker = Docker::at(socket);
        docker.check().await;
        !docker.remove_marked(directory, |_| true).await.is_empty()
    })
}

/// Name of a pod's container. The ranks of one attempt may run on nodes that share a daemon.
pub(crate) fn container_name(mark: &PodMarker) -> String {
    let claim = crate::reaping::pod_marker::claim_name(mark.key.claim);
    format!("flockwork-{}-{claim}-{:016x}", mark.key.job, mark.origin.directory)
}

/// Waits for an answer of the daemon, for at most `CALL_TIMEOUT`.
pub(crate) async fn call<T>(answer: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    tokio::time::timeout(CALL_TIMEOUT, answer).await.unwrap_or(Err(Error::RequestTimeoutError))
}

/// Sends a request whose answer bollard cannot read. Each status but `expected` is an error.
pub(crate) async fn send_raw(
    socket: Option<&Path>,
    request: hyper::http::request::Builder,
    body: &'static str,
    expected: StatusCode,
) -> Result<Response<Incoming>, Error> {
    let stream = UnixStream::connect(socket.ok_or_else(|| io::Error::other("this node has no Docker"))?).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection.with_upgrades());
    let response = sender.send_request(request.header(HOST, "docker").body(Body::from(body))?).await?;
    let status = response.status();
    if status != expected {
        let text = to_bytes(Body::new(response.into_body()), MAX_ERROR_BYTES).await.unwrap_or_default();
        let message = String::from_utf8_lossy(&text).trim().to_owned();
        return Err(Error::DockerResponseServerError { status_code: status.as_u16(), message });
    }
    Ok(response)
}

/// HTTP status of the daemon's error response. `None` if the daemon did not respond.
pub(super) fn status_of(error: &Error) -> Option<u16> {
    if let Error::DockerResponseServerError { status_code, .. } = error { Some(*status_code) } else { None }
}

/// Describes an error for people: the daemon's own message if there is one, otherwise the cause.
pub(crate) fn error_text(error: &Error) -> String {
    if let Error::DockerResponseServerError { message: said, .. } | Error::DockerStreamError { error: said } = error {
        return said.trim().to_owned();
    }
    if matches!(error, Error::RequestTimeoutError) {
        return "Docker took too long to answer".to_owned();
    }
    let mut text = error.to_string();
    let mut source = std::error::Error::source(error);
    while let Some(inner) = source {
        let more = inner.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        source = inner.source();
    }
    text
}
