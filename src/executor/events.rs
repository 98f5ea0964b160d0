//! `PodEvents` passes the events of all pods to the node, in the order in which they happen.

use std::fmt;
use std::sync::Arc;

use tokio::sync::mpsc;

use flockwork_model::pod::PodEvent;

/// The receiver of events. Clones share it.
#[derive(Clone)]
pub struct PodEvents(Arc<dyn Fn(PodEvent) + Send + Sync>);

impl PodEvents {
    /// `receive` must not block.
    pub(crate) fn new(receive: impl Fn(PodEvent) + Send + Sync + 'static) -> Self {
        Self(Arc::new(receive))
    }

    /// The queue needs no limit, because a pod causes only a few events each second, and their blobs are limited.
    pub fn channel() -> (Self, mpsc::UnboundedReceiver<PodEvent>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        // Sending fails if the node loop has ended before its executor.
        (Self::new(move |event| drop(sender.send(event))), receiver)
    }

    pub(crate) fn send(&self, event: PodEvent) {
        self.0(event);
    }
}

impl fmt::Debug for PodEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PodEvents").finish_non_exhaustive()
    }
}
