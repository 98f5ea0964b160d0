//! Simulates the gossip library: versions, heartbeats and comparisons. [`Spreading`] chooses the receivers, as in a real node.
//!
//! A comparison is one packet each way, and news has no pauses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::network::Packet;
use crate::world::{SimEvent, World};
use flockwork_model::id::{Generation, NodeId};
use flockwork_model::member::{MemberState, NodeInfo, Status};
use flockwork_model::spreading::{NewsFilter, Others, Spread, Spreading};
use flockwork_model::sync_report::SyncReport;
use flockwork_model::time::Now;
use flockwork_model::timeouts::FORGET_NODE_DELAY;

/// How many contacts a node calls while it knows no other node.
const MAX_CALLS_ALONE: usize = 16;
/// In how many percent of the later rounds it calls one.
const CONTACT_CALLS: f64 = 10.0;

/// Entries of a gossip message.
pub type GossipEntries = Vec<(NodeId, GossipEntry)>;

/// The state of one node in the gossip layer of another.
#[derive(Debug, Clone)]
pub struct GossipEntry {
    generation: Generation,
    heartbeat: u64,
    version: u64,
    info: Arc<NodeInfo>,
    report: Arc<SyncReport>,
}

/// The gossip layer of one node.
#[derive(Debug)]
pub struct Gossip {
    /// The members whose messages are dropped.
    pub(crate) ignored: Vec<NodeId>,
    contacts: Vec<NodeId>,
    known: BTreeMap<NodeId, (GossipEntry, Duration)>,
    spreading: Spreading,
    filter: NewsFilter,
}

struct Merged {
    changed: Vec<NodeInfo>,
    /// The changes to send on at once.
    news: GossipEntries,
    newer_here: GossipEntries,
}

impl Gossip {
    /// A gossip layer that knows these nodes to call.
    pub fn new(contacts: Vec<NodeId>, spreading: Spreading) -> Self {
        Self { ignored: Vec::new(), contacts, known: BTreeMap::new(), spreading, filter: NewsFilter::default() }
    }

    fn knows_only(&self, me: NodeId) -> bool {
        self.known.keys().all(|node| *node == me)
    }

    fn all(&self, now: Duration) -> GossipEntries {
        let fresh =
            self.known.iter().filter(|(_, (_, heard_at))| now.saturating_sub(*heard_at) < FORGET_NODE_DELAY / 2);
        fresh.map(|(node, (known, _))| (*node, known.clone())).collect()
    }

    /// Merges the entries of another node.
    fn merge(&mut self, now: Duration, me: NodeId, theirs: &[(NodeId, GossipEntry)]) -> Merged {
        let (mut changed, mut news) = (Vec::new(), Vec::new());
        let mut newer_here = Vec::new();
        let mut theirs = theirs.iter().peekable();
        let mut unknown = Vec::new();
        for (node, (known, heard_at)) in &mut self.known {
            while let Some(told) = theirs.next_if(|(other, _)| other < node) {
                unknown.push(told.clone());
            }
            let is_fresh = now.saturating_sub(*heard_at) < FORGET_NODE_DELAY / 2;
            let Some((_, told)) = theirs.next_if(|(other, _)| other == node) else {
                if is_fresh {
                    newer_here.push((*node, known.clone()));
                }
                continue;
            };
            let order = |known: &GossipEntry| (known.generation, known.version);
            let beat = |known: &GossipEntry| (known.generation, known.heartbeat);
            if is_fresh && (order(told) < order(known) || beat(told) < beat(known)) {
                newer_here.push((*node, known.clone()));
            }
            if *node == me {
                continue;
            }
            if beat(told) > beat(known) {
                *heard_at = now;
                known.heartbeat = told.heartbeat;
            }
            if order(told) > order(known) {
                changed.push(NodeInfo::clone(&told.info));
                if self.filter.handle_change(Some(&known.info), &told.info) {
                    news.push((*node, told.clone()));
                }
                *known = GossipEntry { heartbeat: told.heartbeat.max(known.heartbeat), ..told.clone() };
            }
        }
        unknown.extend(theirs.cloned());
        for (node, told) in unknown {
            changed.push(NodeInfo::clone(&told.info));
            news.push((node, told.clone()));
            self.known.insert(node, (told, now));
        }
        news.sort_by_key(|(node, _)| *node);
        Merged { changed, news, newer_here }
    }
}

impl World {
    /// Spreads the node's own info after a change.
    pub fn gossip_own(&mut self, node: usize, info: NodeInfo, report: SyncReport, urgent: bool) {
        let (me, now) = (self.nodes[node].id, self.now);
        let Some(process) = self.nodes[node].process.as_mut() else {
            return;
        };
        let before = process.gossip.known.get(&me).map_or((0, 0), |(known, _)| (known.heartbeat, known.version));
        let own = GossipEntry {
            generation: info.generation,
            heartbeat: before.0 + 1,
            version: before.1 + 1,
            info: Arc::new(info),
            report: Arc::new(report),
        };
        process.gossip.known.insert(me, (own.clone(), now));
        if urgent {
            self.spread_urgently(node, vec![(me, own)]);
            self.call_contacts(node, 0.0);
        } else {
            self.compare(node, Spreading::handle_own_change);
        }
    }

    /// Gives each node the infos of all others at once. So a large cluster forms with few changes of its ring.
    pub fn share_gossip(&mut self) {
        let own = self
            .nodes
            .iter()
            .filter_map(|node| Some((node.id, node.process.as_ref()?.gossip.known.get(&node.id)?.0.clone())));
        let all = Vec::from_iter(own.collect::<BTreeMap<_, _>>());
        for node in self.up() {
            self.receive_gossip(self.local_now(node), node, node, &all, false);
            self.pump(node);
        }
    }

