//! Probes the members for the membership, and reports which of them answer.
//!
//! This is the probing part of SWIM (Das, Gupta and Motivala, DSN 2002):
//!
//! 1. In each probe interval, the detector pings the next member of a shuffled list. All members are pinged once before
//!    any is pinged twice, which bounds the time to detection (section 4.3). In a large cluster the list has only this
//!    node's `successors`.
//! 2. If the member does not answer within its usual time, the detector pings it over the peer connection too. It also
//!    asks `HELPER_COUNT` other members to ping it (section 3.1).
//! 3. A helper that gets no answer either reports that by a *nack* (Lifeguard, arXiv 1707.00788, section IV-A). If
//!    helpers send neither an answer nor a nack, the fault may be this node's own, see `LocalHealth`.
//!
//! The results are packets to send and `Finding`s. The membership sets a `Target` for each member: its address, how far
//! it is trusted, and the suspicion that a ping tells it. The detector does not know votes, gossip or decisions.
//!
//! Invariants:
//! - At most `MAX_PROBES` probes are in progress, and at most one for each member.
//! - A probe ends with at most one `Answered` or `Silent` finding. It ends without one if this process was paused, if
//!   the member was removed or has another address or generation, or if a message of the member replaced the answer.
//! - An answer counts only for the ping that it names, and only from the member that was pinged.

mod blocked;
mod congestion;
mod local_health;
mod round_trip;
mod successors;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IteratorRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::counters::DetectorCounters;
use flockwork_model::config::Timing;
use flockwork_model::id::{Generation, Incarnation, NodeId};
use flockwork_model::scale::Scale;
use flockwork_model::time::Moment;
use flockwork_model::wire::{Probe, ProbeBody};

use self::blocked::ProtocolHistory;
use self::congestion::Congestion;
use self::local_health::LocalHealth;
use self::round_trip::RoundTrip;
use self::successors::successors;
use crate::histogram::Histogram;
pub use flockwork_model::reach::Protocol;

/// How many other members are asked to ping a member that did not answer (k in SWIM).
const HELPER_COUNT: usize = 3;
/// How many nodes of a large cluster probe a suspect at once, on average. Their votes confirm the suspicion.
const FIRST_CHECKERS: usize = 10;
/// The maximum number of members that are asked at once which process they follow.
const MAX_ASKED_MEMBERS: usize = 32;
/// How many trusted members an apparently isolated node probes at once.
const SELF_CHECK_PROBES: usize = 2;
/// With at most this many other members, the probes out of turn show in time that a node is cut off.
const FEW_MEMBERS: usize = 4;
/// The maximum number of probes in progress. Further probes wait until one has ended.
const MAX_PROBES: usize = 64;
/// The maximum number of pings in progress for other members. Further requests are ignored. The requester then counts a
/// missing nack as a sign of its own trouble.
const MAX_RELAYS: usize = 256;
/// An answer that is older than this many probe intervals is ignored.
const MAX_ANSWER_AGE_INTERVALS: u32 = 10;
/// The longest wait for an answer, in probe intervals, however slow the member was before.
const MAX_WAIT_INTERVALS: u32 = 3;
/// The shortest wait for an answer, in the slowest recent round trips with any member.
const CONGESTED_ROUND_TRIPS: u32 = 12;
/// A protocol counts as blocked if it has failed for this many probe intervals, while it was tried repeatedly.
const BLOCKED_AFTER_INTERVALS: u32 = 20;
/// The time between two probes of down members, in probe intervals. Each time, one of them is probed.
const RETRY_INTERVALS: u32 = 5;

/// The part of a member that the detector uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) addr: SocketAddr,
    pub(crate) generation: Generation,
    pub(super) standing: Trust,
    /// The suspicion that a ping tells the member, so that it can refute (Lifeguard's buddy system, section IV-C).
    pub(super) suspected: Option<(Generation, Incarnation)>,
}

/// How far a member is trusted. This decides when it is probed and whether it is asked for help.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trust {
    /// The member is probed in turn, and asked for help.
    Trusted,
    /// The member is suspected: it is probed, but not asked for help.
    Suspected,
    /// The member is down: it is probed rarely.
    Down,
}

/// The result of a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Finding {
    /// The member answered with this generation and incarnation.
    Answered { node: NodeId, generation: Generation, incarnation: Incarnation },
    /// The member did not answer a ping within its usual time, and its machine refuses connections.
    Refused { node: NodeId, generation: Generation, since: Moment },
    /// The member answered neither directly, nor over the peer connection, nor through other members.
    Silent { node: NodeId, generation: Generation },
}

/// An action that the detector requests, or a finding. The order matters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DetectorOutput {
    Send { to: NodeId, addr: SocketAddr, probe: Probe, by_link: bool },
    Found(Finding),
}

