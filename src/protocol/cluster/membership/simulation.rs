//! Simulates a cluster for [`Membership`] tests: hosts, network faults, gossip and a clock.
//!
//! - All events run in one thread from one queue, so the same random seed gives the same run.
//! - The simulation knows which processes run or are frozen. The checkers compare each node's view with that.
//! - [`Spreading`] chooses the receivers of gossip. A comparison is one packet each way, and news has no pauses.
//! - Bugs can be planted: [`Rules`] that are off in all nodes, and gossip that only forwards changes but never
//!   compares. [`super::soak`] must detect them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::{Membership, MembershipOutput, Protocol, Rules};
use flockwork_model::config::{Config, Profile, Timing};
use flockwork_model::features::FEATURE_LEVEL;
use flockwork_model::id::{Generation, Incarnation, NodeId};
use flockwork_model::member::{
    ClusterSettings, Fingerprint, Load, MemberState, NodeInfo, PartitionSet, Status, WIRE_VERSION,
};
use flockwork_model::resources::Resources;
use flockwork_model::scale::SMALL_CLUSTER;
use flockwork_model::spreading::{NewsFilter, Others, Spread, Spreading};
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::wire::Probe;

/// How many of the members on its disk a starting node gossips with at once.
const MAX_START_CONTACTS: usize = 16;
/// How many packets wait in the socket buffers of a frozen or stalled process. Further ones are lost.
const MAX_BUFFERED_PACKETS: usize = 256;
/// The generation before the first start of each host.
const FIRST_GENERATION: u64 = 100;
/// The time after which an attempt to connect fails.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time from the start of a process until it tries to serve.
const START_DELAY: Duration = Duration::from_secs(1);

pub const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// The index of a machine in [`World::hosts`].
pub type HostId = usize;

/// The info of a host, with its version.
type GossipEntry = (HostId, u64, Rc<NodeInfo>);

#[derive(Debug)]
pub struct Host {
    pub id: NodeId,
    pub name: String,
    pub port: u16,
    pub settings: ClusterSettings,
    /// The members that the node stored for its next start.
    pub disk: Vec<NodeInfo>,
    pub process: Process,
    /// The packets that wait while the process runs but neither sends nor receives. `None` if it is not stalled.
    stalled: Option<Stall>,
    pub announced_leave: bool,
    generation: u64,
    /// The number of the current start. Events of earlier starts are ignored.
    start_number: u64,
    wake_at: Option<Duration>,
    /// The last node info that the host knows of each host, with its version.
    gossip: Vec<Option<(u64, Rc<NodeInfo>)>>,
    version: u64,
    spreading: Spreading,
    filter: NewsFilter,
}

impl Host {
    fn remember(&mut self, about: HostId, version: u64, node_info: Rc<NodeInfo>) {
        if self.gossip.len() <= about {
            self.gossip.resize(about + 1, None);
        }
        self.gossip[about] = Some((version, node_info));
    }

    /// Sets the generation. The next start has the one after it.
    pub fn set_generation(&mut self, generation: u64) {
        self.generation = generation;
    }
}

#[derive(Debug, Default)]
struct Stall {
    inbox: Vec<Delivery>,
    outbox: Vec<(HostId, Delivery, bool)>,
}

#[derive(Debug)]
pub enum Process {
    Off,
    Running(Box<Membership>),
    Frozen(Box<Membership>, Vec<Delivery>),
}

/// An input of a process.
#[derive(Debug, Clone)]
pub enum Delivery {
    Probe { from: SocketAddr, probe: Probe, by_link: bool },
    Gossip { from: HostId, start_number: u64, urgent: bool },
    News(Vec<GossipEntry>),
    Refused { node: NodeId },
    LinkDown { node: NodeId },
    NoConnection { node: NodeId },
}

#[derive(Debug)]
enum Event {
    Wake { host: HostId, start_number: u64 },
    GossipTick { host: HostId, start_number: u64 },
    Serve { host: HostId, start_number: u64 },
    Deliver { host: HostId, delivery: Delivery },
}

