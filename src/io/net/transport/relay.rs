//! Opens connections to nodes that this node cannot dial, with the help of a third member: the *hub*.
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
//! - A node joins a hub on the path of their link, which may be relayed itself. So any chain of members connects its ends.
//! - A ticket is random, travels only on links, and is valid for a few seconds. A connection without one is closed.
//! - Each relay has its own connections and small buffers. So it delays no frame of the hub's links, and a slow end
//!   slows down only the other end.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use super::connection::HandshakeError;
use super::preamble::Preamble;
use super::{LinkState, Shared, add_connection};
use crate::log::debug;
use flockwork_model::id::NodeId;
use flockwork_model::wire::{CallTicket, Frame, RelayMessage};

/// The number of connections that one node relays at a time. Each takes two file descriptors.
const MAX_RELAYS: usize = 1_024;
/// The number of calls that a node is joining at a time.
const MAX_JOINS: usize = 256;
/// The bytes that a relay holds for each direction.
const BUFFER_BYTES: usize = 64 << 10;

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

impl Shared {
    /// Returns a connection with `to`, before its handshake. `hub` relays it, or asks `to` to call back.
    pub(super) async fn connect_through(
        self: &Arc<Self>,
        hub: NodeId,
        to: NodeId,
        is_relayed: bool,
    ) -> io::Result<TcpStream> {
        let mut open = OpenTicket::new(self, CallTicket(rand::random()));
        let join_at = if is_relayed { None } else { self.dialled_at() };
        if hub == self.config.hello.node {
            self.pass_call_on(open.ticket, to, join_at).map_err(io::Error::other)?;
            return open.next_connection().await;
        }
        let hub_addr =
            self.directory.lock().link_address(hub).ok_or_else(|| io::Error::other("it is no hub any more"))?;
        self.send(hub, hub_addr, &Frame::Relay(RelayMessage::Connect { ticket: open.ticket, to, join_at }));
        match open.next("that member does not answer").await? {
            Arrival::Joined(stream) => Ok(stream),
            Arrival::Answered { .. } if is_relayed => self.join_hub(hub, hub_addr, open.ticket).await,
            Arrival::Answered { .. } => open.next_connection().await,
        }
    }

    fn join_hub(
        self: &Arc<Self>,
        hub: NodeId,
        addr: SocketAddr,
        ticket: CallTicket,
    ) -> BoxFuture<'_, io::Result<TcpStream>> {
        Box::pin(async move {
            let Some(next_hub) = self.hub_to(hub) else {
                let listens_at = self.directory.lock().reach(hub, addr).map_or(addr, |reach| reach.listens_at);
                return self.join(listens_at, ticket).await;
            };
            // This limit also ends a circle of hubs.
            let _place = self.relays.joins.try_acquire().map_err(io::Error::other)?;
            let mut stream = timeout(self.config.connect_within, self.connect_through(next_hub, hub, true)).await??;
            Preamble::Join(ticket).write(&mut stream).await?;
            Ok(stream)
        })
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
                let this = Arc::clone(self);
                self.spawn(async move {
                    let _place = place;
                    if let Err(reason) = this.answer_through(from, addr, ticket, join_at).await {
                        // The caller drops its other ways when one has succeeded.
                        debug!(hub = %from, %reason, "a call through a hub has failed");
                    }
                });
            }
        }
    }

    /// Joins the call that `hub` has passed on.
    async fn answer_through(
        self: &Arc<Self>,
        hub: NodeId,
        hub_addr: SocketAddr,
        ticket: CallTicket,
        join_at: Option<SocketAddr>,
    ) -> Result<(), HandshakeError> {
        let mut stream = match join_at {
            Some(caller) => self.join(caller, ticket).await?,
            None => self.join_hub(hub, hub_addr, ticket).await?,
        };
        let preamble = timeout(self.config.hello_within, Preamble::read(&mut stream)).await;
        if let Some(Preamble::Join(inner)) = preamble.map_err(|_| HandshakeError::Silent)?? {
            // This node is the hub of a further call.
            self.relays.handle_join(inner, stream);
            return Ok(());
        }
        let mut greeted = self.handshake.answer(stream).await?;
        greeted.hub = join_at.is_none().then_some(hub);
        add_connection(self, greeted, join_at.unwrap_or(hub_addr));
        Ok(())
    }

    /// Tells the node `to` to join a call. Without `join_at`, this node relays it.
    fn pass_call_on(self: &Arc<Self>, ticket: CallTicket, to: NodeId, join_at: Option<SocketAddr>) -> Result<(), &str> {
        let link = self.peers().get(&to).map(|peer| (peer.status().state, peer.addr()));
        let addr = match link {
            Some((LinkState::Open, addr)) => Some(addr),
            // A large cluster closes unused links. The message opens this one again.
            Some((LinkState::Closed | LinkState::Connecting, _)) | None => self.directory.lock().link_address(to),
            Some((LinkState::Backoff | LinkState::HalfOpen, _)) => None,
        };
        let addr = addr.ok_or("that member has no link to the node")?;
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
        self.send(to, addr, &Frame::Relay(RelayMessage::Come { ticket, join_at }));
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
