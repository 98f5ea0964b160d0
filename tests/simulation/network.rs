//! Simulates the network between the machines: datagrams, peer connections and gossip.
//!
//! - Every packet takes some time. Packets of one connection keep their order unless `shuffles` is set.
//! - A blocked direction stops a connection in both directions, but datagrams only in its own.
//! - A machine without a running process refuses connections. A machine that is off does not answer.
//!
//! Gossip works as in `io/net/gossip`:
//!
//! - Each node holds the newest node info of all nodes. At every fourth interval it sends them to three others and gets
//!   back what is newer there.
//! - A node sends its own changes to three others at once. Each node that did not know an urgent change forwards it at
//!   once.
//! - In a large cluster, only urgent changes go to four others at once. All else waits for the rounds, in which a node
//!   calls one other, on a fixed budget.
//! - Node info without a new heartbeat for [`REMOVE_TIMEOUT`] is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::{Generation, NodeId};
use flockwork_model::member::{NodeInfo, Status};
use flockwork_model::scale::Scale;
use flockwork_model::sequence_numbers::NUMBERS_PER_RUN;
use flockwork_model::stored::StorageMessage;
use flockwork_model::time::Now;
use flockwork_model::wire::{Message, Probe};

use crate::world::{SimEvent, World};

/// How often a node exchanges all node info with some others.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(800);
/// How many nodes with a fresh heartbeat get each gossip message.
const GOSSIP_FANOUT: usize = 3;
/// How many nodes of a large cluster get news at once.
const NEIGHBOURS: usize = 4;
/// How many nodes get each gossip message while the sender knows no other node.
const ISOLATED_GOSSIP_FANOUT: usize = 16;
/// The gossip library counts a node as silent if its heartbeat is older than this. It calls silent nodes one at a time,
/// and more often the more of them there are. It calls several only if no node has a fresh heartbeat.
const HEARTBEAT_TIMEOUT: Duration = GOSSIP_INTERVAL.saturating_mul(8);
/// Node info without a heartbeat for this long is no longer forwarded.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(90);
/// Node info without a heartbeat for this long is removed.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(180);

/// The current faults of the network.
#[derive(Debug)]
pub struct Network {
    /// Directions (from, to) in which no packet arrives.
    pub blocked: BTreeSet<(usize, usize)>,
    /// Percentage of packets that are lost. `duplicates` is the percentage that arrives twice.
    pub loss: f64,
    pub duplicates: f64,
    /// Percentage of packets that take up to 400 ms.
    pub stragglers: f64,
    /// Whether packets of one connection may overtake each other.
    pub shuffles: bool,
    /// The shortest and the longest usual delay, in milliseconds.
    pub delay_ms: (f64, f64),
    last_arrival: BTreeMap<(usize, usize), Duration>,
    /// Pairs of processes that have a connection.
    links: BTreeSet<(u64, u64)>,
}

impl Default for Network {
    fn default() -> Self {
        Self {
            blocked: BTreeSet::new(),
            loss: 0.0,
            duplicates: 0.0,
            stragglers: 0.0,
            shuffles: false,
            delay_ms: (0.1, 2.0),
            last_arrival: BTreeMap::new(),
            links: BTreeSet::new(),
        }
    }
}

/// Entries of a gossip message.
type GossipEntries = Vec<(NodeId, GossipEntry)>;

impl Network {
    pub fn delivers(&self, from: usize, to: usize, by_link: bool) -> bool {
        !(self.blocked.contains(&(from, to)) || by_link && self.blocked.contains(&(to, from)))
    }

    /// Whether no packet is lost, repeated, blocked or unusually late.
    pub fn is_healthy(&self) -> bool {
        let usual = Self::default();
        self.blocked.is_empty()
            && (self.loss, self.duplicates, self.stragglers) == (usual.loss, usual.duplicates, usual.stragglers)
            && !self.shuffles
            && self.delay_ms == usual.delay_ms
    }

    pub fn forget_process(&mut self, process: u64) {
        self.links.retain(|(one, other)| *one != process && *other != process);
    }
}

/// One packet between two machines.
#[derive(Debug, Clone)]
pub enum Packet {
    /// A message over the connection between two processes.
    Message { sender: u64, addressee: u64, message: Box<Message> },
    /// The same, for a message about stored files.
    Storage { addressee: u64, message: StorageMessage },
    /// A packet of the failure detector. It has an addressee if it travels over the connection.
    Probe { addressee: Option<u64>, from_addr: SocketAddr, probe: Probe },
    /// Node info. The receiver sends back what is newer there if `answer` is set.
    Gossip { known: Arc<GossipEntries>, answer: bool, urgent: bool },
}

