//! Runs a whole cluster in one thread and in virtual time, for the simulation tests.
//!
//! - Only events move the clock, and one queue holds all future events. One seeded random number generator makes all
//!   choices. So a seed determines a run, byte for byte.
//! - Each node has a disk that outlives its process, and a clock that is slightly wrong. While the node is up it has a
//!   process: the Peer, and the state that a node loop would keep beside it.
//! - The world does the work of the node loop. It passes events to the Peer, carries out its effects in the simulated
//!   network, disk, executor and clients, and calls the Peer when its timeout is due.
//! - The world does not know what a Peer should do. The checkers judge that.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::gossip::Gossip;
use crate::restarts::{Order, Restarts};
use flockwork_model::blob::{BlobId, BlobRef};
use flockwork_model::config::{Config, Profile, Timing};
use flockwork_model::features::FEATURE_LEVEL;
use flockwork_model::gpu::GpuShares;
use flockwork_model::id::{Generation, Incarnation, NodeId, ObjectId};
use flockwork_model::job::{Job, Seal};
use flockwork_model::member::{ClusterSettings, Fingerprint, Load, NodeInfo, PartitionSet, Status, WIRE_VERSION};
use flockwork_model::packed::PackedRecord;
use flockwork_model::part_time::{PART_TIME_WEIGHT, full_time_members};
use flockwork_model::previous_run::PreviousRunOutcomes;
use flockwork_model::request::{Event, EventKind, JobDraft, JobToCreate, Request};
use flockwork_model::resources::{Memory, Resources};
use flockwork_model::spreading::Spreading;
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::timeouts::LEAVE_TIMEOUT;
use flockwork_model::wire::Message;
use flockwork_protocol::client_requests::RequestId;
use flockwork_protocol::effect::{BlobFetchResult, Effect, PodEnd, PodEvent};
use flockwork_protocol::peer::{Peer, PeerStart};
use flockwork_protocol::sabotage::Bug;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::attempts::Attempts;
use crate::checkers::Findings;
use crate::clients::{ClientRequest, Clients};
use crate::dependencies::Ends;
use crate::disk::{Disk, Write};
use crate::network::{Network, Packet, describe};
use crate::pods::Ledger;
use crate::prices;
use crate::processors::Processors;
use crate::results::Results;
use crate::rounds::Rounds;
use crate::running_work::RunningWork;
use crate::saved_work::SavedWork;
use crate::spreading::OtherPrograms;
use crate::unequal::{Hunger, Quirks};
use crate::verdicts::Verdicts;

/// The most effects that a Peer may return at one instant. A Peer that returns more is in an endless loop.
const MAX_EFFECTS_AT_ONCE: usize = 200_000;
/// The most timeouts that a Peer may request at one instant. A Peer that requests more is in an endless loop.
const MAX_TIMEOUTS_AT_ONCE: u32 = 1_000;
/// Wall time at which the worlds begin, in Unix milliseconds: the start of an hour. `Options::start_offset` and the
/// skew of each clock are added.
const START_UNIX_MS: i64 = 1_800_000_000_000;
/// How long it may take until all nodes know that a node serves again, and which partitions it holds. This counts from
/// the end of its drain, or from its restart if it had left with records.
pub const STATUS_SPREAD_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it may take until a node's decision is on its disk, unless the disk is full. This is the time for the
/// current write and the next one.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// The seeded random number generator that makes all choices of a world.
#[derive(Debug)]
pub struct SimRng(StdRng);

impl SimRng {
    pub fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }

    /// True in `percent` of cases.
    pub fn chance(&mut self, percent: f64) -> bool {
        percent > 0.0 && self.0.random_range(0.0..100.0) < percent
    }

    pub fn number(&mut self, range: std::ops::Range<u64>) -> u64 {
        self.0.random_range(range)
    }

    /// A random duration from `low` to `high` milliseconds, in whole microseconds.
    pub fn ms(&mut self, low: f64, high: f64) -> Duration {
        Duration::from_micros(self.0.random_range(low * 1_000.0..high * 1_000.0) as u64)
    }

    pub fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        if from.is_empty() { None } else { Some(from[self.0.random_range(0..from.len())]) }
    }

    pub fn bits(&mut self) -> u64 {
        self.0.next_u64()
    }
}

/// How long ended jobs are kept in the runs in which they expire. Real nodes keep them for at least ten minutes, so that
/// an older copy that is on its way meets the seal. In these runs no copy is on its way for this long.
pub const SHORT_RETENTION: Duration = Duration::from_secs(20);

/// The settings of a world.
#[derive(Debug, Clone)]
pub struct Options {
    pub seed: u64,
    pub nodes: usize,
    pub replicas: u32,
    pub partitions: u32,
    pub slots: u32,
    pub memory_bytes: u64,
    pub forget_after: Duration,
    /// How long the other nodes wait for a node that is down before they copy its records elsewhere.
    pub repair_after: Duration,
    /// Limits for the error of the nodes' clocks: `drift_ppm` of speed, and `skew_ms` of wall time.
    pub drift_ppm: i64,
    pub skew_ms: i64,
    /// How long ended jobs are kept. It takes effect in whole hours.
    pub retention: Duration,
    /// How long stored files are kept if no job needs them. It takes effect in whole hours.
    pub file_retention: Duration,
    /// How far into an hour the world begins, by a correct clock.
    pub start_offset: Duration,
    /// The rule that all nodes break, if any.
    pub planted: Option<Bug>,
    /// Whether nodes gossip and probe only every few seconds, so that days pass quickly. This is for runs without faults.
    pub is_leisurely: bool,
    /// Whether nodes have the default timings, and the checkers that read all nodes or pods are off.
    pub is_benchmark: bool,
}

impl Options {
    pub fn new(seed: u64, nodes: usize) -> Self {
        Self {
            seed,
            nodes,
            replicas: 3,
            partitions: 32,
            slots: 4,
            memory_bytes: 0,
            forget_after: Duration::from_secs(3_600),
            repair_after: Timing::of(Profile::Local).repair_after,
            drift_ppm: 200,
            skew_ms: 5_000,
            retention: Duration::from_secs(7 * 24 * 3_600),
            file_retention: Duration::from_secs(24 * 3_600),
            start_offset: Duration::ZERO,
            planted: None,
            is_leisurely: false,
            is_benchmark: false,
        }
    }

    fn timing(&self) -> Timing {
        let [gossip_interval, probe_interval, compare_interval] = [2, 10, 120].map(Duration::from_secs);
        if self.is_leisurely {
            Timing { gossip_interval, probe_interval, compare_interval, ..Timing::of(Profile::Wan) }
        } else {
            Timing::of(if self.is_benchmark { Profile::Lan } else { Profile::Local })
        }
    }

