//! Keeps TCP connections to the other nodes and carries frames between them.
//!
//! This node opens a connection when it has a frame for a peer. The peer can open one too. Both ends first send a
//! [`Hello`] with their node id and their address. Then frames flow both ways, each with its length before it. The
//! sender of a frame never waits, and does not learn whether the frame has arrived. The protocols above this layer
//! tolerate lost frames.
//!
//! Each peer has one task (`link`) that owns its connections and is also its circuit breaker:
//!
//! ```text
//! closed --frame--> connecting --hello--> open --lost--> closed (or backoff, if it did not last)
//!                       |                  ^
//!                     failed               | hello
//!                       v                  |
//!                    backoff --over--> half open --failed--> backoff, twice as long up to a limit
//! ```
//!
//! During backoff, frames to that peer are dropped and counted. The longest backoff is short (seconds). The link only
//! reports what it has seen ([`LinkEvent`]), and the membership decides whether a peer is down.
//!
//! After a failed call, the link tries a `detour` through other members.
//!
//! Invariants:
//!
//! - [`Transport::send_frame`] never blocks. The queue of each peer is limited in bytes. A peer that does not read delays
//!   only itself.
//! - Nothing that arrives before a valid `Hello` has any effect, except a `preamble`: it joins a call whose ticket a
//!   member has made (`relay`), or makes this node dial the sender (`call_back`).
//! - A connection is closed, and the reason is logged, if the peer belongs to another cluster, uses another wire
//!   version, sends unreadable bytes or a frame that is too long, or sends no `Hello` in time.
//! - A well-formed frame that only a newer version knows is ignored, or reported as [`Incoming::Unknown`].
//! - Received frames take a limited amount of memory until they have been handled (`connection::FRAMES_MEMORY_BYTES`).
//! - Frames of one connection are delivered in order, but probes, path checks and `relay` messages overtake others.
//!   If two nodes call each other at the same moment, both connections
//!   stay. Each node writes to its latest connection and reads from both.
//! - If a peer has restarted, only connections of its latest run are accepted.
//! - Connections are encrypted, and both ends belong to the cluster ([`Credentials`]). A node that is removed from the
//!   roster loses its connections at once. Without credentials, as with `--insecure`, a process can claim any node id.
//!
//! This module handles only the frames with which nodes compare their rosters (`roster_exchange`) or pass calls on
//! (`relay`). It passes on all other frames.

mod call_back;
mod callers;
mod connection;
mod detour;
mod directory;
mod frame_queue;
mod greeted;
mod link;
mod preamble;
mod relay;
mod roster_exchange;
mod traffic;
mod tunnels;
mod ways;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::tasks::spawn_boxed;
use flockwork_model::id::NodeId;
use flockwork_model::timeouts;
use flockwork_model::wire::{Frame, Hello, Message, UnknownFrame, UnreadableFrame};

pub use self::call_back::{Dialled, ask_to_be_dialled};
use self::callers::{Caller, Callers};
use self::connection::{FRAMES_MEMORY_BYTES, Handshake, HandshakeError, HandshakeResult, Purpose, Received};
use self::directory::Directory;
pub(crate) use self::directory::Entry;
use self::link::{Arrival, LinkHandle};
use self::preamble::Preamble;
use self::relay::Relays;
use self::traffic::Meters;
pub use self::traffic::{Count, Traffic};
pub use self::tunnels::TunnelServer;
use crate::credentials::Credentials;
use crate::faults::Faults;
use crate::limits::throttle::Throttle;
use crate::log::{debug, warn};
pub use crate::security::roster_editor::RosterError;

/// The length of the logged reason why a frame cannot be read. The reason may quote the frame.
const MAX_REASON_CHARS: usize = 300;

/// The number of gossip messages that may wait to be read. The next gossip round repeats what is lost.
const MAX_QUEUED_GOSSIP: usize = 64;

