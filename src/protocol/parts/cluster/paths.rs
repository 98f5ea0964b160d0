//! `Cluster` checks the paths to members that owe answers, and ignores the members without one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use flockwork_model::id::NodeId;
use flockwork_model::member::NodeInfo;
use flockwork_model::reach::PADDING_BYTES;
use flockwork_model::sync_report::Defects;
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::{Message, Probe};

use super::{Cluster, ClusterEvent};
use crate::effect::Effect;
use crate::verdict::Wait;

impl Cluster {
    pub(crate) fn handle_probe(&mut self, now: Now, from_addr: SocketAddr, probe: Probe, by_link: bool) {
        if self.path_checks.admit_probe(probe.from, probe.generation) {
            self.membership.handle_probe(now, from_addr, probe, by_link);
        }
    }

    pub(crate) fn handle_message_from(&mut self, now: Now, node: NodeId) {
        self.path_checks.handle_message(node);
        self.membership.handle_message_from(now, node);
    }

    /// Begins the next round of checks, if it is due. `reports` are those of the other nodes.
    pub(crate) fn check_paths<'a>(
        &mut self,
        now: Moment,
        waits: &[(Wait, u64)],
        reports: impl Iterator<Item = (NodeId, &'a Defects)>,
    ) {
        // A slow member owes answers to all nodes, and their large messages would make it slower.
        if self.path_checks.is_round_due(now - self.membership.lag(), &self.config.timing, self.scale()) {
            let reported = self.doubted_paths(reports);
            for to in self.path_checks.begin_round(now, self.membership.view(), waits, &reported, self.sabotage) {
                let message = Message::CheckPath { padding: vec![0; PADDING_BYTES] };
                self.events.push_back(ClusterEvent::Send { to, message });
            }
        }
        let with_address = |node| Some((node, self.view().get(&node)?.info.cluster_addr));
        let from: BTreeMap<NodeId, SocketAddr> = self.path_checks.ignored().filter_map(with_address).collect();
        if from != self.ignored_in_gossip {
            self.ignored_in_gossip.clone_from(&from);
            self.events.push_back(ClusterEvent::Effect(Effect::IgnoreGossip { from }));
        }
    }

    /// Returns the members to check although they owe this node nothing. No node may wait for one that only runs jobs.
    fn doubted_paths<'a>(&self, reports: impl Iterator<Item = (NodeId, &'a Defects)>) -> BTreeSet<NodeId> {
        let mut doubted = BTreeSet::new();
        for (reporter, defects) in reports.filter(|(node, _)| self.is_live(*node)) {
            doubted.extend(&defects.without_path);
            if defects.without_path.contains(&self.me.node) {
                doubted.insert(reporter);
            }
        }
        if self.path_checks.ignored().filter(|node| self.is_live(*node)).count() > 1 {
            // The fault is probably at this node, and then its report may reach no other.
            doubted.extend(self.view().keys());
        }
        doubted.remove(&self.me.node);
        doubted
    }

    pub(crate) fn handle_followed_addresses(&mut self, addresses: BTreeMap<NodeId, SocketAddr>) {
        self.followed_addresses = addresses;
    }

    pub(crate) fn present_address(&self, member: &NodeInfo) -> SocketAddr {
        self.followed_addresses.get(&member.node).copied().unwrap_or(member.cluster_addr)
    }

    pub(crate) fn handle_checked_path(&mut self, now: Moment, to: NodeId) {
        self.path_checks.handle_answer(now, to);
    }

    /// The members whose probes arrive, and to which no path carries records.
    pub(crate) fn without_path(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.path_checks.without_path()
    }
}
