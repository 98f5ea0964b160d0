//! Knows for the transport which nodes do not listen at their cluster address, and where the others do.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use super::{LinkState, Shared, Transport};
use flockwork_model::features::refusal_of_old_node;
use flockwork_model::id::NodeId;
use flockwork_model::member::NodeInfo;
use flockwork_model::reach::{Path, PathReport, Reach, node_of_alias};

/// The latest run of another node, as gossip describes it.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) cluster_addr: SocketAddr,
    pub(crate) reach: Option<Reach>,
    pub(crate) info: Option<Arc<NodeInfo>>,
}

impl Entry {
    /// The address at which the node listens now. `None` if it has found at its start that it cannot be dialled.
    pub(crate) fn dialled_at(&self) -> Option<SocketAddr> {
        dialled_at(self.cluster_addr, self.reach.as_ref())
    }
}

fn dialled_at(cluster_addr: SocketAddr, reach: Option<&Reach>) -> Option<SocketAddr> {
    node_of_alias(cluster_addr).is_none().then(|| reach.map_or(cluster_addr, |reach| reach.listens_at))
}

#[derive(Debug, Default)]
pub(super) struct Directory {
    /// `None` while this node listens at its cluster address.
    pub(super) own: Option<Reach>,
    pub(super) others: BTreeMap<NodeId, Entry>,
    /// The nodes whose links are relayed, each with its hub.
    pub(super) relayed: BTreeMap<NodeId, NodeId>,
}

impl Directory {
    /// The reach of the run of `node` with the cluster address `addr`.
    pub(super) fn reach(&self, node: NodeId, addr: SocketAddr) -> Option<&Reach> {
        self.others.get(&node).filter(|entry| entry.cluster_addr == addr)?.reach.as_ref()
    }

    /// The address under which the ways to `node` are known. For a node behind a router, this is its alias.
    pub(super) fn cluster_addr(&self, node: NodeId) -> Option<SocketAddr> {
        self.others.get(&node).map(|entry| entry.cluster_addr)
    }

    /// Names a node for people.
    pub(super) fn name(&self, node: NodeId) -> String {
        self.info(node).map_or_else(|| format!("node {node}"), |info| info.name.clone())
    }

    pub(super) fn info(&self, node: NodeId) -> Option<&NodeInfo> {
        self.others.get(&node)?.info.as_deref()
    }

    /// Whether `node` or this node listens at its cluster address.
    pub(super) fn expects_direct_link(&self, node: NodeId) -> bool {
        self.own.is_none() || self.is_at_cluster_addr(node)
    }

    pub(super) fn is_at_cluster_addr(&self, node: NodeId) -> bool {
        self.others.get(&node).is_some_and(|entry| entry.reach.is_none())
    }

    /// The address at which a hub listens.
    pub(super) fn hub_address(&self, hub: NodeId) -> Option<SocketAddr> {
        self.others.get(&hub)?.dialled_at()
    }

    /// The cluster address of `node`, if a frame to that address can open a link without the help of a hub.
    pub(super) fn link_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.hub_address(node).and(self.cluster_addr(node))
    }
}

impl Shared {
    /// [`Entry::dialled_at`] for this node. Locks the directory.
    pub(super) fn dialled_at(&self) -> Option<SocketAddr> {
        dialled_at(self.config.hello.cluster_addr, self.directory.lock().own.as_ref())
    }
}

impl Transport {
    /// Replaces what is known about the other nodes, and ends the links with those that are too old.
    pub(crate) fn set_directory(&self, others: BTreeMap<NodeId, Entry>) {
        let infos = others.values().filter_map(|entry| entry.info.as_deref());
        let old_runs: BTreeMap<_, _> =
            infos.filter_map(|info| Some(((info.node, info.generation), refusal_of_old_node(info)?))).collect();
        self.shared.handshake.set_old_runs(old_runs.clone());
        for (node, _) in old_runs.keys() {
            if let Some(peer) = self.shared.peers().get(node) {
                peer.recheck();
            }
        }
        self.shared.directory.lock().others = others;
    }

    /// The reach of this node. `None` while it listens at its cluster address.
    pub fn own_reach(&self) -> Option<Reach> {
        self.shared.directory.lock().own.clone()
    }

    /// Changes the reach of this node, and returns whether it differs now.
    pub fn change_own_reach(&self, change: impl FnOnce(&mut Option<Reach>)) -> bool {
        let own = &mut self.shared.directory.lock().own;
        let before = own.clone();
        change(own);
        *own != before
    }

