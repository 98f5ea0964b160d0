//! Looks for new nodes at the seed addresses, and at the addresses of earlier members.
//!
//! A reinstalled seed knows no address but its own, so the members must find it. Their usual gossip cannot, because it
//! uses the keys and the link of the node that was there before.
//!
//! - An address is *vacant* unless it leads to a member that answers probes.
//! - Each search does a new handshake at the vacant seed addresses, and at a few other vacant ones.
//! - Gossip with the node that answers takes the new link, so nothing that is remembered about the address matters.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use rand::seq::IteratorRandom;
use tokio::time::sleep;

use super::{MAX_CALLS_AT_ONCE, ROUNDS_PER_CONTACT_CALL, Shared, lock};
use flockwork_model::id::NodeId;
use flockwork_model::reach::{alias, node_of_alias};

/// The number of vacant addresses of earlier members that one search calls.
const CALLED_CONTACTS: usize = 3;

/// A node, and the address at which it listens.
type Occupant = (NodeId, SocketAddr);

impl Shared {
    pub(super) async fn search_regularly(self: Arc<Self>) {
        let searching = async {
            // A forwarded port leads to a node that listens at another address.
            let mut found: BTreeMap<SocketAddr, Occupant> = BTreeMap::new();
            loop {
                sleep(self.scale().pace(self.round.saturating_mul(ROUNDS_PER_CONTACT_CALL))).await;
                let occupants = self.occupants();
                found.retain(|_, occupant| occupants.contains(&*occupant));
                let taken: BTreeSet<SocketAddr> =
                    occupants.iter().map(|(_, addr)| *addr).chain(found.keys().copied()).collect();
                let vacant = self.choose_vacant(&taken);
                let answers = join_all(vacant.into_iter().map(|addr| self.search_at(addr))).await;
                found.extend(answers.into_iter().flatten());
            }
        };
        self.stop.run_until_cancelled(searching).await;
    }

    /// This node, and the members that answer probes.
    fn occupants(&self) -> BTreeSet<Occupant> {
        let mut members = lock(&self.view).addresses();
        members.retain(|(node, _)| *node != self.node && !lock(&self.silent).contains(node));
        members.push((self.node, self.addr));
        members.into_iter().map(|(node, addr)| (node, self.wire.transport().listens_at(node, addr))).collect()
    }

    fn choose_vacant(&self, taken: &BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
        let choose = |addresses: &BTreeSet<SocketAddr>, most: usize| {
            let vacant = addresses.difference(taken).copied().filter(|addr| node_of_alias(*addr).is_none());
            vacant.sample(&mut rand::rng(), most)
        };
        let seeds = choose(&lock(&self.seed_addresses), MAX_CALLS_AT_ONCE);
        let contacts = choose(&lock(&self.contacts), CALLED_CONTACTS);
        seeds.into_iter().chain(contacts).collect()
    }

    async fn search_at(&self, addr: SocketAddr) -> Option<(SocketAddr, Occupant)> {
        let transport = self.wire.transport();
        match transport.greet_again(addr).await {
            Ok(hello) => {
                self.call(vec![alias(hello.node, 0)]);
                Some((addr, (hello.node, transport.listens_at(hello.node, hello.cluster_addr))))
            }
            Err(reason) => {
                self.wire.note_failed_greeting(addr, false, &reason);
                None
            }
        }
    }
}