/// The faults of the network. Tests change them at any time.
#[derive(Debug, Default)]
pub struct Network {
    /// The pairs (sender, receiver) between which no packet arrives.
    pub cuts: BTreeSet<(HostId, HostId)>,
    /// How many percent of the datagrams are lost.
    pub loss_percent: u32,
    /// If true, peer connections transmit nothing, while datagrams arrive.
    pub no_links: bool,
    /// The pairs of hosts between which a firewall blocks a protocol. The lower host is first.
    pub firewalls: BTreeMap<(HostId, HostId), Protocol>,
    /// The mean of the additional delay of each packet. The delay is random, from zero to twice this value.
    pub slowness: Duration,
    /// A planted bug: gossip forwards urgent changes, but nodes never compare what they know.
    pub without_comparison: bool,
}

/// A decision that a member is down. `was_running` tells whether it was wrong.
#[derive(Debug, Clone)]
pub struct Down {
    pub at: Duration,
    pub by: HostId,
    pub about: NodeId,
    pub was_running: bool,
}

#[derive(Debug)]
pub struct World {
    pub now: Duration,
    pub rng: StdRng,
    pub hosts: Vec<Host>,
    pub network: Network,
    pub timing: Timing,
    /// The rules for each membership that starts from now on.
    pub rules: Rules,
    pub downs: Vec<Down>,
    pub late_ticks: u32,
    /// How many datagrams and connection packets were sent.
    pub packets: u64,
    /// How many gossip exchanges were begun.
    pub handshakes: u64,
    queue: BinaryHeap<Reverse<(Duration, u64)>>,
    events: BTreeMap<u64, Event>,
    next_event: u64,
    links: BTreeSet<(HostId, HostId)>,
    /// The process at which a host's link to a node ends, whatever address a packet has. A real node has one link for
    /// each id, and a second process with that id can take it over.
    pub(super) taken_links: BTreeMap<(HostId, NodeId), HostId>,
}

impl World {
    /// Creates `count` hosts without running processes.
    pub fn new(seed: u64, count: usize) -> Self {
        let mut world = Self {
            now: Duration::ZERO,
            rng: StdRng::seed_from_u64(seed),
            hosts: Vec::new(),
            network: Network::default(),
            timing: Timing::of(Profile::Lan),
            rules: Rules::default(),
            downs: Vec::new(),
            late_ticks: 0,
            packets: 0,
            handshakes: 0,
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            next_event: 0,
            links: BTreeSet::new(),
            taken_links: BTreeMap::new(),
        };
        for _ in 0..count {
            world.add_host();
        }
        world
    }

    /// Starts a cluster of `count` members, and waits until all know each other.
    pub fn running(seed: u64, count: usize) -> Self {
        Self::running_by(seed, count, Rules::default())
    }

    /// Like [`World::running`], but the members follow `rules`.
    pub fn running_by(seed: u64, count: usize, rules: Rules) -> Self {
        let mut world = Self { rules, ..Self::new(seed, count) };
        for host in 0..count {
            world.start(host);
        }
        world.run_until_agreed(secs(60)).expect("the members of a healthy cluster find each other");
        world.run(secs(2));
        world.downs.clear();
        world
    }

    pub fn add_host(&mut self) -> HostId {
        let host = self.hosts.len();
        let id = NodeId(0xa000_0000 + host as u32);
        self.hosts.push(Host {
            id,
            name: format!("n{host}"),
            port: 7_000,
            settings: ClusterSettings {
                name: "sim".to_owned(),
                partitions: 1_024,
                replicas: 3,
                forget_after: secs(24 * 3_600),
            },
            disk: Vec::new(),
            process: Process::Off,
            stalled: None,
            announced_leave: false,
            generation: FIRST_GENERATION,
            start_number: 0,
            wake_at: None,
            gossip: Vec::new(),
            spreading: Spreading::new(id, self.timing.gossip_interval, 0),
            filter: NewsFilter::default(),
            version: 0,
        });
        host
    }

    // Faults and operations on hosts.