/// The settings of the peer connections.
#[derive(Debug, Clone)]
pub struct TransportConfig {
    /// The greeting that this node sends at the start of every connection.
    pub hello: Hello,
    /// The longest frame that is sent or accepted, in bytes. Default: 32 MiB. It must hold the largest record with its
    /// blobs. A peer can make this node reserve this much memory for each connection. All nodes should use the same
    /// value.
    pub max_frame_bytes: usize,
    /// How many bytes may wait for one peer. Further frames to that peer are dropped. Default: 64 MiB. At least
    /// `max_frame_bytes`.
    pub queue_bytes: usize,
    /// How long opening a TCP connection may take. Default: 2 s. It should be several round trips.
    pub connect_within: Duration,
    /// How long the other end may take to send its `Hello`. Default: 3 s.
    pub hello_within: Duration,
    /// How long a write may make no progress before the connection is closed. Default: 5 s. Also how long the kernel
    /// waits for acknowledgements of sent data.
    pub write_within: Duration,
    /// The maximum number of open connections that have not sent their `Hello`. Default: 64. Further connections wait
    /// to be accepted.
    pub max_unknown: usize,
    /// The maximum number of such connections from one IP address. Default: 8. Further connections are closed. On this
    /// machine, the limit holds for all OS users together, except root and the user of the node. While half of
    /// `max_unknown` are open, the limit is 1.
    pub max_unknown_per_address: usize,
    /// The maximum number of connected nodes, counted by the node ids in their `Hello`. Default: 4,096.
    pub max_peers: usize,
    /// The first delay after a failure. Default: 50 ms. The delay doubles with each further failure, and a random part
    /// is subtracted.
    pub backoff_min: Duration,
    /// The longest delay. Default: 2 s. A longer one sends fewer packets to a peer that is down, but notices its return
    /// later.
    pub backoff_max: Duration,
    /// How long a link without a connection and without queued frames is kept. Default: 10 min.
    pub dismantle_after: Duration,
    /// In a large cluster, an encrypted connection that carries no frame for this time, or for at most twice as long, is
    /// closed. Default: 2 min, in which a node compares its records with most other replicas.
    pub close_unused_after: Duration,
    /// The simulated network faults.
    pub faults: Faults,
    /// The key of this node, and the roster of its cluster. `None`: connections are neither encrypted nor checked.
    pub credentials: Option<Arc<Credentials>>,
}

impl TransportConfig {
    /// The default settings, for a node that sends `hello`.
    pub fn new(hello: Hello) -> Self {
        Self {
            hello,
            max_frame_bytes: 32 << 20,
            queue_bytes: 64 << 20,
            connect_within: timeouts::LINK_CONNECT_TIMEOUT,
            hello_within: timeouts::LINK_HELLO_TIMEOUT,
            write_within: timeouts::LINK_WRITE_TIMEOUT,
            max_unknown: 64,
            max_unknown_per_address: 8,
            max_peers: 4_096,
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(2),
            dismantle_after: Duration::from_secs(600),
            close_unused_after: Duration::from_secs(120),
            faults: Faults::disarmed(),
            credentials: None,
        }
    }
}

/// An event that the transport reports to the node.
#[derive(Debug)]
pub enum Incoming {
    /// A frame from a peer. Gossip frames are delivered separately.
    Frame {
        /// The sender, according to its `Hello`.
        from: NodeId,
        /// The frame.
        frame: Frame,
        /// The frame's share of the memory for received frames. It must be dropped when the frame has been handled.
        memory: OwnedSemaphorePermit,
    },
    /// A frame that only a newer version knows.
    Unknown {
        /// The sender, according to its `Hello`.
        from: NodeId,
        /// The parts of the frame that this version can read.
        frame: UnknownFrame,
    },
    /// A link has changed.
    Link {
        /// The peer.
        node: NodeId,
        /// The address that was called. If the peer called, the address where it listens according to its `Hello`.
        addr: SocketAddr,
        /// The change.
        event: LinkEvent,
    },
}

/// A change of a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkEvent {
    /// Both ends have sent their `Hello`.
    Up,
    /// The peer's machine answers and says that no process listens on the port. So the peer's process has ended.
    Refused,
    /// No connection could be opened, for this reason. An example is a machine that does not answer.
    NoConnection(String),
    /// A connection was opened but not kept, for this reason. This also happens if another node answers at the address.
    Unreachable(String),
    /// The last connection was lost, for this reason.
    Closed(String),
}

/// The state of a link's circuit breaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkState {
    /// There is no connection. The next frame opens one.
    Closed,
    /// A connection is being opened. Frames wait for it.
    Connecting,
    /// Frames can be sent and received.
    Open,
    /// The last attempt failed and the delay is over. The next frame starts another attempt.
    HalfOpen,
    /// The last attempt failed. Frames are dropped until the delay is over.
    Backoff,
}

