//! `Restarts` lets the program of a node receive orders to restart, and bring the node to the point of the handover.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{mpsc, oneshot, watch};

use flockwork_executor::{Executor, FreezeError, Frozen};
use flockwork_io::crash_points::pass_step;
use flockwork_io::handover::{Descriptor, Descriptors, Record};
use flockwork_model::request::RequestError;
use flockwork_model::restart::{AwaitedJob, RestartOrder, RestartState};
use flockwork_protocol::peer::{CarriedPeer, Settling};

const SETTLE_INTERVAL: Duration = Duration::from_millis(100);

/// An order, with the way for its response.
pub type Order = (RestartOrder, oneshot::Sender<Result<RestartState, RequestError>>);

/// A request to the node loop.
#[derive(Debug)]
pub(crate) enum RestartCommand {
    /// The flag says that pods are stopped instead of awaited.
    Settle(bool, oneshot::Sender<Settling>),
    Cancel,
    /// Has the number of frozen pods. After an answer, the store is closed and the loop stands still for ever.
    HandOver(usize, oneshot::Sender<CarriedPeer>),
}

/// The node's part of the record of a handover.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CarriedNode {
    /// TCP and UDP.
    sockets: [Descriptor; 2],
    pub peer: CarriedPeer,
    pub(crate) executor: Record,
}

/// All that a node gets from the previous binary of its process.
#[derive(Debug)]
pub struct Inheritance {
    pub node: CarriedNode,
    pub files: Arc<Descriptors>,
    /// Whether the node leaves its sockets if its options have another address.
    pub may_move: bool,
}

impl Inheritance {
    pub(crate) fn sockets(&self, wanted: SocketAddr) -> io::Result<Option<(TcpListener, UdpSocket)>> {
        let [tcp, udp] = self.node.sockets;
        let (tcp, udp) = (TcpListener::from_std(self.files.get(tcp)?)?, UdpSocket::from_std(self.files.get(udp)?)?);
        Ok((!self.may_move || tcp.local_addr()?.ip() == wanted.ip()).then_some((tcp, udp)))
    }
}

/// The means to restart one node.
#[derive(Debug)]
pub struct Restarts {
    pub(crate) commands: mpsc::UnboundedSender<RestartCommand>,
    pub(crate) executor: Executor,
    pub(crate) sockets: [OwnedFd; 2],
    /// The cluster address of the previous start, if the machine lacked it at this one.
    pub lost_address: Option<SocketAddr>,
}

impl Restarts {
    /// Takes no new jobs, and returns when all pods are frozen. `awaited` names the jobs in the way. After a failure, or if
    /// the future is dropped, call [`cancel`](Self::cancel).
    pub async fn settle(&self, returns_jobs: bool, awaited: &watch::Sender<Vec<AwaitedJob>>) -> io::Result<Frozen> {
        loop {
            let (answer, answered) = oneshot::channel();
            self.send(RestartCommand::Settle(returns_jobs, answer));
            let settling = answered.await.map_err(io::Error::other)?;
            pass_step("restart-settle");
            let busy = |job| AwaitedJob { job, reason: "it is starting, saving or ending".to_owned() };
            awaited.send_replace(match settling {
                Settling::Waits(jobs) => jobs,
                Settling::Ready => match self.executor.freeze().await {
                    Ok(frozen) => return Ok(frozen),
                    Err(FreezeError::Busy(jobs)) => jobs.into_iter().map(busy).collect(),
                    Err(FreezeError::Failed(error)) => return Err(error),
                },
            });
            tokio::time::sleep(SETTLE_INTERVAL).await;
        }
    }

    /// Takes jobs again.
    pub fn cancel(&self) {
        self.send(RestartCommand::Cancel);
    }

    /// Stops the node for ever, and describes it. With `None` or an error, the node goes on and must settle again.
    pub async fn hand_over(&self, frozen: &mut Frozen) -> io::Result<Option<CarriedNode>> {
        pass_step("restart-frozen");
        let sockets = [frozen.files.add(&self.sockets[0])?, frozen.files.add(&self.sockets[1])?];
        let (answer, answered) = oneshot::channel();
        self.send(RestartCommand::HandOver(frozen.pods(), answer));
        Ok(answered.await.ok().map(|peer| CarriedNode { sockets, peer, executor: frozen.record.clone() }))
    }

    fn send(&self, command: RestartCommand) {
        // A loop that has ended drops the way for the answer.
        let _ = self.commands.send(command);
    }
}
