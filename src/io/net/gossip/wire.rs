//! Sends and receives gossip messages for the gossip library, in place of a socket.
//!
//! - A message that fits into one safe packet travels as a datagram. It is compressed if that makes it smaller.
//! - A larger message travels over the peer connection. It is compressed if the receiver can read that.
//! - So does an answer to a message that came that way, and each message from or to a node with a
//!   [`Reach`](flockwork_model::reach::Reach) or a relayed link. While datagrams get no answer, an open link carries a copy.
//! - Datagrams are sent only to addresses where a handshake over TCP with a node of this cluster has succeeded. They
//!   are accepted only from such addresses. The first message to any other address is not sent. Instead a handshake
//!   begins ([`AddressQueue`]), and after its success the library gossips with that node again. So a forged datagram
//!   can neither add members nor make a node call addresses other than that of the sender.
//! - Sending only puts a message into a queue, because the library sends and receives in one task. If the queue is
//!   full, the message is lost, and the next round repeats its content.
//! - A node of a large cluster that is behind with its messages answers few comparisons. Their callers have other partners.
//! - Every received message passes the [`MessageCheck`] first.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use chitchat::transport::Socket;
use chitchat::{ChitchatMessage, Serializable};
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use tokio::sync::{Notify, mpsc};

use crate::clock::latest_generation;
use crate::datagram::{self, Datagrams, GossipPacket};
use crate::limits::throttle::Throttle;
use crate::transport::{GossipFrame, Transport};
use flockwork_model::id::NodeId;
use flockwork_model::reach::{alias, node_of_alias};
use flockwork_model::scale::{QUICK_CLUSTER, Scale};
use flockwork_model::wire::Frame;

use super::calls::Calls;
use super::message_check::{
    CheckedMessage, Introduction, MAX_MESSAGE_BYTES, MessageCheck, NodeRun, digest_entries_of_call,
};
use super::news;
use super::view::EPOCH_BITS;
use crate::log::{debug, error, warn};

/// The first byte of a datagram's payload.
const PLAIN: u8 = 0;
const COMPRESSED: u8 = 1;
/// Shorter messages are not compressed, because that gains too little.
const MIN_COMPRESSED_BYTES: usize = 256;

/// The shortest time between two answers to comparisons, while other messages wait.
const BUSY_ANSWER_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest time between two answers with all keys of a large cluster. Further new nodes are referred to others.
const LONE_ANSWER_INTERVAL: Duration = Duration::from_secs(1);

/// The connection of the gossip library to the network. It outlives restarts of the library.
pub(super) struct Wire {
    datagrams: Datagrams,
    transport: Transport,
    check: Mutex<MessageCheck>,
    inbox: tokio::sync::Mutex<Inbox>,
    packer: Mutex<Packer>,
    refusals: Throttle,
    busy_answers: Throttle,
    lone_answers: Throttle,
    pub(super) calls: Mutex<Calls>,
    /// The members whose messages are dropped.
    pub(super) ignored: Mutex<BTreeMap<NodeId, SocketAddr>>,
    /// Whether news has arrived since the view was updated.
    pub(super) has_got_news: AtomicBool,
    /// The runs that news has introduced, until the library is told.
    pub(super) introduced: Mutex<Vec<Introduction>>,
    /// The library's state has changed, or a run was introduced.
    pub(super) changed: Notify,
    /// Entries of the digests that have arrived.
    pub(super) digest_entries: AtomicU64,
    /// Handshakes with nodes that this node wants to gossip with.
    pub(super) wanted: AddressQueue,
    /// Handshakes with senders of datagrams at whose address no handshake has succeeded yet.
    pub(super) strangers: AddressQueue,
    /// Whether the first call of a node that knows no other one goes to `newcomers`, and not to the library.
    pub(super) refers_newcomers: AtomicBool,
    pub(super) newcomers: AddressQueue,
    /// Datagrams that were ignored because no handshake with a node at their sender's address has succeeded.
    pub(super) from_strangers: AtomicU64,
    /// Messages that the message check refused.
    pub(super) refused: AtomicU64,
    /// How often a run of a node was refused because the digest had no space for it.
    pub(super) kept_out: AtomicU64,
    /// Messages that were dropped because their sender's address is unknown.
    pub(super) dropped: AtomicU64,
    /// Messages sent as datagrams.
    pub(super) by_datagram: Meter,
    /// Messages sent over peer connections.
    pub(super) by_link: Meter,
    /// Messages received as datagrams.
    pub(super) from_datagram: Meter,
    /// Messages received over peer connections.
    pub(super) from_link: Meter,
}

