//! Manages the connections between this node and one peer, with a send queue and a circuit breaker.
//!
//! - [`LinkHandle`] is the link as other tasks see it. It holds the send queue and the state of the breaker. Frames
//!   that arrive while a batch is written leave together in the next one.
//! - [`Link`] is the task behind it. Only this task opens connections, chooses the connection to write to, and changes
//!   the breaker after a connection or a failure.
//! - In a large cluster, an encrypted connection is closed if it carries no frames. Its keys for datagrams stay.
//! - A relayed link returns to the direct path when one end has completed a padded handshake there, and closes the relay.
//! - All new connections reach the task as an [`Arrival`], whether this node or the peer has opened them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::tasks::spawn_boxed;
use flockwork_model::id::{Generation, NodeId};
use flockwork_model::reach::Protocol;

use super::connection::{Connection, HandshakeError, HandshakeResult, Purpose, Received, UNUSED};
use super::detour::Detour;
use super::frame_queue::FrameQueue;
use super::ways::Called;
use super::{Incoming, LinkEvent, LinkState, LinkStatus, Shared};
use crate::log::{info, warn};

/// The maximum number of connections with one peer. Two exist if both nodes call each other at the same moment. The
/// third is for a new connection that arrives before this node notices the end of an older one.
const MAX_CONNECTIONS: usize = 3;
/// The number of connections that may wait for the link's task.
const MAX_ARRIVALS: usize = 4;
/// How long a stopping node tries to send its last frames.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(300);

/// A new connection for the link, or the failure of a call.
#[derive(Debug)]
pub(super) enum Arrival {
    /// The peer has called.
    Accepted(HandshakeResult),
    /// The result of a call to this address.
    Called(SocketAddr, Called),
    /// The result of a try of another path. Its failure says nothing about the peer.
    Tried(SocketAddr, Called),
}

/// A link as the rest of the transport sees it.
#[derive(Debug)]
pub(super) struct LinkHandle {
    pub(super) node: NodeId,
    send_queue: Mutex<SendQueue>,
    /// Wakes the task when a frame is queued or a connection has ended.
    wake: Notify,
    arrivals: mpsc::Sender<Arrival>,
    sent: AtomicU64,
    received: AtomicU64,
    dropped: AtomicU64,
    /// Whether the task must end its connections, because their address is gone.
    must_reconnect: AtomicBool,
}

#[derive(Debug)]
struct SendQueue {
    addr: SocketAddr,
    state: LinkState,
    retry_at: Option<Instant>,
    last_error: Option<String>,
    frames: FrameQueue,
}

impl LinkHandle {
    fn send_queue(&self) -> MutexGuard<'_, SendQueue> {
        self.send_queue.lock()
    }

    /// Whether there is a connection.
    pub(super) fn is_open(&self) -> bool {
        self.send_queue().state == LinkState::Open
    }

    /// Lets the task check whether its connections are still allowed.
    pub(super) fn recheck(&self) {
        self.wake.notify_one();
    }

    /// Ends the connections. The next frame opens a new one.
    pub(super) fn reconnect(&self) {
        self.must_reconnect.store(true, Ordering::Relaxed);
        self.wake.notify_one();
    }

    /// Queues an encoded frame for the peer. An urgent frame overtakes the others.
    ///
    /// # Errors
    /// The reason why the frame was not queued.
    pub(super) fn queue(
        &self,
        addr: SocketAddr,
        encoded: Bytes,
        is_urgent: bool,
        max_bytes: usize,
    ) -> Result<(), &'static str> {
        let mut send_queue = self.send_queue();
        if send_queue.addr != addr {
            // The peer has a new address. Failures at the old address say nothing about the new one.
            send_queue.addr = addr;
            if send_queue.state == LinkState::Backoff {
                send_queue.state = LinkState::HalfOpen;
                send_queue.retry_at = None;
            }
        }
        if send_queue.state == LinkState::Backoff {
            return Err("the link is in backoff after a failed connection");
        }
        send_queue.frames.push(encoded, is_urgent, max_bytes).map_err(|_| "the peer's queue is full")?;
        drop(send_queue);
        self.wake.notify_one();
        Ok(())
    }

    /// Gives a connection to the link's task. Fails if too many are waiting.
    pub(super) fn add_arrival(&self, arrival: Arrival) -> Result<(), ()> {
        self.arrivals.try_send(arrival).map_err(|_| ())
    }

    pub(super) fn count_dropped(&self, frames: usize) {
        self.dropped.fetch_add(frames as u64, Ordering::Relaxed);
    }

    pub(super) fn addr(&self) -> SocketAddr {
        self.send_queue().addr
    }

    pub(super) fn status(&self) -> LinkStatus {
        let send_queue = self.send_queue();
        LinkStatus {
            node: self.node,
            addr: send_queue.addr,
            state: send_queue.state,
            retry_in_ms: send_queue.retry_at.map(|at| at.duration_since(Instant::now()).as_millis() as u64),
            queued_frames: send_queue.frames.frames(),
            queued_bytes: send_queue.frames.bytes(),
            sent_frames: self.sent.load(Ordering::Relaxed),
            received_frames: self.received.load(Ordering::Relaxed),
            dropped_frames: self.dropped.load(Ordering::Relaxed),
            last_error: send_queue.last_error.clone(),
        }
    }

    fn take(&self) -> Option<(BytesMut, usize)> {
        self.send_queue().frames.take()
    }

    fn drop_queued(&self) {
        self.count_dropped(std::mem::take(&mut self.send_queue().frames).frames());
    }
}

