//! Gossip spreads the node info of each node to all other nodes of the cluster.
//!
//! The `chitchat` library implements the protocol, which is Scuttlebutt (van Renesse et al., "Efficient Reconciliation
//! and Flow Control for Anti-Entropy Protocols", LADIS 2008). Each node has a version of its own keys and copies of all
//! others' keys. In a *comparison*, two nodes compare versions and send each other the newer keys. [`Spreading`] decides when
//! a node compares, and when it sends `news` instead.
//!
//! Only this module uses the library. It works around these properties of the library:
//!
//! - The library has its own failure detector. Its results are not used here, because they only show that some node
//!   relays a heartbeat.
//! - Some messages make the library panic, and some values make it stop sending a node's keys. `message_check` rejects
//!   such messages, and `node_info` such values.
//! - If a node restarts its library with the same generation, other nodes ignore the node until its version is higher
//!   than before. Therefore the library's generation contains the node's generation and, in its low bits, an epoch.
//!   Each restart of the library begins a new epoch. A new epoch also begins if other nodes know a higher version of
//!   this run than the node has published.
//! - The library shows an ended run of a node for some minutes, beside the present one. `view` keeps the later run at
//!   each address. If one node id is seen at two addresses, `view` reports both, and the membership finds out which
//!   node is there.
//! - The library's digest grows with each run that it remembers, and the library panics above a certain size. Therefore
//!   the library forgets silent nodes within minutes, this module logs a warning when the digest is large, and
//!   `message_check` refuses new nodes before the limit is reached.
//! - If the library's task ends, it is restarted with the next epoch, and an error is logged. The node info that is
//!   known stays.
//!
//! This module does not decide which nodes are down. If a node is missing from the list of node infos, the library has
//! only forgotten it. The membership decides whether the node is down.

mod calls;
#[cfg(test)]
mod growth_tests;
mod hubs;
mod message_check;
mod news;
mod node_info;
mod search;
mod seed_addresses;
mod spreading;
#[cfg(test)]
mod tests;
mod view;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, KeyChangeEvent, spawn_chitchat};
use parking_lot::{Mutex, MutexGuard};
use rand::seq::IteratorRandom;
use serde::Serialize;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::time::{sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::tasks::spawn_boxed;
use flockwork_model::id::{Generation, NodeId};
use flockwork_model::member::{MemberState, NodeInfo};
use flockwork_model::spreading::{INTERVALS_PER_ROUND, Spreading};
use flockwork_model::sync_report::SyncReport;
use flockwork_model::timeouts::FORGET_NODE_DELAY;

use self::message_check::{CROWDED_DIGEST_BYTES, GenerationSeen, MAX_DIGEST_BYTES, NodeRun};
pub use self::node_info::EncodeNodeInfoError;
use self::node_info::Keys;
use self::seed_addresses::SeedAddresses;
use self::view::{EPOCH_BITS, GossipView, ListedRun};
pub use self::wire::Traffic;
use self::wire::{AddressQueue, Sockets, Wire};
use super::datagram::{Datagrams, GossipPacket};
use super::transport::{GossipFrame, Transport};
use crate::log::{error, warn};

/// The shortest time between two of the library's own rounds. In them it notices silent nodes, and compares with three
/// random ones. The library cannot change this time while it runs, so `spreading` begins the frequent rounds.
/// In a large cluster, `calls` drops most of the library's comparisons.
const LIBRARY_ROUND: Duration = Duration::from_secs(30);

/// For how long a large cluster collects changed infos, for each member.
const INFOS_PAUSE_PER_MEMBER: Duration = Duration::from_millis(2);
/// How often a node of a small cluster reads all of the library's state. The library does not report which nodes it
/// forgets.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of rounds between two calls to a seed address or known contact, while other nodes are known.
/// These calls reconnect two parts of a cluster that have forgotten each other.
const ROUNDS_PER_CONTACT_CALL: u32 = 10;
/// The most intervals between two calls to the seed addresses, while no other node is known.
const MAX_INTERVALS_ALONE: u32 = 16;
/// The number of contact addresses that are remembered.
const MAX_CONTACTS: usize = 256;
/// The number of addresses that are called at once.
const MAX_CALLS_AT_ONCE: usize = 16;
/// The number of handshakes at a time with nodes that this node wants to gossip with.
const MAX_HANDSHAKES: usize = 32;
/// The number of handshakes at a time with unknown senders of datagrams. It is low because any machine can send
/// datagrams.
const MAX_STRANGER_HANDSHAKES: usize = 4;
/// The delay before the library is restarted: the first one, and the longest one. The delay doubles each time.
const RESTART_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));
/// How long a shutdown waits for the library.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings of gossip.
#[derive(Debug, Clone)]
pub struct GossipConfig {
    /// How often a node sends its own changes to three other nodes. Full comparisons happen at every fourth interval. A
    /// shorter interval spreads node info faster. Each time, the node sends and receives about six digests.
    /// In a cluster of more than 16 nodes, a node compares less often.
    pub interval: Duration,
    /// Seed addresses, as `host:port`. The host is a name or an IP address. All of them are called while no other node
    /// is known.
    pub seeds: Vec<String>,
}