#[derive(Debug)]
pub(crate) struct FailureDetector {
    cluster: String,
    me: NodeId,
    generation: Generation,
    timing: Timing,
    rng: StdRng,
    health: LocalHealth,
    congestion: Congestion,
    watched: BTreeMap<NodeId, WatchedMember>,
    /// The members still to probe in this round. The last one is next.
    round: Vec<NodeId>,
    next_probe_at: Moment,
    next_retry_at: Moment,
    last_retried: Option<NodeId>,
    /// Probes out of turn, with the earliest time of each.
    scheduled: BTreeMap<NodeId, ScheduledProbe>,
    active_probes: BTreeMap<NodeId, ActiveProbe>,
    /// The pings and ping requests that an answer may name, by number.
    sent: BTreeMap<u64, SentProbe>,
    /// Pings for other members, by this node's number for each.
    relays: BTreeMap<u64, Relay>,
    next_seq: u64,
    outputs: VecDeque<DetectorOutput>,
    counters: DetectorCounters,
    round_trips: Histogram,
}

/// A member that the detector probes.
#[derive(Debug)]
struct WatchedMember {
    target: Target,
    round_trip: RoundTrip,
    /// When the last message of any kind arrived from the member over its connection.
    last_message_at: Option<Moment>,
    /// The member did not answer the last probe, but another message of it arrived. A message replaces an answer only
    /// once in a row, because data in the socket buffers of a frozen process still arrives.
    saved_by_hearing: bool,
    last_probed: Option<Moment>,
    /// The helper that last forwarded an answer of the member. It is always asked again. If only few nodes reach the
    /// member, a random choice would often miss them.
    last_helper: Option<NodeId>,
    protocols: ProtocolHistory,
}

#[derive(Debug, Clone, Copy)]
struct ScheduledProbe {
    due: Moment,
    by_link: bool,
}

/// A probe in progress.
#[derive(Debug)]
struct ActiveProbe {
    addr: SocketAddr,
    generation: Generation,
    started: Moment,
    stage: Stage,
    by_link: bool,
    refused_since: Option<Moment>,
    refusal_reported: bool,
    told_suspicion: Option<(Generation, Incarnation)>,
}

#[derive(Debug)]
enum Stage {
    /// The member was pinged, and its usual time is not over.
    Direct { until: Moment },
    /// Helpers were asked. The map tells for each whether it has sent a nack.
    Helpers { until: Moment, seq: u64, nacked: BTreeMap<NodeId, bool> },
}

