//! `Calls` makes the [calls](flockwork_model::call) of this node's clients, to any member including this node.
//!
//! The coordinator has checked the rights of the client. Each method explains a missing answer in its own words.

mod log_copies;
mod server;

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;
use tokio::time::sleep;

pub(crate) use self::server::{CallServer, unsupported};
use flockwork_io::calls::{CallConnection, CallError, Caller, PeerAddress, output_of};
use flockwork_io::http_connection::Stream;
use flockwork_io::transport::TunnelServer;
use flockwork_io::tunnel::MAX_CONTENT_BYTES;
use flockwork_model::activity::NodeActivity;
use flockwork_model::call::{Arguments, EndWorkers, LacksDirectory, ReadActivity, StoreLiveFiles};
use flockwork_model::id::{AttemptKey, NodeId, ObjectId};
use flockwork_model::member::{Member, NodeInfo};
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::restart::{RestartOrder, RestartState};
use flockwork_model::tunnel::{FilesFor, StoredFiles, TunnelRequest};
use flockwork_model::wire::{LogChunk, LogRequest};
use flockwork_protocol::snapshot::Snapshot;

/// The pause before a member that has not answered is asked again.
const REPEAT_DELAY: Duration = Duration::from_millis(500);

/// Calls the executors and the programs of all members.
#[derive(Debug)]
pub struct Calls {
    me: NodeId,
    pub(crate) caller: Caller,
    pub(crate) server: CallServer,
    snapshots: watch::Receiver<Arc<Snapshot>>,
}

impl Calls {
    pub(crate) fn new(caller: Caller, server: CallServer, snapshots: watch::Receiver<Arc<Snapshot>>) -> Self {
        let me = snapshots.borrow().node;
        Self { me, caller, server, snapshots }
    }

    async fn call<A: Arguments>(&self, to: PeerAddress, arguments: A) -> Result<A::Output, CallError> {
        if to.0 == self.me {
            output_of::<A>(self.server.answer(arguments.into()).await?)
        } else {
            self.caller.call(to, arguments).await
        }
    }

    pub(crate) async fn read_log(&self, to: PeerAddress, request: LogRequest) -> Result<LogChunk, RequestError> {
        self.call_for_log(to, request).await
    }

    async fn call_for_log<A>(&self, to: PeerAddress, request: A) -> Result<LogChunk, RequestError>
    where
        A: Arguments<Output = Result<LogChunk, String>>,
    {
        let reason = match self.call(to, request).await {
            // A chunk whose end overflows is refused, so that later sums are safe.
            Ok(Ok(chunk)) if chunk.offset.checked_add(chunk.bytes.len() as u64).is_some() => return Ok(chunk),
            Ok(Ok(_)) => "the node sent an invalid part of the log".to_owned(),
            Ok(Err(reason)) => reason,
            Err(CallError::Refused(refusal)) => return Err(refusal),
            Err(CallError::Unreachable(_) | CallError::NoAnswer(_)) => return Err(log_out_of_reach(to.0)),
        };
        Err(RequestError::new(ErrorCode::NotFound, reason))
    }

    pub(crate) async fn read_activity(
        &self,
        to: PeerAddress,
        job: Option<ObjectId>,
    ) -> Result<NodeActivity, RequestError> {
        self.call(to, ReadActivity { job })
            .await
            .map_err(|error| explain(error, &to.0.to_string(), ErrorCode::Unavailable))
    }

    /// Returns the connection of a tunnel that the executor `node` has accepted.
    pub async fn open_tunnel(&self, node: NodeId, request: TunnelRequest) -> Result<Box<dyn Stream>, RequestError> {
        let info = self.executor(node)?;
        let opening = async {
            let mut connection = if node == self.me {
                let (near, far) = tokio::io::duplex(2 * MAX_CONTENT_BYTES);
                tokio::spawn(self.server.serve(Box::new(far)));
                CallConnection::new(Box::new(near))
            } else {
                self.caller.connect((node, info.cluster_addr)).await?
            };
            connection.call(request).await?;
            Ok(connection.into_stream())
        };
        // Clients repeat a request after `Unavailable`, but this command may have started.
        opening.await.map_err(|error| explain(error, &info.name, ErrorCode::Internal))
    }

