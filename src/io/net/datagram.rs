//! Sends and receives datagrams for the failure detector and for gossip on the node's UDP socket.
//!
//! - The first byte of a datagram is the wire version, the second its kind (probe or gossip). The rest is the payload.
//! - Sending never waits. If the socket does not accept a datagram at once, the datagram is dropped and counted.
//! - A datagram that cannot be read is counted, and has no other effect.
//!
//! A node with credentials sends only encrypted datagrams (`datagram_keys`), and ignores all others. The content of an
//! encrypted datagram is a whole plain one.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::tasks::spawn_boxed;
use flockwork_model::encoding;
use flockwork_model::member::WIRE_VERSION;
use flockwork_model::reach::Protocol;
use flockwork_model::time::Timestamp;
use flockwork_model::wire::{Probe, ProbeBody};

use super::skew::Skews;
use super::unanswered::Unanswered;
use crate::clock::Clock;
use crate::credentials::Credentials;
use crate::faults::Faults;
use crate::limits::throttle::Throttle;
use crate::log::{debug, error, trace};

/// The longest payload that is sent, in bytes. It fits into one packet on any network, including the headers of
/// tunnels.
pub const SAFE_BYTES: usize = 1_180;
/// Longer payloads are ignored. Nodes send at most [`SAFE_BYTES`]. Later versions may send a little more.
const MAX_PAYLOAD_BYTES: usize = 1_500;
/// The size of the wire version and the kind.
const HEADER_BYTES: usize = 2;
/// The size of the kernel's receive buffer. It holds a burst from all peers.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;
/// The number of gossip messages that may wait to be read. Gossip repeats its messages, so some may be lost.
const MAX_QUEUED_GOSSIP: usize = 512;

/// The kind of a datagram. The number is its second byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Kind {
    Gossip = 1,
    Probe = 2,
    Encrypted = 3,
}

/// A received gossip message with the address of its sender.
pub type GossipPacket = (SocketAddr, Bytes);

/// The traffic of the socket since the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct DatagramStatus {
    /// Received datagrams of any kind.
    pub received: u64,
    /// Received datagrams that could not be read.
    pub garbage: u64,
    /// Received datagrams that were dropped because a queue was full.
    pub overrun: u64,
    /// Datagrams that were given to the kernel.
    pub sent: u64,
    /// The size of the sent datagrams in bytes.
    pub sent_bytes: u64,
    /// The size of all received datagrams in bytes.
    pub received_bytes: u64,
    /// Datagrams that were too long, or that the kernel did not accept.
    pub unsent: u64,
}

#[derive(Debug, Default)]
struct Counters {
    received: AtomicU64,
    garbage: AtomicU64,
    overrun: AtomicU64,
    sent: AtomicU64,
    sent_bytes: AtomicU64,
    received_bytes: AtomicU64,
    unsent: AtomicU64,
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// The node's UDP socket. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Datagrams {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    /// The runtime watches the socket only for received data. If the kernel also reported free space after each sent
    /// datagram, an idle node would wake twice as often.
    socket: AsyncFd<std::net::UdpSocket>,
    counters: Counters,
    garbage: Throttle,
    clock: Clock,
    faults: Faults,
    credentials: Option<Arc<Credentials>>,
    skews: Skews,
    unanswered: Unanswered,
}