    /// Whether ended jobs expire during the run.
    pub fn jobs_expire(&self) -> bool {
        self.retention == SHORT_RETENTION
    }
}

/// A machine. All but `process` stays when its process ends.
#[derive(Debug)]
pub struct Node {
    pub id: NodeId,
    pub addr: SocketAddr,
    pub disk: Disk,
    pub process: Option<Process>,
    /// True while the machine is off: it does not even refuse connections.
    pub powered_off: bool,
    /// True after the node left the cluster.
    pub has_left: bool,
    /// True if records were left on its disk when it left.
    pub left_with_records: bool,
    /// True if no serving node had confirmed these records. Its operator then starts it again.
    pub is_still_needed: bool,
    /// How often its process was killed.
    pub crashes: u32,
    pub slots: u32,
    pub other_programs: OtherPrograms,
    pub quirks: Quirks,
    /// Whether it starts with `--idle-exit`. It only says so, and never leaves.
    pub leaves_when_idle: bool,
    /// Whether it starts with the label `autoscale=keep`.
    pub is_kept: bool,
    /// Whether its next start has the option `--part-time`.
    pub starts_part_time: bool,
    /// Whether its last start had that option.
    pub is_part_time: bool,
    drift_ppm: i64,
    pub skew_ms: i64,
    has_seeds: bool,
}

/// The state that is lost when the process ends.
#[derive(Debug)]
pub struct Process {
    /// Unique in this world.
    pub number: u64,
    pub generation: Generation,
    pub peer: Peer,
    pub gossip: Gossip,
    pub paused: bool,
    pub paused_at: Duration,
    pub resumed_at: Option<Duration>,
    stalled: Vec<SimEvent>,
    timer: Option<Duration>,
    last_call: (Duration, u32),
    pub leave_until: Option<Duration>,
    said_goodbye: bool,
    /// Whether the node knew, when it announced that it leaves, that other nodes had all its records. False if all
    /// other nodes had left.
    pub handed_off: bool,
    /// Whether it knew another serving node when it announced that it leaves.
    pub others_served: bool,
    /// When it last stopped draining.
    pub drained_until: Option<Duration>,
    started: Duration,
    /// The steps since the last full check of the invariants.
    pub(crate) unchecked_steps: usize,
}

/// A future event.
#[derive(Debug, Clone)]
pub enum SimEvent {
    /// A packet arrives.
    Arrival {
        to: usize,
        from: usize,
        packet: Packet,
    },
    /// The node learns that a connection was refused.
    Refused {
        to: usize,
        process: u64,
        peer: usize,
    },
    /// The node learns that a connection broke.
    LinkDown {
        to: usize,
        process: u64,
        peer: usize,
    },
    /// The Peer's timeout is due.
    Timer {
        node: usize,
        process: u64,
    },
    /// The next interval of the gossip layer begins.
    GossipTick {
        node: usize,
        process: u64,
    },
    /// The disk finishes a transaction.
    DiskDone {
        node: usize,
        process: u64,
    },
    /// The Peer learns whether a transaction succeeded.
    Committed {
        node: usize,
        process: u64,
        number: u64,
        ok: bool,
    },
    /// The process of a pod begins to run.
    PodStarts {
        node: usize,
        process: u64,
        run: usize,
    },
    PodEnds {
        node: usize,
        process: u64,
        run: usize,
        /// `None` if the pod exits as planned.
        end: Option<PodEnd>,
    },
    LeaseExpires {
        node: usize,
        process: u64,
        run: usize,
        /// When the node was paused.
        since: Duration,
    },
    /// The Peer receives the events that its pods caused at one moment.
    Pod {
        node: usize,
        process: u64,
        events: Vec<PodEvent>,
    },
    /// A pod reports its progress and results, if it still runs.
    PodReports {
        node: usize,
        process: u64,
        run: usize,
    },
    /// Another node receives a request for a blob.
    BlobAsked {
        node: usize,
        process: u64,
        from: usize,
        blob: BlobId,
    },
    /// The Peer receives the answer to a request for a blob.
    BlobFetched {
        node: usize,
        process: u64,
        from: usize,
        blob: BlobId,
        fetched: BlobFetchResult,
    },
    /// The process of a leaving node exits.
    Exit {
        node: usize,
        process: u64,
    },
    Restart(Order),
    /// The [processor](Processors) of a node is free again.
    TurnEnds {
        node: usize,
    },
    /// The request of a client waits for the processor of its coordinator.
    Request {
        node: usize,
        id: RequestId,
        what: ClientRequest,
    },
    /// The clients send their next request.
    ClientStep,
    /// A client repeats a submit that was not acknowledged.
    RepeatSubmit {
        key: String,
    },
}

/// Where the trace of a run goes.
#[derive(Debug, Default)]
pub enum Trace {
    #[default]
    Off,
    Collect(String),
    Print,
}

/// Which kinds of faults a run had. Checkers are stricter if there were fewer.
#[derive(Debug, Clone, Copy, Default)]
pub struct Disturbances {
    /// True if there was any fault.
    pub any: bool,
    /// True if there was a fault that can make other nodes suspect a live node.
    pub suspicion: bool,
    /// When a node has last announced that it leaves, or has begun or ended a drain. These are no faults.
    pub last_ring_change: Option<Duration>,
}

/// How often each kind of fault was injected.
#[derive(Debug, Clone, Copy, Default)]
pub struct FaultCounts {
    pub crashes: u64,
    pub network_partitions: u64,
    pub one_way_blocks: u64,
    pub pauses: u64,
    pub bad_networks: u64,
    pub wrong_clocks: u64,
    pub disk_faults: u64,
    pub joins: u64,
    pub leaves: u64,
    pub drains: u64,
    pub restarts: u64,
}

impl std::ops::AddAssign for FaultCounts {
    fn add_assign(&mut self, other: Self) {
        self.crashes += other.crashes;
        self.network_partitions += other.network_partitions;
        self.one_way_blocks += other.one_way_blocks;
        self.pauses += other.pauses;
        self.bad_networks += other.bad_networks;
        self.wrong_clocks += other.wrong_clocks;
        self.disk_faults += other.disk_faults;
        self.joins += other.joins;
        self.leaves += other.leaves;
        self.drains += other.drains;
        self.restarts += other.restarts;
    }
}

/// The future events, ordered by time. Events of one instant happen in the order in which they were scheduled.
#[derive(Debug, Default)]
struct Queue {
    /// Time, sequence number, and index in `kept`.
    order: BinaryHeap<Reverse<(Duration, u64, usize)>>,
    kept: Vec<Option<SimEvent>>,
    free: Vec<usize>,
    planned: u64,
}