/// Why gossip could not start, or why node info could not be published. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    /// The node info is too large for gossip, or cannot be encoded.
    #[error(transparent)]
    NodeInfo(#[from] EncodeNodeInfoError),
    /// The generation leaves no bits for the epoch. It must be below 2^44. A generation is normally the time of the
    /// start, in seconds since 1970.
    #[error("generation {} is too high for gossip, which needs one below 2^44: check the clock", .0.0)]
    Generation(Generation),
    /// The gossip library did not start.
    #[error("the gossip library did not start: {0}")]
    Library(String),
}

/// The state of gossip on this node, for people.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GossipStatus {
    /// Whether the library is running now.
    pub running: bool,
    /// How often the library was restarted with a new epoch.
    pub restarts: u64,
    /// The reason of the last restart.
    pub last_failure: Option<String>,
    /// The number of node runs that the library remembers. One node can have several.
    pub known_starts: usize,
    /// The size of a digest that lists these runs.
    pub digest_bytes: usize,
    /// The largest size of a digest. New nodes that would exceed it are refused.
    pub digest_limit_bytes: usize,
    /// Whether the digest is larger than 40,000 bytes, so that new nodes may soon be refused.
    pub crowded: bool,
    /// Messages that were refused because the library cannot handle them safely.
    pub refused_messages: u64,
    /// How often a run of a node was refused because the digest had no space for it.
    pub kept_out_starts: u64,
    /// Datagrams that were ignored because no handshake with a node at their sender's address has succeeded.
    pub datagrams_from_strangers: u64,
    /// Messages that were dropped because their sender's address is unknown.
    pub dropped_messages: u64,
    /// Entries of the digests that this node has received.
    pub digest_entries: u64,
    /// Messages sent as datagrams.
    pub sent_as_datagrams: Traffic,
    /// Messages sent over peer connections.
    pub sent_over_links: Traffic,
    /// Messages received as datagrams.
    pub received_as_datagrams: Traffic,
    /// Messages received over peer connections.
    pub received_over_links: Traffic,
    /// A later generation of this node that other nodes have heard of. Either two processes use one node id, or this
    /// node has lost its stored generation. Other nodes ignore this node until it starts with a higher generation.
    pub outdone_by: Option<Generation>,
}

/// The node infos that gossip knows. An entry stays the same allocation until it changes.
pub type SharedInfos = Arc<Vec<Arc<NodeInfo>>>;

/// The gossip of this node. Clones share one state.
#[derive(Clone)]
pub struct Gossip {
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Gossip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gossip").field("status", &self.status()).finish_non_exhaustive()
    }
}