    pub fn start(&mut self, host: HostId) {
        let seed = self.rng.random();
        let now = self.moment();
        let addr = self.addr(host);
        let timing = self.timing.clone();
        let this = &mut self.hosts[host];
        this.generation += 1;
        this.start_number += 1;
        this.announced_leave = false;
        this.gossip.clear();
        (this.spreading, this.filter) = (Spreading::new(this.id, timing.gossip_interval, seed), NewsFilter::default());
        let node_info = NodeInfo {
            node: this.id,
            name: this.name.clone(),
            generation: Generation(this.generation),
            incarnation: Incarnation(0),
            cluster_addr: addr,
            http_addr: addr,
            status: Status::Joining,
            revision: 0,
            capacity: Resources::default(),
            gpus: Vec::new(),
            weight: 1,
            load: Load::default(),
            idle_since: None,
            leaves_when_idle: false,
            lacks_root: false,
            waiting: Vec::new(),
            services: Vec::new(),
            labels: BTreeMap::new(),
            drivers: BTreeSet::new(),
            held_partitions: PartitionSet::default(),
            ring: Fingerprint::default(),
            cluster: this.settings.clone(),
            wire_version: WIRE_VERSION,
            version: "0".to_owned(),
            feature_level: FEATURE_LEVEL,
            suspicions: BTreeMap::new(),
            departed: BTreeMap::new(),
            dismissed: BTreeMap::new(),
            awaited: None,
            hides_alias: false,
        };
        let config =
            Config { cluster: this.settings.clone(), timing, ..Config::new(Profile::Local, Resources::default()) };
        let mut membership = Membership::new(now, &config, node_info, this.disk.clone(), seed);
        membership.set_rules(self.rules);
        this.process = Process::Running(Box::new(membership));
        this.wake_at = None;
        let start_number = this.start_number;
        let remembered =
            this.disk.iter().map(|node_info| node_info.cluster_addr).sample(&mut self.rng, MAX_START_CONTACTS);
        self.publish(host);
        for addr in remembered.into_iter().chain([self.addr(0)]) {
            if let Some(peer) = self.host_at(addr) {
                self.gossip_with(host, peer, true);
            }
        }
        let offset = self.gossip_round(host).mul_f64(self.rng.random_range(0.0..1.0));
        self.schedule(offset, Event::GossipTick { host, start_number });
        self.schedule(START_DELAY, Event::Serve { host, start_number });
        self.drain(host);
    }

    /// Kills the process, like `kill -9`. The machine still runs and refuses connections.
    pub fn crash(&mut self, host: HostId) {
        if let Process::Running(membership) | Process::Frozen(membership, _) = &self.hosts[host].process {
            self.hosts[host].disk = membership.remembered();
        }
        self.hosts[host].process = Process::Off;
        self.hosts[host].stalled = None;
        self.hosts[host].start_number += 1;
        let node = self.hosts[host].id;
        let broken: Vec<_> = self.links.iter().copied().filter(|(a, b)| *a == host || *b == host).collect();
        for (a, b) in broken {
            self.links.remove(&(a, b));
            let other = if a == host { b } else { a };
            if !self.is_cut(a, b) && !self.is_cut(b, a) {
                self.schedule(ms(1), Event::Deliver { host: other, delivery: Delivery::LinkDown { node } });
            }
        }
    }

    /// Connects all hosts with each other, or closes all connections. Without connections, a crash is only noticed by
    /// probes.
    pub fn set_links(&mut self, connected: bool) {
        let count = self.hosts.len();
        let pairs = (0..count).flat_map(|a| (a + 1..count).map(move |b| (a, b)));
        self.links = pairs.filter(|_| connected).collect();
    }

    /// Stops the process, like `SIGSTOP`. The machine still accepts connections and packets, but nothing answers.
    pub fn freeze(&mut self, host: HostId) {
        let process = std::mem::replace(&mut self.hosts[host].process, Process::Off);
        self.hosts[host].process = match process {
            Process::Running(membership) => Process::Frozen(membership, Vec::new()),
            Process::Frozen(..) | Process::Off => process,
        };
    }

    pub fn thaw(&mut self, host: HostId) {
        let process = std::mem::replace(&mut self.hosts[host].process, Process::Off);
        let Process::Frozen(membership, inbox) = process else {
            self.hosts[host].process = process;
            return;
        };
        self.hosts[host].process = Process::Running(membership);
        // A real process may handle its timers or its sockets first, so the order is random.
        if self.rng.random_bool(0.5) {
            let now = self.moment();
            self.member(host).handle_timeout(now);
            self.drain(host);
        }
        for delivery in inbox {
            self.deliver(host, delivery);
        }
        let start_number = self.hosts[host].start_number;
        self.hosts[host].wake_at = Some(self.now);
        self.schedule(Duration::ZERO, Event::Wake { host, start_number });
        self.schedule(ms(1), Event::GossipTick { host, start_number });
    }

    /// Blocks all packets to and from the host, while its process and its timers continue. This is the slow message
    /// processing of Lifeguard's experiments (section V).
    pub fn stall(&mut self, host: HostId) {
        self.hosts[host].stalled.get_or_insert_default();
    }