impl Packet {
    /// The only process that may receive the packet; `None` for datagrams.
    pub fn process(&self) -> Option<u64> {
        match self {
            Self::Message { addressee, .. } | Self::Storage { addressee, .. } => Some(*addressee),
            Self::Probe { addressee, .. } => *addressee,
            Self::Gossip { .. } => None,
        }
    }

    pub fn by_link(&self) -> bool {
        self.process().is_some()
    }
}

/// The state of one node in the gossip layer of another.
#[derive(Debug, Clone)]
pub struct GossipEntry {
    generation: Generation,
    heartbeat: u64,
    version: u64,
    info: Option<Arc<NodeInfo>>,
}

/// The gossip layer of one node.
#[derive(Debug)]
pub struct Gossip {
    contacts: Vec<NodeId>,
    known: BTreeMap<NodeId, (GossipEntry, Duration)>,
}

impl Gossip {
    /// A gossip layer that knows these nodes to call.
    pub fn new(contacts: Vec<NodeId>) -> Self {
        Self { contacts, known: BTreeMap::new() }
    }

    fn scale(&self) -> Scale {
        Scale(self.known.len())
    }

    fn knows_only(&self, me: NodeId) -> bool {
        self.known.keys().all(|node| *node == me)
    }

    fn all(&self, now: Duration) -> GossipEntries {
        let fresh = self.known.iter().filter(|(_, (_, heard_at))| now.saturating_sub(*heard_at) < FORWARD_TIMEOUT);
        fresh.map(|(node, (known, _))| (*node, known.clone())).collect()
    }

    /// The nodes that it may call: those with a fresh heartbeat, and the silent ones. Urgent changes are not sent to
    /// nodes that have left.
    fn others(&self, now: Duration, me: NodeId, urgent: bool) -> (Vec<NodeId>, Vec<NodeId>) {
        let has_left = |node: &NodeId| {
            let info = self.known.get(node).and_then(|(known, _)| known.info.as_ref());
            info.is_some_and(|info| info.status == Status::Left)
        };
        let is_called = |node: &NodeId| *node != me && !(urgent && has_left(node));
        let others: BTreeSet<NodeId> = self.known.keys().chain(&self.contacts).copied().filter(is_called).collect();
        let is_heard = |node: &NodeId| {
            self.known.get(node).is_some_and(|(_, heard_at)| now.saturating_sub(*heard_at) < HEARTBEAT_TIMEOUT)
        };
        others.into_iter().partition(is_heard)
    }

    /// Merges the entries of another node. Returns the entries that were new here, and those that are newer here than
    /// there.
    fn merge(&mut self, now: Duration, me: NodeId, theirs: &[(NodeId, GossipEntry)]) -> (GossipEntries, GossipEntries) {
        let mut news = Vec::new();
        let mut newer_here = Vec::new();
        let mut theirs = theirs.iter().peekable();
        let mut unknown = Vec::new();
        for (node, (known, heard_at)) in &mut self.known {
            while let Some(told) = theirs.next_if(|(other, _)| other < node) {
                unknown.push(told.clone());
            }
            let is_fresh = now.saturating_sub(*heard_at) < FORWARD_TIMEOUT;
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
                news.push((*node, told.clone()));
                *known = GossipEntry { heartbeat: told.heartbeat.max(known.heartbeat), ..told.clone() };
            }
        }
        unknown.extend(theirs.cloned());
        for (node, told) in unknown {
            news.push((node, told.clone()));
            self.known.insert(node, (told, now));
        }
        (news, newer_here)
    }
}

impl World {
    /// Blocks all packets between `group` and the other nodes, in both directions.
    pub fn partition_network(&mut self, group: &[usize]) {
        self.faults.network_partitions += 1;
        (self.disturbances.any, self.disturbances.suspicion) = (true, true);
        for one in 0..self.nodes.len() {
            for other in 0..self.nodes.len() {
                if group.contains(&one) != group.contains(&other) {
                    self.network.blocked.insert((one, other));
                }
            }
        }
        self.log_fault(|| format!("network partition: {group:?} cannot reach the others"));
    }

