//! Reads logs for the clients of this node, asks other nodes for their logs, and answers such requests of other nodes.
//!
//! - Each request of a client gets one answer: a part of the log, or an error.
//! - Logs are read in tasks of their own, so the node loop never waits for them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

use super::handle::ReplySender;
use flockwork_executor::Executor;
use flockwork_io::blob_exchange::PeerAddress;
use flockwork_io::tasks::spawn_boxed;
use flockwork_io::transport::Transport;
use flockwork_model::id::NodeId;
use flockwork_model::member::ClusterView;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::time::Moment;
use flockwork_model::wire::{Frame, LogChunk, LogRequest};

/// The maximum number of logs that are read for other nodes at the same time.
const MAX_LOG_READERS: usize = 256;
/// The maximum number of open log requests of other nodes. Most of them wait for new output, and take little memory.
const MAX_LOG_REQUESTS: usize = 65_536;
/// How long the answer to a log request may take, in addition to the time for which the request itself waits.
const LOG_ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of the log part in one answer, in bytes.
const MAX_LOG_CHUNK_BYTES: u32 = 4 << 20;

/// The open requests for logs, in both directions.
#[derive(Debug)]
pub(super) struct LogRequests {
    executor: Executor,
    transport: Transport,
    tracker: TaskTracker,
    /// The requests of this node that other nodes have not answered yet, by their number.
    calls: BTreeMap<u64, LogCall>,
    next_call: u64,
    readers: Arc<Semaphore>,
    requests_of_others: Arc<Semaphore>,
}

#[derive(Debug)]
struct LogCall {
    node: NodeId,
    until: Moment,
    answer: ReplySender<LogChunk>,
}

impl LogRequests {
    pub(super) fn new(executor: Executor, transport: Transport, tracker: TaskTracker) -> Self {
        Self {
            executor,
            transport,
            tracker,
            calls: BTreeMap::new(),
            next_call: 1,
            readers: Arc::new(Semaphore::new(MAX_LOG_READERS)),
            requests_of_others: Arc::new(Semaphore::new(MAX_LOG_REQUESTS)),
        }
    }

    /// Reads the log of an attempt that this node ran, for a client.
    pub(super) fn read_here(&self, request: LogRequest, answer: ReplySender<LogChunk>) {
        let executor = self.executor.clone();
        spawn_boxed(&self.tracker, async move { reply(answer, executor.read_log(limited(request)).await) });
    }

    /// Asks `node` for the log of an attempt that it ran, for a client. `addr` is `None` if its address is unknown.
    pub(super) fn ask(
        &mut self,
        now: Moment,
        node: NodeId,
        addr: Option<SocketAddr>,
        request: LogRequest,
        answer: ReplySender<LogChunk>,
    ) {
        let Some(addr) = addr else { return reply_unreachable(answer, node) };
        let until = now + Duration::from_millis(request.wait_ms.into()) + LOG_ANSWER_TIMEOUT;
        let call = self.next_call;
        self.next_call += 1;
        self.calls.insert(call, LogCall { node, until, answer });
        self.transport.send(node, addr, &Frame::LogRequest { call, request: limited(request) });
    }

    /// Reads a log for another node.
    pub(super) fn handle_request(&self, (node, addr): PeerAddress, call: u64, request: LogRequest) {
        let (executor, transport, request) = (self.executor.clone(), self.transport.clone(), limited(request));
        let Ok(permit) = Arc::clone(&self.requests_of_others).try_acquire_owned() else {
            let response =
                Err("this node already reads the maximum number of logs for other nodes; try again later".to_owned());
            return transport.send(node, addr, &Frame::LogResponse { call, response });
        };
        let readers = Arc::clone(&self.readers);
        spawn_boxed(&self.tracker, async move {
            if request.wait_ms > 0 {
                // Only waits for new output. The followers of one silent job would otherwise be all readers.
                let _ = executor.read_log(LogRequest { limit: 1, ..request }).await;
            }
            let _reader = readers.acquire().await;
            let response = executor.read_log(LogRequest { wait_ms: 0, ..request }).await;
            transport.send(node, addr, &Frame::LogResponse { call, response });
            drop(permit);
        });
    }

    /// Passes the answer of another node on to the client.
    pub(super) fn handle_response(&mut self, from: NodeId, call: u64, response: Result<LogChunk, String>) {
        // Refuse a chunk whose end offset overflows, so that later sums are safe.
        let is_possible = |chunk: &LogChunk| chunk.offset.checked_add(chunk.bytes.len() as u64).is_some();
        let response = response.and_then(|chunk| {
            if is_possible(&chunk) { Ok(chunk) } else { Err("the node sent an invalid part of the log".to_owned()) }
        });
        if self.calls.get(&call).is_some_and(|open| open.node == from)
            && let Some(open) = self.calls.remove(&call)
        {
            reply(open.answer, response);
        }
    }

    /// Returns the time at which the next request times out.
    pub(super) fn next_deadline(&self) -> Option<Moment> {
        self.calls.values().map(|call| call.until).min()
    }

    /// Ends the requests that timed out, whose node is down, or whose client is gone.
    pub(super) fn end_expired(&mut self, now: Moment, view: &ClusterView) {
        let is_down = |node: &NodeId| view.get(node).is_none_or(|member| !member.is_live());
        let has_expired =
            |_: &u64, open: &mut LogCall| open.until <= now || is_down(&open.node) || open.answer.is_closed();
        for (_, open) in self.calls.extract_if(.., has_expired) {
            reply_unreachable(open.answer, open.node);
        }
    }
}

fn limited(request: LogRequest) -> LogRequest {
    LogRequest { limit: request.limit.min(MAX_LOG_CHUNK_BYTES), ..request }
}

/// Answers a client. The client may be gone, which is no error.
fn reply(answer: ReplySender<LogChunk>, chunk: Result<LogChunk, String>) {
    let _ = answer.send(chunk.map_err(|reason| RequestError::new(ErrorCode::NotFound, reason)));
}

fn reply_unreachable(answer: ReplySender<LogChunk>, node: NodeId) {
    let error = RequestError::new(ErrorCode::Unavailable, format!("node {node}, which has the log, cannot be reached"));
    let _ = answer.send(Err(error.with_hint("the log is available again when the node is up")));
}