struct Shared {
    node: NodeId,
    generation: Generation,
    addr: SocketAddr,
    cluster: String,
    /// [`GossipConfig::interval`].
    interval: Duration,
    /// The time between two rounds in a small cluster.
    round: Duration,
    seeds: Vec<String>,
    wire: Arc<Wire>,
    /// The node info of this node as keys. Each epoch of the library publishes them.
    published: Mutex<Keys>,
    running: Mutex<Option<Arc<ChitchatHandle>>>,
    view: Mutex<GossipView>,
    spreading: Mutex<Spreading>,
    infos: watch::Sender<SharedInfos>,
    /// Copies of `infos`. They are made only while they have a receiver.
    copies: watch::Sender<Arc<Vec<NodeInfo>>>,
    /// The runs whose keys the library has changed since the view was updated.
    changed_runs: Arc<Mutex<BTreeSet<ChitchatId>>>,
    /// The members that are down.
    down: Mutex<BTreeSet<NodeId>>,
    /// The members that are suspect or down, or have left.
    silent: Mutex<BTreeSet<NodeId>>,
    /// The addresses that the names in `seeds` had last.
    seed_addresses: Mutex<BTreeSet<SocketAddr>>,
    /// This node's info has a change that is not urgent.
    own_change: Notify,
    /// The view has news to send.
    has_news: Notify,
    /// The view has infos that `infos` lacks.
    has_changed_infos: Notify,
    /// The news, and the infos, have a change that ends the delay of a busy machine.
    has_pressing_news: Notify,
    has_pressing_infos: Notify,
    /// Other nodes know more of this run of the node than it has published.
    overtaken: Notify,
    /// The infos, or the reach of this node, have changed.
    may_have_new_hub: Notify,
    contacts: Mutex<BTreeSet<SocketAddr>>,
    restarts: AtomicU64,
    last_failure: Mutex<Option<String>>,
    crowded: AtomicBool,
    outdone_by: Mutex<Option<Generation>>,
    stop: CancellationToken,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl Gossip {
    /// Starts to gossip the node info `me`, in tasks of `tracker`, until `stop` is cancelled. Messages from other nodes
    /// arrive in the inboxes of `datagrams` and `transport`.
    ///
    /// # Errors
    /// The node info cannot be published, or the library does not start.
    pub async fn start(
        me: &NodeInfo,
        config: GossipConfig,
        (datagrams, datagram_inbox): (Datagrams, mpsc::Receiver<GossipPacket>),
        (transport, frame_inbox): (Transport, mpsc::Receiver<GossipFrame>),
        tracker: &TaskTracker,
        stop: CancellationToken,
    ) -> Result<Self, GossipError> {
        if me.generation.0 >> (u64::BITS - EPOCH_BITS) != 0 {
            return Err(GossipError::Generation(me.generation));
        }
        let mut keys = node_info::encode(me)?;
        node_info::add_reach(&mut keys, transport.own_reach().as_ref());
        let shared = Arc::new(Shared {
            node: me.node,
            generation: me.generation,
            addr: me.cluster_addr,
            cluster: me.cluster.name.clone(),
            interval: config.interval,
            round: config.interval.saturating_mul(INTERVALS_PER_ROUND),
            seeds: config.seeds,
            wire: Arc::new(Wire::new(me.node, datagrams, datagram_inbox, transport, frame_inbox)),
            published: Mutex::new(keys),
            running: Mutex::default(),
            view: Mutex::default(),
            spreading: Mutex::new(Spreading::new(me.node, config.interval, rand::random())),
            infos: watch::Sender::default(),
            copies: watch::Sender::default(),
            changed_runs: Arc::default(),
            down: Mutex::default(),
            silent: Mutex::default(),
            seed_addresses: Mutex::default(),
            own_change: Notify::new(),
            has_news: Notify::new(),
            has_changed_infos: Notify::new(),
            has_pressing_news: Notify::new(),
            has_pressing_infos: Notify::new(),
            overtaken: Notify::new(),
            may_have_new_hub: Notify::new(),
            contacts: Mutex::default(),
            restarts: AtomicU64::new(0),
            last_failure: Mutex::default(),
            crowded: AtomicBool::new(false),
            outdone_by: Mutex::default(),
            stop,
        });
        let first = shared.launch(0).await?;
        spawn_boxed(tracker, Arc::clone(&shared).supervise(first));
        spawn_boxed(tracker, Arc::clone(&shared).watch());
        spawn_boxed(tracker, Arc::clone(&shared).send_own_changes());
        spawn_boxed(tracker, Arc::clone(&shared).send_news());
        spawn_boxed(tracker, Arc::clone(&shared).publish_infos());
        spawn_boxed(tracker, Arc::clone(&shared).refer_newcomers());
        spawn_boxed(tracker, Arc::clone(&shared).compare_regularly());
        spawn_boxed(tracker, Arc::clone(&shared).keep_contact());
        spawn_boxed(tracker, Arc::clone(&shared).keep_hubs());
        spawn_boxed(tracker, Arc::clone(&shared).search_regularly());
        spawn_boxed(tracker, Arc::clone(&shared).greet(tracker.clone(), false));
        spawn_boxed(tracker, Arc::clone(&shared).greet(tracker.clone(), true));
        Ok(Self { shared })
    }

    /// Publishes `info` as this node's info. If `urgent`, some other nodes receive it at once.
    ///
    /// # Errors
    /// The node info is too large for gossip, or cannot be encoded. The previously published node info remains.
    pub async fn publish(&self, info: &NodeInfo, urgent: bool) -> Result<(), GossipError> {
        self.publish_keys(info, node_info::encode(info)?, urgent).await;
        Ok(())
    }

    /// Like [`publish`](Self::publish), with the sync report of this node.
    ///
    /// # Errors
    /// As [`publish`](Self::publish).
    pub async fn publish_with_report(
        &self,
        info: &NodeInfo,
        report: &SyncReport,
        urgent: bool,
    ) -> Result<(), GossipError> {
        let mut keys = node_info::encode(info)?;
        node_info::add_report(&mut keys, report)?;
        self.publish_keys(info, keys, urgent).await;
        Ok(())
    }

    async fn publish_keys(&self, info: &NodeInfo, mut keys: Keys, urgent: bool) {
        let may_stay_quiet = !urgent && !self.shared.scale().is_quick();
        let before = {
            let mut published = lock(&self.shared.published);
            // Keys are never deleted. A key that is no longer needed holds an empty object.
            for old in published.keys() {
                keys.entry(old.clone()).or_insert_with(|| "{}".to_owned());
            }
            node_info::add_reach(&mut keys, self.shared.wire.transport().own_reach().as_ref());
            std::mem::replace(&mut *published, keys.clone())
        };
        if may_stay_quiet && node_info::is_idle_change_of_keys(&before, &keys, info) {
            // The next regular comparison carries the change.
            let Some(handle) = self.shared.handle() else { return };
            self.shared.set(&handle, &keys).await;
        } else {
            self.shared.spread(&keys, urgent).await;
        }
    }

    /// The latest sync reports of the other nodes. A change wakes the receivers of [`shared_infos`](Self::shared_infos).
    pub fn sync_reports(&self) -> Vec<(NodeId, SyncReport)> {
        lock(&self.shared.view).sync_reports()
    }

    /// The latest complete info of every other node. A node that is seen at several addresses has one entry for each
    /// address. The list also contains other processes that run, or ran, with this node's id, but not this process. The
    /// receiver wakes when an entry changes.
    pub fn node_infos(&self) -> watch::Receiver<Arc<Vec<NodeInfo>>> {
        let mut receiver = self.shared.copies.subscribe();
        self.shared.update_copies();
        receiver.mark_unchanged();
        receiver
    }

    /// Like [`node_infos`](Self::node_infos), without copying all of them at each change. Infos that have arrived
    /// before this call count as a change: gossip runs already, and an idle cluster sends no further one.
    pub fn shared_infos(&self) -> watch::Receiver<SharedInfos> {
        let mut receiver = self.shared.infos.subscribe();
        if !receiver.borrow().is_empty() {
            receiver.mark_changed();
        }
        receiver
    }

    /// Handles a change of a member's state. `was` is `None` for a new member.
    ///
    /// - A member that returns may belong to the other side of a network partition. A call lets both sides learn about each
    ///   other at once.
    /// - Calls to down members let a network partition heal even if no seed address answers any more.
    pub fn handle_member(&self, node: NodeId, addr: SocketAddr, state: MemberState, was: Option<MemberState>) {
        if state == MemberState::Down {
            lock(&self.shared.down).insert(node);
        } else {
            lock(&self.shared.down).remove(&node);
        }
        if state == MemberState::Alive {
            lock(&self.shared.silent).remove(&node);
        } else {
            lock(&self.shared.silent).insert(node);
        }
        let is_back = matches!(was, None | Some(MemberState::Down | MemberState::Left)) && state == MemberState::Alive;
        if !is_back && state != MemberState::Down {
            return;
        }
        self.shared.remember(&[addr]);
        let scale = self.shared.scale();
        if lock(&self.shared.spreading).handle_member(scale, was.is_none()) {
            self.shared.call(vec![addr]);
        }
    }

    /// Gossips with the nodes at `addresses` now, and again from time to time. The caller passes the addresses of
    /// members that it knows from before this start, and of members that are down. At most 256 addresses are
    /// remembered.
    pub fn contact(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        let new: Vec<SocketAddr> = addresses.into_iter().take(MAX_CONTACTS).collect();
        self.shared.remember(&new);
        self.shared.call(new);
    }

    /// Drops the messages that these members send, and of no others.
    pub fn ignore(&self, members: BTreeMap<NodeId, SocketAddr>) {
        let mut ignored = lock(&self.shared.wire.ignored);
        for (node, addr) in members.iter().filter(|(node, _)| !ignored.contains_key(node)) {
            warn!(%node, %addr, "no connection carries a member's records: check the MTU, and firewalls for TCP");
        }
        *ignored = members;
    }

    /// A problem that an operator must solve, or `None`.
    pub fn warning(&self) -> Option<String> {
        let later = (*lock(&self.shared.outdone_by))?;
        let (node, own) = (self.shared.node, self.shared.generation);
        Some(format!(
            "other nodes know a later run of node {node}, generation {}, than this one, {}: if another process \
             runs as this node, stop it; if this node's data directory was restored from an older copy, check the \
             clock and restart the node",
            later.0, own.0
        ))
    }

    /// The state of gossip now.
    pub fn status(&self) -> GossipStatus {
        let shared = &self.shared;
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (known_starts, digest_bytes) = shared.wire.check().size();
        GossipStatus {
            running: shared.handle().is_some(),
            restarts: get(&shared.restarts),
            last_failure: lock(&shared.last_failure).clone(),
            known_starts,
            digest_bytes,
            digest_limit_bytes: MAX_DIGEST_BYTES,
            crowded: digest_bytes > CROWDED_DIGEST_BYTES,
            refused_messages: get(&shared.wire.refused),
            kept_out_starts: get(&shared.wire.kept_out),
            datagrams_from_strangers: get(&shared.wire.from_strangers),
            dropped_messages: get(&shared.wire.dropped),
            digest_entries: get(&shared.wire.digest_entries),
            sent_as_datagrams: shared.wire.by_datagram.read(),
            sent_over_links: shared.wire.by_link.read(),
            received_as_datagrams: shared.wire.from_datagram.read(),
            received_over_links: shared.wire.from_link.read(),
            outdone_by: *lock(&shared.outdone_by),
        }
    }
}

impl Shared {
    fn handle(&self) -> Option<Arc<ChitchatHandle>> {
        lock(&self.running).clone()
    }