    /// Blocks all packets from `from` to `to`.
    pub fn block_packets(&mut self, from: usize, to: usize) {
        self.faults.one_way_blocks += 1;
        (self.disturbances.any, self.disturbances.suspicion) = (true, true);
        self.network.blocked.insert((from, to));
        self.log_fault(|| format!("the network blocks packets from n{from} to n{to}"));
    }

    /// Ends all faults of the network.
    pub fn heal(&mut self) {
        let last_arrival = std::mem::take(&mut self.network.last_arrival);
        let links = std::mem::take(&mut self.network.links);
        let was_healthy = self.network.is_healthy();
        self.network = Network { last_arrival, links, ..Network::default() };
        if !was_healthy {
            self.log_fault(|| "the network heals".into());
        }
    }

    /// Sends a packet, which may arrive once, twice or not at all.
    fn transmit(&mut self, from: usize, to: usize, packet: Packet) {
        if !self.network.delivers(from, to, packet.by_link()) {
            self.note_packet(from, to, &packet, ", which is blocked");
            if packet.by_link() && self.rng.chance(5.0) {
                // The connection attempt, or the connection, times out.
                let process = self.process(from).map_or(0, |process| process.number);
                let after = self.rng.ms(1_000.0, 3_000.0);
                self.schedule(after, SimEvent::LinkDown { to: from, process, peer: to });
            }
            return;
        }
        if self.rng.chance(self.network.loss) {
            return self.note_packet(from, to, &packet, ", which is lost");
        }
        if self.rng.chance(self.network.duplicates) {
            let after = self.delay();
            self.schedule(after, SimEvent::Arrival { to, from, packet: packet.clone() });
        }
        self.note_packet(from, to, &packet, "");
        let mut at = self.now + self.delay();
        if packet.by_link() && !self.network.shuffles {
            let last = self.network.last_arrival.entry((from, to)).or_default();
            at = at.max(*last + Duration::from_nanos(1));
            *last = at;
        }
        self.schedule_at(at, SimEvent::Arrival { to, from, packet });
    }

    fn delay(&mut self) -> Duration {
        let (low, high) = self.network.delay_ms;
        let straggles = self.rng.chance(self.network.stragglers);
        if straggles { self.rng.ms(high, 400.0) } else { self.rng.ms(low, high) }
    }

    /// Returns the process at the other end of a connection. If none runs there, the sender soon learns that the
    /// connection was refused.
    fn connect(&mut self, from: usize, to: usize) -> Option<u64> {
        if let Some(process) = self.process(to) {
            return Some(process.number);
        }
        if !self.nodes[to].powered_off && !self.restarts.is_in_gap(to) && self.network.delivers(from, to, true) {
            let (delay, process) = (self.rng.ms(0.2, 3.0), self.process(from)?.number);
            self.schedule(delay, SimEvent::Refused { to: from, process, peer: to });
        }
        None
    }

    pub fn send_message(&mut self, from: usize, to: usize, message: Message) {
        let Some(addressee) = self.connect(from, to) else {
            return;
        };
        let sender = self.process(from).map_or(0, |process| process.number);
        let packet = Packet::Message { sender, addressee, message: Box::new(message) };
        self.transmit(from, to, packet);
    }

    /// Sends the messages of a node about stored files. Its disk has no damage.
    pub fn send_storage_messages(&mut self, from: usize) {
        let mut messages = Vec::new();
        self.call(from, |peer| {
            while let Some((node, _)) = peer.poll_blobs_to_verify() {
                peer.handle_verified(node, &[]);
            }
            messages.extend(std::iter::from_fn(|| peer.poll_storage_message()));
        });
        for (to, message) in messages {
            if let Some(to) = self.place_of(to)
                && let Some(addressee) = self.connect(from, to)
            {
                self.transmit(from, to, Packet::Storage { addressee, message });
            }
        }
    }

    pub fn send_probe(&mut self, from: usize, _to: NodeId, addr: SocketAddr, probe: Probe, by_link: bool) {
        let Some(to) = self.nodes.iter().position(|node| node.addr == addr) else {
            return;
        };
        let addressee = if by_link {
            match self.connect(from, to) {
                Some(process) => Some(process),
                None => return,
            }
        } else {
            None
        };
        let from_addr = self.nodes[from].addr;
        self.transmit(from, to, Packet::Probe { addressee, from_addr, probe });
    }