impl Datagrams {
    /// Receives on `socket` in a task of `tracker`, until `stop` is cancelled. With `credentials`, datagrams are
    /// encrypted. Probes go to `probes` and are dropped while it is full. Gossip arrives in the returned receiver. Sent
    /// probes carry the time of `clock`.
    ///
    /// # Errors
    /// The socket cannot be used.
    pub fn start(
        socket: UdpSocket,
        probes: mpsc::Sender<(SocketAddr, Probe)>,
        clock: Clock,
        faults: Faults,
        credentials: Option<Arc<Credentials>>,
        tracker: &TaskTracker,
        stop: CancellationToken,
    ) -> io::Result<(Self, mpsc::Receiver<GossipPacket>)> {
        // The kernel may use a smaller buffer. Then more datagrams of a burst are lost, which is no error.
        let _ = socket2::SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
        let shared = Arc::new(Shared {
            socket: register_for_reading(socket.into_std()?)?,
            counters: Counters::default(),
            garbage: Throttle::default(),
            clock,
            faults,
            credentials,
            skews: Skews::default(),
            unanswered: Unanswered::default(),
        });
        let (gossip, gossip_inbox) = mpsc::channel(MAX_QUEUED_GOSSIP);
        let receiving = Arc::clone(&shared);
        spawn_boxed(tracker, async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = receive(&receiving, &probes, &gossip) => {}
            }
        });
        Ok((Self { shared }, gossip_inbox))
    }

    /// Sends `probe` to `addr`. Never waits. The probe may be lost. Returns false if there is no key for `addr` yet.
    /// The first connection with a node brings one.
    pub fn send_probe(&self, addr: SocketAddr, probe: &Probe) -> bool {
        // The time follows the probe. Versions that do not know the time ignore it.
        let stamped = encoding::to_vec(probe).and_then(|mut payload| {
            rmp_serde::encode::write(&mut payload, &self.shared.clock.wall())?;
            Ok(payload)
        });
        if matches!(probe.body, ProbeBody::Ping { .. }) {
            self.note_question(addr);
        }
        match stamped {
            Ok(payload) => self.send(addr, Kind::Probe, &payload),
            Err(error) => {
                count(&self.shared.counters.unsent);
                error!(%addr, %error, "cannot encode a probe");
                true
            }
        }
    }

    /// Sends a gossip message of at most [`SAFE_BYTES`] to `addr`. Never waits. The message may be lost. Returns false
    /// if there is no key for `addr` yet.
    pub(super) fn send_gossip(&self, addr: SocketAddr, payload: &[u8]) -> bool {
        self.send(addr, Kind::Gossip, payload)
    }

    fn send(&self, addr: SocketAddr, kind: Kind, payload: &[u8]) -> bool {
        let counters = &self.shared.counters;
        if payload.len() > SAFE_BYTES {
            count(&counters.unsent);
            return true;
        }
        if self.shared.faults.drops_to(addr) || self.shared.faults.blocks(Protocol::Udp, addr) {
            return true;
        }
        let mut datagram = Vec::with_capacity(HEADER_BYTES + payload.len());
        datagram.extend_from_slice(&[version_byte(), kind as u8]);
        datagram.extend_from_slice(payload);
        if let Some(credentials) = &self.shared.credentials {
            let Some(sealed) = credentials.datagram_keys().seal(addr, &datagram) else { return false };
            datagram = [&[version_byte(), Kind::Encrypted as u8], &sealed[..]].concat();
        }
        match self.shared.socket.get_ref().send_to(&datagram, addr) {
            Ok(bytes) => {
                count(&counters.sent);
                counters.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
            }
            Err(error) => {
                count(&counters.unsent);
                trace!(%addr, %error, "a datagram was not sent");
            }
        }
        true
    }

    /// How far the wall clock of the node at `addr` is ahead of this node's, in milliseconds. Negative if it is behind.
    /// `None` if no probe has arrived from there recently.
    pub fn skew_of(&self, addr: SocketAddr) -> Option<i64> {
        self.shared.skews.of(addr, self.shared.clock.now())
    }

    /// Notes a datagram to `addr` that a datagram should answer.
    pub(super) fn note_question(&self, addr: SocketAddr) {
        self.shared.unanswered.note_question(addr, Instant::now());
    }

    /// Notes that a datagram from `addr` has answered one of this node.
    pub(super) fn note_answer(&self, addr: SocketAddr) {
        self.shared.unanswered.note_answer(addr);
    }

    /// Whether the last question to `addr` got no answer, so that a copy of each datagram should take the link.
    pub fn are_in_doubt(&self, addr: SocketAddr) -> bool {
        self.shared.unanswered.is_in_doubt(addr, Instant::now())
    }

    /// Whether datagrams to `addr` have got no answer for some seconds.
    pub fn are_blocked(&self, addr: SocketAddr) -> bool {
        self.shared.unanswered.is_blocked(addr)
    }

    /// The traffic of the socket since the start.
    pub fn status(&self) -> DatagramStatus {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &self.shared.counters;
        DatagramStatus {
            received: get(&counters.received),
            garbage: get(&counters.garbage),
            overrun: get(&counters.overrun),
            sent: get(&counters.sent),
            sent_bytes: get(&counters.sent_bytes),
            received_bytes: get(&counters.received_bytes),
            unsent: get(&counters.unsent),
        }
    }
}

#[expect(unsafe_code, reason = "the runtime offers no safe way to watch a socket in one direction")]
fn register_for_reading(socket: std::net::UdpSocket) -> io::Result<AsyncFd<std::net::UdpSocket>> {
    // SAFETY: the socket owns its descriptor, which stays open and the same until the socket is dropped. At that
    // moment, the runtime stops using the descriptor too.
    unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }.map_err(io::Error::from)
}

/// The wire version as one byte. Versions are counted from 1, so they will stay below 256.
fn version_byte() -> u8 {
    const { assert!(WIRE_VERSION <= u8::MAX as u16) };
    WIRE_VERSION as u8
}