    pub fn gossip_tick(&mut self, node: usize) {
        let (me, now) = (self.nodes[node].id, self.now);
        let Some(process) = self.nodes[node].process.as_mut() else {
            return;
        };
        if let Some((own, heard_at)) = process.gossip.known.get_mut(&me) {
            own.heartbeat += 1;
            *heard_at = now;
        }
        process.gossip.known.retain(|_, (_, heard_at)| now.saturating_sub(*heard_at) < FORGET_NODE_DELAY);
        let (number, scale) = (process.number, process.peer.membership().scale());
        let round = process.gossip.spreading.round(scale);
        self.compare(node, Spreading::handle_round);
        self.call_contacts(node, CONTACT_CALLS * round.div_duration_f64(scale.pace(round)));
        self.schedule(round, SimEvent::GossipTick { node, process: number });
    }

    /// The nodes that the gossip of `node` knows.
    fn others_in_gossip(&self, node: usize) -> Others {
        let Some(process) = self.process(node) else { return Others::default() };
        let (me, view) = (self.nodes[node].id, process.peer.membership().view());
        let infos = process.gossip.known.values().map(|(known, _)| &known.info);
        let nodes = infos.filter(|info| info.node != me && info.status != Status::Left).map(|info| info.node);
        let (down, live) = nodes.partition(|node| view.get(node).is_some_and(|it| it.state == MemberState::Down));
        Others { live, down }
    }

    fn decide<T>(&mut self, node: usize, event: fn(&mut Spreading, &Others) -> T) -> Option<T> {
        if self.network.mutes_gossip {
            return None;
        }
        let others = self.others_in_gossip(node);
        Some(event(&mut self.nodes[node].process.as_mut()?.gossip.spreading, &others))
    }

    fn compare(&mut self, node: usize, event: fn(&mut Spreading, &Others) -> Vec<NodeId>) {
        let nodes = self.decide(node, event).unwrap_or_default();
        self.compare_with(node, &nodes);
    }

    /// Begins comparisons of all gossip.
    pub fn compare_with(&mut self, node: usize, others: &[NodeId]) {
        if let Some(process) = self.process(node).filter(|_| !others.is_empty() && !self.network.mutes_gossip) {
            self.send_gossip(node, others, process.gossip.all(self.now), true);
        }
    }

    /// Calls a member that is new, back or down, as a real node does.
    pub fn handle_member(&mut self, node: usize, member: NodeId, state: MemberState, was: Option<MemberState>) {
        let is_back = state == MemberState::Alive && !matches!(was, Some(MemberState::Alive | MemberState::Suspect));
        let Some(process) = self.nodes[node].process.as_mut().filter(|_| is_back || state == MemberState::Down) else {
            return;
        };
        if !process.gossip.contacts.contains(&member) {
            process.gossip.contacts.push(member);
        }
        if process.gossip.spreading.handle_member(process.peer.membership().scale(), was.is_none()) {
            self.compare_with(node, &[member]);
        }
    }

    fn spread_urgently(&mut self, node: usize, news: GossipEntries) {
        match self.decide(node, Spreading::handle_urgent_change) {
            Some(Spread::Compare(nodes)) => self.compare_with(node, &nodes),
            Some(Spread::News(nodes)) => self.send_gossip(node, &nodes, news, false),
            None => {}
        }
    }

    fn send_gossip(&mut self, node: usize, to: &[NodeId], known: GossipEntries, answer: bool) {
        let known = Arc::new(known);
        for other in to {
            if let Some(place) = self.place_of(*other).filter(|place| *place != node) {
                self.transmit(node, place, Packet::Gossip { known: Arc::clone(&known), answer });
            }
        }
    }

    fn call_contacts(&mut self, node: usize, chance_with_others: f64) {
        let Some(gossip) = self.process(node).map(|process| &process.gossip) else { return };
        let (is_alone, mut contacts) = (gossip.knows_only(self.nodes[node].id), gossip.contacts.clone());
        if is_alone {
            while contacts.len() > MAX_CALLS_ALONE {
                contacts.swap_remove(self.rng.number(0..contacts.len() as u64) as usize);
            }
            self.compare_with(node, &contacts);
        } else if self.rng.chance(chance_with_others) {
            let one = self.rng.pick(&contacts);
            self.compare_with(node, one.as_slice());
        }
    }

    pub(crate) fn receive_gossip(&mut self, now: Now, node: usize, from: usize, known: &GossipEntries, answer: bool) {
        let (me, sender, at) = (self.nodes[node].id, self.nodes[from].id, self.now);
        let Some(process) = self.nodes[node].process.as_mut() else { return };
        if process.gossip.ignored.contains(&sender) {
            return;
        }
        let Merged { changed, news, newer_here } = process.gossip.merge(at, me, known);
        if !changed.is_empty() {
            let reports = process
                .gossip
                .known
                .iter()
                .map(|(node, (known, _))| (*node, SyncReport::clone(&known.report)))
                .collect();
            self.call(node, |peer| {
                peer.handle_node_infos(now, changed);
                peer.handle_sync_reports(reports);
            });
            if news.is_empty() {
                self.compare(node, Spreading::handle_change);
            } else {
                self.spread_urgently(node, news);
            }
        }
        if answer && !newer_here.is_empty() {
            self.transmit(node, from, Packet::Gossip { known: Arc::new(newer_here), answer: false });
        }
    }
}
