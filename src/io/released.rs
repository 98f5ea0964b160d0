//! Keeps the methods of `Transport` whose signatures name [released enums](flockwork_model::released).

use std::net::SocketAddr;

use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::tasks::spawn_boxed;
use crate::transport::{self, GossipFrame, LinkEvent, Transport, TransportConfig};
use flockwork_model::id::NodeId;
use flockwork_model::released::{Frame, UnknownFrame};

/// An event that the transport reports to the node.
#[derive(Debug)]
pub enum Incoming {
    Frame { from: NodeId, frame: Frame, memory: OwnedSemaphorePermit },
    Unknown { from: NodeId, frame: UnknownFrame },
    Link { node: NodeId, addr: SocketAddr, event: LinkEvent },
}

fn released(event: transport::Incoming) -> Option<Incoming> {
    Some(match event {
        transport::Incoming::Frame { from, frame, memory } => {
            Incoming::Frame { from, frame: frame.into_released()?, memory }
        }
        transport::Incoming::Unknown { from, frame } => Incoming::Unknown { from, frame: frame.into_released() },
        transport::Incoming::Link { node, addr, event } => Incoming::Link { node, addr, event },
    })
}

impl Transport {
    /// See [`listen`](Self::listen).
    pub fn start(
        listener: TcpListener,
        config: TransportConfig,
        incoming: mpsc::Sender<Incoming>,
        tracker: TaskTracker,
        stop: CancellationToken,
    ) -> (Self, mpsc::Receiver<GossipFrame>) {
        let (sender, mut events) = mpsc::channel(1);
        let forwarding = async move {
            while let Some(event) = events.recv().await {
                if let Some(event) = released(event)
                    && incoming.send(event).await.is_err()
                {
                    return;
                }
            }
        };
        spawn_boxed(&tracker, stop.clone().run_until_cancelled_owned(forwarding));
        Self::listen(listener, config, sender, tracker, stop)
    }

    /// See [`send_frame`](Self::send_frame).
    pub fn send(&self, to: NodeId, addr: SocketAddr, frame: &Frame) {
        self.send_frame(to, addr, &frame.clone().into());
    }
}