    /// Has the executor `node` store the files of a running attempt. This takes as long as the files need.
    pub async fn store_live_files(
        &self,
        node: NodeId,
        attempt: AttemptKey,
        purpose: FilesFor,
    ) -> Result<StoredFiles, RequestError> {
        let info = self.executor(node)?;
        self.call_member(&info, StoreLiveFiles { attempt, purpose }).await
    }

    /// Lists or reads the files that the executor `node` could not store.
    pub async fn ask_for_unstored<A: Arguments>(&self, node: NodeId, arguments: A) -> Result<A::Output, RequestError> {
        self.call_member(&self.executor(node)?, arguments).await
    }

    pub async fn end_workers(&self, node: NodeId, workers: EndWorkers) -> Result<(), RequestError> {
        self.call_member(&self.executor(node)?, workers).await
    }

    /// Whether each live member says that it lacks a directory. If this node has the directory, it asks no other.
    pub async fn all_lack_directory(&self, question: LacksDirectory) -> bool {
        if !self.server.lacks_directory(question.clone()).await {
            return false;
        }
        let snapshot = Arc::clone(&self.snapshots.borrow());
        let mut answers = FuturesUnordered::new();
        for member in snapshot.view.values() {
            if !member.is_live() || member.info.node == self.me {
                continue;
            }
            answers.push(self.cannot_provide_directory(&member.info, &question));
        }
        while let Some(lacks) = answers.next().await {
            if !lacks {
                return false;
            }
        }
        true
    }

    /// Whether a member lacks a directory, or is down. Silence alone means neither, so this waits for one of them.
    async fn cannot_provide_directory(&self, info: &NodeInfo, question: &LacksDirectory) -> bool {
        let answer = async {
            loop {
                match self.call((info.node, info.cluster_addr), question.clone()).await {
                    Ok(lacks) => return lacks,
                    Err(CallError::Refused(_)) => return false,
                    Err(CallError::Unreachable(_) | CallError::NoAnswer(_)) => sleep(REPEAT_DELAY).await,
                }
            }
        };
        let mut snapshots = self.snapshots.clone();
        let is_gone = |snapshot: &Arc<Snapshot>| !snapshot.view.get(&info.node).is_some_and(Member::is_live);
        let gone = async { snapshots.wait_for(is_gone).await.is_ok() };
        tokio::select! {
            lacks = answer => lacks,
            has_gone = gone => has_gone,
        }
    }

    /// Passes an order on to the program of a member. This takes as long as the member needs to fetch and check a binary.
    pub async fn order_restart(&self, info: &NodeInfo, order: RestartOrder) -> Result<RestartState, RequestError> {
        self.call_member(info, order).await
    }

    /// Makes a call that a client may repeat.
    pub(crate) async fn call_member<A: Arguments>(
        &self,
        info: &NodeInfo,
        arguments: A,
    ) -> Result<A::Output, RequestError> {
        let called = self.call((info.node, info.cluster_addr), arguments).await;
        called.map_err(|error| explain(error, &info.name, ErrorCode::Unavailable))
    }

    /// Returns the member that runs a job.
    fn executor(&self, node: NodeId) -> Result<NodeInfo, RequestError> {
        let info = self.snapshots.borrow().view.get(&node).map(|member| member.info.clone());
        info.ok_or_else(|| {
            RequestError::new(ErrorCode::Conflict, format!("node {node}, which runs the job, is no member"))
        })
    }
}

/// Returns the error for a client. A call without an answer gets `code_if_silent`.
fn explain(error: CallError, node: &str, code_if_silent: ErrorCode) -> RequestError {
    match error {
        CallError::Refused(refusal) => refusal,
        CallError::Unreachable(why) => {
            RequestError::new(ErrorCode::Unavailable, format!("node {node} cannot be reached: {why}"))
        }
        CallError::NoAnswer(why) => RequestError::new(code_if_silent, format!("node {node} did not answer: {why}")),
    }
}

pub(crate) fn log_out_of_reach(node: NodeId) -> RequestError {
    RequestError::new(ErrorCode::Unavailable, format!("node {node}, which has the log, cannot be reached"))
        .with_hint("the log is available again when the node is up")
}