    /// Starts the library with the epoch `epoch`.
    async fn launch(&self, epoch: u64) -> Result<Arc<ChitchatHandle>, GossipError> {
        let generation = self.generation.0 << EPOCH_BITS | epoch;
        let config = ChitchatConfig {
            chitchat_id: ChitchatId::new(self.node.to_string(), generation, self.addr),
            cluster_id: self.cluster.clone(),
            gossip_interval: self.round.max(LIBRARY_ROUND),
            listen_addr: self.addr,
            // This module calls the seed addresses itself, because the library resolves names only once a minute.
            seed_nodes: Vec::new(),
            // The library's failure detector decides only which nodes the library calls, and when it forgets them.
            failure_detector_config: FailureDetectorConfig {
                phi_threshold: 8.0,
                sampling_window_size: 100,
                max_interval: self.round.saturating_mul(40).max(FORGET_NODE_DELAY / 2),
                initial_interval: self.round,
                dead_node_grace_period: FORGET_NODE_DELAY,
            },
            marked_for_deletion_grace_period: Duration::from_secs(3_600),
            catchup_callback: None,
            // Otherwise the library copies all keys of all nodes in each round, for receivers that do not exist.
            extra_liveness_predicate: Some(Box::new(|_| false)),
        };
        let keys = lock(&self.published).clone();
        self.wire.check().begin(generation, self.addr, keys.len());
        let handle = spawn_chitchat(config, keys.into_iter().collect(), &Sockets(Arc::clone(&self.wire)))
            .await
            .map_err(|error| GossipError::Library(error.to_string()))?;
        let (wire, changed_runs) = (Arc::clone(&self.wire), Arc::clone(&self.changed_runs));
        let note_change = move |event: KeyChangeEvent<'_>| {
            if lock(&changed_runs).insert(event.node.clone()) {
                wire.changed.notify_one();
            }
        };
        {
            let chitchat = handle.chitchat();
            let chitchat = chitchat.lock().await;
            chitchat.subscribe_event("", note_change).forever();
            // A message may have arrived before.
            lock(&self.changed_runs).extend(chitchat.node_states().keys().cloned());
        }
        let handle = Arc::new(handle);
        *lock(&self.running) = Some(Arc::clone(&handle));
        // Includes what was published while the library started.
        let keys = lock(&self.published).clone();
        self.set(&handle, &keys).await;
        self.wire.changed.notify_one();
        Ok(handle)
    }

