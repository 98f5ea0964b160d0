//! Asks nodes what their running attempts use, for the clients of this node, and answers such requests of other nodes.
//!
//! A request has no deadline here: its client stops waiting, and the next request removes it.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

use super::handle::ReplySender;
use flockwork_executor::Executor;
use flockwork_io::blob_exchange::PeerAddress;
use flockwork_io::tasks::spawn_boxed;
use flockwork_io::transport::Transport;
use flockwork_model::activity::NodeActivity;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::wire::Frame;

/// The most requests of other nodes that are answered at once. Further ones get no answer, which their clients report.
const MAX_ANSWERS: usize = 64;

/// The open requests about running attempts, in both directions.
#[derive(Debug)]
pub(super) struct ActivityRequests {
    executor: Executor,
    transport: Transport,
    tracker: TaskTracker,
    /// The requests of this node that other nodes have not answered yet.
    calls: BTreeMap<(NodeId, u64), ReplySender<NodeActivity>>,
    next_call: u64,
    answers: Arc<Semaphore>,
}

impl ActivityRequests {
    pub(super) fn new(executor: Executor, transport: Transport, tracker: TaskTracker) -> Self {
        let answers = Arc::new(Semaphore::new(MAX_ANSWERS));
        Self { executor, transport, tracker, calls: BTreeMap::new(), next_call: 0, answers }
    }

    /// Answers a client with the attempts of this node.
    pub(super) fn read_here(&self, job: Option<ObjectId>, answer: ReplySender<NodeActivity>) {
        let executor = self.executor.clone();
        // The client may be gone, which is no error.
        spawn_boxed(&self.tracker, async move { drop(answer.send(Ok(executor.activity(job).await))) });
    }

    /// Asks another node, for a client.
    pub(super) fn ask(&mut self, (node, addr): PeerAddress, job: Option<ObjectId>, answer: ReplySender<NodeActivity>) {
        self.calls.extract_if((node, 0)..=(node, u64::MAX), |_, answer| answer.is_closed()).for_each(drop);
        self.next_call += 1;
        self.calls.insert((node, self.next_call), answer);
        self.transport.send(node, addr, &Frame::ActivityRequest { call: self.next_call, job });
    }

    /// Answers another node.
    pub(super) fn handle_request(&self, (node, addr): PeerAddress, call: u64, job: Option<ObjectId>) {
        let Ok(permit) = Arc::clone(&self.answers).try_acquire_owned() else { return };
        let (executor, transport) = (self.executor.clone(), self.transport.clone());
        spawn_boxed(&self.tracker, async move {
            transport.send(node, addr, &Frame::ActivityResponse { call, activity: executor.activity(job).await });
            drop(permit);
        });
    }

    /// Passes the answer of another node on to the client.
    pub(super) fn handle_response(&mut self, from: NodeId, call: u64, activity: NodeActivity) {
        if let Some(answer) = self.calls.remove(&(from, call)) {
            drop(answer.send(Ok(activity)));
        }
    }
}