/// Creates the link to `node` and starts its task.
pub(super) fn start(shared: &Arc<Shared>, node: NodeId, addr: SocketAddr) -> Arc<LinkHandle> {
    let (sender, arrivals) = mpsc::channel(MAX_ARRIVALS);
    let send_queue =
        SendQueue { addr, state: LinkState::Closed, retry_at: None, last_error: None, frames: FrameQueue::default() };
    let peer = Arc::new(LinkHandle {
        node,
        send_queue: Mutex::new(send_queue),
        wake: Notify::new(),
        arrivals: sender,
        sent: AtomicU64::new(0),
        received: AtomicU64::new(0),
        dropped: AtomicU64::new(0),
        must_reconnect: AtomicBool::new(false),
    });
    let link = Link {
        shared: Arc::clone(shared),
        peer: Arc::clone(&peer),
        arrivals,
        connections: Vec::new(),
        known: None,
        opened_at: Instant::now(),
        calling: false,
        call_again: false,
        failures: 0,
        purpose: Purpose::Link,
        hub: None,
        detour: Detour::new(),
        last_use: (Instant::now(), 0),
    };
    spawn_boxed(&shared.tracker, link.run());
    peer
}

/// The task of a link.
struct Link {
    shared: Arc<Shared>,
    peer: Arc<LinkHandle>,
    arrivals: mpsc::Receiver<Arrival>,
    /// Direct ones before relayed ones, and the oldest first. The task writes to the last one and reads from all.
    connections: Vec<Connection>,
    /// The generation and address of the peer in the last accepted connection.
    known: Option<(Generation, SocketAddr)>,
    /// The time of the last change from no connection to one.
    opened_at: Instant,
    calling: bool,
    /// Whether to call the peer again although no frame is queued. This is set if the peer accepted the last call but
    /// closed it early, as a process does that is ending. Another call shows whether it has ended.
    call_again: bool,
    /// The number of failures in a row.
    failures: u32,
    /// The purpose of the next call. The path is doubted after a failed call or a broken connection.
    purpose: Purpose,
    /// The member that relays the connection to which the link writes.
    hub: Option<NodeId>,
    detour: Detour,
    /// When the link was last checked for use, and how many frames it had carried then.
    last_use: (Instant, u64),
}

