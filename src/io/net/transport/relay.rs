//! Opens connections to nodes that cannot be dialled, with the help of their hubs.
//!
//! ```text
//! caller                     hub                     node
//!   | --- Connect, on a link --> |                       |
//!   | <-- Answer --------------- | --- Come, on a link -> |
//!   | === Join, by TCP ========> | <== Join, by TCP ===== |
//!   | <============== handshake and frames =============> |
//! ```
//!
//! - The hub copies bytes between the two new connections. The handshake runs from end to end, so the hub can neither
//!   read nor change the frames.
//! - A caller that can be dialled names its address. The node then joins there, and nothing is relayed.
//! - A ticket is random, travels only on links, and is valid for a few seconds. A connection without one is closed.
//! - Each relay has its own connections and small buffers. So it delays no frame of the hub's links, and a slow end
//!   slows down only the other end.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, select_ok};
use parking_lot::Mutex;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout};

use super::connection::{HandshakeError, HandshakeResult, Purpose};
use super::preamble::Preamble;
use super::{Shared, add_connection};
use crate::log::debug;
use flockwork_model::id::NodeId;
use flockwork_model::reach::{Reach, node_of_alias};
use flockwork_model::wire::{CallTicket, Frame, RelayMessage};

/// The number of connections that one node relays at a time. Each takes two file descriptors.
const MAX_RELAYS: usize = 1_024;
/// The number of calls that a node is joining at a time.
const MAX_JOINS: usize = 256;
/// The bytes that a relay holds for each direction.
const BUFFER_BYTES: usize = 64 << 10;
/// How long a way to a node is tried alone, before the next one is tried beside it.
const HEAD_START: Duration = Duration::from_millis(250);

/// What arrives for a ticket.
#[derive(Debug)]
enum Arrival {
    Joined(TcpStream),
    Answered { refusal: Option<String> },
}

/// The calls in which this node takes part.
#[derive(Debug)]
pub(super) struct Relays {
    tickets: Mutex<BTreeMap<CallTicket, mpsc::Sender<Arrival>>>,
    relays: Arc<Semaphore>,
    joins: Arc<Semaphore>,
}

impl Default for Relays {
    fn default() -> Self {
        let (relays, joins) = (Arc::new(Semaphore::new(MAX_RELAYS)), Arc::new(Semaphore::new(MAX_JOINS)));
        Self { tickets: Mutex::default(), relays, joins }
    }
}

impl Relays {
    /// Passes on a connection that has named `ticket`. Returns false if no call waits for it.
    pub(super) fn handle_join(&self, ticket: CallTicket, stream: TcpStream) -> bool {
        self.deliver(ticket, Arrival::Joined(stream))
    }

    fn deliver(&self, ticket: CallTicket, arrival: Arrival) -> bool {
        self.tickets.lock().get(&ticket).is_some_and(|call| call.try_send(arrival).is_ok())
    }
}

/// A ticket that is valid until this value is dropped.
struct OpenTicket {
    shared: Arc<Shared>,
    ticket: CallTicket,
    arrivals: mpsc::Receiver<Arrival>,
}

impl OpenTicket {
    fn new(shared: &Arc<Shared>, ticket: CallTicket) -> Self {
        let (sender, arrivals) = mpsc::channel(2);
        shared.relays.tickets.lock().insert(ticket, sender);
        Self { shared: Arc::clone(shared), ticket, arrivals }
    }

    /// Waits for the next arrival. `missing` describes its absence.
    async fn next(&mut self, missing: &str) -> io::Result<Arrival> {
        let arrival = timeout(self.shared.config.hello_within, self.arrivals.recv()).await;
        match arrival.ok().flatten().ok_or_else(|| io::Error::other(missing))? {
            Arrival::Answered { refusal: Some(reason) } => Err(io::Error::other(reason)),
            arrival @ (Arrival::Answered { refusal: None } | Arrival::Joined(_)) => Ok(arrival),
        }
    }

    async fn next_connection(&mut self) -> io::Result<TcpStream> {
        loop {
            if let Arrival::Joined(stream) = self.next("the node does not call back").await? {
                return Ok(stream);
            }
        }
    }
}