impl Queue {
    fn push(&mut self, at: Duration, what: SimEvent) {
        self.planned += 1;
        let place = self.free.pop().unwrap_or_else(|| {
            self.kept.push(None);
            self.kept.len() - 1
        });
        self.kept[place] = Some(what);
        self.order.push(Reverse((at, self.planned, place)));
    }

    /// The next event, if it happens by `until`.
    fn pop(&mut self, until: Duration) -> Option<(Duration, SimEvent)> {
        self.order.peek().filter(|Reverse((at, ..))| *at <= until)?;
        let Reverse((at, _, place)) = self.order.pop()?;
        self.free.push(place);
        self.kept[place].take().map(|what| (at, what))
    }
}

/// A cluster with its clients, its faults and the findings of the checkers.
#[derive(Debug)]
pub struct World {
    pub options: Options,
    pub now: Duration,
    pub rng: SimRng,
    pub nodes: Vec<Node>,
    pub network: Network,
    pub ledger: Ledger,
    pub hunger: Hunger,
    pub clients: Clients,
    pub findings: Findings,
    pub disturbances: Disturbances,
    pub faults: FaultCounts,
    /// Every fault, and every end of a fault, with its time.
    pub fault_log: Vec<(Duration, String)>,
    /// The arrays that any node has stored as ended.
    pub ended_arrays: BTreeSet<ObjectId>,
    pub ends: Ends,
    /// The first sealed copy of each record that was written to a disk.
    pub seals: BTreeMap<ObjectId, Arc<Job>>,
    /// Every seal that has left the memory of its sealer. At that moment, [`World::check_new_seal`] compared it with
    /// all copies.
    pub seals_judged: BTreeMap<ObjectId, Vec<Seal>>,
    /// Jobs whose seal lacks information. Either only a node that had left had it, or the key of the job was used again
    /// where no node knew the job. The missing information is lost.
    pub overruled_by_seals: BTreeSet<ObjectId>,
    /// The jobs that were sealed while a part-time node was away, each with that node. Its later reports are lost.
    pub sealed_while_away: BTreeSet<(ObjectId, usize)>,
    /// Jobs that were sealed while a node that had left, or was forgotten, had a copy.
    pub sealed_without_absent: BTreeSet<ObjectId>,
    /// The jobs in `sealed_without_absent` that were sealed again with another final state. Such a copy had returned
    /// while no node with the first seal was in reach.
    pub sealed_again: BTreeSet<ObjectId>,
    pub results: Results,
    pub saved_work: SavedWork,
    pub running_work: RunningWork,
    pub attempts: Attempts,
    pub rounds: Rounds,
    pub restarts: Restarts,
    pub verdicts: Verdicts,
    /// The events that nodes published for their clients, with the node.
    pub published_events: Vec<(usize, Event)>,
    pub trace: Trace,
    /// The packets of each kind, and the commits. They are counted only while this is set.
    pub counts: Option<BTreeMap<String, u64>>,
    /// Without them, computing takes no time.
    pub processors: Option<Processors>,
    places: BTreeMap<NodeId, usize>,
    queue: Queue,
    next_process: u64,
    next_request: u64,
    pub steps: u64,
}

impl World {
    /// A world whose machines are all off.
    pub fn new(options: Options) -> Self {
        let mut world = Self {
            rng: SimRng::new(options.seed),
            now: Duration::from_secs(1),
            nodes: Vec::new(),
            network: Network::default(),
            ledger: Ledger::default(),
            hunger: Hunger::default(),
            clients: Clients::default(),
            findings: Findings::default(),
            disturbances: Disturbances::default(),
            faults: FaultCounts::default(),
            fault_log: Vec::new(),
            ended_arrays: BTreeSet::new(),
            ends: Ends::default(),
            seals: BTreeMap::new(),
            seals_judged: BTreeMap::new(),
            overruled_by_seals: BTreeSet::new(),
            sealed_while_away: BTreeSet::new(),
            sealed_without_absent: BTreeSet::new(),
            sealed_again: BTreeSet::new(),
            results: Results::default(),
            saved_work: SavedWork::default(),
            running_work: RunningWork::default(),
            attempts: Attempts::default(),
            rounds: Rounds::default(),
            restarts: Restarts::default(),
            verdicts: Verdicts::default(),
            published_events: Vec::new(),
            trace: Trace::Off,
            queue: Queue::default(),
            counts: None,
            processors: None,
            places: BTreeMap::new(),
            next_process: 1,
            next_request: 1,
            steps: 0,
            options,
        };
        for _ in 0..world.options.nodes {
            world.add_machine();
        }
        world
    }

    /// Adds a machine, which is off. Returns its index.
    pub fn add_machine(&mut self) -> usize {
        let at = self.nodes.len();
        let (drift, skew) = (self.options.drift_ppm, self.options.skew_ms);
        let around_zero = |rng: &mut SimRng, most: i64| rng.number(0..(2 * most as u64 + 1)) as i64 - most;
        let node = Node {
            id: NodeId(self.rng.bits() as u32),
            addr: SocketAddr::from(([10, 0, (at / 250) as u8, (at % 250) as u8 + 1], 7_000)),
            disk: Disk::default(),
            process: None,
            powered_off: false,
            has_left: false,
            left_with_records: false,
            is_still_needed: false,
            crashes: 0,
            slots: self.options.slots,
            other_programs: OtherPrograms::default(),
            quirks: Quirks::default(),
            leaves_when_idle: false,
            is_kept: false,
            starts_part_time: false,
            is_part_time: false,
            drift_ppm: around_zero(&mut self.rng, drift),
            skew_ms: around_zero(&mut self.rng, skew),
            has_seeds: at > 0,
        };
        self.places.insert(node.id, at);
        self.nodes.push(node);
        at
    }

    /// The index of a node's machine.
    pub fn place_of(&self, id: NodeId) -> Option<usize> {
        self.places.get(&id).copied()
    }

    /// Both clocks of `node` at this instant.
    pub fn local_now(&self, node: usize) -> Now {
        let Node { drift_ppm, skew_ms, .. } = self.nodes[node];
        let nanos = self.now.as_nanos() as i64;
        let local = nanos + nanos * drift_ppm / 1_000_000;
        let moment = Moment::from_start(Duration::from_nanos(local as u64));
        let start_offset = self.options.start_offset.as_millis() as i64;
        let wall = START_UNIX_MS + start_offset + local / 1_000_000 + skew_ms;
        Now { moment, wall: Timestamp(wall.max(0) as u64) }
    }

