//! Chooses the ways on which this node calls another one, and tries them side by side.
//!
//! A call takes the *usual* ways first: the node's cluster address, or what its [`Reach`] names. If they fail, any member
//! with a direct link from this node may relay a *detour*.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, select_ok};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::time::sleep;

use super::Shared;
use super::connection::{HandshakeError, HandshakeResult, Purpose};
use flockwork_model::id::NodeId;
use flockwork_model::reach::{MAX_HUBS, Reach, node_of_alias};

/// How long a way to a node is tried alone, before the next one is tried beside it.
const HEAD_START: Duration = Duration::from_millis(250);

pub(super) type Called = Result<HandshakeResult, HandshakeError>;

#[derive(Debug, Clone, Copy)]
enum Way {
    /// This node dials the address at which the node listens.
    Dial(SocketAddr),
    /// This hub asks the node to dial this node.
    CallBack(NodeId),
    /// This hub relays the connection.
    Relay(NodeId),
}

impl Shared {
    /// The member that relays the link to `node`.
    pub(super) fn hub_to(&self, node: NodeId) -> Option<NodeId> {
        self.directory.lock().relayed.get(&node).copied()
    }

    /// Calls `node`, whose cluster address is `addr`, on the usual ways.
    ///
    /// If the node is not at that address, no failure is a refusal, because it would not show that the node has ended.
    pub(super) async fn call(self: &Arc<Self>, node: NodeId, addr: SocketAddr, purpose: Purpose) -> Called {
        match self.ways_by_reach(node, addr, purpose) {
            Some(ways) => self.race(ways, node, addr, purpose).await,
            None => self.handshake.call(Some(node), addr, purpose).await,
        }
    }

    pub(super) async fn call_without_relay(self: &Arc<Self>, node: NodeId, addr: SocketAddr) -> Called {
        let mut ways = self.ways_by_reach(node, addr, Purpose::DoubtedLink).unwrap_or_else(|| vec![Way::Dial(addr)]);
        ways.retain(|way| !matches!(way, Way::Relay(_)));
        self.race(ways, node, addr, Purpose::DoubtedLink).await
    }

    pub(super) async fn call_by_detour(self: &Arc<Self>, node: NodeId, addr: SocketAddr) -> Called {
        self.race(self.detours_to(node, addr), node, addr, Purpose::DoubtedLink).await
    }

    /// Takes the path of the link first. A detour is worth a try only while the link shows that the node runs.
    pub(super) async fn call_for_tunnel(self: &Arc<Self>, node: NodeId, addr: SocketAddr) -> Called {
        if let Some(hub) = self.hub_to(node)
            && let Ok(greeted) = self.try_way(Way::Relay(hub), node, addr, Purpose::Tunnel).await
        {
            return Ok(greeted);
        }
        let error = match self.call(node, addr, Purpose::Tunnel).await {
            Err(error) if self.peers().get(&node).is_some_and(|peer| peer.is_open()) => error,
            called => return called,
        };
        let mut ways = self.detours_to(node, addr);
        if self.dialled_at().is_some() && !self.config.faults.separates_from(addr) {
            ways.insert(0, Way::CallBack(self.config.hello.node));
        }
        self.race(ways, node, addr, Purpose::Tunnel).await.map_err(|_| error)
    }

    /// The ways to `node`, the best first. `None` if it listens at `addr`.
    fn ways_by_reach(&self, node: NodeId, addr: SocketAddr, purpose: Purpose) -> Option<Vec<Way>> {
        let can_be_dialled = self.dialled_at().is_some();
        let directory = self.directory.lock();
        let Some(reach @ Reach { listens_at, hubs, .. }) = directory.reach(node, addr) else {
            return node_of_alias(addr).map(|_| Vec::new());
        };
        // A hub asks the node to call back over their link, so only a tunnel can take this way.
        let me = self.config.hello.node;
        let as_hub = (purpose == Purpose::Tunnel && hubs.contains(&me)).then_some(Way::CallBack(me));
        let hubs = hubs.iter().copied().filter(|hub| directory.hub_address(*hub).is_some());
        let is_apart = directory.own.as_ref().is_some_and(|own| reach.is_apart_from(own));
        let call_backs = hubs.clone().filter(|_| can_be_dialled).map(Way::CallBack);
        let dial = (!is_apart).then_some(Way::Dial(*listens_at));
        Some(as_hub.into_iter().chain(dial).chain(call_backs).chain(hubs.map(Way::Relay)).collect())
    }

    /// A hub that already relays for this node comes first, because it may be the only one between two sites.
    fn detours_to(&self, node: NodeId, addr: SocketAddr) -> Vec<Way> {
        let mut hubs: Vec<NodeId> = self.peers().values().filter(|peer| peer.is_open()).map(|peer| peer.node).collect();
        let directory = self.directory.lock();
        let is_known = |member: NodeId| directory.info(member).is_some();
        if !is_known(node) || directory.cluster_addr(node) != Some(addr) || self.config.faults.separates_from(addr) {
            return Vec::new();
        }
        let is_direct = |hub: NodeId| directory.hub_address(hub).is_some() && !directory.relayed.contains_key(&hub);
        hubs.retain(|hub| *hub != node && is_direct(*hub) && is_known(*hub));
        hubs.shuffle(&mut rand::rng());
        // A member that has moved may be behind a router now.
        hubs.sort_by_key(|hub| !directory.is_at_cluster_addr(*hub));
        if let Some(proven) = hubs.iter().position(|hub| directory.relayed.values().any(|used| used == hub)) {
            hubs.swap(0, proven);
        }
        hubs.into_iter().take(MAX_HUBS).map(Way::Relay).collect()
    }

    async fn race(self: &Arc<Self>, ways: Vec<Way>, node: NodeId, addr: SocketAddr, purpose: Purpose) -> Called {
        let no_path = |reason: String| HandshakeError::Connect(io::Error::other(reason));
        if ways.is_empty() {
            return Err(no_path(
                "it cannot be dialled, and has no link to a member that could pass the call on".to_owned(),
            ));
        }
        let reasons = Mutex::new(Vec::new());
        let tries = ways.into_iter().zip(0..).map(|(way, position)| {
            let reasons = &reasons;
            async move {
                sleep(HEAD_START * position).await;
                self.try_way(way, node, addr, purpose).await.map_err(|reason| reasons.lock().push(reason))
            }
            .boxed()
        });
        let first = select_ok(tries).await.map(|(greeted, _)| greeted);
        first.map_err(|()| no_path(reasons.lock().join("; ")))
    }

    async fn try_way(
        self: &Arc<Self>,
        way: Way,
        node: NodeId,
        addr: SocketAddr,
        purpose: Purpose,
    ) -> Result<HandshakeResult, String> {
        let (hub, is_relayed) = match way {
            Way::Dial(at) => {
                return self.handshake.call(Some(node), at, purpose).await.map_err(|error| format!("at {at}: {error}"));
            }
            Way::CallBack(hub) => (hub, false),
            Way::Relay(hub) => (hub, true),
        };
        let calling = async {
            let stream = self.connect_through(hub, node, is_relayed).await.map_err(HandshakeError::Connect)?;
            self.handshake.call_over(std::future::ready(Ok(stream)), Some(node), addr, purpose).await
        };
        let mut greeted =
            calling.await.map_err(|error| format!("through {}: {error}", self.directory.lock().name(hub)))?;
        greeted.hub = is_relayed.then_some(hub);
        Ok(greeted)
    }
}