/// The state of a link, for people.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LinkStatus {
    /// The peer.
    pub node: NodeId,
    /// The address at which the peer is called.
    pub addr: SocketAddr,
    /// The state of the circuit breaker.
    pub state: LinkState,
    /// During backoff, the time until the next attempt is allowed, in milliseconds.
    pub retry_in_ms: Option<u64>,
    /// Frames that wait to be written.
    pub queued_frames: usize,
    /// The size of these frames in bytes.
    pub queued_bytes: usize,
    /// Frames that were written to the socket.
    pub sent_frames: u64,
    /// Frames that were received.
    pub received_frames: u64,
    /// Frames that were dropped: the queue was full, the link was in backoff, or the connection was lost. Received
    /// gossip messages that were not read in time count too.
    pub dropped_frames: u64,
    /// Why the last connection, or the last attempt to open one, ended.
    pub last_error: Option<String>,
}

/// The listener at an address, as a TCP connection and a handshake show it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listener {
    /// Another node of this cluster.
    Node(NodeId),
    /// This process itself.
    Itself,
    /// Another process that runs with this node's id.
    Duplicate,
    /// A node that does not accept this node as a member of its cluster, or that this node does not accept. The text
    /// gives the reason.
    NotAdmitted(String),
    /// No process, or a process with which this node cannot communicate. The text gives the reason.
    NoPeer(String),
}

/// Finds out what listens at `addr`, with a handshake. Waits at most `within`. A member also sends the statements that
/// prove this node's membership, which a new node needs.
pub async fn ask_who_listens(config: &TransportConfig, addr: SocketAddr, within: Duration) -> Listener {
    let handshake = Handshake::new(config);
    match tokio::time::timeout(within, handshake.call(None, addr, Purpose::Link)).await {
        Ok(Ok(greeted)) => Listener::Node(greeted.hello.node),
        Ok(Err(HandshakeError::Ourselves)) => Listener::Itself,
        Ok(Err(HandshakeError::SameId(_))) => Listener::Duplicate,
        Ok(Err(
            refusal @ (HandshakeError::NotAdmitted(_)
            | HandshakeError::NotAdmittedThere(_)
            | HandshakeError::FoundedAnew { .. }),
        )) => Listener::NotAdmitted(refusal.to_string()),
        Ok(Err(refusal)) if refusal.is_connection_refused() => Listener::NoPeer("connection refused".to_owned()),
        Ok(Err(refusal)) if refusal.is_closed_early() => {
            let advice = if config.credentials.is_some() {
                "if the node there uses --insecure, start this one with --insecure too"
            } else {
                "if the node there is encrypted, run `flockwork invite` there, which prints the command for this machine"
            };
            Listener::NoPeer(format!("the connection was closed at once; {advice}"))
        }
        Ok(Err(refusal)) => Listener::NoPeer(refusal.to_string()),
        Err(_) => Listener::NoPeer("no answer".to_owned()),
    }
}

/// Returns the cluster address that the member at `addr` announces. Waits at most `within`.
pub async fn ask_announced_addr(config: &TransportConfig, addr: SocketAddr, within: Duration) -> Option<SocketAddr> {
    let handshake = Handshake::new(config);
    let greeted = tokio::time::timeout(within, handshake.call(None, addr, Purpose::Link)).await.ok()?.ok()?;
    Some(greeted.hello.cluster_addr)
}

/// A gossip message with its sender, according to the sender's `Hello`.
pub type GossipFrame = (NodeId, Vec<u8>);

/// The peer connections of this node. Cheap to clone. They close when the token given to [`listen`](Self::listen) is
/// cancelled.
#[derive(Debug, Clone)]
pub struct Transport {
    shared: Arc<Shared>,
}

/// The state that all tasks of a transport share.
#[derive(Debug)]
struct Shared {
    config: TransportConfig,
    handshake: Handshake,
    incoming: mpsc::Sender<Incoming>,
    gossip: mpsc::Sender<GossipFrame>,
    tracker: TaskTracker,
    stop: CancellationToken,
    peers: Mutex<BTreeMap<NodeId, Arc<LinkHandle>>>,
    refused_connections: AtomicU64,
    meters: Meters,
    refusals: Throttle,
    drops: Throttle,
    unknown: Throttle,
    /// The memory for received frames that were not handled yet, in bytes.
    memory: Arc<Semaphore>,
    callers: Arc<Callers>,
    /// The places of connections that have not sent their `Hello`.
    unknown_places: Arc<Semaphore>,
    directory: Mutex<Directory>,
    relays: Relays,
    tunnel_server: OnceLock<Box<dyn TunnelServer>>,
}