    /// Tells a node how the clocks of the members differ from its own, as their probes do.
    fn compare_clocks(&mut self, node: usize) {
        let now = self.local_now(node);
        let is_heard = |other: &usize| {
            *other != node && self.peer(node).is_some_and(|it| it.membership().is_live(self.nodes[*other].id))
        };
        let skew = |other| self.local_now(other).wall.0.cast_signed() - now.wall.0.cast_signed();
        let skews: Vec<i64> = (0..self.nodes.len()).filter(is_heard).map(skew).collect();
        self.call(node, |peer| peer.handle_clock_skews(now, skews));
    }

    /// The world's time at which the clock of `node` will have reached `moment`.
    fn world_time(&self, node: usize, moment: Moment) -> Duration {
        let local = moment.since_start().as_nanos() as i128;
        let rate = 1_000_000 + i128::from(self.nodes[node].drift_ppm);
        Duration::from_nanos((local * 1_000_000 / rate + 2) as u64).max(self.now)
    }

    /// The nodes with a process, paused or not.
    pub fn up(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].process.is_some()).collect()
    }

    pub fn process(&self, node: usize) -> Option<&Process> {
        self.nodes[node].process.as_ref()
    }

    pub fn peer(&self, node: usize) -> Option<&Peer> {
        self.process(node).map(|process| &process.peer)
    }

    // ---- Time --------------------------------------------------------------------------------------------------

    pub fn schedule(&mut self, after: Duration, what: SimEvent) {
        self.schedule_at(self.now + after, what);
    }

    pub fn schedule_at(&mut self, at: Duration, what: SimEvent) {
        self.queue.push(at, what);
    }

    /// Runs all events of the next `duration`.
    pub fn run_for(&mut self, duration: Duration) {
        self.note_real_state();
        self.note_nodes_without_majority();
        self.run_unchecked_for(duration);
        self.note_nodes_without_majority();
        self.check_overdue_requests();
        self.check_lost_attempts();
    }

    pub fn run_unchecked_for(&mut self, duration: Duration) {
        let until = self.now + duration;
        while let Some((at, what)) = self.queue.pop(until) {
            self.now = at;
            self.steps += 1;
            self.process_event(what);
        }
        self.now = until;
    }

    /// Runs events until `done` returns true, for at most `limit`. Returns the last result of `done`.
    pub fn run_until(&mut self, limit: Duration, mut done: impl FnMut(&Self) -> bool) -> bool {
        let end = self.now + limit;
        while self.now < end {
            if done(self) {
                return true;
            }
            self.run_for(Duration::from_millis(50));
        }
        done(self)
    }

    fn process_event(&mut self, what: SimEvent) {
        let Some(what) = self.follow_restarts(what) else { return };
        let (node, process) = match &what {
            SimEvent::Restart(order) => return self.continue_restart(*order),
            SimEvent::Arrival { to, from, packet } => {
                let (to, from) = (*to, *from);
                if let Some(expected) = packet.process()
                    && self.process(to).map(|process| process.number) != Some(expected)
                {
                    return;
                }
                if !self.network.delivers(from, to, packet.by_link()) {
                    return;
                }
                (to, None)
            }
            SimEvent::Refused { to, process, .. } | SimEvent::LinkDown { to, process, .. } => (*to, Some(*process)),
            SimEvent::Timer { node, process }
            | SimEvent::GossipTick { node, process }
            | SimEvent::Committed { node, process, .. }
            | SimEvent::Pod { node, process, .. }
            | SimEvent::BlobFetched { node, process, .. } => (*node, Some(*process)),
            SimEvent::PodReports { node, process, run } => return self.pod_reports(*node, *process, *run),
            SimEvent::BlobAsked { node, process, from, blob } => {
                return self.answer_for_blob(*node, *process, *from, *blob);
            }
            SimEvent::DiskDone { node, process } => return self.finish_write(*node, *process),
            SimEvent::PodStarts { node, process, run } => return self.pod_starts(*node, *process, *run),
            SimEvent::PodEnds { node, process, run, end } => return self.pod_ends(*node, *process, *run, end.clone()),
            SimEvent::LeaseExpires { node, process, run, since } => {
                return self.expire_lease(*node, *process, *run, *since);
            }
            SimEvent::Exit { node, process } => {
                if self.process(*node).is_some_and(|up| up.number == *process) {
                    self.note(*node, || "has left".into());
                    self.check_handoff(*node);
                    self.check_copies_after_stop(*node);
                    let is_replaced = self.process(*node).is_some_and(|up| up.handed_off && up.others_served);
                    let machine = &mut self.nodes[*node];
                    machine.left_with_records = !machine.disk.records.is_empty();
                    machine.is_still_needed = machine.left_with_records && !is_replaced;
                    self.end_process(*node);
                    self.nodes[*node].has_left = true;
                }
                return;
            }
            SimEvent::Request { node, .. } => (*node, None),
            SimEvent::TurnEnds { node } => return self.take_turn(*node),
            SimEvent::ClientStep => return self.client_step(),
            SimEvent::RepeatSubmit { key } => {
                let key = key.clone();
                return self.repeat_submit(&key);
            }
        };
        let Some(up) = self.nodes[node].process.as_mut() else {
            return;
        };
        if process.is_some_and(|process| process != up.number) {
            return;
        }
        if up.paused {
            up.stalled.push(what);
            return;
        }
        if self.processors.is_some() {
            return self.queue_input(node, what);
        }
        self.deliver(node, what);
        self.pump(node);
    }

    /// Lets `node` handle an input at once, unless its work has a price.
    fn pass_input(&mut self, node: usize, what: SimEvent) {
        if self.has_fixed_prices() {
            return self.queue_input(node, what);
        }
        self.deliver(node, what);
        self.pump(node);
    }

    /// Passes an event to the Peer of `node`.
    pub(crate) fn deliver(&mut self, node: usize, what: SimEvent) {
        let now = self.local_now(node);
        match what {
            SimEvent::Arrival { from, packet, .. } => self.receive(now, node, from, packet),
            SimEvent::Refused { peer, .. } => {
                let peer = self.nodes[peer].id;
                self.call(node, |p| p.handle_refused(now, peer));
            }
            SimEvent::LinkDown { peer, .. } => {
                let peer = self.nodes[peer].id;
                self.call(node, |p| p.handle_link_down(now, peer));
            }
            SimEvent::Timer { .. } => {
                let Some(process) = self.nodes[node].process.as_mut() else { return };
                if process.timer.is_some_and(|at| at <= self.now) {
                    process.timer = None;
                    process.last_call = if process.last_call.0 == self.now {
                        (self.now, process.last_call.1 + 1)
                    } else {
                        (self.now, 1)
                    };
                    assert!(
                        process.last_call.1 < MAX_TIMEOUTS_AT_ONCE,
                        "the Peer of n{node} asks for more than {MAX_TIMEOUTS_AT_ONCE} timeouts at {now:?}"
                    );
                    self.call(node, |peer| peer.handle_timeout(now));
                }
            }
            SimEvent::GossipTick { .. } => {
                let ((others, pods), now) = (self.measure(node), self.local_now(node));
                self.call(node, |peer| peer.handle_measurement(now, others, &pods));
                if self.options.is_benchmark {
                    return self.gossip_tick(node);
                }
                self.compare_clocks(node);
                self.report_relays(node);
                self.gossip_tick(node);
                self.check_verdict(node);
            }
            SimEvent::Committed { number, ok, .. } => {
                self.call(
                    node,
                    |p| if ok { p.handle_committed(now, number) } else { p.handle_commit_failed(now, number) },
                );
            }
            SimEvent::Pod { events, .. } => {
                self.call(node, |p| events.into_iter().for_each(|event| p.handle_pod(now, event)));
            }
            SimEvent::BlobFetched { from, blob, fetched, .. } => {
                let from = self.nodes[from].id;
                self.call(node, |p| p.handle_blob(now, from, blob, fetched));
            }
            SimEvent::Request { id, what, .. } => {
                let patience = self.clients.patience;
                self.call(node, |peer| match what {
                    ClientRequest::Submit(drafts) => {
                        peer.handle_submit(now, id, drafts);
                        peer.extend_request(now, id, patience);
                    }
                    ClientRequest::File(content, blob) => {
                        let file = JobToCreate::of_file(
                            content,
                            blob,
                            now.wall,
                            peer.membership().me().node,
                            peer.placement(),
                        );
                        let request =
                            Request::StoreFile { file, usage: Default::default(), accept_without_ownership: false };
                        peer.handle_request(now, id, request, None);
                    }
                    ClientRequest::Other(request) => peer.handle_request(now, id, request, None),
                });
            }
            SimEvent::DiskDone { .. }
            | SimEvent::PodReports { .. }
            | SimEvent::BlobAsked { .. }
            | SimEvent::PodStarts { .. }
            | SimEvent::PodEnds { .. }
            | SimEvent::LeaseExpires { .. }
            | SimEvent::Exit { .. }
            | SimEvent::ClientStep
            | SimEvent::Restart(_)
            | SimEvent::TurnEnds { .. }
            | SimEvent::RepeatSubmit { .. } => unreachable!("`process_event` handles these events"),
        }
    }

    /// Calls the Peer of `node`, if the node is up.
    pub fn call(&mut self, node: usize, with: impl FnOnce(&mut Peer)) {
        self.compute(node, with);
    }

    fn compute<T>(&mut self, node: usize, with: impl FnOnce(&mut Peer) -> T) -> Option<T> {
        let peer = &mut self.nodes[node].process.as_mut()?.peer;
        Some(match &mut self.processors {
            Some(processors) => processors.measure(node, || with(peer)),
            None => with(peer),
        })
    }

    /// Carries out all effects that the Peer of `node` returns now, and schedules its next timeout.
    pub fn pump(&mut self, node: usize) {
        let now = self.local_now(node);
        for polled in 0.. {
            let Some(effect) = self.compute(node, |peer| peer.poll_effect(now)) else { return };
            let Some(effect) = effect else { break };
            assert!(
                polled < MAX_EFFECTS_AT_ONCE,
                "the Peer of n{node} returns more than {MAX_EFFECTS_AT_ONCE} effects at one instant"
            );
            self.charge(node, || prices::of_effect(&effect));
            self.execute_effect(node, effect);
        }
        self.check_invariants(node);
        self.track_pending_deletes(node);
        self.advance_leaving(node);
        let Some(process) = self.nodes[node].process.as_ref() else {
            return;
        };
        let (number, due) = (process.number, self.compute(node, |peer| peer.poll_timeout()).flatten());
        if let Some(moment) = due {
            let at = self.world_time(node, moment);
            let process = self.nodes[node].process.as_mut().expect("it was found above");
            if process.timer.is_none_or(|planned| at < planned) {
                process.timer = Some(at);
                self.schedule_at(at, SimEvent::Timer { node, process: number });
            }
        }
    }

    fn execute_effect(&mut self, node: usize, effect: Effect) {
        match effect {
            Effect::Commit(commit) => {
                self.count(|| "Commit".to_owned());
                self.begin_write(node, commit);
            }
            Effect::Send { to, message } => {
                if let Message::Push { records, .. } = &message {
                    records.iter().for_each(|record| self.check_new_seal(node, record));
                }
                if let Some(to) = self.place_of(to) {
                    self.send_message(node, to, message);
                }
            }
            Effect::Probe { to, addr, probe, by_link } => self.send_probe(node, to, addr, probe, by_link),
            Effect::Gossip { node_info, report, urgent } => self.gossip_own(node, *node_info, *report, urgent),
            Effect::IgnoreGossip { from } => {
                self.note(node, || format!("ignores {:?}", from.values()));
                self.nodes[node].process.as_mut().expect("the node is up").gossip.ignored = from.into_keys().collect();
            }
            Effect::StartPod(start) => self.start_pod(node, start),
            Effect::StartSequence(starts) => self.start_sequence(node, starts),
            Effect::StopPod(key) => self.stop_pod(node, key),
            Effect::StopFetch(key) => self.stop_fetch(node, key),
            Effect::ReleaseRank { key, .. } => self.release_rank(node, key),
            // The simulated disk has no damage.
            Effect::VerifyBlobs { asker, .. } => self.call(node, |peer| peer.handle_verified(asker, &[])),
            Effect::RevokePodAccess(_) | Effect::SetPodTimeout { .. } => {}
            Effect::AnswerPod { answer, result } => self.handle_pod_answer(node, answer, result),
            Effect::FetchBlob { from, blob, .. } => self.fetch_blob(node, from, blob),
            Effect::Reply { request, response } => self.handle_reply(node, request, response),
            Effect::PublishEvent { event, .. } => self.published_events.push((node, event)),
            Effect::ReleaseLog { key, has_tails } => {
                // The executor now removes short logs, so their content must be on a disk: on this node's, or on that
                // of a replica to which the node has handed off the record.
                let disk = &self.nodes[node].disk;
                let record =
                    disk.records.get(&key.job).filter(|record| has_tails && !record.is_final() && !record.is_removed());
                if let Some(attempt) = record.and_then(|record| record.attempts.get(&key.claim)) {
                    let mut blobs = attempt.tails.blobs().peekable();
                    let is_stored = blobs.peek().is_some()
                        && blobs.all(|blob| self.nodes.iter().any(|node| node.disk.blobs.contains_key(&blob.id)));
                    assert!(is_stored, "n{node} removes the log of {key:?} before its end is on a disk");
                }
            }
            Effect::LogEvent(Event { kind: EventKind::Member { node: member, state, was, .. }, .. }) => {
                self.handle_member(node, member, state, was);
            }
            Effect::ExchangeGossip { addr } => {
                let other = self.nodes.iter().find(|other| other.addr == addr).map(|other| other.id);
                self.compare_with(node, other.as_slice());
            }
            Effect::LogEvent(_)
            | Effect::DeleteJobFiles(_)
            | Effect::HoldFiles(_)
            | Effect::DeleteCachedFiles(_)
            | Effect::EraseDeleted => {}
        }
    }

    fn advance_leaving(&mut self, node: usize) {
        let (now, me) = (self.local_now(node), self.nodes[node].id);
        let Some(process) = self.nodes[node].process.as_mut() else {
            return;
        };
        let Some(until) = process.leave_until.filter(|_| !process.said_goodbye) else {
            return;
        };
        if process.peer.has_handed_off() || until <= self.now {
            let in_time = process.peer.has_handed_off();
            let has_others = full_time_members(process.peer.membership().view()).any(|member| member.info.node != me);
            process.handed_off = in_time && has_others;
            process.said_goodbye = true;
            process.peer.say_goodbye(now);
            let process = process.number;
            let others_served = self.sees_serving_node(node);
            self.nodes[node].process.as_mut().expect("it was found above").others_served = others_served;
            self.note(node, || {
                format!(
                    "announces that it leaves{}",
                    if in_time { "" } else { ", with records that it could not hand off" }
                )
            });
            let text = || format!("n{node} did not finish within {LEAVE_TIMEOUT:?}");
            // Each change of the ring makes a handoff begin again, and its comparisons need some seconds.
            let earlier = self.disturbances.last_ring_change.replace(self.now);
            let has_begun_again = !in_time && earlier.is_some_and(|at| self.now < at + LEAVE_TIMEOUT / 3);
            if !self.disturbances.any && !has_begun_again {
                self.check("leaving nodes hand off their records", in_time, text);
            } else if !in_time {
                self.record_exception("leaving nodes hand off their records", text());
            }
            self.schedule(Duration::from_millis(500), SimEvent::Exit { node, process });
            self.pump(node);
        }
    }

    // ---- Machines and processes --------------------------------------------------------------------------------

    fn config(&self, node: usize) -> Config {
        let slots = self.nodes[node].slots;
        let memory = Memory { bytes: self.nodes[node].quirks.memory_bytes.unwrap_or(self.options.memory_bytes) };
        let capacity = Resources { slots, memory, gpus: GpuShares::whole(slots as usize), ..Resources::default() };
        let mut labels = BTreeMap::from([("place".to_owned(), format!("n{node}"))]);
        if self.nodes[node].is_kept {
            labels.insert("autoscale".to_owned(), "keep".to_owned());
        }
        let usual = Config::new(Profile::Local, capacity);
        Config {
            cluster: ClusterSettings {
                name: "sim".into(),
                partitions: self.options.partitions,
                replicas: self.options.replicas,
                forget_after: self.options.forget_after,
            },
            retention: self.options.retention,
            uncollected_retention: None,
            file_retention: self.options.file_retention,
            labels,
            timing: Timing { repair_after: self.options.repair_after, ..self.options.timing() },
            weight: if self.nodes[node].starts_part_time { PART_TIME_WEIGHT } else { usual.weight },
            ..usual
        }
    }

    /// Starts the node's process with the content of its disk.
    pub fn start(&mut self, node: usize) {
        if self.nodes[node].process.is_some() {
            return;
        }
        let config = self.config(node);
        let (number, seed) = (self.next_process, self.rng.bits());
        self.next_process += 1;
        let place = &mut self.nodes[node];
        (place.powered_off, place.has_left) = (false, false);
        place.is_part_time = place.starts_part_time;
        place.disk.pending_deletes.clear();
        if self.options.planted != Some(Bug::ReuseCounters) || place.disk.generation == 0 {
            place.disk.generation += 1;
        }
        let generation = Generation(place.disk.generation);
        let mut node_info = NodeInfo {
            node: place.id,
            name: format!("n{node}"),
            generation,
            incarnation: Incarnation::default(),
            cluster_addr: place.addr,
            http_addr: place.addr,
            status: Status::Joining,
            revision: 0,
            capacity: config.capacity.clone(),
            gpus: Vec::new(),
            weight: config.weight,
            load: Load::default(),
            idle_since: None,
            leaves_when_idle: place.leaves_when_idle,
            lacks_root: false,
            waiting: Vec::new(),
            services: Vec::new(),
            labels: config.labels.clone(),
            drivers: config.drivers.clone(),
            held_partitions: PartitionSet::default(),
            ring: Fingerprint::default(),
            cluster: config.cluster.clone(),
            wire_version: WIRE_VERSION,
            version: "simulated".into(),
            feature_level: FEATURE_LEVEL,
            suspicions: BTreeMap::new(),
            departed: BTreeMap::new(),
            dismissed: BTreeMap::new(),
            awaited: None,
            hides_alias: false,
        };
        let records: Vec<_> = place.disk.records.values().map(|record| PackedRecord::from(&**record)).collect();
        let known_at = place.disk.known_at.clone();
        let blobs = place.disk.blobs.values().map(flockwork_model::blob::Blob::reference).collect();
        let members = place.disk.members.clone();
        let mut contacts: Vec<NodeId> = members.iter().map(|member| member.node).filter(|id| *id != place.id).collect();
        let has_seeds = place.has_seeds;
        // A new node gets the seed addresses of the nodes that are there.
        contacts.extend(self.nodes.iter().filter(|seed| has_seeds && !seed.has_left).map(|seed| seed.id));
        contacts.sort_unstable();
        contacts.dedup();
        let held = records.len();
        let previous_run = PreviousRunOutcomes::default();
        let carried = self.restarts.inherit(node, number);
        carried.iter().for_each(|it| it.announce_in(&mut node_info));
        let spreading = Spreading::new(node_info.node, config.timing.gossip_interval, seed);
        let start = PeerStart { config, node_info, has_seeds, records, known_at, blobs, members, previous_run, seed };
        let mut peer = planted(&self.options, Peer::new(self.local_now(node), start));
        carried.into_iter().for_each(|it| peer.adopt(self.local_now(node), it));
        self.nodes[node].process = Some(Process {
            number,
            generation,
            peer,
            gossip: Gossip::new(contacts, spreading),
            paused: false,
            resumed_at: None,
            paused_at: Duration::ZERO,
            stalled: Vec::new(),
            timer: None,
            last_call: (Duration::ZERO, 0),
            leave_until: None,
            said_goodbye: false,
            handed_off: false,
            drained_until: None,
            others_served: false,
            started: self.now,
            unchecked_steps: 0,
        });
        let role = if self.nodes[node].is_part_time { ", part-time" } else { "" };
        let text = || format!("n{node} starts as generation {} with {held} records{role}", generation.0);
        if generation.0 == 1 {
            self.write_line(text);
        } else {
            self.log_fault(text);
        }
        self.compare_clocks(node);
        let tick = self.rng.ms(1.0, 100.0);
        self.schedule(tick, SimEvent::GossipTick { node, process: number });
        self.pump(node);
    }

    /// Ends a process at once. Its pods end with it, and unsynced writes are lost.
    pub fn kill(&mut self, node: usize) {
        if self.nodes[node].process.is_some() {
            self.disturbances.any = true;
            self.log_fault(|| format!("n{node} is killed"));
            self.nodes[node].crashes += 1;
            self.faults.crashes += 1;
            self.end_process(node);
        }
    }

    /// Kills the process and switches the machine off, so it does not refuse connections either.
    pub fn power_off(&mut self, node: usize) {
        self.kill(node);
        self.nodes[node].powered_off = true;
    }

    pub(crate) fn end_process(&mut self, node: usize) {
        let Some(process) = self.nodes[node].process.take() else {
            return;
        };
        if !self.restarts.is_in_gap(node) {
            self.ledger.end_all(node, self.now);
        }
        let synced_unseen = self.rng.chance(50.0);
        self.nodes[node].disk.crash(synced_unseen);
        for key in self.clients.remove_coordinator(process.number) {
            let after = self.rng.ms(100.0, 1_000.0);
            self.schedule(after, SimEvent::RepeatSubmit { key });
        }
        self.network.forget_process(process.number);
        if let Some(processors) = &mut self.processors {
            processors.end_process(node);
        }
        if !self.nodes[node].powered_off {
            for other in self.up() {
                let delay = self.rng.ms(0.2, 2.0);
                let process = self.process(other).map_or(0, |up| up.number);
                self.schedule(delay, SimEvent::LinkDown { to: other, process, peer: node });
            }
        }
    }

    /// Pauses the process: it does nothing until it is resumed. Its pods run on.
    pub fn pause(&mut self, node: usize) {
        if let Some(process) = self.nodes[node].process.as_mut().filter(|process| !process.paused) {
            process.paused = true;
            self.faults.pauses += 1;
            (self.disturbances.any, self.disturbances.suspicion) = (true, true);
            process.paused_at = self.now;
            let number = process.number;
            self.clients.coordinator_paused(number);
            self.log_fault(|| format!("n{node} is paused"));
            self.schedule_lease_expiry(node);
        }
    }

    /// Resumes the process, which receives at once all events that arrived during the pause.
    pub fn resume(&mut self, node: usize) {
        let Some(process) = self.nodes[node].process.as_mut().filter(|process| process.paused) else {
            return;
        };
        process.paused = false;
        process.resumed_at = Some(self.now);
        let paused_for = self.now - process.paused_at;
        let stalled = std::mem::take(&mut process.stalled);
        self.log_fault(|| format!("n{node} is resumed, and receives {} delayed events", stalled.len()));
        for what in stalled {
            self.pass_input(node, what);
        }
        self.pump(node);
        if !self.has_fixed_prices() {
            self.check_resumed(node, paused_for);
        }
    }

    /// Asks the node to hand off its records and to leave the cluster.
    pub fn leave(&mut self, node: usize) {
        let now = self.local_now(node);
        if let Some(process) = self.nodes[node].process.as_mut().filter(|p| !p.paused && p.leave_until.is_none()) {
            process.leave_until = Some(self.now + LEAVE_TIMEOUT + process.peer.longest_stop_grace());
            self.faults.leaves += 1;
            process.peer.leave(now);
            self.note_copies_at_stop(node);
            self.note(node, || "is asked to leave".into());
            self.pump(node);
        }
    }

    pub fn drain(&mut self, node: usize, on: bool) {
        let now = self.local_now(node);
        if self.process(node).is_some_and(|process| !process.paused) {
            self.note(node, || format!("draining: {on}"));
            self.faults.drains += u64::from(on);
            let process = self.nodes[node].process.as_mut().expect("the node is up");
            if !on && process.peer.membership().me().status != Status::Serving {
                process.drained_until = Some(self.now);
            }
            if on == (process.peer.membership().me().status == Status::Serving) {
                self.disturbances.last_ring_change = Some(self.now);
            }
            self.call(node, |peer| peer.drain(now, on));
            self.pump(node);
        }
    }

    /// Sends a client's submit to `node`. Returns the id of the request, or `None` if the node is down or paused.
    pub fn submit_drafts(&mut self, node: usize, drafts: Vec<JobDraft>) -> Option<RequestId> {
        self.send_request(node, ClientRequest::Submit(drafts))
    }

    /// Sends any other request of a client to `node`. Returns as [`World::submit_drafts`].
    pub fn ask(&mut self, node: usize, request: Request) -> Option<RequestId> {
        self.send_request(node, ClientRequest::Other(request))
    }

    /// The id that the next request gets. Its answer may come before [`World::ask`] returns.
    pub(crate) fn next_request_id(&self) -> RequestId {
        RequestId(self.next_request)
    }

    pub fn send_request(&mut self, node: usize, what: ClientRequest) -> Option<RequestId> {
        let process = self.process(node).filter(|process| !process.paused)?.number;
        let id = RequestId(self.next_request);
        self.next_request += 1;
        self.clients.opened(id, self.now, process, what.clone());
        self.pass_input(node, SimEvent::Request { node, id, what });
        Some(id)
    }

    // ---- Disk --------------------------------------------------------------------------------------------------

    fn begin_write(&mut self, node: usize, commit: flockwork_protocol::effect::Commit) {
        let Some(process) = self.process(node).map(|process| process.number) else {
            return;
        };
        for record in commit.put.iter().filter(|record| record.is_final()) {
            self.check_seal(node, record);
        }
        self.note_ended_arrays(&commit.put);
        if !self.options.is_benchmark {
            self.note_ends(node, &commit.put);
            self.note_hidden_successes(node, &commit.put);
        }
        for record in &commit.put {
            self.check_checkpoint_not_replaced(node, record);
        }
        if !commit.delete.is_empty() {
            self.note(node, || {
                let jobs: Vec<String> = commit.delete.iter().map(|job| crate::network::short(job.0)).collect();
                format!("disk: commit {} drops {}", commit.number, jobs.join(", "))
            });
        }
        self.note_handoffs(node, &commit);
        let disk = &mut self.nodes[node].disk;
        assert!(disk.writing.is_none(), "the Peer of n{node} commits before the last commit has ended");
        let slow = disk.slow_ms;
        disk.writing = Some(Write { process, commit });
        let takes = self.rng.ms(0.2, slow.max(2.0));
        self.schedule(takes, SimEvent::DiskDone { node, process });
    }

    fn finish_write(&mut self, node: usize, process: u64) {
        let disk = &mut self.nodes[node].disk;
        let is_concerned = disk.writing.as_ref().is_some_and(|write| write.process == process);
        if is_concerned && disk.hangs {
            return self.schedule(Duration::from_millis(500), SimEvent::DiskDone { node, process });
        }
        if is_concerned && std::mem::take(&mut disk.fails_to_sync) {
            // After a failed sync, the content of the disk is unknown, so the process must end.
            self.log_fault(|| format!("n{node}'s disk fails to sync"));
            return self.kill(node);
        }
        let Some((number, ok)) = self.nodes[node].disk.finish(process) else {
            return;
        };
        self.note(node, || format!("disk: commit {number} {}", if ok { "synced" } else { "failed, it is full" }));
        self.process_event(SimEvent::Committed { node, process, number, ok });
    }

    // ---- Blobs -------------------------------------------------------------------------------------------------

    fn fetch_blob(&mut self, node: usize, from: NodeId, blob: BlobRef) {
        let Some(process) = self.process(node).map(|process| process.number) else {
            return;
        };
        let takes = self.rng.ms(0.2, 2.0);
        match self.place_of(from) {
            Some(from) => self.schedule(takes, SimEvent::BlobAsked { node, process, from, blob: blob.id }),
            None => panic!("n{node} requests a blob from an unknown node"),
        }
    }

    /// Answers a request for a blob after it has arrived at `from`, or lets it fail.
    fn answer_for_blob(&mut self, node: usize, process: u64, from: usize, blob: BlobId) {
        let answers = self.process(from).is_some_and(|process| !process.paused);
        let through = self.network.delivers(node, from, true);
        let (takes, fetched) = if answers && through {
            let unstored = self.peer(from).and_then(|peer| peer.unstored_blob(blob));
            let found = unstored.or_else(|| self.nodes[from].disk.blobs.get(&blob)).cloned();
            (self.rng.ms(0.2, 50.0), found.map_or(BlobFetchResult::Absent, BlobFetchResult::Found))
        } else {
            (Duration::from_secs(3), BlobFetchResult::Failed)
        };
        self.note(node, || {
            format!(
                "blob {blob:?} from n{from}: {}",
                match &fetched {
                    BlobFetchResult::Found(_) => "found",
                    BlobFetchResult::Absent => "absent",
                    BlobFetchResult::Failed => "failed",
                }
            )
        });
        self.schedule(takes, SimEvent::BlobFetched { node, process, from, blob, fetched });
    }

    // ---- Copies of records ---------------------------------------------------------------------------------------

    /// Whether the node left with records on its disk, and was started again so recently that others may not know.
    pub fn has_just_returned(&self, node: usize) -> bool {
        let is_new = |process: &Process| self.now < process.started + STATUS_SPREAD_TIMEOUT;
        self.nodes[node].left_with_records && self.process(node).is_some_and(is_new)
    }

    /// The machines with a copy of the job's record on disk.
    pub fn disks_with(&self, job: ObjectId) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].disk.records.contains_key(&job)).collect()
    }

    /// The merge of all copies that running nodes hold.
    pub fn merged(&self, job: ObjectId) -> Option<flockwork_model::job::Job> {
        let copies = self.up().into_iter().filter_map(|node| self.peer(node)?.records().get(job));
        let mut copies = copies.map(|held| held.record());
        let first = copies.next()?;
        Some(copies.fold((*first).clone(), |mut merged, copy| {
            merged.merge(&copy);
            merged
        }))
    }

    // ---- Faults ------------------------------------------------------------------------------------------------

    /// Writes a fault, or the end of one, to the trace and to the log of faults.
    pub fn log_fault(&mut self, what: impl FnOnce() -> String) {
        let what = what();
        self.write_line(|| what.clone());
        self.fault_log.push((self.now, what));
    }

    /// Whether there is a fault now that can make a node suspect another one, or that keeps a node from answering.
    pub fn is_disturbed(&self) -> bool {
        let is_faulty = |node: &Node| {
            node.disk.full
                || node.disk.hangs
                || node.disk.slow_ms > 0.0
                || node.process.as_ref().map_or(!node.has_left, |up| up.paused)
        };
        !self.network.is_healthy() || self.nodes.iter().any(is_faulty)
    }

    // ---- The trace ---------------------------------------------------------------------------------------------

    /// Writes a line about `node` to the trace.
    pub fn note(&mut self, node: usize, what: impl FnOnce() -> String) {
        self.write_line(|| format!("n{node} {}", what()));
    }

    pub fn write_line(&mut self, what: impl FnOnce() -> String) {
        let at = self.now.as_micros();
        let line = || format!("{:>4}.{:06} {}", at / 1_000_000, at % 1_000_000, what());
        match &mut self.trace {
            Trace::Off => {}
            Trace::Collect(text) => writeln!(text, "{}", line()).expect("writing to a String does not fail"),
            Trace::Print => println!("{}", line()),
        }
    }

    pub fn note_packet(&mut self, from: usize, to: usize, packet: &Packet, outcome: &str) {
        if !matches!(self.trace, Trace::Off) {
            let what = describe(packet);
            if !what.is_empty() {
                self.write_line(|| format!("n{from} -> n{to} {what}{outcome}"));
            }
        }
    }
}

/// Makes `peer` break the rule `bug`, if there is one.
#[cfg(feature = "sabotage")]
fn planted(options: &Options, mut peer: Peer) -> Peer {
    peer.plant(flockwork_protocol::sabotage::Sabotage::new(options.planted));
    peer
}

/// Returns `peer` unchanged. Only builds with the feature `sabotage` can plant bugs.
#[cfg(not(feature = "sabotage"))]
fn planted(options: &Options, peer: Peer) -> Peer {
    assert!(options.planted.is_none(), "planted bugs need the feature `sabotage`");
    peer
}