    /// Ends the stall, and delivers the waiting packets.
    pub fn resume(&mut self, host: HostId) {
        let Some(stall) = self.hosts[host].stalled.take() else { return };
        for (to, delivery, by_link) in stall.outbox {
            self.transmit(host, to, delivery, by_link);
        }
        for delivery in stall.inbox {
            self.deliver(host, delivery);
        }
    }

    pub fn is_stalled(&self, host: HostId) -> bool {
        self.hosts[host].stalled.is_some()
    }

    /// Announces the shutdown, and stops the process one second later.
    pub fn leave(&mut self, host: HostId) {
        let now = self.moment();
        self.hosts[host].announced_leave = true;
        self.member(host).set_status(now, Status::Left);
        self.drain(host);
        self.run(secs(1));
        self.crash(host);
    }

    /// Blocks all packets between `left` and `right`, or lets them pass again.
    pub fn cut(&mut self, left: &[HostId], right: &[HostId], is_cut: bool) {
        for a in left {
            for b in right.iter().filter(|b| *b != a) {
                for pair in [(*a, *b), (*b, *a)] {
                    self.cut_one_way(pair.0, pair.1, is_cut);
                }
            }
        }
    }

    pub fn cut_one_way(&mut self, from: HostId, to: HostId, is_cut: bool) {
        if is_cut {
            self.network.cuts.insert((from, to));
        } else {
            self.network.cuts.remove(&(from, to));
        }
    }

    // Observations.

    pub fn member(&mut self, host: HostId) -> &mut Membership {
        match &mut self.hosts[host].process {
            Process::Running(membership) | Process::Frozen(membership, _) => membership,
            Process::Off => panic!("host {host} is off"),
        }
    }

    pub fn is_running(&self, host: HostId) -> bool {
        matches!(self.hosts[host].process, Process::Running(_))
    }

    pub fn state(&self, host: HostId, of: HostId) -> Option<MemberState> {
        let Process::Running(membership) = &self.hosts[host].process else { return None };
        membership.view().get(&self.hosts[of].id).map(|member| member.state)
    }

    pub fn false_downs(&self) -> Vec<&Down> {
        self.downs.iter().filter(|down| down.was_running).collect()
    }

    /// Lists the wrong states in the views of the hosts in `side`. These hosts must all reach each other.
    pub fn disagreements(&self, side: &[HostId]) -> impl Iterator<Item = String> {
        let reached: BTreeSet<HostId> = side.iter().copied().collect();
        let observers = side.iter().copied().filter(|host| self.is_running(*host));
        observers.flat_map(move |observer| {
            let reached = reached.clone();
            let known = self.hosts.iter().enumerate().filter(|(_, host)| host.generation > FIRST_GENERATION);
            known.filter_map(move |(about, host)| {
                let seen = self.state(observer, about);
                let right = match (&host.process, host.announced_leave) {
                    (Process::Running(_), false) if reached.contains(&about) => seen == Some(MemberState::Alive),
                    (Process::Frozen(..) | Process::Off | Process::Running(_), false) => {
                        seen.is_none() || seen == Some(MemberState::Down)
                    }
                    (_, true) => seen.is_none() || seen == Some(MemberState::Left),
                };
                (!right).then(|| format!("n{observer} sees n{about} as {seen:?}"))
            })
        })
    }

    // Time.

    pub fn run(&mut self, span: Duration) {
        let until = self.now + span;
        while let Some(Reverse((at, number))) = self.queue.peek().copied() {
            if at > until {
                break;
            }
            self.queue.pop();
            self.now = at;
            let event = self.events.remove(&number).expect("every queued number has its event");
            self.handle(event);
        }
        self.now = until;
    }

    /// Runs until all views are correct, and returns how long that took. Fails if a view is still wrong after `bound`.
    pub fn run_until_agreed(&mut self, bound: Duration) -> Result<Duration, String> {
        let all_hosts: Vec<HostId> = (0..self.hosts.len()).collect();
        self.run_until_side_agreed(&all_hosts, bound)
    }