impl Drop for OpenTicket {
    fn drop(&mut self) {
        self.shared.relays.tickets.lock().remove(&self.ticket);
    }
}

/// One way to a node that does not listen at its cluster address.
#[derive(Debug, Clone, Copy)]
enum Way {
    /// This node dials the address at which the node listens.
    Dial(SocketAddr),
    /// This hub asks the node to dial this node.
    CallBack(NodeId),
    /// This hub relays the connection.
    Relay(NodeId),
}

impl Shared {
    /// Opens a connection to `node`, whose cluster address is `addr`.
    ///
    /// If the node is not at that address, no failure is a refusal, because it would not show that the node has ended.
    pub(super) async fn call(
        self: &Arc<Self>,
        node: NodeId,
        addr: SocketAddr,
        purpose: Purpose,
    ) -> Result<HandshakeResult, HandshakeError> {
        let Some(ways) = self.ways_to(node, addr, purpose) else {
            return self.handshake.call(Some(node), addr, purpose).await;
        };
        let no_path = |reason: String| HandshakeError::Connect(io::Error::other(reason));
        if ways.is_empty() {
            return Err(no_path(
                "it cannot be dialled, and has no link to a member that could pass the call on".to_owned(),
            ));
        }
        let reasons = Mutex::new(Vec::new());
        let tries = ways.into_iter().zip(0..).map(|(way, position)| {
            let reasons = &reasons;
            async move {
                sleep(HEAD_START * position).await;
                self.try_way(way, node, addr, purpose).await.map_err(|reason| reasons.lock().push(reason))
            }
            .boxed()
        });
        let first = select_ok(tries).await.map(|(greeted, _)| greeted);
        first.map_err(|()| no_path(reasons.lock().join("; ")))
    }

    /// The ways to `node`, the best first. `None` if it listens at `addr`.
    fn ways_to(&self, node: NodeId, addr: SocketAddr, purpose: Purpose) -> Option<Vec<Way>> {
        let directory = self.directory.lock();
        let Some(reach @ Reach { listens_at, hubs, .. }) = directory.reach(node, addr) else {
            return node_of_alias(addr).map(|_| Vec::new());
        };
        // A hub asks the node to call back over their link, so only a tunnel can take this way.
        let me = self.config.hello.node;
        let as_hub = (purpose == Purpose::Tunnel && hubs.contains(&me)).then_some(Way::CallBack(me));
        let hubs = hubs.iter().copied().filter(|hub| directory.hub_address(*hub).is_some());
        let is_apart = directory.own.as_ref().is_some_and(|own| reach.is_apart_from(own));
        let call_backs = hubs.clone().filter(|_| directory.own.is_none()).map(Way::CallBack);
        let dial = (!is_apart).then_some(Way::Dial(*listens_at));
        Some(as_hub.into_iter().chain(dial).chain(call_backs).chain(hubs.map(Way::Relay)).collect())
    }

    async fn try_way(
        self: &Arc<Self>,
        way: Way,
        node: NodeId,
        addr: SocketAddr,
        purpose: Purpose,
    ) -> Result<HandshakeResult, String> {
        let (hub, is_relayed) = match way {
            Way::Dial(at) => {
                return self.handshake.call(Some(node), at, purpose).await.map_err(|error| format!("at {at}: {error}"));
            }
            Way::CallBack(hub) => (hub, false),
            Way::Relay(hub) => (hub, true),
        };
        let calling = async {
            let stream = self.connect_through(hub, node, is_relayed).await.map_err(HandshakeError::Connect)?;
            self.handshake.call_over(std::future::ready(Ok(stream)), Some(node), addr, purpose).await
        };
        let mut greeted =
            calling.await.map_err(|error| format!("through {}: {error}", self.directory.lock().name(hub)))?;
        greeted.hub = is_relayed.then_some(hub);
        Ok(greeted)
    }