async fn receive(shared: &Shared, probes: &mpsc::Sender<(SocketAddr, Probe)>, gossip: &mpsc::Sender<GossipPacket>) {
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        let (length, from) =
            match shared.socket.async_io(Interest::READABLE, |socket| socket.recv_from(&mut buffer)).await {
                Ok(received) => received,
                Err(error) => {
                    // Usually the error reports an earlier datagram to a closed port. The pause prevents a busy loop if
                    // the error is permanent.
                    debug!(%error, "the UDP socket reports an error");
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    continue;
                }
            };
        if shared.faults.drops_from(from) || shared.faults.blocks(Protocol::Udp, from) {
            continue;
        }
        count(&shared.counters.received);
        shared.counters.received_bytes.fetch_add(length as u64, Ordering::Relaxed);
        let decrypted;
        let (from, plain) = match &shared.credentials {
            None => (from, Ok(&buffer[..length])),
            Some(credentials) => match decrypt(credentials, &buffer[..length]) {
                Some((plain, addr)) => {
                    decrypted = plain;
                    (addr, Ok(&decrypted[..]))
                }
                None => (from, Err("it was not encrypted by a member of this cluster")),
            },
        };
        let taken = match plain.and_then(read) {
            Ok(Datagram::Gossip(payload)) => gossip.try_send((from, Bytes::copy_from_slice(payload))).is_ok(),
            Ok(Datagram::Probe(probe, sent_at)) => {
                if let Some(sent_at) = sent_at {
                    let now = shared.clock.now();
                    shared.skews.add_measurement(from, now, sent_at);
                }
                if matches!(probe.body, ProbeBody::Ack { .. }) {
                    shared.unanswered.note_answer(from);
                }
                probes.try_send((from, probe)).is_ok()
            }
            Err(reason) => {
                count(&shared.counters.garbage);
                if let Some(left_out) = shared.garbage.admit() {
                    debug!(%from, length, reason, left_out, "ignored an unreadable datagram");
                }
                continue;
            }
        };
        if !taken {
            count(&shared.counters.overrun);
        }
    }
}

/// Decrypts a datagram of a member. Returns its content, and the address at which the member listens.
fn decrypt(credentials: &Credentials, datagram: &[u8]) -> Option<(Vec<u8>, SocketAddr)> {
    let sealed = datagram.strip_prefix(&[version_byte(), Kind::Encrypted as u8])?;
    let (plain, sender, addr) = credentials.datagram_keys().open(sealed)?;
    credentials.is_member(sender).then_some((plain, addr))
}

enum Datagram<'a> {
    Gossip(&'a [u8]),
    /// A probe, and the time at which it was sent, by its sender's clock.
    Probe(Probe, Option<Timestamp>),
}

fn read(datagram: &[u8]) -> Result<Datagram<'_>, &'static str> {
    match datagram {
        [version, ..] if *version != version_byte() => Err("it has another wire version"),
        [_, _, payload @ ..] if payload.len() > MAX_PAYLOAD_BYTES => Err("it is too long"),
        [_, kind, payload @ ..] if *kind == Kind::Gossip as u8 => Ok(Datagram::Gossip(payload)),
        [_, kind, payload @ ..] if *kind == Kind::Probe as u8 => {
            let mut reader = rmp_serde::Deserializer::from_read_ref(payload);
            let probe = Probe::deserialize(&mut reader).map_err(|_| "its payload is not a probe")?;
            Ok(Datagram::Probe(probe, Timestamp::deserialize(&mut reader).ok()))
        }
        [] | [_] => Err("it is too short"),
        [_, _, ..] => Err("its kind is unknown"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::id::{Generation, NodeId};
    use flockwork_model::wire::ProbeBody;

    const TEST_TIMEOUT: Duration = Duration::from_secs(10);

    async fn bound() -> UdpSocket {
        UdpSocket::bind("127.0.0.1:0").await.unwrap()
    }

    #[tokio::test]
    async fn probes_and_gossip_arrive_although_unreadable_datagrams_do_too() {
        let (tracker, stop) = (TaskTracker::new(), CancellationToken::new());
        let (probes, mut probe_inbox) = mpsc::channel(8);
        let socket = bound().await;
        let addr = socket.local_addr().unwrap();
        let (receiver, mut gossip) =
            Datagrams::start(socket, probes, Clock::new(), Faults::disarmed(), None, &tracker, stop.clone()).unwrap();
        let (unused, _) = mpsc::channel(1);
        let (sender, _) =
            Datagrams::start(bound().await, unused, Clock::new(), Faults::disarmed(), None, &tracker, stop.clone())
                .unwrap();

        let stranger = bound().await;
        for garbage in [&b""[..], b"\x01", b"\x01\x02garbage", b"\x01\x09?", b"\xff\x01?", &[0; 60_000]] {
            stranger.send_to(garbage, addr).await.unwrap();
        }
        let probe = Probe {
            cluster: "test".to_owned(),
            from: NodeId(1),
            generation: Generation(1),
            to: NodeId(2),
            body: ProbeBody::Ping { seq: 7, suspected: None },
        };
        sender.send_probe(addr, &probe);
        sender.send_gossip(addr, b"hearsay");
        let (_, received) = tokio::time::timeout(TEST_TIMEOUT, probe_inbox.recv()).await.unwrap().unwrap();
        assert_eq!(received, probe);
        let (_, heard) = tokio::time::timeout(TEST_TIMEOUT, gossip.recv()).await.unwrap().unwrap();
        assert_eq!(heard, "hearsay");
        let status = receiver.status();
        assert_eq!((status.received, status.garbage, status.overrun), (8, 6, 0));
        assert!(status.received_bytes > 60_000);
        assert_eq!(sender.status().sent, 2);

        sender.send_gossip(addr, &vec![0; SAFE_BYTES + 1]);
        assert_eq!(sender.status().unsent, 1);
        stop.cancel();
        tracker.close();
        tokio::time::timeout(TEST_TIMEOUT, tracker.wait()).await.unwrap();
    }
}