impl Shared {
    fn peers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<LinkHandle>>> {
        self.peers.lock()
    }

    fn peer(
        self: &Arc<Self>,
        peers: &mut BTreeMap<NodeId, Arc<LinkHandle>>,
        node: NodeId,
        addr: SocketAddr,
    ) -> Arc<LinkHandle> {
        Arc::clone(peers.entry(node).or_insert_with(|| link::start(self, node, addr)))
    }

    /// Passes on a frame that `peer` has sent. Returns false if this node is stopping.
    async fn take(self: &Arc<Self>, peer: &LinkHandle, received: Received) -> bool {
        if self.config.faults.drops_from(peer.addr()) {
            return true;
        }
        let (from, Received { frame, memory, .. }) = (peer.node, received);
        let frame = match frame {
            Ok(frame) => frame,
            Err(UnreadableFrame { reason, kind }) => {
                if let Some(left_out) = self.unknown.admit() {
                    let reason: String = reason.chars().take(MAX_REASON_CHARS).collect();
                    warn!(%from, reason, left_out, "ignored a frame that this version does not know");
                }
                let Some(frame) = kind else { return true };
                return self.incoming.send(Incoming::Unknown { from, frame }).await.is_ok();
            }
        };
        if let Frame::Roster { version, statements, wants_answer } = frame {
            self.handle_roster(peer, version, statements, wants_answer);
            return true;
        }
        if let Frame::Relay(message) = frame {
            self.handle_relay_message(from, peer.addr(), message);
            return true;
        }
        let Frame::Gossip(message) = frame else {
            return self.incoming.send(Incoming::Frame { from, frame, memory }).await.is_ok();
        };
        if self.gossip.try_send((from, message)).is_err() {
            peer.count_dropped(1);
        }
        true
    }

    /// See [`Transport::send_frame`].
    fn send(self: &Arc<Self>, to: NodeId, addr: SocketAddr, frame: &Frame) {
        let encoded = connection::encode(frame, self.config.max_frame_bytes);
        let is_urgent = matches!(
            frame,
            Frame::Probe(_) | Frame::Relay(_) | Frame::Message(Message::CheckPath { .. } | Message::PathChecked { .. })
        );
        let (dropped, reason) = match encoded {
            Ok(_) if self.config.faults.drops_to(addr) => (None, "a simulated fault separates the nodes".to_owned()),
            Ok(_) if to == self.config.hello.node => (None, "the receiver is this node itself".to_owned()),
            Ok(encoded) => {
                let mut peers = self.peers();
                if !peers.contains_key(&to) && peers.len() >= self.config.max_peers {
                    (None, "too many links".to_owned())
                } else {
                    let peer = self.peer(&mut peers, to, addr);
                    // The lock on `peers` keeps the link from being removed before the frame is queued.
                    let bytes = encoded.len();
                    match peer.queue(addr, encoded, is_urgent, self.config.queue_bytes) {
                        Ok(()) => return self.meters.count_sent(Some(frame), bytes),
                        Err(reason) => (Some(peer.clone()), reason.to_owned()),
                    }
                }
            }
            Err(error) => (self.peers().get(&to).cloned(), error.to_string()),
        };
        if let Some(peer) = dropped {
            peer.count_dropped(1);
        }
        if let Some(left_out) = self.drops.admit() {
            debug!(%to, %addr, %reason, left_out, "dropped a frame");
        }
    }

    /// Runs `task` until it ends or the transport stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        spawn_boxed(&self.tracker, async move { stop.run_until_cancelled(task).await });
    }

    /// Counts a refused connection and logs the reason. The log is throttled.
    fn note_refusal(&self, remote: &dyn std::fmt::Display, reason: &dyn std::fmt::Display) {
        self.refused_connections.fetch_add(1, Ordering::Relaxed);
        if let Some(left_out) = self.refusals.admit() {
            warn!(%remote, %reason, left_out, "refused a peer connection");
        }
    }
}