    /// The reach of the node with this id and cluster address, which may be this node.
    pub fn reach_of(&self, node: NodeId, addr: SocketAddr) -> Option<Reach> {
        let directory = self.shared.directory.lock();
        if node == self.shared.config.hello.node { directory.own.clone() } else { directory.reach(node, addr).cloned() }
    }

    /// The present address of the node with this id and cluster address, which may be this node.
    pub fn listens_at(&self, node: NodeId, addr: SocketAddr) -> SocketAddr {
        self.reach_of(node, addr).map_or(addr, |reach| reach.listens_at)
    }

    /// Enters the nodes that can be dialled at another address than at their start, and removes all other known nodes.
    pub fn update_followed_addresses(&self, addresses: &mut BTreeMap<NodeId, SocketAddr>) {
        let directory = self.shared.directory.lock();
        let hello = &self.shared.config.hello;
        let own = Entry { cluster_addr: hello.cluster_addr, reach: directory.own.clone(), info: None };
        for (node, entry) in directory.others.iter().chain([(&hello.node, &own)]) {
            match entry.dialled_at().filter(|addr| *addr != entry.cluster_addr) {
                Some(addr) => addresses.insert(*node, addr),
                None => addresses.remove(node),
            };
        }
    }

    /// Whether datagrams cannot pass between this node and `node`, because of a [`Reach`] or a relay.
    pub fn needs_link(&self, node: NodeId, addr: SocketAddr) -> bool {
        let directory = self.shared.directory.lock();
        directory.own.is_some()
            || directory.relayed.contains_key(&node)
            || node_of_alias(addr).is_some()
            || directory.reach(node, addr).is_some()
    }

    /// The node whose cluster address is `addr`, and that cannot be dialled there. A node that listens there has priority.
    pub(crate) fn indirect_node_at(&self, addr: SocketAddr) -> Option<NodeId> {
        node_of_alias(addr).or_else(|| {
            let directory = self.shared.directory.lock();
            let there = directory.others.iter().filter(|(_, entry)| entry.cluster_addr == addr);
            let (node, entry) = there.min_by_key(|(_, entry)| entry.reach.is_some())?;
            (entry.reach.is_some() || directory.relayed.contains_key(node)).then_some(*node)
        })
    }

    /// The nodes whose links are relayed although one end should be able to dial the other, each with its hub.
    pub fn detours(&self) -> BTreeMap<NodeId, NodeId> {
        let directory = self.shared.directory.lock();
        let mut relayed = directory.relayed.clone();
        relayed.retain(|node, _| directory.expects_direct_link(*node));
        relayed
    }

    /// Whether another member relays the link with `node`.
    pub fn is_relayed(&self, node: NodeId) -> bool {
        self.shared.hub_to(node).is_some()
    }

    /// Whether there is a connection with `node`.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.shared.peers().get(&node).is_some_and(|peer| peer.is_open())
    }

    /// The addresses at which a new node can ask to join: those of this node's hubs, and its own.
    pub(super) fn addresses_for_joining(&self) -> Vec<SocketAddr> {
        let directory = self.shared.directory.lock();
        let Some(own) = &directory.own else { return vec![self.shared.config.hello.cluster_addr] };
        own.hubs.iter().filter_map(|hub| directory.hub_address(*hub)).chain([own.listens_at]).collect()
    }

    /// The path to `node`. `lacks_datagrams` tells that datagrams to `addr` get no answer.
    pub fn path_to(&self, node: NodeId, addr: SocketAddr, lacks_datagrams: bool) -> PathReport {
        let peer = self.shared.peers().get(&node).cloned();
        let (state, error) = peer.as_ref().map(|peer| peer.status()).map(|link| (link.state, link.last_error)).unzip();
        let needs_link = lacks_datagrams || self.needs_link(node, addr);
        let path = match (state, self.shared.hub_to(node)) {
            (Some(LinkState::Open), Some(hub)) => Path::Through(hub),
            (Some(LinkState::Open), None) if needs_link => Path::TcpOnly,
            (Some(LinkState::Backoff | LinkState::HalfOpen), _) => Path::Failed(error.flatten().unwrap_or_default()),
            (Some(LinkState::Closed | LinkState::Connecting) | None, _) if needs_link => Path::Unused,
            (Some(LinkState::Open | LinkState::Closed | LinkState::Connecting) | None, _) => Path::Direct,
        };
        PathReport { path, is_indirect: node_of_alias(addr).is_some() || self.reach_of(node, addr).is_some() }
    }
}
