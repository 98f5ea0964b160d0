//! Describes how to reach a node that cannot be dialled at its cluster address.
//!
//! The cluster address names one run of a node in gossip, so it cannot change, and no two nodes may share it. Two kinds of
//! nodes therefore have a cluster address at which nothing listens, and gossip a [`Reach`] instead:
//!
//! - A node behind NAT or a firewall takes an [`alias`] at its start. Two homes may have the same private address.
//! - A node whose machine gets another address keeps the cluster address of its start.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::encoding::at_most;
use crate::id::NodeId;

/// The number of members to which a node that cannot be dialled keeps its links open.
pub const MAX_HUBS: usize = 3;

/// The size of a message that proves a path. It fills a packet even in a network with jumbo frames.
pub const PADDING_BYTES: usize = 10_000;

/// The first 96 bits of every alias. They lie in `100::/64`, which routers discard (RFC 6666).
const ALIAS_PREFIX: u128 = 0x0100_0000_0000_0000_0000_f10c;

/// Returns an address that stands for `node` alone, and at which no machine listens.
pub fn alias(node: NodeId, port: u16) -> SocketAddr {
    SocketAddr::new(Ipv6Addr::from_bits(ALIAS_PREFIX << u32::BITS | u128::from(node.0)).into(), port)
}

/// Returns the node for which `addr` stands, if it is an [`alias`].
pub fn node_of_alias(addr: SocketAddr) -> Option<NodeId> {
    let IpAddr::V6(ip) = addr.ip() else { return None };
    (ip.to_bits() >> u32::BITS == ALIAS_PREFIX).then_some(NodeId(ip.to_bits() as u32))
}

/// The ways to a node that does not listen at its cluster address. Such a node uses no datagrams.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reach {
    /// The address at which the node listens now. Machines in the same network may reach it there.
    pub listens_at: SocketAddr,
    /// The address of the machine when the node started.
    pub first_ip: IpAddr,
    /// The address of the router that translates the node's address, if a member has seen one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub router: Option<IpAddr>,
    /// The members that have a link to the node, and pass calls on to it.
    #[serde(deserialize_with = "at_most::<_, _, MAX_HUBS>")]
    pub hubs: Vec<NodeId>,
}

impl Reach {
    /// Whether the node with `own` is known to be in another network, where `listens_at` means another machine.
    pub fn is_apart_from(&self, own: &Self) -> bool {
        self.listens_at == own.listens_at || self.router.zip(own.router).is_some_and(|(one, other)| one != other)
    }

    /// Returns the present address of a listener that the node has announced at its start.
    pub fn present(&self, announced: SocketAddr) -> SocketAddr {
        if announced.ip() == self.first_ip {
            SocketAddr::new(self.listens_at.ip(), announced.port())
        } else {
            announced
        }
    }
}

/// The way from one node to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Path {
    /// The nodes use datagrams and connections.
    Direct,
    /// The nodes use only a connection between them.
    TcpOnly,
    /// This member relays the connection.
    Through(NodeId),
    /// There is no link now, and the next one may need a member's help.
    Unused,
    /// The last call has failed for this reason.
    Failed(String),
}

/// The path to a member, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathReport {
    /// The path.
    pub path: Path,
    /// Whether the member has a [`Reach`], so that clients may be unable to dial it too.
    pub is_indirect: bool,
}

/// A protocol between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// Gossip and probes.
    Udp,
    /// Everything else.
    Tcp,
}

impl std::fmt::Display for Protocol {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Udp => "UDP",
            Self::Tcp => "TCP",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alias_names_its_node_and_no_real_address_does() {
        for node in [NodeId(0), NodeId(0xa3f1_9c02), NodeId(u32::MAX)] {
            assert_eq!(node_of_alias(alias(node, 7071)), Some(node));
        }
        for real in ["10.0.0.1:7071", "[::1]:7071", "[fd00::f10c:0:1]:7071"] {
            assert_eq!(node_of_alias(real.parse().unwrap()), None);
        }
    }
}