impl Link {
    async fn run(mut self) {
        let stop = self.shared.stop.clone();
        loop {
            if self.peer.must_reconnect.swap(false, Ordering::Relaxed) {
                self.connections.iter().for_each(|connection| connection.end("the address of this node has changed"));
            }
            self.remove_closed_connections().await;
            if self.shared.config.faults.blocks(Protocol::Tcp, self.peer.addr()) {
                self.connections.iter().for_each(|connection| connection.end("a simulated fault blocks TCP"));
                self.remove_closed_connections().await;
            }
            self.end_revoked_connections().await;
            self.end_connections_of_old_version().await;
            self.update_hub();
            if self.hub.is_some() {
                self.try_other_path();
            }
            if let Some(current) = self.connections.last_mut() {
                if let Some((mut batch, frames)) = self.peer.take() {
                    let written = tokio::select! {
                        written = current.write(&mut batch, self.shared.config.write_within) => written,
                        () = async { stop.cancelled().await; sleep(FAREWELL_TIMEOUT).await } => false,
                    };
                    if !written {
                        // A part of a frame may have been sent, so nothing can follow it.
                        current.end("this node is stopping");
                    }
                    let count = if written { &self.peer.sent } else { &self.peer.dropped };
                    count.fetch_add(frames as u64, Ordering::Relaxed);
                    while let Ok(arrival) = self.arrivals.try_recv() {
                        self.handle_arrival(arrival).await;
                    }
                    continue;
                }
            } else {
                self.call_if_wanted();
            }
            let (retry_at, idle) = self.next_times();
            let redial_at = self.hub.and(self.detour.next_try_at());
            let check_use_at = self.last_use.0 + self.shared.config.close_unused_after;
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(arrival) = self.arrivals.recv() => self.handle_arrival(arrival).await,
                () = self.peer.wake.notified() => {}
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => self.end_backoff(),
                () = sleep_until(redial_at.unwrap_or_else(Instant::now)), if redial_at.is_some() => {}
                () = sleep_until(check_use_at), if !self.connections.is_empty() => self.close_if_unused(),
                () = sleep(self.shared.config.dismantle_after), if idle => {
                    if self.remove_if_idle() {
                        return;
                    }
                }
            }
        }
        let Some(current) = self.connections.last_mut() else { return };
        // The last frames may announce that this node leaves. The peer then need not suspect it first.
        let farewell = async {
            while let Some((mut batch, _)) = self.peer.take()
                && current.write(&mut batch, FAREWELL_TIMEOUT).await
            {}
        };
        let _ = timeout(FAREWELL_TIMEOUT, farewell).await;
    }

    /// Closes the connections if they have carried no frame since the last check, and the cluster is large.
    fn close_if_unused(&mut self) {
        let frames = self.peer.sent.load(Ordering::Relaxed) + self.peer.received.load(Ordering::Relaxed);
        let (_, before) = std::mem::replace(&mut self.last_use, (Instant::now(), frames));
        let config = &self.shared.config;
        if frames != before || config.credentials.as_ref().is_none_or(|credentials| credentials.scale().is_small()) {
            return;
        }
        self.close_connections(|_| true);
        self.note_closed(UNUSED.to_owned());
    }

    fn close_connections(&mut self, is_closed: impl FnMut(&mut Connection) -> bool) {
        for connection in self.connections.extract_if(.., is_closed) {
            self.shared.spawn(connection.close(self.shared.config.write_within));
        }
    }

    fn update_hub(&mut self) {
        let hub = self.connections.last().and_then(|current| current.hub);
        if std::mem::replace(&mut self.hub, hub) == hub {
            return;
        }
        if hub.is_none() && !self.connections.is_empty() {
            info!(node = %self.peer.node, "the link to a member is direct again");
        }
        self.detour.reset();
        let relayed = &mut self.shared.directory.lock().relayed;
        match hub {
            Some(hub) => relayed.insert(self.peer.node, hub),
            None => relayed.remove(&self.peer.node),
        };
    }

    /// Tries the direct path if the link is relayed, and otherwise a relay.
    fn try_other_path(&mut self) {
        if !self.detour.begin_try() {
            return;
        }
        let (shared, node, addr) = (Arc::clone(&self.shared), self.peer.node, self.peer.addr());
        if self.hub.is_some() {
            self.await_arrival(async move { Arrival::Tried(addr, shared.call_without_relay(node, addr).await) });
        } else {
            self.await_arrival(async move { Arrival::Tried(addr, shared.call_by_detour(node, addr).await) });
        }
    }

    /// Runs a call of this node. Unlike a call of the peer, its result waits until there is space, because the link
    /// begins no further call without it.
    fn await_arrival(&self, calling: impl Future<Output = Arrival> + Send + 'static) {
        let arrivals = self.peer.arrivals.clone();
        self.shared.spawn(async move { drop(arrivals.send(calling.await).await) });
    }

    /// Lets the next frame open a connection at once.
    fn note_closed(&mut self, reason: String) {
        self.failures = 0;
        self.purpose = if reason == UNUSED { Purpose::Link } else { Purpose::DoubtedLink };
        let mut send_queue = self.peer.send_queue();
        send_queue.state = LinkState::Closed;
        send_queue.last_error = Some(reason);
    }

    /// The time at which the backoff ends, and whether the link is idle.
    fn next_times(&self) -> (Option<Instant>, bool) {
        let send_queue = self.peer.send_queue();
        (send_queue.retry_at, self.connections.is_empty() && !self.calling)
    }

    /// Opens a connection if frames are waiting, or if a call must be repeated, unless the link is in backoff.
    fn call_if_wanted(&mut self) {
        let mut send_queue = self.peer.send_queue();
        let is_wanted = send_queue.frames.frames() > 0 || self.call_again;
        if self.calling || !is_wanted || send_queue.state == LinkState::Backoff {
            return;
        }
        self.call_again = false;
        if send_queue.state == LinkState::Closed {
            send_queue.state = LinkState::Connecting;
        }
        let addr = send_queue.addr;
        drop(send_queue);
        self.calling = true;
        let (shared, node, purpose) = (Arc::clone(&self.shared), self.peer.node, self.purpose);
        self.await_arrival(async move { Arrival::Called(addr, shared.call(node, addr, purpose).await) });
    }

    async fn handle_arrival(&mut self, arrival: Arrival) {
        match arrival {
            Arrival::Accepted(greeted) => {
                let addr = greeted.hello.cluster_addr;
                if let Err(refusal) = self.adopt(addr, greeted).await {
                    self.shared.note_refusal(&addr, &refusal);
                }
            }
            Arrival::Called(addr, called) => {
                self.calling = false;
                match self.adopt_own_call(addr, called).await {
                    // If the peer has called in the meantime, that connection is used.
                    Err(refusal) if self.connections.is_empty() => self.handle_failed_call(addr, refusal).await,
                    Ok(()) | Err(_) => {}
                }
            }
            Arrival::Tried(addr, called) => {
                let is_first = self.detour.end_try();
                let adopted = self.adopt_own_call(addr, called).await;
                let directory = self.shared.directory.lock();
                if let (Err(reason), Some(hub)) = (adopted, self.hub)
                    && is_first
                    && directory.expects_direct_link(self.peer.node)
                {
                    let (name, through) = (directory.name(self.peer.node), directory.name(hub));
                    warn!(name, through, %reason, "the direct link to a member fails, so another member relays it");
                }
            }
        }
    }

    /// Only the caller knows that a handshake has passed in both directions. So it is the one to close a relay.
    async fn adopt_own_call(&mut self, addr: SocketAddr, called: Called) -> Result<(), HandshakeError> {
        let greeted = called?;
        let is_direct = greeted.hub.is_none();
        self.adopt(addr, greeted).await?;
        self.detour.reset();
        self.close_connections(|connection| is_direct && connection.hub.is_some());
        Ok(())
    }

    /// Starts to use a connection. Refuses it if it comes from an earlier run of the peer, or from a second process
    /// with the peer's id, for example because a data directory was copied.
    ///
    /// The membership decides which of two such processes is the member, and then sends frames to the address of that
    /// process. Until then, the link keeps the process that is already connected.
    async fn adopt(&mut self, addr: SocketAddr, greeted: HandshakeResult) -> Result<(), HandshakeError> {
        let (generation, place) = (greeted.hello.generation, greeted.hello.cluster_addr);
        if let Some((known, there)) = self.known
            && (known, there) != (generation, place)
        {
            let is_connected = self.connections.iter().any(|connection| connection.ended().is_none());
            if place == there && generation < known {
                return Err(HandshakeError::OlderGeneration { found: generation, known });
            }
            if place != there && is_connected && self.peer.addr() != place {
                return Err(HandshakeError::SecondProcess { found: place, known: there });
            }
            for older in &self.connections {
                older.end("the peer has restarted");
            }
            self.remove_closed_connections().await;
        }
        self.known = Some((generation, place));
        while self.connections.len() >= MAX_CONNECTIONS {
            self.connections.remove(0);
        }
        let (shared, peer) = (Arc::clone(&self.shared), Arc::clone(&self.peer));
        let receive = move |received: Received| {
            peer.received.fetch_add(1, Ordering::Relaxed);
            shared.meters.count_received(received.frame.as_ref().ok(), received.bytes);
            let (shared, peer) = (Arc::clone(&shared), Arc::clone(&peer));
            async move { shared.take(&peer, received).await }
        };
        let ending = Arc::clone(&self.peer);
        let (connection, reading) =
            greeted.split(Arc::clone(&self.shared.memory), receive, move || ending.wake.notify_one());
        let first = self.connections.is_empty();
        self.connections.push(connection);
        self.connections.sort_by_key(|connection| connection.hub.is_some());
        if first {
            self.opened_at = Instant::now();
            self.last_use.0 = self.opened_at;
            {
                let mut send_queue = self.peer.send_queue();
                send_queue.addr = addr;
                send_queue.state = LinkState::Open;
                send_queue.retry_at = None;
            }
            // `LinkEvent::Up` is reported before any frame of the connection.
            self.report_event(addr, LinkEvent::Up).await;
        }
        self.shared.compare_roster_on_new_link(&self.peer);
        spawn_boxed(&self.shared.tracker, reading);
        Ok(())
    }

    async fn end_connections_of_old_version(&mut self) {
        let Some((generation, _)) = self.known else { return };
        if self.shared.handshake.check_version(self.peer.node, generation).is_err() {
            for connection in &self.connections {
                connection.end("the version of the peer is too old");
            }
            self.remove_closed_connections().await;
        }
    }

    /// Ends the connections of keys that no longer belong to the cluster.
    async fn end_revoked_connections(&mut self) {
        let Some(credentials) = &self.shared.config.credentials else { return };
        let mut ended = false;
        for connection in &self.connections {
            if connection.key.is_some_and(|key| !credentials.is_member(key)) {
                connection.end("the key of the peer was revoked");
                ended = true;
            }
        }
        if ended {
            self.remove_closed_connections().await;
        }
    }

    /// Removes connections that have ended. If none is left, the link closes. A short connection counts as a failure.
    /// Otherwise this node would call a peer in a tight loop if the peer always closes the connection at once.
    async fn remove_closed_connections(&mut self) {
        let mut reason = None;
        self.connections.retain(|connection| {
            let ended = connection.ended();
            if let Some(why) = ended {
                reason = Some(why.to_owned());
            }
            ended.is_none()
        });
        let (Some(reason), true) = (reason, self.connections.is_empty()) else {
            return;
        };
        let has_lasted = self.opened_at.elapsed() > self.shared.config.backoff_max;
        if has_lasted && reason == UNUSED {
            return self.note_closed(reason);
        }
        info!(node = %self.peer.node, %reason, "a peer connection has ended");
        let addr = self.peer.addr();
        if has_lasted {
            self.note_closed(reason.clone());
        } else {
            self.begin_backoff(reason.clone());
        }
        self.report_event(addr, LinkEvent::Closed(reason)).await;
    }

    /// Handles a call that led to no connection.
    async fn handle_failed_call(&mut self, addr: SocketAddr, refusal: HandshakeError) {
        let event = if refusal.is_connection_refused() {
            LinkEvent::Refused
        } else if refusal.is_connect_failure() {
            LinkEvent::NoConnection(refusal.to_string())
        } else {
            LinkEvent::Unreachable(refusal.to_string())
        };
        if self.failures == 0 {
            info!(node = %self.peer.node, %addr, reason = %refusal, "cannot connect to a peer");
        }
        self.call_again = self.failures == 0 && refusal.is_closed_early();
        self.peer.drop_queued();
        if Detour::may_help(&refusal, self.failures + 1, self.purpose == Purpose::DoubtedLink) {
            self.try_other_path();
        }
        self.begin_backoff(refusal.to_string());
        self.report_event(addr, event).await;
    }

    fn begin_backoff(&mut self, reason: String) {
        let config = &self.shared.config;
        let longest = config.backoff_min.saturating_mul(1 << self.failures.min(16)).min(config.backoff_max);
        (self.failures, self.purpose) = (self.failures.saturating_add(1), Purpose::DoubtedLink);
        // Up to half of the delay is random, so that nodes that have lost the same peer do not all call it at the same
        // moment.
        let pause = longest.mul_f64(rand::random_range(0.5..=1.0));
        let mut send_queue = self.peer.send_queue();
        send_queue.state = LinkState::Backoff;
        send_queue.retry_at = Some(Instant::now() + pause);
        send_queue.last_error = Some(reason);
    }

    fn end_backoff(&mut self) {
        let mut send_queue = self.peer.send_queue();
        send_queue.retry_at = None;
        if send_queue.state == LinkState::Backoff {
            send_queue.state = LinkState::HalfOpen;
        }
    }

    /// Removes the link if neither a frame nor a connection is waiting. The table of links is locked during the check,
    /// so none can be added at the same time.
    fn remove_if_idle(&mut self) -> bool {
        let mut peers = self.shared.peers();
        let idle = self.peer.send_queue().frames.frames() == 0 && self.arrivals.is_empty();
        if idle {
            peers.remove(&self.peer.node);
        }
        idle
    }

    async fn report_event(&self, addr: SocketAddr, event: LinkEvent) {
        let report = Incoming::Link { node: self.peer.node, addr, event };
        tokio::select! {
            () = self.shared.stop.cancelled() => {}
            _ = self.shared.incoming.send(report) => {}
        }
    }
}
