//! Simulates the detours of the transport: two nodes talk if a chain of running nodes connects them.
//!
//! A relay carries all kinds of packets. It opens after the timeouts of a real connection and of a real call.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flockwork_model::timeouts::RELAY_SEARCH_TIME;

use crate::world::World;

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Relays {
    /// The first hub of each open relay (from, to).
    pub hubs: BTreeMap<(usize, usize), usize>,
    possible_since: BTreeMap<(usize, usize), Duration>,
    updated_at: Duration,
}

impl World {
    /// Tells a node which of its links are relayed.
    pub(crate) fn report_relays(&mut self, node: usize) {
        if self.now >= self.network.relays.updated_at + UPDATE_INTERVAL {
            self.update_relays();
        }
        let hubs = self.network.relays.hubs.range((node, 0)..(node + 1, 0));
        let relayed = hubs.map(|((_, to), hub)| (self.nodes[*to].id, self.nodes[*hub].id)).collect();
        self.call(node, |peer| peer.handle_relayed_links(relayed));
    }

    pub(crate) fn update_relays(&mut self) {
        let mut relays = Relays { updated_at: self.now, ..Relays::default() };
        let mut awake =
            if self.network.blocked.is_empty() || self.network.refuses_relays { Vec::new() } else { self.up() };
        awake.retain(|node| self.process(*node).is_some_and(|process| !process.paused));
        for &from in &awake {
            let (direct, mut others): (Vec<usize>, Vec<usize>) =
                awake.iter().partition(|to| self.network.connects(from, **to));
            let mut reached: VecDeque<(usize, usize)> = direct.into_iter().map(|hub| (hub, hub)).collect();
            while let Some((hub, node)) = reached.pop_front() {
                for to in others.extract_if(.., |to| self.network.connects(node, *to)) {
                    reached.push_back((hub, to));
                    let since = self.network.relays.possible_since.get(&(from, to)).copied().unwrap_or(self.now);
                    relays.possible_since.insert((from, to), since);
                    if self.now >= since + RELAY_SEARCH_TIME {
                        relays.hubs.insert((from, to), hub);
                    }
                }
            }
        }
        self.network.relays = relays;
    }
}
