//! Chooses among the nodes that can send or take a blob, so that transfers spread over the idle links.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use super::lines::MIN_BULK_BYTES;
use super::progress::Progress;
use super::{LineKind, Transfers};
use flockwork_io::calls::PeerAddress;
use flockwork_io::log::debug;
use flockwork_model::blob::BlobRef;
use flockwork_model::call::{LinkLoad, ReadLinkLoad};
use flockwork_model::id::NodeId;
use flockwork_model::member::MemberState;

/// How long a choice waits for the first load, and then for the others.
const FIRST_LOAD_TIMEOUT: Duration = Duration::from_millis(500);
const OTHER_LOADS_TIMEOUT: Duration = Duration::from_millis(20);

/// The least rank is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    /// The node is suspect or relayed, or its last transfer has failed.
    pub(super) is_impaired: bool,
    is_slow: bool,
    is_late: bool,
    transfers: u32,
    tie_break: u32,
}

impl Transfers {
    pub(crate) fn load(&self) -> LinkLoad {
        LinkLoad { sending: self.uplink.work.get(), receiving: self.downlink.work.get(), copying: self.copying.get() }
    }

    /// Returns `None` if the node does not answer.
    pub(super) async fn load_of(&self, peer: PeerAddress) -> Option<LinkLoad> {
        self.caller.call(peer, ReadLinkLoad {}).await.ok()
    }

    /// Returns the nodes with the best one first.
    pub(super) async fn rank(
        &self,
        peers: Vec<PeerAddress>,
        blob: BlobRef,
        kind: LineKind,
    ) -> Vec<(Rank, PeerAddress)> {
        let is_worth_asking = peers.len() > 1 && blob.size >= MIN_BULK_BYTES as u64;
        let loads = if is_worth_asking { self.quick_loads(&peers).await } else { BTreeMap::new() };
        let snapshot = self.handle.snapshot();
        let link = if kind == LineKind::Store { &self.uplink } else { &self.downlink };
        let mut ranked = Vec::new();
        for &(node, addr) in &peers {
            let line = self.line(node, kind);
            let is_alive = snapshot.view.get(&node).is_some_and(|member| member.state == MemberState::Alive);
            let load = loads.get(&node).copied().unwrap_or_default();
            // A node that takes a piece also passes it on.
            let receiving = if kind == LineKind::Store { load.receiving } else { 0 };
            let rank = Rank {
                is_impaired: !is_alive || line.has_failed() || self.transport.is_relayed(node),
                is_slow: peers.iter().any(|(other, _)| link.speeds.lock().is_slow_beside(node, *other)),
                is_late: is_worth_asking && !loads.contains_key(&node),
                transfers: line.open.get().saturating_add(load.sending).saturating_add(receiving),
                tie_break: rand::random(),
            };
            ranked.push((rank, (node, addr)));
        }
        ranked.sort_unstable();
        ranked
    }

    /// Returns when a running transfer should continue with one of `others`, and with which.
    pub(super) async fn until_quicker(
        &self,
        progress: &Progress<'_>,
        others: &[PeerAddress],
        blob: BlobRef,
        kind: LineKind,
    ) -> PeerAddress {
        loop {
            let quicker = progress.until_slow_beside(others).await;
            for (rank, other) in self.rank(quicker, blob, kind).await {
                // A read that left for a node without the blob would lose the bytes that are on their way.
                if !rank.is_impaired && (kind == LineKind::Store || self.check(other, blob).await.unwrap_or(false)) {
                    debug!(node = %other.0, blob = %blob.id, ?kind, "a transfer leaves a slow node for this one");
                    return other;
                }
            }
        }
    }

    async fn quick_loads(&self, peers: &[PeerAddress]) -> BTreeMap<NodeId, LinkLoad> {
        let mut answers = FuturesUnordered::new();
        for &peer in peers {
            answers.push(async move { (peer.0, self.load_of(peer).await) });
        }
        let mut loads = BTreeMap::new();
        let mut deadline = Instant::now() + FIRST_LOAD_TIMEOUT;
        while let Ok(Some((node, load))) = timeout_at(deadline, answers.next()).await {
            if let Some(load) = load {
                loads.insert(node, load);
                deadline = deadline.min(Instant::now() + OTHER_LOADS_TIMEOUT);
            }
        }
        loads
    }
}
