//! `PodEvents` passes the events of all pods to the node, in the order in which they happen.

use tokio::sync::mpsc;

use flockwork_model::pod::PodEvent;

/// The receiver of events. Clones share it.
#[derive(Debug, Clone)]
pub struct PodEvents(mpsc::UnboundedSender<PodEvent>);

impl PodEvents {
    /// The queue needs no limit, because a pod causes only a few events each second, and their blobs are limited.
    pub fn channel() -> (Self, mpsc::UnboundedReceiver<PodEvent>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Self(sender), receiver)
    }

    pub(crate) fn send(&self, event: PodEvent) {
        // Sending fails if the node loop has ended before its executor.
        _ = self.0.send(event);
    }
}