impl Stage {
    fn until(&self) -> Moment {
        match self {
            Self::Direct { until } | Self::Helpers { until, .. } => *until,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbePath {
    Datagram,
    Link,
    Helpers,
}

#[derive(Debug, Clone, Copy)]
struct SentProbe {
    node: NodeId,
    path: ProbePath,
    at: Moment,
    /// The member was not trusted when the packet was sent.
    was_suspected: bool,
}

/// A ping on behalf of another member.
#[derive(Debug)]
struct Relay {
    requester: NodeId,
    addr: SocketAddr,
    by_link: bool,
    seq: u64,
    target: NodeId,
    /// When to send the nack. `None` after it was sent.
    nack_at: Option<Moment>,
    until: Moment,
}

impl FailureDetector {
    pub(crate) fn new(
        now: Moment,
        cluster: &str,
        me: NodeId,
        generation: Generation,
        timing: &Timing,
        seed: u64,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        // A random offset, so that nodes that start together do not probe at the same moments.
        let offset = timing.probe_interval.mul_f64(rng.random_range(0.0..1.0));
        Self {
            cluster: cluster.to_owned(),
            me,
            generation,
            timing: timing.clone(),
            health: LocalHealth::new(true),
            congestion: Congestion::new(timing.probe_interval * MAX_WAIT_INTERVALS),
            watched: BTreeMap::new(),
            round: Vec::new(),
            next_probe_at: now + offset,
            next_retry_at: now + timing.probe_interval * RETRY_INTERVALS,
            last_retried: None,
            scheduled: BTreeMap::new(),
            active_probes: BTreeMap::new(),
            round_trips: Histogram::default(),
            sent: BTreeMap::new(),
            relays: BTreeMap::new(),
            // A random first number, so that an answer to a ping of an earlier start does not match a new one.
            next_seq: rng.random_range(1..u64::MAX / 2),
            rng,
            outputs: VecDeque::new(),
            counters: DetectorCounters::default(),
        }
    }

    /// Starts to probe `node`, or changes what is known about it.
    pub(super) fn set_target(&mut self, node: NodeId, target: Target) {
        if let Some(watched) = self.watched.get_mut(&node) {
            if watched.target.generation != target.generation || watched.target.addr != target.addr {
                watched.round_trip = RoundTrip::default();
                watched.protocols = ProtocolHistory::default();
                self.active_probes.remove(&node);
                self.sent.retain(|_, sent| sent.node != node);
            }
            if target.standing == Trust::Trusted && watched.target.standing != Trust::Trusted {
                self.scheduled.remove(&node);
            }
            watched.target = target;
            return;
        }
        let fresh = WatchedMember {
            target,
            round_trip: RoundTrip::default(),
            last_message_at: None,
            saved_by_hearing: false,
            last_probed: None,
            last_helper: None,
            protocols: ProtocolHistory::default(),
        };
        self.watched.insert(node, fresh);
        if !self.scale().is_quick() {
            // The next round has only the successors.
            return self.round.truncate(successors::COUNT);
        }
        // The first probe of a new member is at a random position of the round (SWIM, section 4.3).
        let position = self.rng.random_range(0..=self.round.len());
        self.round.insert(position, node);
    }

    pub(super) fn remove_target(&mut self, node: NodeId) {
        self.watched.remove(&node);
        self.scheduled.remove(&node);
        self.active_probes.remove(&node);
        self.round.retain(|other| *other != node);
        self.sent.retain(|_, sent| sent.node != node);
    }

    /// Probes `node` out of turn: now, or when `gap` has passed since its last probe began. A large cluster stretches
    /// the gap, because all nodes may probe one member that is merely busy. With `by_link`, the ping
    /// also uses the peer connection from the beginning, which shows at once whether the machine refuses connections.
    pub(super) fn look(&mut self, now: Moment, node: NodeId, gap: Duration, by_link: bool) {
        let Some(watched) = self.watched.get(&node) else { return };
        if let Some(active) = self.active_probes.get(&node) {
            // A probe in progress may not have told the suspicion yet, or may not have used the connection.
            let is_untold = active.told_suspicion < watched.target.suspected;
            let add_link = by_link && !active.by_link;
            if is_untold {
                self.ping(now, node, ProbePath::Datagram);
            }
            if add_link {
                self.ping(now, node, ProbePath::Link);
            }
            return;
        }
        let due = watched.last_probed.map_or(now, |last| now.max(last + self.scale().for_calls(gap)));
        let scheduled = self.scheduled.entry(node).or_insert(ScheduledProbe { due, by_link });
        scheduled.due = scheduled.due.min(due);
        scheduled.by_link |= by_link;
        self.begin_scheduled(now);
    }

    /// Probes a member that other nodes suspect. In a large cluster only a few nodes do this at once. The others wait for
    /// the refutation: shortly if their votes have confirmed the suspicion, and otherwise for most of the grace period. All
    /// these probes need handshakes, so they would make a busy member busier.
    pub(super) fn check_suspicion(&mut self, now: Moment, node: NodeId, is_confirmed: bool) {
        let scale = self.scale();
        if scale.is_quick() || !is_confirmed && self.rng.random_range(0..scale.0) < FIRST_CHECKERS {
            return self.look(now, node, Duration::ZERO, true);
        }
        let longest = scale.for_news(self.timing.suspicion_max);
        let wait = if is_confirmed { self.timing.suspicion_min / 2 + self.slowest_round_trip() * 8 } else { longest };
        let due = now + wait.min(longest).mul_f64(self.rng.random_range(0.3..0.9));
        if self.watched.contains_key(&node) && !self.active_probes.contains_key(&node) {
            let scheduled = self.scheduled.entry(node).or_insert(ScheduledProbe { due, by_link: true });
            scheduled.due = scheduled.due.min(due);
        }
    }

    /// Probes some trusted members out of turn, to test whether this node receives anything.
    pub(super) fn probe_trusted_members(&mut self, now: Moment) {
        let trusted = self.watched.iter().filter(|(_, watched)| watched.target.standing == Trust::Trusted);
        let some = trusted.map(|(node, _)| *node).sample(&mut self.rng, SELF_CHECK_PROBES);
        for node in some {
            self.look(now, node, self.timing.probe_interval, false);
        }
    }

    /// Asks trusted members which process with this node's id they follow: each of them pings it and forwards the
    /// answer. Returns the number of the request.
    pub(super) fn ask_which_process_is_followed(&mut self) -> u64 {
        let seq = self.take_seq();
        // Each member pings the address that it follows, and ignores the one in the request.
        let target_addr = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let trusted = self.watched.iter().filter(|(_, watched)| watched.target.standing == Trust::Trusted);
        let some = trusted.map(|(node, watched)| (*node, watched.target.addr)).sample(&mut self.rng, MAX_ASKED_MEMBERS);
        for (to, addr) in some {
            let probe = self.packet(to, ProbeBody::PingReq { seq, target: self.me, target_addr });
            self.outputs.push_back(DetectorOutput::Send { to, addr, probe, by_link: false });
        }
        seq
    }

    pub(super) fn has_trusted_members(&self) -> bool {
        self.watched.values().any(|watched| watched.target.standing == Trust::Trusted)
    }

    /// Notes that a message came from `node` over its connection. Called for each message, so it must be cheap.
    pub(crate) fn handle_message_from(&mut self, now: Moment, node: NodeId) {
        if let Some(watched) = self.watched.get_mut(&node) {
            watched.last_message_at = Some(now);
        }
    }

    pub(super) fn handle_connected(&mut self, node: NodeId) {
        if let Some(watched) = self.watched.get_mut(&node) {
            watched.protocols.handle_connected();
        }
    }

    pub(crate) fn handle_no_connection(&mut self, now: Moment, node: NodeId) {
        if let Some(watched) = self.watched.get_mut(&node) {
            watched.protocols.handle_no_connection(now);
        }
    }

    /// The protocol over which `node` does not answer, while it answers over the other one.
    pub(crate) fn blocked(&self, now: Moment, node: NodeId) -> Option<Protocol> {
        self.watched.get(&node)?.protocols.blocked(now, self.timing.probe_interval * BLOCKED_AFTER_INTERVALS)
    }

    /// Handles a connection that the machine of `node` refused.
    pub(crate) fn handle_refused(&mut self, now: Moment, node: NodeId) {
        self.handle_no_connection(now, node);
        let Some(watched) = self.watched.get(&node) else { return };
        if watched.target.standing == Trust::Down {
            return;
        }
        if !self.active_probes.contains_key(&node) {
            if self.active_probes.len() >= MAX_PROBES {
                return;
            }
            self.begin_probe(now, node, false);
        }
        let patience = self.patience(node) * self.health.multiplier();
        if let Some(active) = self.active_probes.get_mut(&node) {
            active.refused_since.get_or_insert(now);
            if let Stage::Direct { until } = &mut active.stage {
                // A busy process does not refuse connections.
                *until = (*until).min(now.max(active.started + patience));
            }
        }
        self.report_refusal(node);
        self.end_if_unanswerable(now, node);
    }

    /// Handles a packet to this node that is not a ping.
    pub(crate) fn handle_probe(&mut self, now: Moment, addr: SocketAddr, probe: Probe, by_link: bool) {
        match probe.body {
            // The membership answers pings, because the answer contains this node's incarnation.
            ProbeBody::Ping { .. } => {}
            ProbeBody::Ack { seq, generation, incarnation } => {
                if let Some(relay) = self.relays.get(&seq) {
                    if relay.target == probe.from {
                        self.forward_ack(seq, generation, incarnation);
                        self.report_finding(Finding::Answered { node: probe.from, generation, incarnation });
                    }
                } else if self.sent.get(&seq).is_some_and(|sent| sent.node == probe.from) {
                    self.handle_answered(now, seq, generation, incarnation);
                }
            }
            ProbeBody::IndirectAck { seq, target, generation, incarnation } => {
                let named = |sent: &SentProbe| sent.node == target && sent.path == ProbePath::Helpers;
                if self.sent.get(&seq).is_some_and(named) {
                    if let Some(watched) = self.watched.get_mut(&target) {
                        watched.last_helper = Some(probe.from);
                    }
                    self.handle_answered(now, seq, generation, incarnation);
                }
            }
            ProbeBody::PingReq { seq, target, target_addr } => {
                self.relay_ping(now, (probe.from, addr, by_link), seq, (target, target_addr));
            }
            ProbeBody::Nack { seq } => {
                let Some(node) = self.sent.get(&seq).map(|sent| sent.node) else { return };
                if let Some(Stage::Helpers { seq: current, nacked, .. }) =
                    self.active_probes.get_mut(&node).map(|active| &mut active.stage)
                    && *current == seq
                    && let Some(nacked) = nacked.get_mut(&probe.from)
                {
                    *nacked = true;
                    self.end_if_unanswerable(now, node);
                }
            }
        }
    }

    pub(crate) fn handle_timeout(&mut self, now: Moment) {
        self.end_due_probes(now);
        self.end_relays(now);
        self.begin_scheduled(now);
        if now >= self.next_probe_at {
            self.next_probe_at = now + self.time_between_turns();
            self.begin_next_in_round(now);
            let age = self.timing.probe_interval * MAX_ANSWER_AGE_INTERVALS * self.health.multiplier();
            let oldest = now - age.max(self.scale().for_calls(self.timing.probe_interval * MAX_ANSWER_AGE_INTERVALS));
            self.sent.retain(|_, sent| sent.at >= oldest);
        }
        if now >= self.next_retry_at {
            self.next_retry_at = now + self.timing.probe_interval * RETRY_INTERVALS;
            self.begin_retry(now);
        }
    }

    pub(crate) fn poll_timeout(&self) -> Moment {
        let active_probes = self.active_probes.values().map(|active| active.stage.until());
        let relays = self.relays.values().map(|relay| relay.nack_at.unwrap_or(relay.until));
        let has_capacity = self.active_probes.len() < MAX_PROBES;
        let scheduled = self.scheduled.values().filter(|_| has_capacity).map(|scheduled| scheduled.due);
        // In a large cluster a retry waits for the next call, because each wake-up costs more than its work.
        let retry = self.scale().is_quick().then_some(self.next_retry_at);
        active_probes.chain(relays).chain(scheduled).chain(retry).fold(self.next_probe_at, Moment::min)
    }

    /// Whether [`handle_timeout`](Self::handle_timeout) would probe the next member of the round.
    pub(super) fn is_turn_due(&self, now: Moment) -> bool {
        now >= self.next_probe_at
    }

    pub(crate) fn poll_output(&mut self) -> Option<DetectorOutput> {
        self.outputs.pop_front()
    }

    /// Handles a pause of this process: drops all probes in progress, since their answers and round trips mean nothing.
    pub(crate) fn handle_pause(&mut self, late_by: Duration) {
        self.active_probes.clear();
        self.sent.clear();
        self.relays.clear();
        self.handle_lateness(late_by);
    }

    pub(super) fn handle_lateness(&mut self, late_by: Duration) {
        self.congestion.observe(late_by);
        let intervals = late_by.as_nanos() / self.timing.probe_interval.as_nanos().max(1);
        self.health.worsen(1 + intervals.min(3) as u32);
    }

    /// Notes that this node had to refute a suspicion. It may be slower than it knows (Lifeguard, section IV-A).
    pub(super) fn handle_refuted(&mut self) {
        self.health.worsen(1);
    }

    pub(super) fn health(&self) -> u32 {
        self.health.score()
    }

    pub(super) fn multiplier(&self) -> u32 {
        self.health.multiplier()
    }

    pub(super) fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.watched.get(&node).and_then(|watched| watched.round_trip.smoothed())
    }

    /// The times between pings and their answers, of all members together.
    pub(crate) fn round_trips(&self) -> Histogram {
        self.round_trips
    }

    pub(crate) fn counters(&self) -> DetectorCounters {
        self.counters
    }

    /// Creates a packet from this node with its current generation.
    pub(super) fn packet(&self, to: NodeId, body: ProbeBody) -> Probe {
        Probe { cluster: self.cluster.clone(), from: self.me, generation: self.generation, to, body }
    }

    /// Turns the local health score on or off. If it is off, signs of trouble at this node do not make it slower.
    #[cfg(any(test, feature = "simulation"))]
    pub(super) fn set_local_health(&mut self, on: bool) {
        self.health = LocalHealth::new(on);
    }

    /// Returns a number that no other packet of this start has.
    pub(super) fn take_seq(&mut self) -> u64 {
        self.next_seq = self.next_seq.wrapping_add(1);
        self.next_seq
    }

    // Choosing the next probe.

    fn scale(&self) -> Scale {
        Scale(1 + self.watched.len())
    }

    fn with_standing(&self, standing: Trust) -> impl Iterator<Item = NodeId> + '_ {
        self.watched.iter().filter(move |(_, watched)| watched.target.standing == standing).map(|(node, _)| *node)
    }

    /// The trusted members that this node probes in turn, and asks for help.
    fn trusted_partners(&self) -> Vec<NodeId> {
        let trusted = self.with_standing(Trust::Trusted);
        if self.scale().is_quick() { trusted.collect() } else { successors(self.me, trusted) }
    }

    /// A node with bad local health probes less often, unless it suspects members. It may be cut off then, and must find
    /// out that it has no majority before other nodes start its exclusive jobs again.
    fn time_between_turns(&self) -> Duration {
        let multiplier = self.health.multiplier();
        let may_be_cut_off =
            || self.watched.len() > FEW_MEMBERS && self.with_standing(Trust::Suspected).next().is_some();
        self.timing.probe_interval * if multiplier > 1 && may_be_cut_off() { 1 } else { multiplier }
    }

    fn begin_round(&mut self, now: Moment) {
        if self.scale().is_quick() {
            self.round = self.watched.keys().copied().collect();
        } else {
            self.round = self.trusted_partners();
            // Suspects take no turns, because many of them would delay the probes that find further ones.
            for node in self.with_standing(Trust::Suspected).collect::<Vec<_>>() {
                let due = now + self.timing.suspicion_max;
                self.scheduled.entry(node).or_insert(ScheduledProbe { due, by_link: false });
            }
        }
        self.round.shuffle(&mut self.rng);
    }

    fn begin_next_in_round(&mut self, now: Moment) {
        if self.round.is_empty() {
            self.begin_round(now);
        }
        while let Some(node) = self.round.pop() {
            let in_turn = self.watched.get(&node).is_some_and(|watched| watched.target.standing != Trust::Down);
            if in_turn && !self.active_probes.contains_key(&node) && self.active_probes.len() < MAX_PROBES {
                self.begin_probe(now, node, false);
                return;
            }
        }
    }

    fn begin_retry(&mut self, now: Moment) {
        let is_down =
            |(node, watched): (&NodeId, &WatchedMember)| (watched.target.standing == Trust::Down).then_some(*node);
        let after = |last: &NodeId| (std::ops::Bound::Excluded(*last), std::ops::Bound::Unbounded);
        let next = self.last_retried.as_ref().and_then(|last| self.watched.range(after(last)).find_map(is_down));
        // The first one is random, so that the nodes do not all probe the same down member at once.
        let next = next.or_else(|| match self.last_retried {
            None => self.watched.iter().filter_map(is_down).choose(&mut self.rng),
            Some(_) => self.watched.iter().find_map(is_down),
        });
        self.last_retried = next;
        if let Some(node) = next {
            self.look(now, node, Duration::ZERO, false);
        }
    }

    fn begin_scheduled(&mut self, now: Moment) {
        while self.active_probes.len() < MAX_PROBES {
            let due = self.scheduled.iter().find(|(_, scheduled)| scheduled.due <= now);
            let Some((node, by_link)) = due.map(|(node, scheduled)| (*node, scheduled.by_link)) else { return };
            self.scheduled.remove(&node);
            if !self.active_probes.contains_key(&node) {
                self.begin_probe(now, node, by_link);
            }
        }
    }

    // Running a probe.

    fn begin_probe(&mut self, now: Moment, node: NodeId, by_link: bool) {
        let patience = (self.patience(node) * self.health.multiplier()).max(self.congested_patience());
        let Some(watched) = self.watched.get_mut(&node) else { return };
        watched.last_probed = Some(now);
        self.scheduled.remove(&node);
        let active = ActiveProbe {
            addr: watched.target.addr,
            generation: watched.target.generation,
            started: now,
            stage: Stage::Direct { until: now + patience },
            by_link: false,
            refused_since: None,
            refusal_reported: false,
            told_suspicion: None,
        };
        self.active_probes.insert(node, active);
        self.counters.probes += 1;
        self.ping(now, node, ProbePath::Datagram);
        if by_link {
            self.ping(now, node, ProbePath::Link);
        }
    }

    /// The longest of the latest round trips with any members. A single slow one counts only in a large cluster, where
    /// a false suspicion costs most.
    pub(super) fn slowest_round_trip(&self) -> Duration {
        if self.scale().is_quick() { self.lasting_round_trip() } else { self.congestion.slowest() }
    }

    /// Zero without trusted members, because no answer would correct the estimate.
    pub(super) fn lasting_round_trip(&self) -> Duration {
        if self.has_trusted_members() { self.congestion.lasting() } else { Duration::ZERO }
    }

    /// The shortest wait for an answer. If most members answer slowly, the busiest ones are many times slower.
    fn congested_patience(&self) -> Duration {
        let longest = self.scale().for_calls(self.timing.probe_interval * MAX_WAIT_INTERVALS);
        (self.slowest_round_trip() * CONGESTED_ROUND_TRIPS).min(longest)
    }

    /// When an answer of `node` is overdue, by the measured round trips.
    fn overdue_after(&self, node: NodeId) -> Duration {
        self.watched.get(&node).map_or(Duration::ZERO, |watched| watched.round_trip.overdue_after())
    }

    /// How long a healthy node waits for a direct answer of `node`.
    fn patience(&self, node: NodeId) -> Duration {
        let measured = self.overdue_after(node);
        self.timing.probe_timeout.max(measured.min(self.timing.probe_interval * MAX_WAIT_INTERVALS))
    }

    /// How long a healthy node waits for answers of `node` that helpers forward.
    fn helper_patience(&self, node: NodeId) -> Duration {
        let rest = self.timing.probe_interval.saturating_sub(self.timing.probe_timeout);
        let measured = self.overdue_after(node);
        rest.max((measured * 2).min(self.timing.probe_interval * MAX_WAIT_INTERVALS))
    }

    fn ping(&mut self, now: Moment, node: NodeId, path: ProbePath) {
        let seq = self.take_seq();
        let (Some(active), Some(watched)) = (self.active_probes.get_mut(&node), self.watched.get(&node)) else {
            return;
        };
        let suspected = watched.target.suspected;
        let by_link = path == ProbePath::Link;
        active.told_suspicion = suspected;
        active.by_link |= by_link;
        let addr = active.addr;
        let was_suspected = watched.target.standing != Trust::Trusted;
        self.sent.insert(seq, SentProbe { node, path, at: now, was_suspected });
        let probe = self.packet(node, ProbeBody::Ping { seq, suspected });
        self.outputs.push_back(DetectorOutput::Send { to: node, addr, probe, by_link });
    }

    fn end_due_probes(&mut self, now: Moment) {
        let due: Vec<NodeId> = self
            .active_probes
            .iter()
            .filter(|(_, active)| active.stage.until() <= now)
            .map(|(node, _)| *node)
            .collect();
        for node in due {
            match self.active_probes.get(&node).map(|active| &active.stage) {
                Some(Stage::Direct { .. }) => self.ask_helpers(now, node),
                Some(Stage::Helpers { .. }) => self.end_unanswered(node),
                None => {}
            }
        }
    }

    /// Continues a probe whose direct ping was not answered in time: pings over the connection, and asks helpers.
    fn ask_helpers(&mut self, now: Moment, node: NodeId) {
        let is_down = self.watched.get(&node).is_none_or(|watched| watched.target.standing == Trust::Down);
        let helpers: Vec<(NodeId, SocketAddr)> = if is_down { Vec::new() } else { self.choose_helpers(node) };
        let is_refused = self.active_probes.get(&node).is_some_and(|active| active.refused_since.is_some());
        let least = if is_refused { Duration::ZERO } else { self.congested_patience() };
        let until = now + (self.helper_patience(node) * self.health.multiplier()).max(least);
        let seq = self.take_seq();
        let Some(active) = self.active_probes.get_mut(&node) else { return };
        let target_addr = active.addr;
        let ask_by_link = !active.by_link && active.refused_since.is_none();
        let nacked = helpers.iter().map(|(helper, _)| (*helper, false)).collect();
        active.stage = Stage::Helpers { until, seq, nacked };
        self.sent.insert(seq, SentProbe { node, path: ProbePath::Helpers, at: now, was_suspected: is_down });
        if ask_by_link {
            self.ping(now, node, ProbePath::Link);
        }
        for (helper, addr) in helpers {
            let probe = self.packet(helper, ProbeBody::PingReq { seq, target: node, target_addr });
            self.outputs.push_back(DetectorOutput::Send { to: helper, addr, probe, by_link: false });
        }
        self.report_refusal(node);
    }

    /// Chooses trusted members at random. The one that last forwarded an answer of `node` is among them, if it is still
    /// trusted.
    fn choose_helpers(&mut self, node: NodeId) -> Vec<(NodeId, SocketAddr)> {
        let trusted = |(other, watched): (&NodeId, &WatchedMember)| {
            let is_trusted = *other != node && watched.target.standing == Trust::Trusted;
            is_trusted.then_some((*other, watched.target.addr))
        };
        let partners = self.trusted_partners().into_iter();
        let partners = partners.filter_map(|other| trusted((&other, self.watched.get(&other)?)));
        let mut helpers = partners.sample(&mut self.rng, HELPER_COUNT);
        let last_helper = self.watched.get(&node).and_then(|watched| watched.last_helper);
        let preferred = last_helper.and_then(|other| trusted((&other, self.watched.get(&other)?)));
        if let Some(preferred) = preferred.filter(|preferred| !helpers.contains(preferred)) {
            helpers.pop();
            helpers.push(preferred);
        }
        helpers
    }

    /// Reports a refused connection, but only after the ping had its usual time. A member that refuses connections and
    /// answers pings is alive behind a firewall.
    fn report_refusal(&mut self, node: NodeId) {
        let Some(active) = self.active_probes.get_mut(&node) else { return };
        if let (Stage::Helpers { .. }, Some(since), false) =
            (&active.stage, active.refused_since, active.refusal_reported)
        {
            active.refusal_reported = true;
            let generation = active.generation;
            self.report_finding(Finding::Refused { node, generation, since });
        }
    }

    /// Ends a probe early if no answer can come: the member's machine refuses connections, and all helpers have sent a
    /// nack.
    fn end_if_unanswerable(&mut self, now: Moment, node: NodeId) {
        let Some(active) = self.active_probes.get(&node) else { return };
        if let Stage::Helpers { nacked, until, .. } = &active.stage
            && active.refused_since.is_some()
            && !nacked.is_empty()
            && nacked.values().all(|nacked| *nacked)
            && *until > now
        {
            self.end_unanswered(node);
        }
    }

    fn end_unanswered(&mut self, node: NodeId) {
        let Some(active) = self.active_probes.remove(&node) else { return };
        self.update_health_by_nacks(node, &active);
        let Some(watched) = self.watched.get_mut(&node) else { return };
        let sent_message = watched.last_message_at.is_some_and(|at| at > active.started);
        if sent_message && !watched.saved_by_hearing && watched.target.suspected.is_none() {
            watched.saved_by_hearing = true;
            self.counters.saved_by_hearing += 1;
            return;
        }
        self.counters.silent += 1;
        self.report_finding(Finding::Silent { node, generation: active.generation });
    }

    /// Worsens the local health if helpers sent neither an answer nor a nack: this node may not receive packets.
    /// Without helpers, the silence of the member itself is the only sign (Lifeguard, section IV-A). The silence of a
    /// down member is no sign.
    ///
    /// Unlike in Lifeguard, each nack that arrives offsets a missing one, because it shows that this node receives
    /// packets. Otherwise, if a network partition cuts off half of the cluster, each node would blame itself for the
    /// missing helpers. Views would then take twice as long to converge.
    fn update_health_by_nacks(&mut self, node: NodeId, active: &ActiveProbe) {
        let Stage::Helpers { nacked, .. } = &active.stage else { return };
        if nacked.is_empty() {
            let was_down = self.watched.get(&node).is_none_or(|watched| watched.target.standing == Trust::Down);
            self.health.worsen(u32::from(!was_down));
            return;
        }
        let still_trusted =
            |helper: &NodeId| self.watched.get(helper).is_some_and(|watched| watched.target.standing == Trust::Trusted);
        let missed = nacked.iter().filter(|(helper, nacked)| !**nacked && still_trusted(helper)).count() as u32;
        self.counters.missed_nacks += u64::from(missed);
        let received = nacked.values().filter(|nacked| **nacked).count() as u32;
        self.health.worsen(missed.saturating_sub(received));
    }

    fn handle_answered(&mut self, now: Moment, seq: u64, generation: Generation, incarnation: Incarnation) {
        let Some(sent) = self.sent.remove(&seq) else { return };
        let node = sent.node;
        let is_late = now.since(sent.at) > self.patience(node).max(self.congested_patience());
        let mut needs_confirmation = false;
        // When to try both protocols again, if one of them did not work.
        let mut try_both_after = None;
        if let Some(watched) = self.watched.get_mut(&node) {
            watched.saved_by_hearing = false;
            match sent.path {
                ProbePath::Datagram => {
                    watched.protocols.handle_datagram_answered(sent.at);
                    self.round_trips.observe(now.since(sent.at));
                    if !sent.was_suspected {
                        self.congestion.observe(now.since(sent.at));
                    }
                    watched.round_trip.observe(sent.at, now, sent.was_suspected, is_late);
                    needs_confirmation = watched.round_trip.needs_confirmation();
                }
                ProbePath::Link => watched.protocols.handle_link_answered(watched.last_probed.unwrap_or(sent.at)),
                ProbePath::Helpers => {}
            }
            if sent.path != ProbePath::Helpers && watched.protocols.has_failure() {
                let is_blocked =
                    watched.protocols.blocked(now, self.timing.probe_interval * BLOCKED_AFTER_INTERVALS).is_some();
                try_both_after = Some(self.timing.probe_interval * if is_blocked { RETRY_INTERVALS } else { 1 });
            }
        }
        if let Some(active) = self.active_probes.get(&node)
            && active.started <= sent.at
        {
            let saved = match active.stage {
                Stage::Direct { .. } => None,
                Stage::Helpers { .. } => Some(sent.path),
            };
            match saved {
                None | Some(ProbePath::Datagram) => {}
                Some(ProbePath::Link) => self.counters.saved_by_link += 1,
                Some(ProbePath::Helpers) => self.counters.saved_by_others += 1,
            }
            self.counters.answered += 1;
            self.health.improve();
            self.active_probes.remove(&node);
        }
        if needs_confirmation {
            self.look(now, node, self.timing.probe_interval, false);
        }
        if let Some(gap) = try_both_after {
            self.look(now, node, gap, true);
        }
        self.report_finding(Finding::Answered { node, generation, incarnation });
    }

    fn report_finding(&mut self, finding: Finding) {
        self.outputs.push_back(DetectorOutput::Found(finding));
    }

    // Pings for other members.

    fn relay_ping(
        &mut self,
        now: Moment,
        (requester, addr, by_link): (NodeId, SocketAddr, bool),
        their_seq: u64,
        (target, target_addr): (NodeId, SocketAddr),
    ) {
        // The request may be forged. So only members are pinged, and only at their known address. A node that asks
        // about itself gives no address: it wants to know which process this node follows.
        let Some(known_addr) = self.watched.get(&target).map(|watched| watched.target.addr) else {
            return;
        };
        if (target != requester && known_addr != target_addr) || self.relays.len() >= MAX_RELAYS {
            return;
        }
        let seq = self.take_seq();
        // The nack must arrive while the requester still waits, so it is sent after four fifths of that time
        // (Lifeguard, section IV-A).
        let rest = self.timing.probe_interval.saturating_sub(self.timing.probe_timeout);
        let nack_at = now + self.patience(target).min(rest) * 4 / 5;
        let until = now + self.timing.probe_interval * MAX_WAIT_INTERVALS;
        let relay = Relay {
            requester,
            addr,
            by_link,
            seq: their_seq,
            target,
            nack_at: Some(nack_at),
            until: until.max(nack_at),
        };
        self.relays.insert(seq, relay);
        self.counters.relayed += 1;
        let suspected = self.watched.get(&target).and_then(|watched| watched.target.suspected);
        let probe = self.packet(target, ProbeBody::Ping { seq, suspected });
        self.outputs.push_back(DetectorOutput::Send { to: target, addr: known_addr, probe, by_link: false });
    }

    fn forward_ack(&mut self, seq: u64, generation: Generation, incarnation: Incarnation) {
        let Some(relay) = self.relays.remove(&seq) else { return };
        let body = ProbeBody::IndirectAck { seq: relay.seq, target: relay.target, generation, incarnation };
        let probe = self.packet(relay.requester, body);
        let (to, addr, by_link) = (relay.requester, relay.addr, relay.by_link);
        self.outputs.push_back(DetectorOutput::Send { to, addr, probe, by_link });
    }

    fn end_relays(&mut self, now: Moment) {
        self.relays.retain(|_, relay| relay.until > now || relay.nack_at.is_some());
        let mut nacks = Vec::new();
        for relay in self.relays.values_mut().filter(|relay| relay.nack_at.is_some_and(|at| at <= now)) {
            relay.nack_at = None;
            nacks.push((relay.requester, relay.addr, relay.by_link, relay.seq));
        }
        for (to, addr, by_link, seq) in nacks {
            let probe = self.packet(to, ProbeBody::Nack { seq });
            self.outputs.push_back(DetectorOutput::Send { to, addr, probe, by_link });
        }
    }
}
