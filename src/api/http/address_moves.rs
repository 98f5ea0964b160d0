//! Lets the HTTP server listen at the new address of a node whose machine has got one.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::sync::watch;

use flockwork_io::log::warn;
use flockwork_protocol::snapshot::Snapshot;

/// Follows the address that the node names to clients.
#[derive(Debug)]
pub(super) struct AddressMoves {
    snapshots: watch::Receiver<Arc<Snapshot>>,
    first: SocketAddr,
    present: SocketAddr,
    /// The number of listeners at the start.
    kept: usize,
    /// Whether a listener is bound to the first address alone. One for all addresses needs no successor.
    is_bound: bool,
}

impl AddressMoves {
    pub(super) fn new(snapshots: watch::Receiver<Arc<Snapshot>>, listeners: &[TcpListener]) -> Self {
        let first = snapshots.borrow().node_info.http_addr;
        let is_bound = listeners.iter().any(|listener| listener.local_addr().is_ok_and(|addr| addr == first));
        Self {
            snapshots,
            first,
            present: first,
            kept: listeners.len(),
            is_bound: is_bound && !first.ip().is_loopback(),
        }
    }

    /// Waits for the next address.
    pub(super) async fn next(&mut self) -> SocketAddr {
        let present = self.present;
        if self.is_bound {
            let moved = self.snapshots.wait_for(|snapshot| snapshot.node_info.http_addr != present).await;
            if let Ok(address) = moved.map(|snapshot| snapshot.node_info.http_addr) {
                return address;
            }
        }
        std::future::pending().await
    }

    /// Replaces the listener of the last move by one at `address`.
    pub(super) async fn listen(&mut self, address: SocketAddr, listeners: &mut Vec<TcpListener>) {
        self.present = address;
        listeners.truncate(self.kept);
        if address != self.first {
            match TcpListener::bind(address).await {
                Ok(listener) => listeners.push(listener),
                Err(error) => warn!(%address, %error, "cannot listen for clients at the new address"),
            }
        }
    }
}