    /// Sends the published `keys` to other nodes: at once if `urgent`.
    async fn spread(&self, keys: &Keys, urgent: bool) {
        // While the library is restarted there is no handle. It begins with the published keys.
        let Some(handle) = self.handle() else { return };
        self.set(&handle, keys).await;
        if urgent {
            self.spread_urgently(NodeRun::of(handle.chitchat_id()).into_iter().collect()).await;
        } else {
            self.own_change.notify_one();
        }
    }

    /// Sets the library's keys. Keys whose value is equal keep their version.
    async fn set(&self, handle: &ChitchatHandle, keys: &Keys) {
        let chitchat = handle.chitchat();
        let mut chitchat = chitchat.lock().await;
        let state = chitchat.self_node_state();
        for (key, value) in keys {
            state.set(key, value);
        }
        // No peer can know the new keys while the library is locked.
        self.wire.check().set_published_version(state.max_version());
    }

    /// Restarts the library whenever its task ends, until this node stops.
    async fn supervise(self: Arc<Self>, mut handle: Arc<ChitchatHandle>) {
        let mut pause = RESTART_DELAY.0;
        loop {
            let began = Instant::now();
            let termination = handle.termination_watcher();
            let reason = tokio::select! {
                () = self.stop.cancelled() => {
                    let _ = handle.initiate_shutdown();
                    // An error means that the task has already ended.
                    let _ = timeout(STOP_TIMEOUT, handle.termination_watcher()).await;
                    handle.abort();
                    return;
                }
                ended = termination => match ended {
                    Ok(()) => "its task ended".to_owned(),
                    Err(error) => error.to_string(),
                },
                () = self.overtaken.notified() => "other nodes know more of this run than it has published; \
                    an earlier process used the same generation, or another process uses it now".to_owned(),
            };
            let mut reason = reason;
            pause = if began.elapsed() > RESTART_DELAY.1 { RESTART_DELAY.0 } else { pause };
            handle = loop {
                *lock(&self.running) = None;
                handle.abort();
                let restarts = self.restarts.fetch_add(1, Ordering::Relaxed) + 1;
                error!(restarts, reason, ?pause, "gossip has failed and is restarted after a delay");
                *lock(&self.last_failure) = Some(reason);
                tokio::select! {
                    () = self.stop.cancelled() => return,
                    () = sleep(pause) => {}
                }
                pause = (pause * 2).min(RESTART_DELAY.1);
                match self.launch(self.next_epoch(handle.chitchat_id().generation_id)).await {
                    Ok(handle) => break handle,
                    Err(error) => reason = error.to_string(),
                }
            };
            let known = lock(&self.view).addresses();
            self.call(known.into_iter().map(|(_, addr)| addr).collect());
        }
    }