impl Transport {
    /// Accepts connections on `listener`, and opens connections when there are frames to send, in tasks of `tracker`,
    /// until `stop` is cancelled.
    ///
    /// Gossip messages go to the returned receiver. If it is full, further gossip messages are dropped, so gossip never
    /// delays other frames. All other frames go to `incoming`. The caller must keep reading it: while it is full, the
    /// transport reads nothing from any peer.
    pub fn listen(
        listener: TcpListener,
        config: TransportConfig,
        incoming: mpsc::Sender<Incoming>,
        tracker: TaskTracker,
        stop: CancellationToken,
    ) -> (Self, mpsc::Receiver<GossipFrame>) {
        let (gossip, gossip_inbox) = mpsc::channel(MAX_QUEUED_GOSSIP);
        let shared = Arc::new(Shared {
            handshake: Handshake::new(&config),
            callers: Arc::new(Callers::new(config.max_unknown_per_address, config.max_unknown)),
            unknown_places: Arc::new(Semaphore::new(config.max_unknown)),
            directory: Mutex::default(),
            relays: Relays::default(),
            tunnel_server: OnceLock::new(),
            config,
            incoming,
            gossip,
            tracker: tracker.clone(),
            stop,
            peers: Mutex::default(),
            refused_connections: AtomicU64::new(0),
            meters: Meters::default(),
            refusals: Throttle::default(),
            drops: Throttle::default(),
            unknown: Throttle::default(),
            memory: Arc::new(Semaphore::new(FRAMES_MEMORY_BYTES)),
        });
        spawn_boxed(&tracker, accept(Arc::clone(&shared), listener));
        spawn_boxed(&tracker, roster_exchange::compare_regularly(Arc::clone(&shared)));
        spawn_boxed(&tracker, roster_exchange::keep_stored(Arc::clone(&shared)));
        (Self { shared }, gossip_inbox)
    }

    /// Sends `frame` to node `to`, which listens at `addr`. Never blocks. The frame is dropped and counted if the link
    /// is in backoff, if the queue is full, or if the frame is too long.
    pub fn send_frame(&self, to: NodeId, addr: SocketAddr, frame: &Frame) {
        self.shared.send(to, addr, frame);
    }

    /// Accepts connections on a further listener, until `stop` is cancelled or the transport stops.
    pub fn accept_on(&self, listener: TcpListener, stop: CancellationToken) {
        let accepting = accept(Arc::clone(&self.shared), listener);
        self.shared.spawn(async move { stop.run_until_cancelled(accepting).await.unwrap_or_default() });
    }

    /// Ends all connections, because the machine no longer has their address.
    pub fn reconnect_all(&self) {
        self.shared.peers().values().for_each(|peer| peer.reconnect());
    }

    /// The state of every link.
    pub fn links(&self) -> Vec<LinkStatus> {
        let peers: Vec<Arc<LinkHandle>> = self.shared.peers().values().cloned().collect();
        peers.iter().map(|peer| peer.status()).collect()
    }

    /// The address of `node`, if there is a link to it.
    pub fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.shared.peers().get(&node).map(|peer| peer.addr())
    }

    /// Does a handshake with the node at `addr`, and opens a link to it.
    ///
    /// # Errors
    /// The reason why no node of this cluster answers at `addr`.
    pub async fn greet(&self, addr: SocketAddr) -> Result<(), String> {
        let greeted =
            self.shared.handshake.call(None, addr, Purpose::Link).await.map_err(|refusal| refusal.to_string())?;
        add_connection(&self.shared, greeted, addr);
        Ok(())
    }

    /// Like [`greet`](Self::greet), for an address that has been silent. Returns the `Hello` of the node there.
    pub(crate) async fn greet_again(&self, addr: SocketAddr) -> Result<Hello, String> {
        let called = self.shared.handshake.call(None, addr, Purpose::DoubtedLink).await;
        let greeted = called.map_err(|refusal| refusal.to_string())?;
        let hello = greeted.hello.clone();
        add_connection(&self.shared, greeted, addr);
        Ok(hello)
    }

    /// Whether `addr` is the cluster address of this node.
    pub fn is_own(&self, addr: SocketAddr) -> bool {
        self.shared.config.hello.cluster_addr == addr
    }

    /// The node at `addr`, if a handshake with a node of this cluster has succeeded there. See `greeted`.
    pub fn node_at(&self, addr: SocketAddr) -> Option<NodeId> {
        self.shared.handshake.addresses().node_at(addr)
    }

    /// Whether datagrams from `addr` are accepted. Encrypted datagrams always are, because only members have the keys.
    /// In a cluster without encryption, a handshake with a node at `addr` must have succeeded.
    pub fn accepts_datagrams_from(&self, addr: SocketAddr) -> bool {
        !self.is_insecure() || self.shared.handshake.addresses().sends_from(addr)
    }

    /// The traffic of all links since the start.
    pub fn traffic(&self) -> Traffic {
        self.shared.meters.read()
    }

    /// The number of handshakes that have succeeded, as caller and as called end.
    pub fn handshakes(&self) -> u64 {
        self.shared.handshake.completed()
    }

    /// The number of signatures in the roster that were checked since the start.
    pub fn signature_checks(&self) -> u64 {
        self.shared.config.credentials.as_ref().map_or(0, |credentials| credentials.signature_checks())
    }

    /// The number of connections that were refused.
    pub fn refused_connections(&self) -> u64 {
        self.shared.refused_connections.load(Ordering::Relaxed)
    }
}