/// A queue of addresses that need a handshake or an answer. An address that does not fit is dropped, and a later message adds it
/// again.
#[derive(Debug)]
pub(super) struct AddressQueue {
    queue: mpsc::Sender<SocketAddr>,
    inbox: tokio::sync::Mutex<mpsc::Receiver<SocketAddr>>,
    /// Addresses that wait, or are being served.
    pending: Mutex<BTreeSet<SocketAddr>>,
}

impl AddressQueue {
    fn new(most: usize) -> Self {
        let (queue, inbox) = mpsc::channel(most);
        Self { queue, inbox: tokio::sync::Mutex::new(inbox), pending: Mutex::default() }
    }

    fn pending(&self) -> MutexGuard<'_, BTreeSet<SocketAddr>> {
        self.pending.lock()
    }

    fn add(&self, addr: SocketAddr) {
        let mut pending = self.pending();
        if !pending.contains(&addr) && self.queue.try_send(addr).is_ok() {
            pending.insert(addr);
        }
    }

    /// The next address to serve.
    pub(super) async fn next(&self) -> Option<SocketAddr> {
        self.inbox.lock().await.recv().await
    }

    /// Reports that the address was served, with success or not.
    pub(super) fn end(&self, addr: SocketAddr) {
        self.pending().remove(&addr);
    }
}

/// The number of messages on one path, and their size on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Traffic {
    /// The number of messages.
    pub messages: u64,
    /// Their size in bytes, without the headers of lower layers.
    pub bytes: u64,
}

/// The counters behind [`Traffic`].
#[derive(Debug, Default)]
pub(super) struct Meter {
    messages: AtomicU64,
    bytes: AtomicU64,
}

impl Meter {
    fn count(&self, bytes: usize) {
        self.messages.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn read(&self) -> Traffic {
        Traffic { messages: self.messages.load(Ordering::Relaxed), bytes: self.bytes.load(Ordering::Relaxed) }
    }
}

struct Inbox {
    datagrams: mpsc::Receiver<GossipPacket>,
    frames: mpsc::Receiver<GossipFrame>,
    unpacker: Unpacker,
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl Wire {
    pub(super) fn new(
        own: NodeId,
        datagrams: Datagrams,
        datagram_inbox: mpsc::Receiver<GossipPacket>,
        transport: Transport,
        frame_inbox: mpsc::Receiver<GossipFrame>,
    ) -> Self {
        Self {
            datagrams,
            transport,
            check: Mutex::new(MessageCheck::new(own)),
            inbox: tokio::sync::Mutex::new(Inbox {
                datagrams: datagram_inbox,
                frames: frame_inbox,
                unpacker: Unpacker::default(),
            }),
            packer: Mutex::default(),
            refusals: Throttle::default(),
            busy_answers: Throttle::new(BUSY_ANSWER_INTERVAL),
            lone_answers: Throttle::new(LONE_ANSWER_INTERVAL),
            calls: Mutex::default(),
            ignored: Mutex::default(),
            has_got_news: AtomicBool::new(false),
            introduced: Mutex::default(),
            changed: Notify::new(),
            digest_entries: AtomicU64::new(0),
            wanted: AddressQueue::new(256),
            strangers: AddressQueue::new(16),
            refers_newcomers: AtomicBool::new(false),
            newcomers: AddressQueue::new(256),
            from_strangers: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            kept_out: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            by_datagram: Meter::default(),
            by_link: Meter::default(),
            from_datagram: Meter::default(),
            from_link: Meter::default(),
        }
    }

    pub(super) fn transport(&self) -> &Transport {
        &self.transport
    }

    /// Logs that no node of this cluster answers at `addr`. If gossip arrives from there, this is a warning, because a
    /// firewall may block TCP.
    pub(super) fn note_failed_greeting(&self, addr: SocketAddr, was_heard: bool, reason: &str) {
        if was_heard && let Some(left_out) = self.refusals.admit() {
            warn!(
                %addr, reason, left_out,
                "ignored gossip from an address where no node answers over TCP: check the firewall"
            );
        } else {
            debug!(%addr, reason, "no node of this cluster answers at this address");
        }
    }

    /// Whether a handshake with this node at this address has succeeded.
    pub(super) fn has_greeted(&self, run: &NodeRun) -> bool {
        self.transport.node_at(run.addr) == Some(run.node)
    }

    pub(super) fn check(&self) -> MutexGuard<'_, MessageCheck> {
        self.check.lock()
    }