    /// The epoch after all epochs that this node has used, or that other nodes know of.
    fn next_epoch(&self, last: u64) -> u64 {
        let reported = self.wire.check().reported_run().map(|reported_run| reported_run.generation);
        let same_generation = |reported: &u64| reported >> EPOCH_BITS == self.generation.0;
        let latest = reported.filter(same_generation).map_or(last, |reported| reported.max(last));
        // There are a million epochs, at least a tenth of a second apart. After the last one, the epoch stays the same,
        // and other nodes hear this node again when its process restarts.
        let mask = (1 << EPOCH_BITS) - 1;
        ((latest & mask) + 1).min(mask)
    }

    /// Keeps the view up to date, and sends urgent changes on.
    async fn watch(self: Arc<Self>) {
        let mut read_all_at = tokio::time::Instant::now();
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = self.wire.changed.notified() => {}
                () = sleep_until(read_all_at) => {}
            }
            let now = tokio::time::Instant::now();
            let reads_all = read_all_at <= now;
            if reads_all {
                read_all_at = now + self.scale().pace(POLL_INTERVAL);
            }
            if let Some(handle) = self.handle() {
                self.update_view(&handle, reads_all).await;
            }
        }
    }

    /// Updates the view with the runs that have changed, or with all runs.
    async fn update_view(&self, handle: &ChitchatHandle, reads_all: bool) {
        // Read before the library's state: otherwise another node could have heard a heartbeat that is newer than the
        // one read here.
        let reported_run = self.wire.check().reported_run();
        let chitchat = handle.chitchat();
        let came_as_news;
        let (listed, own) = {
            let mut chitchat = chitchat.lock().await;
            came_as_news = self.wire.has_got_news.swap(false, Ordering::Relaxed);
            for introduction in std::mem::take(&mut *lock(&self.wire.introduced)) {
                news::introduce(&mut chitchat, introduction);
            }
            let own = chitchat.self_node_state();
            let own = (own.chitchat_id().generation_id, u64::from(own.heartbeat()));
            let (changed, view) = (std::mem::take(&mut *lock(&self.changed_runs)), lock(&self.view));
            let list = |state| ListedRun::of(state, &view);
            let listed: Vec<ListedRun> = if reads_all {
                chitchat.node_states().values().filter_map(list).collect()
            } else {
                changed.iter().filter_map(|id| chitchat.node_state(id)).filter_map(list).collect()
            };
            (listed, own)
        };
        if reads_all {
            self.check_digest_size(&listed.iter().map(|listed| listed.run).collect());
        }
        let is_this = |run: &NodeRun| run.node == self.node && run.addr == self.addr;
        let others = listed.into_iter().filter(|listed| !is_this(&listed.run));
        let was_small = self.scale().is_small();
        let changes = lock(&self.view).update(others, Instant::now());
        lock(&self.view).confirm_joins(came_as_news);
        if changes.pressing {
            self.has_pressing_news.notify_one();
            self.has_pressing_infos.notify_one();
        }
        if changes.urgent {
            self.wire.refers_newcomers.store(!self.scale().is_small(), Ordering::Relaxed);
            if !was_small {
                self.has_news.notify_one();
            } else if self.scale().is_small() {
                let runs = lock(&self.view).take_news();
                self.spread_urgently(runs).await;
            } else {
                self.compare(Spreading::handle_growth);
            }
        } else if changes.significant || changes.info && self.scale().is_quick() {
            self.compare(Spreading::handle_change);
        }
        if changes.info {
            self.has_changed_infos.notify_one();
        }
        self.remember(&changes.forgotten);
        if let Some(reported_run) = reported_run {
            self.check_reported_run(reported_run, own);
        }
    }

    /// Passes changed infos on. A large cluster collects them for a moment, because each join changes the ring.
    async fn publish_infos(self: Arc<Self>) {
        let publishing = async {
            loop {
                self.has_changed_infos.notified().await;
                let (directory, infos) = {
                    let view = lock(&self.view);
                    (view.directory(), view.node_infos())
                };
                self.wire.transport().set_directory(directory);
                self.infos.send_replace(Arc::new(infos));
                if self.wire.transport().own_reach().is_some() {
                    self.may_have_new_hub.notify_one();
                }
                self.update_copies();
                let scale = self.scale();
                if !scale.is_small() {
                    spreading::collect_joins(INFOS_PAUSE_PER_MEMBER * scale.0 as u32, &self.has_pressing_infos).await;
                }
            }
        };
        self.stop.run_until_cancelled(publishing).await;
    }

    fn update_copies(&self) {
        if self.copies.receiver_count() > 0 {
            let copy = || self.infos.borrow().iter().map(|info| NodeInfo::clone(info)).collect();
            self.copies.send_modify(|copies| *copies = Arc::new(copy()));
        }
    }

    /// Tells the message check which runs the library remembers, and warns before their digest exceeds its limit.
    fn check_digest_size(&self, runs: &BTreeSet<NodeRun>) {
        let (known_starts, digest_bytes) = {
            let mut check = self.wire.check();
            check.retain(runs, |run| self.wire.has_greeted(run));
            check.size()
        };
        let crowded = digest_bytes > CROWDED_DIGEST_BYTES;
        if crowded && !self.crowded.swap(true, Ordering::Relaxed) {
            warn!(
                known_starts,
                digest_bytes,
                limit = MAX_DIGEST_BYTES,
                "gossip remembers many runs of nodes, so it may soon refuse new nodes: look for frequent restarts"
            );
        } else if !crowded {
            self.crowded.store(false, Ordering::Relaxed);
        }
    }

    /// Checks whether other nodes know more of this node than it has published. The heartbeat `heartbeat` was read
    /// after `reported_run` was received, and only this process raises it. So a higher reported heartbeat comes from
    /// another process.
    fn check_reported_run(&self, reported_run: GenerationSeen, (generation, heartbeat): (u64, u64)) {
        let reported = Generation(reported_run.generation >> EPOCH_BITS);
        if reported > self.generation {
            if lock(&self.outdone_by).replace(reported) != Some(reported) {
                error!(
                    node = %self.node,
                    generation = self.generation.0,
                    later = reported.0,
                    "other nodes know a later run of this node: two processes use its id, or its generation was lost"
                );
            }
        } else if (reported_run.generation, reported_run.heartbeat) > (generation, heartbeat) {
            self.overtaken.notify_one();
        }
    }

    /// Gossips with the nodes at `addresses`, or with a random selection if there are too many.
    fn call(&self, addresses: Vec<SocketAddr>) {
        let Some(handle) = self.handle() else {
            return;
        };
        let others = addresses.into_iter().filter(|addr| *addr != self.addr);
        for addr in others.sample(&mut rand::rng(), MAX_CALLS_AT_ONCE) {
            lock(&self.wire.calls).handle_request(Instant::now(), addr);
            // Fails only if the library's task has ended. `supervise` notices that too.
            let _ = handle.gossip(addr);
        }
    }

    /// Does handshakes with nodes that this node wants to gossip with. If `was_heard` is true, does them with the
    /// senders of unexpected datagrams instead. Then gossips with the nodes that have answered.
    async fn greet(self: Arc<Self>, tracker: TaskTracker, was_heard: bool) {
        let of: fn(&Wire) -> &AddressQueue = if was_heard { |wire| &wire.strangers } else { |wire| &wire.wanted };
        let places = Arc::new(Semaphore::new(if was_heard { MAX_STRANGER_HANDSHAKES } else { MAX_HANDSHAKES }));
        loop {
            let next = async { (Arc::clone(&places).acquire_owned().await, of(&self.wire).next().await) };
            let (place, addr) = tokio::select! {
                () = self.stop.cancelled() => return,
                (place, addr) = next => (place, addr),
            };
            let Some(addr) = addr else { return };
            let this = Arc::clone(&self);
            spawn_boxed(&tracker, async move {
                let greeted = tokio::select! {
                    () = this.stop.cancelled() => return,
                    greeted = this.wire.transport().greet(addr) => greeted,
                };
                of(&this.wire).end(addr);
                match greeted {
                    Ok(()) => this.call(vec![addr]),
                    Err(reason) => this.wire.note_failed_greeting(addr, was_heard, &reason),
                }
                drop(place);
            });
        }
    }

    fn remember(&self, addresses: &[SocketAddr]) {
        let mut contacts = lock(&self.contacts);
        for addr in addresses {
            contacts.insert(*addr);
            if contacts.len() > MAX_CONTACTS {
                // A random address is dropped, because no address is known to be more useful than another.
                let some = contacts.iter().copied().choose(&mut rand::rng());
                some.map(|addr| contacts.remove(&addr));
            }
        }
    }

    /// Calls seed addresses and known contacts: often while no other node is known, and otherwise rarely.
    async fn keep_contact(self: Arc<Self>) {
        let mut infos = self.infos.subscribe();
        let mut seeds = SeedAddresses::new(&self.seeds);
        let (mut intervals_alone, mut was_alone) = (2, true);
        loop {
            let is_alone = |infos: &[Arc<NodeInfo>]| infos.iter().all(|info| info.node == self.node);
            let alone = is_alone(&infos.borrow_and_update());
            let mut candidates = seeds.all();
            lock(&self.seed_addresses).clone_from(&candidates);
            candidates.extend(lock(&self.contacts).iter());
            candidates.remove(&self.addr);
            let pause = if alone {
                // A seed that has completed a handshake and does not answer is busy with other new nodes.
                let is_busy = candidates.iter().any(|addr| self.wire.transport().node_at(*addr).is_some());
                intervals_alone = if is_busy { (intervals_alone * 2).min(MAX_INTERVALS_ALONE) } else { 2 };
                self.call(candidates.into_iter().collect());
                self.interval.saturating_mul(intervals_alone)
            } else {
                // The seed has just answered if this node was alone until now.
                if !was_alone {
                    self.call(candidates.into_iter().choose(&mut rand::rng()).into_iter().collect());
                }
                self.scale().pace(self.round.saturating_mul(ROUNDS_PER_CONTACT_CALL))
            };
            was_alone = alone;
            let until_company_changes = async {
                // Node info changes all the time. Here it only matters whether there are other nodes.
                while infos.changed().await.is_ok() && is_alone(&infos.borrow_and_update()) == alone {}
            };
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = sleep(pause) => {}
                () = until_company_changes => {}
                () = seeds.until_changed() => {}
            }
        }
    }
}
