//! Simulates the network between the machines: datagrams, peer connections and gossip.
//!
//! - Every packet takes some time. Packets of one connection keep their order unless `shuffles` is set.
//! - A blocked direction stops a connection in both directions, but datagrams only in its own.
//! - A pair without a connection talks through other nodes after a while: see `relays`.
//! - A machine without a running process refuses connections. A machine that is off does not answer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::gossip::GossipEntries;
use flockwork_model::id::NodeId;
use flockwork_model::sequence_numbers::NUMBERS_PER_RUN;
use flockwork_model::time::Now;
use flockwork_model::wire::{Message, Probe};

use crate::prices;
use crate::relays::Relays;
use crate::world::{SimEvent, World};

/// The current faults of the network.
#[derive(Debug)]
pub struct Network {
    /// Directions (from, to) in which no packet arrives.
    pub blocked: BTreeSet<(usize, usize)>,
    /// Machines that exchange only datagrams, as with a wrong MTU or a firewall for TCP.
    pub without_connections: BTreeSet<usize>,
    pub relays: Relays,
    /// Whether no relay opens, as if all hubs were at their limit.
    pub refuses_relays: bool,
    /// Whether gossip spreads only by [`World::share_gossip`].
    pub mutes_gossip: bool,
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
            without_connections: BTreeSet::new(),
            relays: Relays::default(),
            refuses_relays: false,
            mutes_gossip: false,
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

impl Network {
    pub fn delivers(&self, from: usize, to: usize, by_link: bool) -> bool {
        let is_direct = if by_link { self.connects(from, to) } else { !self.blocked.contains(&(from, to)) };
        is_direct || self.relays.hubs.contains_key(&(from, to))
    }

    /// Whether a connection needs no relay.
    pub fn connects(&self, one: usize, other: usize) -> bool {
        let is_open = |from, to| !self.blocked.contains(&(from, to)) && !self.without_connections.contains(&to);
        one == other || is_open(one, other) && is_open(other, one)
    }

    /// The nodes among the first `count` that exchange any packets with `node`, directly or through others.
    pub fn side_of(&self, node: usize, count: usize) -> Vec<usize> {
        let mut side = vec![node];
        let is_linked = |one, other| self.delivers(one, other, false) || self.delivers(other, one, false);
        while let Some(next) =
            (0..count).find(|other| !side.contains(other) && side.iter().any(|one| is_linked(*one, *other)))
        {
            side.push(next);
        }
        side
    }

    /// Whether no packet is lost, repeated, blocked or unusually late.
    pub fn is_healthy(&self) -> bool {
        let usual = Self::default();
        self.blocked.is_empty()
            && self.without_connections.is_empty()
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
    /// A packet of the failure detector. It has an addressee if it travels over the connection.
    Probe { addressee: Option<u64>, from_addr: SocketAddr, probe: Probe },
    /// Node info. The receiver sends back what is newer there if `answer` is set.
    Gossip { known: Arc<GossipEntries>, answer: bool },
}

impl Packet {
    /// The only process that may receive the packet; `None` for datagrams.
    pub fn process(&self) -> Option<u64> {
        match self {
            Self::Message { addressee, .. } => Some(*addressee),
            Self::Probe { addressee, .. } => *addressee,
            Self::Gossip { .. } => None,
        }
    }

    pub fn by_link(&self) -> bool {
        self.process().is_some()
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
        self.update_relays();
        self.log_fault(|| format!("network partition: {group:?} cannot reach the others"));
    }

    /// Blocks all packets from `from` to `to`.
    pub fn block_packets(&mut self, from: usize, to: usize) {
        self.faults.one_way_blocks += 1;
        (self.disturbances.any, self.disturbances.suspicion) = (true, true);
        self.network.blocked.insert((from, to));
        self.update_relays();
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
    pub(crate) fn transmit(&mut self, from: usize, to: usize, packet: Packet) {
        self.count(|| kind_of(&packet));
        self.charge_handshake(from, to);
        self.charge(from, || prices::of_packet(&packet));
        if !self.network.delivers(from, to, packet.by_link()) {
            self.note_packet(from, to, &packet, ", which is blocked");
            if matches!(&packet, Packet::Message { message, .. } if matches!(**message, Message::Compare { .. })) {
                self.note_blocked_comparison(from, to);
            }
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

    pub(crate) fn count(&mut self, kind: impl FnOnce() -> String) {
        if let Some(counts) = &mut self.counts {
            *counts.entry(kind()).or_default() += 1;
        }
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
        if !self.nodes[to].powered_off && !self.restarts.is_in_gap(to) && self.network.connects(from, to) {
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

    /// Delivers a packet to the running process of `node`.
    pub fn receive(&mut self, now: Now, node: usize, from: usize, packet: Packet) {
        let sender = self.nodes[from].id;
        match packet {
            Packet::Message { sender: process, addressee, message } => {
                self.link_up(now, node, from, (process, addressee));
                self.call(node, |peer| peer.handle_message(now, sender, *message));
            }
            Packet::Probe { addressee, from_addr, probe } => {
                self.call(node, |peer| peer.handle_probe(now, from_addr, probe, addressee.is_some()));
            }
            Packet::Gossip { known, answer } => self.receive_gossip(now, node, from, &known, answer),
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
}

/// The name under which a packet is counted.
fn kind_of(packet: &Packet) -> String {
    match packet {
        Packet::Message { message, .. } => {
            format!("{message:?}").chars().take_while(char::is_ascii_alphabetic).collect()
        }
        Packet::Probe { .. } => "Probe".to_owned(),
        Packet::Gossip { .. } => "Gossip".to_owned(),
    }
}

/// Describes a message in a few words for the trace. Returns an empty text for gossip and probes.
pub fn describe(packet: &Packet) -> String {
    let Packet::Message { message, .. } = packet else {
        return String::new();
    };
    match &**message {
        Message::DurableSave { .. }
        | Message::AbandonedSave { .. }
        | Message::RemovedJobs { .. }
        | Message::RemovedAttempts { .. }
        | Message::ReleasedFiles { .. }
        | Message::FreedFiles { .. }
        | Message::AskNeeded { .. }
        | Message::Needed { .. }
        | Message::Verify { .. }
        | Message::Verified { .. }
        | Message::AskKnown { .. }
        | Message::Known { .. } => String::new(),
        Message::CheckPath { .. } => "check path".to_owned(),
        Message::PathChecked { .. } => "path checked".to_owned(),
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
