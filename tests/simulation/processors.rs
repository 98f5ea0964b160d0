//! `Processors` charges each node virtual time for its work, so that a busy node gets its inputs later and together.
//!
//! - Stories of overload charge fixed [prices], so their runs repeat exactly.
//! - The benchmark of scale charges the real CPU time of each `Peer`, and keeps the inputs in the order of their arrival.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::network::Packet;
use crate::prices;
use crate::world::{SimEvent, World};

/// So many inputs of one lane share one step of the `Peer`.
const MAX_INPUTS_PER_TURN: usize = 256;
/// The time of one turn for messages, as `YIELD_INTERVAL` of the node loop. Gossip gets as much.
const TIME_SLICE: Duration = Duration::from_millis(20);

/// A queue of inputs. A turn reads the lanes in the order of the node loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lane {
    Gossip,
    ProbesAndCommits,
    Links,
    PodsAndClients,
    Timers,
}

impl Lane {
    const ALL: [Self; 5] = [Self::Gossip, Self::ProbesAndCommits, Self::Links, Self::PodsAndClients, Self::Timers];

    #[expect(clippy::wildcard_enum_match_arm, reason = "all other inputs share one queue")]
    fn of(input: &SimEvent) -> Self {
        match input {
            SimEvent::Arrival { packet: Packet::Gossip { .. }, .. } => Self::Gossip,
            SimEvent::Arrival { packet, .. } if !packet.by_link() => Self::ProbesAndCommits,
            SimEvent::Committed { .. } => Self::ProbesAndCommits,
            SimEvent::Pod { .. } | SimEvent::Request { .. } => Self::PodsAndClients,
            SimEvent::Timer { .. } | SimEvent::GossipTick { .. } => Self::Timers,
            _ => Self::Links,
        }
    }
}

#[derive(Debug)]
pub struct Processors {
    has_fixed_prices: bool,
    all: Vec<Processor>,
}

#[derive(Debug, Clone, Default)]
struct Processor {
    /// The virtual time for each second of work.
    slowdown: f64,
    lanes: [VecDeque<SimEvent>; Lane::ALL.len()],
    /// The nodes for which this one has paid its half of a handshake.
    greeted: BTreeSet<usize>,
    is_busy: bool,
    spent: Duration,
    charged: Duration,
}

impl Processor {
    fn time_since(&self, spent: Duration) -> Duration {
        (self.spent - spent).mul_f64(self.slowdown)
    }
}

impl Processors {
    /// The part of `slowdown` above 1 stands for the node's IO.
    pub fn with_real_time(nodes: usize, slowdown: f64) -> Self {
        Self { has_fixed_prices: false, all: vec![Processor { slowdown, ..Processor::default() }; nodes] }
    }

    pub fn with_fixed_prices(nodes: usize) -> Self {
        Self { has_fixed_prices: true, ..Self::with_real_time(nodes, 1.0) }
    }

    /// The work of each node, without its slowdown.
    pub fn spent(&self) -> impl Iterator<Item = Duration> {
        self.all.iter().map(|processor| processor.spent)
    }

    pub(crate) fn measure<T>(&mut self, node: usize, work: impl FnOnce() -> T) -> T {
        if self.has_fixed_prices {
            return work();
        }
        let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
        let begun = now();
        let result = work();
        self.all[node].spent += now() - begun;
        result
    }

    pub(crate) fn end_process(&mut self, node: usize) {
        self.all[node].lanes.iter_mut().for_each(VecDeque::clear);
        self.all[node].greeted.clear();
    }
}

impl World {
    /// Lets all work of `node` take `slowdown` times its price.
    pub fn set_slowdown(&mut self, node: usize, slowdown: f64) {
        (self.disturbances.any, self.disturbances.suspicion) = (true, true);
        self.processor(node).slowdown = slowdown;
    }

    pub(crate) fn has_fixed_prices(&self) -> bool {
        self.processors.as_ref().is_some_and(|processors| processors.has_fixed_prices)
    }

    pub(crate) fn charge(&mut self, node: usize, price: impl FnOnce() -> Duration) {
        if self.has_fixed_prices() {
            self.processor(node).spent += price();
        }
    }

    pub(crate) fn charge_handshake(&mut self, node: usize, other: usize) {
        if self.has_fixed_prices() && self.processor(node).greeted.insert(other) {
            self.charge(node, || prices::HANDSHAKE);
        }
    }

    fn processor(&mut self, node: usize) -> &mut Processor {
        &mut self.processors.as_mut().expect("time is charged").all[node]
    }

    pub(crate) fn queue_input(&mut self, node: usize, input: SimEvent) {
        // Datagrams need the keys of a handshake.
        let is_stranger =
            matches!(&input, SimEvent::Arrival { from, .. } if !self.processor(node).greeted.contains(from));
        let lane = if self.has_fixed_prices() && !is_stranger { Lane::of(&input) } else { Lane::Links };
        let is_datagram = lane != Lane::Links && matches!(input, SimEvent::Arrival { .. });
        let waiting = &mut self.processor(node).lanes[lane as usize];
        // A full socket buffer drops datagrams.
        if !is_datagram || waiting.len() < MAX_INPUTS_PER_TURN {
            waiting.push_back(input);
        }
        if !self.processor(node).is_busy {
            self.take_turn(node);
        }
    }

    pub(crate) fn take_turn(&mut self, node: usize) {
        let is_awake = self.process(node).is_some_and(|process| !process.paused);
        let Processor { lanes, is_busy, .. } = self.processor(node);
        *is_busy = is_awake && lanes.iter().any(|lane| !lane.is_empty());
        if !*is_busy {
            return;
        }
        let ring_of = |world: &Self| world.peer(node).map(|peer| peer.placement().fingerprint());
        let ring = ring_of(self);
        for lane in Lane::ALL {
            self.read_lane(node, lane);
        }
        self.pump(node);
        if ring_of(self) != ring {
            self.charge(node, || prices::RING_CHANGE);
        }
        let processor = self.processor(node);
        let time = processor.time_since(processor.charged);
        processor.charged = processor.spent;
        self.schedule(time, SimEvent::TurnEnds { node });
    }

    fn read_lane(&mut self, node: usize, lane: Lane) {
        let is_sliced = self.has_fixed_prices() && matches!(lane, Lane::Gossip | Lane::Links);
        let begun = self.processor(node).spent;
        for _ in 0..MAX_INPUTS_PER_TURN {
            let Some(input) = self.processor(node).lanes[lane as usize].pop_front() else { return };
            if let SimEvent::Arrival { from, .. } = input {
                self.charge_handshake(node, from);
            }
            self.charge(node, || prices::of_input(&input));
            self.deliver(node, input);
            if is_sliced && self.processor(node).time_since(begun) >= TIME_SLICE {
                return;
            }
        }
    }
}
