//! `Caller` carries the [calls](flockwork_model::call) of this node to other nodes, and returns their typed answers.
//!
//! - Each call ends: with an answer, after its timeout, or when its node is down.
//! - Dropping the future of a call forgets the call.

mod connection;
mod open_calls;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;

pub use self::connection::CallConnection;
use self::open_calls::OpenCalls;
use super::transport::Transport;
use flockwork_model::call::{Answer, Arguments, Call, Route};
use flockwork_model::id::{Generation, NodeId};
use flockwork_model::request::RequestError;
use flockwork_model::wire::Frame;

/// Another node and its cluster address.
pub type PeerAddress = (NodeId, SocketAddr);

/// Why a call has no result.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The call has not left this node.
    #[error("{0}")]
    Unreachable(String),
    /// The other node may have carried out the call.
    #[error(transparent)]
    NoAnswer(#[from] io::Error),
    #[error(transparent)]
    Refused(#[from] RequestError),
}

/// Calls other nodes. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Caller {
    transport: Transport,
    open: Arc<OpenCalls>,
}

impl Caller {
    /// `start` is the generation of this node, so that no late answer fits a call of a later start.
    pub fn new(start: Generation, transport: Transport) -> Self {
        Self { transport, open: Arc::new(OpenCalls::new(start)) }
    }

    /// Makes a call that no bytes follow. The others need [`connect`](Self::connect).
    pub async fn call<A: Arguments>(&self, to: PeerAddress, arguments: A) -> Result<A::Output, CallError> {
        output_of::<A>(self.exchange(to, arguments.into()).await?)
    }

    fn exchange(&self, (node, addr): PeerAddress, call: Call) -> BoxFuture<'_, Result<Answer, CallError>> {
        Box::pin(async move {
            let Route::Link { timeout } = call.route() else {
                // A handshake takes much memory, which the many calls on links must not reserve.
                let mut connection = Box::pin(self.connect((node, addr))).await?;
                connection.send_call(call).await?;
                return connection.receive_answer().await;
            };
            let open = self.open.insert(node);
            self.transport.send_frame(node, addr, &Frame::Call { id: open.id(), call });
            tokio::time::timeout(timeout, open.answer()).await.map_err(io::Error::from)?
        })
    }

    pub async fn connect(&self, (node, addr): PeerAddress) -> Result<CallConnection, CallError> {
        let stream = self.transport.open_tunnel(node, addr).await.map_err(CallError::Unreachable)?;
        Ok(CallConnection::new(stream))
    }

    /// Handles a [`Frame::Answer`].
    pub fn handle_answer(&self, from: NodeId, id: u64, answer: Result<Answer, RequestError>) {
        self.open.handle_answer(from, id, answer);
    }

    /// Ends the calls on the link to a node that is down or has left.
    pub fn handle_node_down(&self, node: NodeId) {
        self.open.end_all_to(node);
    }
}

/// Checks that an answer belongs to a call with the arguments `A`.
pub fn output_of<A: Arguments>(answer: Answer) -> Result<A::Output, CallError> {
    A::output_of(answer).ok_or_else(|| io::Error::other("the node has answered another kind of call").into())
}