    async fn connect_through(self: &Arc<Self>, hub: NodeId, to: NodeId, is_relayed: bool) -> io::Result<TcpStream> {
        let mut open = OpenTicket::new(self, CallTicket(rand::random()));
        let join_at = (!is_relayed).then_some(self.config.hello.cluster_addr);
        if hub == self.config.hello.node {
            self.pass_call_on(open.ticket, to, join_at).map_err(io::Error::other)?;
            return open.next_connection().await;
        }
        let hub_addr =
            self.directory.lock().hub_address(hub).ok_or_else(|| io::Error::other("it is no hub any more"))?;
        self.send(hub, hub_addr, &Frame::Relay(RelayMessage::Connect { ticket: open.ticket, to, join_at }));
        match open.next("that member does not answer").await? {
            Arrival::Joined(stream) => Ok(stream),
            Arrival::Answered { .. } if is_relayed => self.join(hub_addr, open.ticket).await,
            Arrival::Answered { .. } => open.next_connection().await,
        }
    }

    async fn join(&self, addr: SocketAddr, ticket: CallTicket) -> io::Result<TcpStream> {
        let mut stream = timeout(self.config.connect_within, TcpStream::connect(addr)).await??;
        stream.set_nodelay(true)?;
        Preamble::Join(ticket).write(&mut stream).await?;
        Ok(stream)
    }

    /// Handles a message from the node `from`, whose cluster address is `addr`.
    pub(super) fn handle_relay_message(self: &Arc<Self>, from: NodeId, addr: SocketAddr, message: RelayMessage) {
        match message {
            RelayMessage::Keep => {}
            RelayMessage::Connect { ticket, to, join_at } => {
                let refusal = self.pass_call_on(ticket, to, join_at).err().map(str::to_owned);
                self.send(from, addr, &Frame::Relay(RelayMessage::Answer { ticket, refusal }));
            }
            RelayMessage::Answer { ticket, refusal } => {
                self.relays.deliver(ticket, Arrival::Answered { refusal });
            }
            RelayMessage::Come { ticket, join_at } => {
                let Ok(place) = Arc::clone(&self.relays.joins).try_acquire_owned() else { return };
                let (this, at) = (Arc::clone(self), join_at.unwrap_or(addr));
                self.spawn(async move {
                    let _place = place;
                    match async { this.handshake.answer(this.join(at, ticket).await?).await }.await {
                        Ok(mut greeted) => {
                            greeted.hub = join_at.is_none().then_some(from);
                            add_connection(&this, greeted, at);
                        }
                        // The caller drops its other ways when one has succeeded.
                        Err(reason) => debug!(%at, %reason, "a call through a hub has failed"),
                    }
                });
            }
        }
    }

    /// Tells the node `to` to join a call. Without `join_at`, this node relays it.
    fn pass_call_on(self: &Arc<Self>, ticket: CallTicket, to: NodeId, join_at: Option<SocketAddr>) -> Result<(), &str> {
        let peer = self.peers().get(&to).filter(|peer| peer.is_open()).cloned();
        let peer = peer.ok_or("that member has no link to the node")?;
        if join_at.is_none() {
            let place = Arc::clone(&self.relays.relays).try_acquire_owned();
            let place = place.map_err(|_| "that member relays as many connections as it may")?;
            let open = OpenTicket::new(self, ticket);
            self.spawn(async move {
                let _place = place;
                if let Err(reason) = relay(open).await {
                    debug!(%to, %reason, "a relay has ended");
                }
            });
        }
        self.send(to, peer.addr(), &Frame::Relay(RelayMessage::Come { ticket, join_at }));
        Ok(())
    }
}

/// Waits for both ends of a call, and copies bytes between them until they close their connections.
async fn relay(mut open: OpenTicket) -> io::Result<()> {
    let (mut one, mut other) = (open.next_connection().await?, open.next_connection().await?);
    open.shared.handshake.prepare(&one)?;
    open.shared.handshake.prepare(&other)?;
    drop(open);
    copy_bidirectional_with_sizes(&mut one, &mut other, BUFFER_BYTES, BUFFER_BYTES).await.map(drop)
}
