//! Serves the tunnels into running pods: further commands, the terminal of a job, and its ports.
//!
//! - Nothing of a tunnel is stored or replicated.
//! - If a tunnel breaks, its process gets SIGHUP. No such process outlives its pod.

mod command;
pub(super) mod container;
pub(super) mod docker_terminal;
pub(super) mod entrance;
mod port;
pub(super) mod process_io;
pub(super) mod pty;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use self::entrance::Inside;
use self::process_io::ProcessIo;
use super::Executor;
use super::pod::Pod;
use flockwork_io::tunnel::{Message, Tunnel};
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::tunnel::{Target, TunnelRequest};

/// The number of open tunnels into all pods of a node.
pub(super) const MAX_TUNNELS: usize = 256;

/// How long a client can read the last bytes after the end of the pod.
const LAST_BYTES_TIMEOUT: Duration = Duration::from_secs(600);

/// A tunnel that the executor has accepted.
#[expect(missing_debug_implementations, reason = "the streams of a process cannot be printed")]
pub struct OpenedTunnel {
    pod: Arc<Pod>,
    far_end: FarEnd,
    /// Its places among the tunnels of the node and of the pod.
    _places: [OwnedSemaphorePermit; 2],
}

enum FarEnd {
    Command(ProcessIo),
    /// The driver sends the streams when the pod has started.
    Terminal(oneshot::Receiver<ProcessIo>),
    Port(TcpStream),
}

impl Executor {
    /// Starts the command of a tunnel, or connects to its port or terminal.
    ///
    /// # Errors
    /// The attempt does not run here, does not offer the target, or has too many tunnels.
    #[inline(never)]
    pub fn open_tunnel(&self, request: TunnelRequest) -> BoxFuture<'_, Result<OpenedTunnel, RequestError>> {
        Box::pin(async move {
            let core = &self.core;
            let not_running = || {
                let message = format!("the job is still starting on node {}, or has just ended", core.node_name());
                RequestError::new(ErrorCode::Unavailable, message)
            };
            let pod = core.registry.get(request.attempt).ok_or_else(not_running)?;
            // The tasks of a launcher are the work of the job, so they take no places from the clients of the node.
            let free = match pod.rank.as_ref().filter(|_| matches!(request.target, Target::Task { .. })) {
                Some(rank) => [&rank.task_places; 2],
                None => [&self.tunnel_places, pod.entrance.places()],
            };
            let places = free.map(|free| Arc::clone(free).try_acquire_owned());
            let [Ok(of_node), Ok(of_pod)] = places else {
                let most = entrance::MAX_TUNNELS_OF_POD;
                let message =
                    format!("a job has at most {most} commands and forwarded connections, and a node {MAX_TUNNELS}");
                return Err(RequestError::new(ErrorCode::SlowDown, message));
            };
            let far_end = match request.target {
                Target::Terminal(terminal) => pod.entrance.attach(terminal).map(FarEnd::Terminal),
                Target::Port(port) => {
                    let (inside, _visit) = pod.entrance.enter().ok_or_else(not_running)?;
                    port::connect(core, &pod, request.attempt, &inside, port).await.map(FarEnd::Port)
                }
                Target::Command { command, terminal } => match pod.entrance.enter().ok_or_else(not_running)? {
                    (Inside::Process(leader), visit) => {
                        let task =
                            command::Task { words: command, env: BTreeMap::new(), terminal, on_hang_up: Signal::HUP };
                        command::start(core, &pod, leader, visit, task).await
                    }
                    (Inside::Container(container), _) => container.exec(command, terminal).await,
                }
                .map(FarEnd::Command),
                Target::Task { command, env } => match pod.entrance.enter().ok_or_else(not_running)? {
                    (Inside::Process(leader), visit) => {
                        // Its stand-in on rank 0 passes all other signals on.
                        let task = command::Task { words: command, env, terminal: None, on_hang_up: Signal::KILL };
                        command::start(core, &pod, leader, visit, task).await
                    }
                    (Inside::Container(_), _) => Err("ranks in containers start no commands in each other".to_owned()),
                }
                .map(FarEnd::Command),
            };
            let far_end = far_end.map_err(|reason| RequestError::new(ErrorCode::Conflict, reason))?;
            Ok(OpenedTunnel { pod, far_end, _places: [of_node, of_pod] })
        })
    }
}

impl OpenedTunnel {
    /// Serves the client until the tunnel ends.
    #[inline(never)]
    pub fn serve(self, tunnel: Tunnel) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Self { pod, far_end, _places } = self;
            let ended = pod.entrance.ended().clone();
            // The pod holds its OS user and its token, which must not wait for a slow client.
            drop(pod);
            let serving = async {
                match far_end {
                    FarEnd::Command(process) => process.serve(tunnel).await,
                    FarEnd::Port(socket) => tunnel.forward(socket).await,
                    FarEnd::Terminal(started) => tokio::select! {
                        started = started => match started {
                            Ok(process) => process.serve(tunnel).await,
                            Err(_) => drop(tunnel.sender.send(Message::Exited(0)).await),
                        },
                        () = tunnel.sender.closed() => {}
                    },
                }
            };
            let overdue = async {
                ended.cancelled().await;
                tokio::time::sleep(LAST_BYTES_TIMEOUT).await;
            };
            tokio::select! {
                () = serving => {}
                () = overdue => {}
            }
        })
    }
}