    pub fn run_until_side_agreed(&mut self, side: &[HostId], bound: Duration) -> Result<Duration, String> {
        let began = self.now;
        loop {
            // A single wrong state is enough to continue, so the full list is computed only for the error.
            if self.disagreements(side).next().is_none() {
                return Ok(self.now - began);
            }
            if self.now - began >= bound {
                let wrong: Vec<String> = self.disagreements(side).collect();
                let some = wrong[..wrong.len().min(5)].join(", ");
                return Err(format!("after {bound:?}, {} views are wrong: {some}", wrong.len()));
            }
            // In large clusters, the comparison of all views takes longer than their changes.
            self.run(if self.hosts.len() > 200 { ms(200) } else { ms(20) });
        }
    }

    /// The time between two rounds in which nodes compare all that they know.
    fn gossip_round(&self, host: HostId) -> Duration {
        self.hosts[host].spreading.round(self.others(host).scale())
    }

    pub fn moment(&self) -> Now {
        let wall = Timestamp(1_700_000_000_000) + self.now;
        Now { moment: Moment::from_start(self.now), wall }
    }

    fn schedule(&mut self, after: Duration, event: Event) {
        let number = self.next_event;
        self.next_event += 1;
        self.queue.push(Reverse((self.now + after, number)));
        self.events.insert(number, event);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Wake { host, start_number } => {
                // An earlier wake-up has replaced this one.
                if self.hosts[host].start_number != start_number || self.hosts[host].wake_at != Some(self.now) {
                    return;
                }
                self.hosts[host].wake_at = None;
                let now = self.moment();
                if let Process::Running(membership) = &mut self.hosts[host].process {
                    if membership.poll_timeout().is_some_and(|due| due <= now.moment) {
                        membership.handle_timeout(now);
                    }
                    self.drain(host);
                }
            }
            Event::GossipTick { host, start_number } => {
                if self.hosts[host].start_number == start_number && self.is_running(host) {
                    if !self.network.without_comparison {
                        self.compare(host, Spreading::handle_round);
                        if self.member(host).me().status == Status::Joining {
                            self.gossip_with(host, 0, false);
                        }
                    }
                    self.schedule(self.gossip_round(host), Event::GossipTick { host, start_number });
                }
            }
            Event::Serve { host, start_number } => {
                let now = self.moment();
                if self.hosts[host].start_number == start_number
                    && self.is_running(host)
                    && !self.hosts[host].announced_leave
                {
                    if self.member(host).may_join() {
                        self.member(host).set_status(now, Status::Serving);
                    } else {
                        self.schedule(ms(100), Event::Serve { host, start_number });
                    }
                    self.drain(host);
                }
            }
            Event::Deliver { host, delivery } => self.deliver(host, delivery),
        }
    }

    // Network.

    pub fn addr(&self, host: HostId) -> SocketAddr {
        SocketAddr::from(([10, 0, (host / 250) as u8, (host % 250) as u8], self.hosts[host].port))
    }

    fn host_at(&self, addr: SocketAddr) -> Option<HostId> {
        let SocketAddr::V4(v4) = addr else { return None };
        let [_, _, high, low] = v4.ip().octets();
        let host = HostId::from(high) * 250 + HostId::from(low);
        (host < self.hosts.len() && self.addr(host) == addr).then_some(host)
    }

    fn is_cut(&self, from: HostId, to: HostId) -> bool {
        self.network.cuts.contains(&(from, to))
    }

    fn is_lost(&mut self, from: HostId, to: HostId) -> bool {
        self.is_cut(from, to) || self.rng.random_range(0..100) < self.network.loss_percent
    }

    fn delay(&mut self) -> Duration {
        Duration::from_micros(self.rng.random_range(100..1_500))
            + self.network.slowness.mul_f64(self.rng.random_range(0.0..2.0))
    }

    pub fn drain(&mut self, host: HostId) {
        loop {
            let Process::Running(membership) = &mut self.hosts[host].process else { return };
            let Some(output) = membership.poll_output() else { break };
            self.carry_out(host, output);
        }
        let Process::Running(membership) = &self.hosts[host].process else { return };
        let due = membership.poll_timeout().expect("a membership always has a next timeout").since_start();
        let start_number = self.hosts[host].start_number;
        if self.hosts[host].wake_at.is_none_or(|at| due < at) {
            let due = due.max(self.now);
            self.hosts[host].wake_at = Some(due);
            self.schedule(due - self.now, Event::Wake { host, start_number });
        }
    }

    fn carry_out(&mut self, host: HostId, output: MembershipOutput) {
        match output {
            MembershipOutput::Probe { to, addr, probe, by_link } => self.send(host, to, addr, probe, by_link),
            MembershipOutput::OwnInfoChanged { urgent } => {
                self.publish(host);
                if urgent {
                    self.spread_urgently(host, &[host]);
                } else if !self.network.without_comparison {
                    self.compare(host, Spreading::handle_own_change);
                }
            }
            MembershipOutput::MemberChanged { node, was, .. } => {
                let of = self.hosts.iter().position(|other| other.id == node).expect("each member has a host");
                let is = self.state(host, of);
                if is == Some(MemberState::Down) {
                    let was_running = self.is_running(of);
                    self.downs.push(Down { at: self.now, by: host, about: node, was_running });
                } else if was == Some(MemberState::Down) && is == Some(MemberState::Alive) {
                    self.gossip_with(host, of, true);
                }
            }
            MembershipOutput::Call { addr } => {
                if let Some(peer) = self.host_at(addr) {
                    self.gossip_with(host, peer, true);
                }
            }
            // The simulation computes no rings, so none differ.
            MembershipOutput::SendAbsentMembers { .. } | MembershipOutput::Forgotten { .. } => {}
            MembershipOutput::LateTick { .. } => self.late_ticks += 1,
        }
    }

    fn send(&mut self, from: HostId, to: NodeId, addr: SocketAddr, probe: Probe, by_link: bool) {
        self.packets += 1;
        let taken_by = self.taken_links.get(&(from, to)).copied().filter(|host| by_link && self.is_running(*host));
        let Some(host) = taken_by.or_else(|| self.host_at(addr)) else {
            if by_link {
                let delivery = Delivery::Refused { node: to };
                self.schedule(ms(1), Event::Deliver { host: from, delivery });
            }
            return;
        };
        let delivery = Delivery::Probe { from: self.addr(from), probe, by_link };
        self.transmit(from, host, delivery, by_link);
    }

    fn transmit(&mut self, from: HostId, host: HostId, delivery: Delivery, by_link: bool) {
        if let Some(stall) = &mut self.hosts[from].stalled {
            if stall.outbox.len() < MAX_BUFFERED_PACKETS {
                stall.outbox.push((host, delivery, by_link));
            }
            return;
        }
        let blocked = self.network.firewalls.get(&(from.min(host), from.max(host))).copied();
        if !by_link {
            if !self.is_lost(from, host) && blocked != Some(Protocol::Udp) {
                let delay = self.delay();
                self.schedule(delay, Event::Deliver { host, delivery });
            }
            return;
        }
        if self.network.no_links || self.is_cut(from, host) || self.is_cut(host, from) {
            return;
        }
        if blocked == Some(Protocol::Tcp) {
            let node = self.hosts[host].id;
            self.schedule(CONNECT_TIMEOUT, Event::Deliver { host: from, delivery: Delivery::NoConnection { node } });
            return;
        }
        let delay = self.delay() + self.delay();
        if matches!(self.hosts[host].process, Process::Off) {
            let node = self.hosts[host].id;
            self.schedule(delay, Event::Deliver { host: from, delivery: Delivery::Refused { node } });
        } else {
            self.links.insert((from.min(host), from.max(host)));
            self.schedule(delay, Event::Deliver { host, delivery });
        }
    }

    fn deliver(&mut self, host: HostId, delivery: Delivery) {
        let now = self.moment();
        if let Some(stall) = &mut self.hosts[host].stalled {
            if stall.inbox.len() < MAX_BUFFERED_PACKETS {
                stall.inbox.push(delivery);
            }
            return;
        }
        match &mut self.hosts[host].process {
            Process::Off => return,
            Process::Frozen(_, inbox) => {
                if inbox.len() < MAX_BUFFERED_PACKETS {
                    inbox.push(delivery);
                }
                return;
            }
            Process::Running(membership) => match delivery {
                Delivery::Probe { from, probe, by_link } => membership.handle_probe(now, from, probe, by_link),
                Delivery::Refused { node } => membership.handle_refused(now, node),
                Delivery::LinkDown { node } => membership.handle_link_down(now, node),
                Delivery::NoConnection { node } => membership.handle_no_connection(now, node),
                Delivery::News(entries) => self.merge(host, entries),
                Delivery::Gossip { from, start_number, urgent } => {
                    if self.hosts[from].start_number == start_number && self.is_running(from) && !self.is_stalled(from)
                    {
                        self.exchange(from, host, urgent);
                    }
                }
            },
        }
        self.drain(host);
    }

    // Gossip.

    /// Copies the node's own info into its gossip.
    fn publish(&mut self, host: HostId) {
        let node_info = Rc::new(self.member(host).me().clone());
        let this = &mut self.hosts[host];
        this.version += 1;
        let version = this.version;
        this.remember(host, version, node_info);
    }

    fn others(&self, host: HostId) -> Others {
        let Process::Running(membership) = &self.hosts[host].process else { return Others::default() };
        Others::in_view(membership.me().node, membership.view())
    }

    /// The hosts at which `host` expects these nodes.
    fn hosts_of(&self, host: HostId, nodes: &[NodeId]) -> Vec<HostId> {
        let Process::Running(membership) = &self.hosts[host].process else { return Vec::new() };
        nodes.iter().filter_map(|node| self.host_at(membership.view()[node].info.cluster_addr)).collect()
    }

    fn compare(&mut self, host: HostId, event: fn(&mut Spreading, &Others) -> Vec<NodeId>) {
        let others = self.others(host);
        let nodes = event(&mut self.hosts[host].spreading, &others);
        self.hosts_of(host, &nodes).into_iter().for_each(|peer| self.gossip_with(host, peer, false));
    }

    fn spread_urgently(&mut self, host: HostId, changed: &[HostId]) {
        let others = self.others(host);
        match self.hosts[host].spreading.handle_urgent_change(&others) {
            Spread::Compare(nodes) => {
                self.hosts_of(host, &nodes).into_iter().for_each(|peer| self.gossip_with(host, peer, true));
            }
            Spread::News(nodes) => {
                let news = Delivery::News(self.entries(host, changed.iter().copied()));
                self.hosts_of(host, &nodes).into_iter().for_each(|peer| self.transmit(host, peer, news.clone(), false));
            }
        }
    }

    pub fn gossip_with(&mut self, host: HostId, peer: HostId, urgent: bool) {
        self.handshakes += 1;
        if host != peer {
            let delivery = Delivery::Gossip { from: host, start_number: self.hosts[host].start_number, urgent };
            self.transmit(host, peer, delivery, false);
        }
    }

    /// Exchanges gossip between two hosts. If the answer is lost, only `to` learns something.
    fn exchange(&mut self, from: HostId, to: HostId, urgent: bool) {
        if urgent && self.network.without_comparison {
            return self.merge(to, self.entries(from, [from]));
        }
        self.merge(to, self.entries(from, 0..self.hosts.len()));
        if !self.is_lost(to, from) {
            self.merge(from, self.entries(to, 0..self.hosts.len()));
            self.drain(from);
        }
    }

    /// What `host` knows of these hosts.
    fn entries(&self, host: HostId, about: impl IntoIterator<Item = HostId>) -> Vec<GossipEntry> {
        let entry =
            |about| self.hosts[host].gossip.get(about).cloned().flatten().map(|(version, info)| (about, version, info));
        about.into_iter().filter_map(entry).collect()
    }

    /// Takes the entries that are newer, and sends the urgent ones on.
    fn merge(&mut self, host: HostId, entries: Vec<GossipEntry>) {
        let now = self.moment();
        let is_small = self.hosts[host].gossip.len() <= SMALL_CLUSTER;
        let (this, mut newer, mut urgent) = (&mut self.hosts[host], Vec::new(), Vec::new());
        for (about, version, info) in entries.into_iter().filter(|(about, ..)| *about != host) {
            let before = this.gossip.get(about).and_then(Option::as_ref);
            if before.is_none_or(|(known, _)| *known < version) {
                let before = before.map(|(_, before)| &**before);
                // A real node filters only news. A small cluster compares after every change of a vote.
                let has_other_votes = is_small && before.is_some_and(|before| before.suspicions != info.suspicions);
                urgent.extend((this.filter.handle_change(before, &info) || has_other_votes).then_some(about));
                newer.push(NodeInfo::clone(&info));
                this.remember(about, version, info);
            }
        }
        let (false, Process::Running(membership)) = (newer.is_empty(), &mut this.process) else { return };
        membership.handle_node_infos(now, newer);
        if urgent.is_empty() {
            self.compare(host, Spreading::handle_change);
        } else {
            self.spread_urgently(host, &urgent);
        }
    }
}