    /// Sends a message in the library's format to each of these addresses.
    pub(super) fn send(&self, addresses: &[SocketAddr], plain: &[u8]) {
        let payload = self.packer.lock().pack(plain);
        // The library may still know an earlier run of this node.
        for to in addresses.iter().copied().filter(|to| !self.transport.is_own(*to)) {
            if let Some(node) = self.transport.indirect_node_at(to) {
                // An answer has no address of its own.
                let addr = if to == alias(node, 0) { self.transport.address_of(node) } else { Some(to) };
                addr.into_iter().for_each(|addr| self.send_by_link(node, addr, plain, &payload));
                continue;
            }
            let Some(greeted) = self.transport.node_at(to) else {
                self.wanted.add(to);
                continue;
            };
            let fits = payload.len() <= datagram::SAFE_BYTES && !self.transport.needs_link(greeted, to);
            if fits && self.datagrams.send_gossip(to, &payload) {
                self.by_datagram.count(payload.len());
                // A node that knows no member sends no pings, which would show that datagrams are lost.
                if digest_entries_of_call(plain) == 1 {
                    self.datagrams.note_question(to);
                }
                if !(self.datagrams.are_in_doubt(to) && self.transport.is_connected(greeted)) {
                    continue;
                }
            }
            // Another node may have taken the address since the handshake.
            let node = self.check().run_at(to).map_or(greeted, |run| run.node);
            self.send_by_link(node, to, plain, &payload);
        }
    }

    /// Sends a message, which is `packed` as a datagram, over the link to `node`.
    fn send_by_link(&self, node: NodeId, addr: SocketAddr, plain: &[u8], packed: &[u8]) {
        let message = if packed[0] == COMPRESSED { packed } else { plain };
        self.by_link.count(message.len());
        self.transport.send_frame(node, addr, &Frame::Gossip(message.to_vec()));
    }

