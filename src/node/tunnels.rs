//! Opens tunnels to executors for the clients of this node, and serves those that other nodes open here.
//!
//! The coordinator has checked the rights of the client. Tunnels do not pass the loop of the node.

use std::io;
use std::sync::Arc;
use std::sync::Weak;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::restarts::Order;
use crate::transfers::Transfers;
use flockwork_executor::Executor;
use flockwork_io::http_connection::Stream;
use flockwork_io::log::debug;
use flockwork_io::transport::{Transport, TunnelServer};
use flockwork_io::tunnel::{MAX_CONTENT_BYTES, Tunnel};
use flockwork_model::encoding;
use flockwork_model::features::{RESTART_LEVEL, SAVED_WORK_LEVEL, TUNNELS_LEVEL};
use flockwork_model::id::{AttemptKey, NodeId};
use flockwork_model::member::NodeInfo;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::restart::{RestartOrder, RestartState};
use flockwork_model::spec::MAX_SPEC_BYTES;
use flockwork_model::tunnel::{FilesFor, StoredFiles, Target, TunnelRequest};
use flockwork_protocol::snapshot::Snapshot;

/// How long the request and its answer may take.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// Opens tunnels into attempts on any node.
#[derive(Debug)]
pub struct Tunnels {
    restart_orders: Option<mpsc::Sender<Order>>,
    me: NodeId,
    executor: Executor,
    transport: Transport,
    snapshots: watch::Receiver<Arc<Snapshot>>,
}

impl Tunnels {
    /// Also begins to serve the tunnels of other nodes.
    pub(super) fn start(
        me: NodeId,
        executor: Executor,
        transport: Transport,
        snapshots: watch::Receiver<Arc<Snapshot>>,
        transfers: Weak<Transfers>,
        restart_orders: Option<mpsc::Sender<Order>>,
    ) -> Arc<Self> {
        transport.serve_tunnels(Box::new(PodTunnels(executor.clone(), transfers, restart_orders.clone())));
        Arc::new(Self { restart_orders, me, executor, transport, snapshots })
    }

    /// Returns the connection of a tunnel that the executor `node` has accepted.
    ///
    /// # Errors
    /// The executor refuses, is too old, or cannot be reached.
    pub async fn open(&self, node: NodeId, request: &TunnelRequest) -> Result<Box<dyn Stream>, RequestError> {
        let member = self.snapshots.borrow().view.get(&node).map(|member| member.info.clone());
        let refusal = |message: String| RequestError::new(ErrorCode::Conflict, message);
        let info = member.ok_or_else(|| refusal(format!("node {node}, which runs the job, is no member")))?;
        let (level, lack) = match request.target {
            Target::Files(_) => (SAVED_WORK_LEVEL, "sends no files of running jobs"),
            Target::EndOfWorkers(_) => (SAVED_WORK_LEVEL, "ends no workers on request"),
            Target::Command { .. } | Target::Task { .. } | Target::Terminal(_) | Target::Port(_) => {
                (TUNNELS_LEVEL, "lets no client into a job")
            }
        };
        if info.feature_level < level {
            let message = format!("node {} runs {}, which {lack}", info.name, info.version);
            return Err(refusal(message).with_hint("upgrade it first"));
        }
        let mut connection: Box<dyn Stream> = if node == self.me {
            let (near, far) = tokio::io::duplex(2 * MAX_CONTENT_BYTES);
            tokio::spawn(PodTunnels(self.executor.clone(), Weak::new(), None).serve(Box::new(far)));
            Box::new(near)
        } else {
            self.transport.open_tunnel(node, info.cluster_addr).await.map_err(|why| {
                RequestError::new(ErrorCode::Unavailable, format!("node {} cannot be reached: {why}", info.name))
            })?
        };
        let asking = async {
            write_value(&mut connection, request).await?;
            read_value::<Result<(), RequestError>>(&mut connection).await
        };
        // Clients repeat a request after `Unavailable`, but this command may have started.
        let lost =
            |error| RequestError::new(ErrorCode::Internal, format!("node {} did not answer: {error}", info.name));
        asking.await.map_err(lost)?.map(|()| connection)
    }

    /// Has the executor `node` store the files of a running attempt. This takes as long as the files need.
    ///
    /// # Errors
    /// As [`open`](Self::open). Also if the files cannot be stored.
    pub async fn store_live_files(
        &self,
        node: NodeId,
        attempt: AttemptKey,
        purpose: FilesFor,
    ) -> Result<StoredFiles, RequestError> {
        let mut connection = self.open(node, &TunnelRequest { attempt, target: Target::Files(purpose) }).await?;
        let lost =
            |error| RequestError::new(ErrorCode::Unavailable, format!("the node of the job fell silent: {error}"));
        read_eventually(&mut connection).await.map_err(lost)?
    }