    /// Spreads the node's own info after a change.
    pub fn gossip_own(&mut self, node: usize, info: NodeInfo, urgent: bool) {
        let (me, now) = (self.nodes[node].id, self.now);
        let Some(process) = self.nodes[node].process.as_mut() else {
            return;
        };
        let before = process.gossip.known.get(&me).map_or((0, 0), |(known, _)| (known.heartbeat, known.version));
        let own = GossipEntry {
            generation: info.generation,
            heartbeat: before.0 + 1,
            version: before.1 + 1,
            info: Some(Arc::new(info)),
        };
        process.gossip.known.insert(me, (own.clone(), now));
        if urgent || process.gossip.scale().is_small() {
            self.spread(node, vec![(me, own)], false, urgent);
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
        process.gossip.known.retain(|_, (_, heard_at)| now.saturating_sub(*heard_at) < REMOVE_TIMEOUT);
        let (number, all) = (process.number, process.gossip.all(now));
        let round = process.gossip.scale().round(GOSSIP_INTERVAL * if self.options.is_leisurely { 4 } else { 1 });
        self.spread(node, all, true, false);
        self.schedule(round, SimEvent::GossipTick { node, process: number });
    }

    /// Sends entries to randomly chosen nodes, as the gossip library does. While the sender knows no other node, it
    /// calls more of them, as `io/net/gossip` does.
    fn spread(&mut self, node: usize, known: GossipEntries, answer: bool, urgent: bool) {
        let me = self.nodes[node].id;
        let Some(process) = self.nodes[node].process.as_ref() else {
            return;
        };
        let (heard, silent) = process.gossip.others(self.now, me, urgent);
        let (mut candidates, silent) = if heard.is_empty() { (silent, heard) } else { (heard, silent) };
        let for_one_of_the_silent = 100.0 * silent.len() as f64 / (candidates.len() + 1) as f64;
        let most = match process.gossip.scale().is_small() {
            _ if process.gossip.knows_only(me) => ISOLATED_GOSSIP_FANOUT,
            true => GOSSIP_FANOUT,
            false if urgent => NEIGHBOURS,
            false => 1,
        };
        let mut chosen = Vec::with_capacity(GOSSIP_FANOUT + 1);
        while let Some(one) = self.rng.pick(&candidates).filter(|_| chosen.len() < most) {
            candidates.retain(|other| *other != one);
            chosen.push(one);
        }
        if self.rng.chance(for_one_of_the_silent) {
            chosen.extend(self.rng.pick(&silent));
        }
        let known = Arc::new(known);
        let places: Vec<usize> = chosen.into_iter().filter_map(|one| self.place_of(one)).collect();
        for to in places {
            self.transmit(node, to, Packet::Gossip { known: Arc::clone(&known), answer, urgent });
        }
    }

    /// Delivers a packet to the running process of `node`.
    pub fn receive(&mut self, now: Now, node: usize, from: usize, packet: Packet) {
        let sender = self.nodes[from].id;
        match packet {
            Packet::Message { sender: process, addressee, message } => {
                self.link_up(now, node, from, (process, addressee));
                self.call(node, |peer| peer.handle_message(now, sender, *message));
            }
            Packet::Storage { message, .. } => {
                self.call(node, |peer| peer.handle_storage_message(now, sender, message));
            }
            Packet::Probe { addressee, from_addr, probe } => {
                self.call(node, |peer| peer.handle_probe(now, from_addr, probe, addressee.is_some()));
            }
            Packet::Gossip { known, answer, urgent } => self.receive_gossip(now, node, from, known, answer, urgent),
        }
    }

    /// Reports a new connection to both ends, just before the first message between two processes.
    fn link_up(&mut self, now: Now, node: usize, from: usize, (sender, addressee): (u64, u64)) {
        if self.network.links.insert((sender.min(addressee), sender.max(addressee))) {
            let (mine, theirs) = (self.nodes[node].id, self.nodes[from].id);
            self.call(node, |peer| peer.handle_link_up(now, theirs));
            let there = self.local_now(from);
            let other = self.nodes[from].process.as_mut().filter(|process| process.number == sender && !process.paused);
            if let Some(process) = other {
                process.peer.handle_link_up(there, mine);
                self.pump(from);
            }
        }
    }

    fn receive_gossip(
        &mut self,
        now: Now,
        node: usize,
        from: usize,
        known: Arc<GossipEntries>,
        answer: bool,
        urgent: bool,
    ) {
        let (me, at) = (self.nodes[node].id, self.now);
        let Some(process) = self.nodes[node].process.as_mut() else {
            return;
        };
        let (news, newer_here) = process.gossip.merge(at, me, &known);
        let info: Vec<NodeInfo> =
            news.iter().filter_map(|(_, known)| known.info.as_ref()).map(|info| NodeInfo::clone(info)).collect();
        if !info.is_empty() {
            process.peer.handle_node_infos(now, info);
        }
        if answer && !newer_here.is_empty() {
            self.transmit(node, from, Packet::Gossip { known: Arc::new(newer_here), answer: false, urgent: false });
        }
        if urgent && !news.is_empty() {
            self.spread(node, news, false, true);
        }
    }
}

/// Describes a message in a few words for the trace. Returns an empty text for gossip and probes.
pub fn describe(packet: &Packet) -> String {
    let Packet::Message { message, .. } = packet else {
        return String::new();
    };
    match &**message {
        Message::Push { seq, records, .. } => {
            let records: Vec<String> = records
                .iter()
                .take(4)
                .map(|record| format!("{} {}", short(record.id.0), record.state().as_str()))
                .collect();
            format!("push {}: {}", numbered(*seq), records.join(", "))
        }
        Message::Stored { seq, versions } => format!("stored {}: {} records", numbered(*seq), versions.len()),
        Message::RequestPush { jobs } => format!("request push: {} records", jobs.len()),
        Message::AbsentMembers { members } => {
            format!("absent members: {} down, {} forgotten", members.down.len(), members.forgotten.len())
        }
        Message::Compare { round, takeover, horizon: _, digests } => {
            format!(
                "compare {}: {} partitions{}",
                numbered(*round),
                digests.len(),
                if *takeover { ", to take over" } else { "" }
            )
        }
        Message::Differences { round, partitions, .. } => {
            format!("differ {}: {} partitions", numbered(*round), partitions.len())
        }
        Message::Fetch { round, jobs } => format!("fetch {}: {} records", numbered(*round), jobs.len()),
        Message::Fetched { round, records, .. } => format!("fetched {}: {} records", numbered(*round), records.len()),
        Message::Check { round, versions } => format!("check {}: {} records", numbered(*round), versions.len()),
        Message::Checked { round, same } => format!("checked {}: {} records", numbered(*round), same.len()),
        Message::KeepFiles { files, .. } => format!("keep {} files", files.len()),
        Message::KeepJobs { jobs, .. } => format!("keep {} jobs", jobs.len()),
        Message::Offer { job, .. } => format!("offer of {}", short(job.0)),
        Message::OfferAnswer { job, accepted, .. } => format!("offer of {}: {accepted}", short(job.0)),
        Message::CancelOffer { job } => format!("cancel offer of {}", short(job.0)),
        Message::Start { record, claim } => format!("start {} by claim {claim}", short(record.id.0)),
        Message::RequestWork { free } => format!("request work: {} free slots", free.slots),
        Message::RequestTurn { until, jobs, .. } => format!("request {jobs} jobs until {until:?}"),
        Message::Heads { has_offered, heads, .. } => format!("{} heads, offered: {has_offered}", heads.len()),
        Message::KeepCapacity { job, .. } => format!("keep capacity for {}", short(job.0)),
        Message::Preempt { job, .. } => format!("preempt for {}", short(job.0)),
        Message::CannotPreempt { job } => format!("cannot preempt for {}", short(job.0)),
        Message::Request { call, request } => {
            let text = format!("{request:?}");
            format!("request {}: {}", numbered(*call), text.split([' ', '(', '{']).next().unwrap_or_default())
        }
        Message::Response { call, response } => {
            let text = format!("{response:?}");
            format!("response {}: {}", numbered(*call), text.split([' ', '(', '{']).next().unwrap_or_default())
        }
    }
}

/// Shows a call's number as `<start>.<count>`: the start of the node in which it was sent, and its count there.
fn numbered(number: u64) -> String {
    format!("{}.{}", number / NUMBERS_PER_RUN, number % NUMBERS_PER_RUN)
}

/// The first four and the last four digits of an id. The tasks of an array differ only in the last ones.
pub fn short(id: u128) -> String {
    format!("{:04x}{:04x}", id >> 112, id as u16)
}
