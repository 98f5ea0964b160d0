//! Opens and accepts the connections of calls and tunnels. Each takes the same ways and the same handshake as a link.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::connection::HandshakeResult;
use super::{Shared, Transport};
use crate::http_connection::Stream;
use flockwork_model::id::NodeId;

/// How often a tunnel checks that its caller is still a member.
const ROSTER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Serves one tunnel that another node has opened.
pub trait TunnelServer: std::fmt::Debug + Send + Sync {
    fn serve(&self, connection: Box<dyn Stream>) -> BoxFuture<'static, ()>;
}

impl Transport {
    /// Sets the server for the tunnels of other nodes. Until then, they are closed. Only the first call has an effect.
    pub fn serve_tunnels(&self, server: Box<dyn TunnelServer>) {
        let _ = self.shared.tunnel_server.set(server);
    }

    /// Counts the bytes of a blob that a tunnel has carried, as traffic between the nodes.
    pub fn count_blob(&self, bytes: usize, is_sent: bool) {
        if is_sent {
            self.shared.meters.count_sent(None, bytes);
        } else {
            self.shared.meters.count_received(None, bytes);
        }
    }

    /// Opens a connection to the [`TunnelServer`] of `node`, which listens at `addr`.
    ///
    /// # Errors
    /// The reason why the node cannot be reached.
    pub async fn open_tunnel(&self, node: NodeId, addr: SocketAddr) -> Result<Box<dyn Stream>, String> {
        let addr = self.shared.directory.lock().cluster_addr(node).unwrap_or(addr);
        let called = self.shared.call_for_tunnel(node, addr).await;
        called.map(HandshakeResult::into_stream).map_err(|error| error.to_string())
    }
}

pub(super) fn accept(shared: &Arc<Shared>, greeted: HandshakeResult) {
    let Some(server) = shared.tunnel_server.get() else { return };
    let caller = shared.config.credentials.clone().zip(greeted.key);
    let serving = server.serve(greeted.into_stream());
    let revoked = async move {
        while caller.as_ref().is_none_or(|(credentials, key)| credentials.is_member(*key)) {
            tokio::time::sleep(ROSTER_CHECK_INTERVAL).await;
        }
    };
    shared.spawn(async move {
        tokio::select! {
            () = serving => {}
            () = revoked => {}
        }
    });
}
