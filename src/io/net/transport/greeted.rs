//! Remembers for gossip at which addresses a handshake with a node of this cluster has succeeded.
//!
//! Gossip can name any address, so a node sends datagrams only to addresses in this list. In a cluster without
//! encryption, a datagram can carry a forged sender. There, the node also accepts datagrams only from these addresses.
//!
//! - An address is added if this node called it, and a node of the cluster answered.
//! - An address is also added if a node called from the same IP address and said that it listens there.
//! - Datagrams are also accepted from other ports of such an IP address, because a router may change the port. This
//!   does not hold for loopback addresses, where all users of a machine can send.
//!
//! Addresses stay known after a connection is lost, so that gossip continues. They are removed only if the limit is
//! reached.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use parking_lot::{Mutex, MutexGuard};

use flockwork_model::id::NodeId;

/// The number of addresses that are remembered. Gossip has space for about 1,100 runs of nodes.
const MAX_ADDRESSES: usize = 8_192;

/// The addresses at which a node of this cluster was found.
#[derive(Debug, Default)]
pub(super) struct GreetedAddresses(Mutex<Found>);

#[derive(Debug, Default)]
struct Found {
    /// The node that was last found at each address.
    addresses: BTreeMap<SocketAddr, NodeId>,
    ips: BTreeSet<IpAddr>,
}

impl GreetedAddresses {
    fn found(&self) -> MutexGuard<'_, Found> {
        self.0.lock()
    }

    /// Records that this node called `addr`, and that `node` answered.
    pub(super) fn note_answer(&self, addr: SocketAddr, node: NodeId) {
        self.found().insert(addr, node);
    }

    /// Records that `node` called from `remote`, and said that it listens at `claimed`.
    pub(super) fn note_call(&self, remote: IpAddr, claimed: SocketAddr, node: NodeId) {
        if claimed.ip() == remote {
            self.found().insert(claimed, node);
        } else {
            self.found().insert_ip(remote);
        }
    }

    /// The node that listens at `addr`. Datagrams are sent to no other addresses.
    pub(super) fn node_at(&self, addr: SocketAddr) -> Option<NodeId> {
        self.found().addresses.get(&addr).copied()
    }

    /// Whether datagrams from `addr` are accepted.
    pub(super) fn sends_from(&self, addr: SocketAddr) -> bool {
        let found = self.found();
        found.addresses.contains_key(&addr) || (!addr.ip().is_loopback() && found.ips.contains(&addr.ip()))
    }
}

/// If the limit is reached, some address is removed. A new handshake adds it again when it is needed.
impl Found {
    fn insert(&mut self, addr: SocketAddr, node: NodeId) {
        self.addresses.insert(addr, node);
        if self.addresses.len() > MAX_ADDRESSES {
            self.addresses.pop_first();
        }
        self.insert_ip(addr.ip());
    }

    fn insert_ip(&mut self, ip: IpAddr) {
        self.ips.insert(ip);
        if self.ips.len() > MAX_ADDRESSES {
            self.ips.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_with_a_handshake_count() {
        let greeted = GreetedAddresses::default();
        let addr = |text: &str| -> SocketAddr { text.parse().unwrap() };
        greeted.note_answer(addr("10.0.0.1:7071"), NodeId(1));
        greeted.note_call(addr("10.0.0.2:50000").ip(), addr("10.0.0.2:7071"), NodeId(2));
        greeted.note_call(addr("10.0.0.3:50000").ip(), addr("10.0.0.9:7071"), NodeId(3));
        greeted.note_answer(addr("127.0.0.1:7071"), NodeId(4));
        let node_at = |text| greeted.node_at(addr(text)).map(|node| node.0);
        assert_eq!([node_at("10.0.0.1:7071"), node_at("10.0.0.2:7071")], [Some(1), Some(2)]);
        assert_eq!(node_at("10.0.0.9:7071"), None, "the node only claims to listen there");
        assert_eq!(node_at("10.0.0.1:7072"), None);
        assert!(greeted.sends_from(addr("10.0.0.3:1")) && greeted.sends_from(addr("127.0.0.1:7071")));
        assert!(!greeted.sends_from(addr("127.0.0.1:1")) && !greeted.sends_from(addr("10.0.0.9:7071")));
    }
}