    /// The next message that is safe for the library. Never returns after the node has stopped.
    async fn receive(&self) -> (SocketAddr, ChitchatMessage) {
        loop {
            let is_behind;
            let (from, by_link, message) = {
                let mut inbox = self.inbox.lock().await;
                let Inbox { datagrams, frames, unpacker } = &mut *inbox;
                is_behind = datagrams.len() + frames.len() > 1;
                tokio::select! {
                    Some((from, payload)) = datagrams.recv() => {
                        if !self.transport.accepts_datagrams_from(from) {
                            count(&self.from_strangers);
                            self.strangers.add(from);
                            continue;
                        }
                        self.from_datagram.count(payload.len());
                        (from, false, unpacker.unpack(&payload))
                    }
                    Some((from, message)) = frames.recv() => {
                        self.from_link.count(message.len());
                        if self.transport.address_of(from).is_none() {
                            count(&self.dropped);
                            continue;
                        }
                        // A message of the library begins with another byte.
                        let is_compressed = message.first() == Some(&COMPRESSED);
                        // The alias sends the answer back over the link.
                        (alias(from, 0), true, if is_compressed { unpacker.unpack(&message) } else { Some(message) })
                    }
                    // Both channels have closed, so the node stops and will end this task.
                    else => std::future::pending().await,
                }
            };
            if self.ignored.lock().iter().any(|(node, addr)| [*addr, alias(*node, 0)].contains(&from)) {
                continue;
            }
            let sender = || node_of_alias(from).and_then(|node| self.transport.address_of(node)).unwrap_or(from);
            let named = message.as_deref().map_or(0, digest_entries_of_call);
            if is_behind && named > QUICK_CLUSTER && self.busy_answers.admit().is_none() {
                continue;
            }
            let calls_alone = named == 1;
            let admitted = match message {
                Some(message) => {
                    let Some(message) = self.check().without_old_news(message) else { continue };
                    self.has_got_news.fetch_or(news::operations_in(&message).is_some(), Ordering::Relaxed);
                    let is_confirmed = |run: &NodeRun| by_link || self.has_greeted(run);
                    let admitted = self.check().admit(&message, latest_generation(), is_confirmed);
                    admitted.map_err(|reason| reason.to_string())
                }
                None => Err("its payload cannot be decompressed".to_owned()),
            };
            match admitted {
                Ok(CheckedMessage {
                    message,
                    kept_out,
                    from_the_future,
                    digest_entries,
                    introduced,
                    is_first_call,
                }) => {
                    if !by_link && matches!(message, ChitchatMessage::SynAck { .. }) {
                        self.datagrams.note_answer(from);
                    }
                    // A new node repeats its call if the seed is slow.
                    let is_repeated = || calls_alone && self.lone_answers.admit().is_none();
                    if self.refers_newcomers.load(Ordering::Relaxed) && (is_first_call || is_repeated()) {
                        self.newcomers.add(from);
                        continue;
                    }
                    self.digest_entries.fetch_add(digest_entries as u64, Ordering::Relaxed);
                    if !introduced.is_empty() {
                        self.introduced.lock().extend(introduced);
                        self.changed.notify_one();
                    }
                    if let Some(run) = from_the_future
                        && let Some(left_out) = self.refusals.admit()
                    {
                        let (node, generation) = (run.node, run.generation >> EPOCH_BITS);
                        let reason = "its generation (start time) is over 2^36 s after 1970: correct its clock";
                        warn!(%node, generation, addr = %run.addr, left_out, reason, "ignored a node");
                    }
                    if kept_out > 0 {
                        self.kept_out.fetch_add(kept_out as u64, Ordering::Relaxed);
                        if let Some(left_out) = self.refusals.admit() {
                            error!(from = %sender(), kept_out, left_out, "refused new nodes: too many runs are known");
                        }
                    }
                    return (from, message);
                }
                Err(reason) => {
                    count(&self.refused);
                    if let Some(left_out) = self.refusals.admit() {
                        warn!(from = %sender(), reason, left_out, "refused a gossip message");
                    }
                }
            }
        }
    }
}

/// Compresses messages into payloads of datagrams. The compressor is kept, because creating one takes longer than
/// compressing most messages. It is `None` if there was not enough memory for one. Then messages are not compressed.
struct Packer(Option<zstd::bulk::Compressor<'static>>);

impl Default for Packer {
    fn default() -> Self {
        Self(zstd::bulk::Compressor::new(1).ok())
    }
}

impl Packer {
    /// The payload of a datagram that carries the message `plain`.
    fn pack(&mut self, plain: &[u8]) -> Vec<u8> {
        let worth_it = self.0.as_mut().filter(|_| plain.len() >= MIN_COMPRESSED_BYTES);
        let compressed = worth_it.and_then(|compressor| compressor.compress(plain).ok());
        match compressed.filter(|compressed| compressed.len() < plain.len()) {
            Some(compressed) => [&[COMPRESSED], &compressed[..]].concat(),
            None => [&[PLAIN], plain].concat(),
        }
    }
}

/// Decompresses payloads. The decompressor is kept for the same reason.
pub(super) struct Unpacker(Option<zstd::bulk::Decompressor<'static>>);

impl Default for Unpacker {
    fn default() -> Self {
        Self(zstd::bulk::Decompressor::new().ok())
    }
}

impl std::fmt::Debug for Unpacker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Unpacker").finish_non_exhaustive()
    }
}

impl Unpacker {
    fn unpack(&mut self, payload: &[u8]) -> Option<Vec<u8>> {
        match payload {
            [PLAIN, plain @ ..] => Some(plain.to_vec()),
            [COMPRESSED, compressed @ ..] => self.decompress(compressed, MAX_MESSAGE_BYTES),
            _ => None,
        }
    }

    /// Decompresses `compressed`. `None` if the result is longer than `most_bytes`, or if the input is damaged.
    pub(super) fn decompress(&mut self, compressed: &[u8], most_bytes: usize) -> Option<Vec<u8>> {
        // A frame states the length of its content, so a larger buffer is never needed.
        let told = zstd::zstd_safe::get_frame_content_size(compressed).ok().flatten();
        let room = told.and_then(|bytes| usize::try_from(bytes).ok()).map_or(most_bytes, |bytes| bytes.min(most_bytes));
        self.0.as_mut()?.decompress(compressed, room).ok()
    }
}

/// The socket that the library opens after each restart. All of them share one [`Wire`].
pub(super) struct Sockets(pub(super) Arc<Wire>);

#[async_trait]
impl chitchat::transport::Transport for Sockets {
    async fn open(&self, _listen_addr: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(Self(Arc::clone(&self.0))))
    }
}

#[async_trait]
impl Socket for Sockets {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let plain = message.serialize_to_vec();
        let is_needed = match digest_entries_of_call(&plain) {
            0 => !news::is_empty(&plain),
            runs => self.0.calls.lock().admit(Instant::now(), to, Scale(runs)),
        };
        if is_needed {
            self.0.send(&[to], &plain);
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        Ok(self.0.receive().await)
    }
}
