//! Keeps the links of a node that cannot be dialled open, and gossips where they lead.
//!
//! - A *hub* is a member that can be dialled, and has a link from this node.
//! - A member that has followed a new address may be behind a router now. It is a hub only while better ones are missing.
//! - A hub stays one as long as its link lasts, so that the gossiped list seldom changes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::{IteratorRandom, SliceRandom};
use tokio::time::timeout;

use super::{Gossip, Shared, lock, node_info};
use flockwork_model::id::NodeId;
use flockwork_model::member::Status;
use flockwork_model::reach::{MAX_HUBS, Reach};
use flockwork_model::wire::{Frame, RelayMessage};

/// The time between two checks of the hubs, and between two frames that keep their links open.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Gossip {
    /// Publishes where this node listens now. `None` is its cluster address.
    pub async fn set_reach(&self, reach: Option<Reach>) {
        if self.shared.wire.transport().change_own_reach(|own| *own = reach) {
            self.shared.publish_reach().await;
            self.shared.may_have_new_hub.notify_one();
        }
    }
}

impl Shared {
    pub(super) async fn keep_hubs(self: Arc<Self>) {
        let keeping = async {
            loop {
                let Some(Reach { hubs, .. }) = self.wire.transport().own_reach() else {
                    self.may_have_new_hub.notified().await;
                    continue;
                };
                let hubs = self.renew_hubs(&hubs);
                if self
                    .wire
                    .transport()
                    .change_own_reach(|own| own.iter_mut().for_each(|own| own.hubs.clone_from(&hubs)))
                {
                    self.publish_reach().await;
                }
                // The first hub is urgent, because nobody can call this node without one.
                let waiting = async {
                    if hubs.is_empty() { self.may_have_new_hub.notified().await } else { std::future::pending().await }
                };
                let _ = timeout(CHECK_INTERVAL, waiting).await;
            }
        };
        self.stop.run_until_cancelled(keeping).await;
    }

    /// Returns the hubs from now on, and sends a frame on each link that must be open.
    fn renew_hubs(&self, before: &[NodeId]) -> Vec<NodeId> {
        let transport = self.wire.transport();
        let mut candidates: Vec<(NodeId, SocketAddr)> = Vec::new();
        let mut moved = Vec::new();
        let infos = Arc::clone(&self.infos.borrow());
        for info in infos.iter().filter(|info| info.node != self.node && info.status != Status::Left) {
            if transport.reach_of(info.node, info.cluster_addr).is_none() {
                candidates.push((info.node, info.cluster_addr));
            } else if info.can_be_dialled() && !transport.is_relayed(info.node) {
                moved.push((info.node, info.cluster_addr));
            }
        }
        candidates.shuffle(&mut rand::rng());
        candidates.sort_by_key(|(node, _)| !before.contains(node));
        let (mut hubs, others): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|(node, _)| transport.is_connected(*node));
        hubs.sort_by_key(|(node, _)| (!before.contains(node), lock(&self.down).contains(node)));
        let mut seen = std::collections::BTreeSet::new();
        hubs.retain(|(node, _)| seen.insert(*node));
        hubs.truncate(MAX_HUBS);
        let mut wanted = others.into_iter().sample(&mut rand::rng(), MAX_HUBS - hubs.len());
        moved.retain(|(node, _)| seen.insert(*node));
        let (linked, unlinked): (Vec<_>, Vec<_>) =
            moved.into_iter().partition(|(node, _)| transport.is_connected(*node));
        hubs.extend(linked);
        hubs.truncate(MAX_HUBS);
        wanted.extend(unlinked.into_iter().sample(&mut rand::rng(), MAX_HUBS - hubs.len()));
        for (node, addr) in hubs.iter().chain(&wanted) {
            transport.send_frame(*node, *addr, &Frame::Relay(RelayMessage::Keep));
        }
        let mut hubs: Vec<NodeId> = hubs.into_iter().map(|(node, _)| node).collect();
        hubs.sort_by_key(|node| before.iter().position(|other| other == node).unwrap_or(MAX_HUBS));
        hubs
    }

    async fn publish_reach(&self) {
        let keys = {
            let mut published = lock(&self.published);
            node_info::add_reach(&mut published, self.wire.transport().own_reach().as_ref());
            published.clone()
        };
        self.spread(&keys, true).await;
    }
}