/// Accepts connections until the node stops. At most `max_unknown` of them may be without a `Hello` at a time. Further
/// connections wait in the kernel's queue. So a flood of silent connections delays real peers, but does not refuse
/// them.
async fn accept(shared: Arc<Shared>, listener: TcpListener) {
    loop {
        let next = async {
            let permit = Arc::clone(&shared.unknown_places).acquire_owned().await;
            (permit, listener.accept().await)
        };
        let (permit, accepted) = tokio::select! {
            () = shared.stop.cancelled() => return,
            next = next => next,
        };
        let (stream, remote) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Usually the process has no file descriptors left. Trying again at once would only use processor time.
                warn!(%error, "cannot accept a peer connection");
                tokio::select! {
                    () = shared.stop.cancelled() => return,
                    () = tokio::time::sleep(Duration::from_millis(100)) => continue,
                }
            }
        };
        let Some(place) = shared.callers.admit(Caller::of(&stream, remote)) else {
            shared.note_refusal(&remote, &"too many connections from there have not sent a `Hello`");
            continue;
        };
        let answering = Arc::clone(&shared);
        spawn_boxed(&shared.tracker, async move {
            let _places = (permit, place);
            tokio::select! {
                () = answering.stop.cancelled() => {}
                () = answer(&answering, stream, remote) => {}
            }
        });
    }
}

/// Serves a preamble, or does the handshake with a caller and gives the connection to that peer's link.
async fn answer(shared: &Arc<Shared>, mut stream: tokio::net::TcpStream, remote: SocketAddr) {
    match tokio::time::timeout(shared.config.hello_within, Preamble::read(&mut stream)).await {
        Err(_) => return shared.note_refusal(&remote, &HandshakeError::Silent),
        Ok(Err(error)) => return shared.note_refusal(&remote, &error),
        Ok(Ok(None)) => {}
        Ok(Ok(Some(Preamble::Knock))) => return,
        Ok(Ok(Some(Preamble::Join(ticket)))) => {
            if !shared.relays.handle_join(ticket, stream) {
                debug!(%remote, "closed a connection for which no call waits");
            }
            return;
        }
        Ok(Ok(Some(Preamble::DialMe(claimed)))) => {
            // The verdict of a node that cannot be dialled itself would hold only for its own network.
            let can_judge = shared.dialled_at().is_some();
            let has_moved = shared.directory.lock().own.is_some();
            if can_judge && let Err(error) = call_back::answer(stream, claimed, has_moved).await {
                debug!(%remote, %error, "cannot tell a node whether it can be dialled");
            }
            return;
        }
    }
    match shared.handshake.answer(stream).await {
        Ok(greeted) => add_connection(shared, greeted, remote),
        Err(refusal) => shared.note_refusal(&remote, &refusal),
    }
}

/// Gives a connection to the link of its node, or to the server of tunnels.
fn add_connection(shared: &Arc<Shared>, greeted: HandshakeResult, remote: SocketAddr) {
    if greeted.purpose == Purpose::Tunnel {
        return tunnels::accept(shared, greeted);
    }
    let (node, addr) = (greeted.hello.node, greeted.hello.cluster_addr);
    let mut peers = shared.peers();
    if !peers.contains_key(&node) && peers.len() >= shared.config.max_peers {
        return shared.note_refusal(&remote, &"too many links");
    }
    let peer = shared.peer(&mut peers, node, addr);
    if peer.add_arrival(Arrival::Accepted(greeted)).is_err() {
        shared.note_refusal(&remote, &"too many connections from this node at once");
    }
}