    /// Passes an order on to the program of a member. This takes as long as the member needs to fetch and check a binary.
    ///
    /// # Errors
    /// The member refuses, is too old, or cannot be reached.
    pub async fn order_restart(&self, info: &NodeInfo, restart: RestartOrder) -> Result<RestartState, RequestError> {
        let NodeInfo { name, version, .. } = info;
        if info.feature_level < RESTART_LEVEL {
            let hint = format!(
                "once by hand: `flockwork drain {name}`, then stop its service, replace its binary, and start it"
            );
            return Err(RequestError::new(
                ErrorCode::Conflict,
                format!("it runs {version}, which cannot restart itself"),
            )
            .with_hint(hint));
        }
        if info.node == self.me {
            return pass_order(self.restart_orders.as_ref(), restart).await;
        }
        let asking = async {
            let mut connection: Box<dyn Stream> =
                self.transport.open_tunnel(info.node, info.cluster_addr).await.map_err(io::Error::other)?;
            write_value(&mut connection, &RestartRequest { restart }).await?;
            read_eventually(&mut connection).await
        };
        asking
            .await
            .map_err(|why| RequestError::new(ErrorCode::Unavailable, format!("node {name} does not answer: {why}")))?
    }
}

/// Takes the place of a [`TunnelRequest`].
#[derive(Serialize, serde::Deserialize)]
struct RestartRequest {
    restart: RestartOrder,
}

async fn pass_order(orders: Option<&mpsc::Sender<Order>>, order: RestartOrder) -> Result<RestartState, RequestError> {
    let embedded =
        || RequestError::new(ErrorCode::Conflict, "it is a part of another program").with_hint("restart that program");
    let (answer, answered) = oneshot::channel();
    // A program that has ended drops the way for the answer.
    let _ = orders.ok_or_else(embedded)?.send((order, answer)).await;
    answered.await.map_err(|_| RequestError::new(ErrorCode::Unavailable, "the node is stopping"))?
}

/// Serves tunnels into the pods of an executor, those for blobs, and orders to restart.
#[derive(Debug)]
struct PodTunnels(Executor, Weak<Transfers>, Option<mpsc::Sender<Order>>);

impl TunnelServer for PodTunnels {
    fn serve(&self, mut connection: Box<dyn Stream>) -> BoxFuture<'static, ()> {
        let (executor, transfers, orders) = (self.0.clone(), self.1.upgrade(), self.2.clone());
        let serving = async move {
            let request = read_encoded(&mut connection).await?;
            if let Some(transfers) = transfers.filter(|_| request.is_empty()) {
                return transfers.serve(connection).await;
            }
            if let Ok(RestartRequest { restart }) = rmp_serde::from_slice(&request) {
                write_eventually(&mut connection, pass_order(orders.as_ref(), restart).boxed()).await?;
                return connection.shutdown().await;
            }
            let request: TunnelRequest = rmp_serde::from_slice(&request).map_err(io::Error::other)?;
            if let Target::Files(purpose) = request.target {
                write_value(&mut connection, &Ok::<(), RequestError>(())).await?;
                write_eventually(&mut connection, executor.store_live_files(request.attempt, purpose).boxed()).await?;
                return connection.shutdown().await;
            }
            if let Target::EndOfWorkers(spec) = request.target {
                executor.end_workers(spec).await;
                write_value(&mut connection, &Ok::<(), RequestError>(())).await?;
                return connection.shutdown().await;
            }
            let opened = executor.open_tunnel(request).await;
            write_value(&mut connection, &opened.as_ref().map(|_| ())).await?;
            match opened {
                Ok(opened) => opened.serve(Tunnel::over(connection)).await,
                Err(_) => connection.shutdown().await?,
            }
            io::Result::Ok(())
        };
        serving.map(|served| served.unwrap_or_else(|error| debug!(%error, "a tunnel was not opened"))).boxed()
    }
}

/// Sends `None` as a sign of life, until it can send the result.
pub(crate) async fn write_eventually<T: Serialize>(
    connection: &mut Box<dyn Stream>,
    mut work: BoxFuture<'_, T>,
) -> io::Result<()> {
    loop {
        let result = timeout(OPEN_TIMEOUT / 5, &mut work).await.ok();
        write_value(connection, &result).await?;
        if result.is_some() {
            return Ok(());
        }
    }
}

pub(crate) async fn read_eventually<T: DeserializeOwned>(connection: &mut Box<dyn Stream>) -> io::Result<T> {
    loop {
        if let Some(result) = read_value(connection).await? {
            return Ok(result);
        }
    }
}

pub(crate) async fn write_value(connection: &mut Box<dyn Stream>, value: &impl Serialize) -> io::Result<()> {
    let encoded = encoding::to_vec(value).map_err(io::Error::other)?;
    connection.write_all(&[&(encoded.len() as u32).to_be_bytes()[..], &encoded].concat()).await?;
    connection.flush().await
}

/// Reads no byte beyond the value, because the messages of the tunnel follow it.
pub(crate) async fn read_value<T: DeserializeOwned>(connection: &mut Box<dyn Stream>) -> io::Result<T> {
    rmp_serde::from_slice(&read_encoded(connection).await?).map_err(io::Error::other)
}

async fn read_encoded(connection: &mut Box<dyn Stream>) -> io::Result<Vec<u8>> {
    let reading = async {
        let (length, mut encoded) = (connection.read_u32().await?, Vec::new());
        connection.take(u64::from(length).min(MAX_SPEC_BYTES as u64)).read_to_end(&mut encoded).await?;
        Ok(encoded)
    };
    timeout(OPEN_TIMEOUT, reading).await?
}
