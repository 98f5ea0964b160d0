//! Relays that pass on the messages between nodes, and change some of them.
//!
//! Each node has one relay, and tells the others the relay's address instead of its own. A relay passes on connections,
//! and datagrams under the address of the sender's relay. So the nodes do not notice the relays.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use crate::changes::change;

const PORT: u16 = 7071;

/// The second byte of a datagram with gossip. The third byte says whether the rest is compressed.
const GOSSIP: u8 = 1;

/// The address at which a node listens.
pub fn node_addr(index: u8) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 10 + index], PORT))
}

/// The address of a node's relay.
pub fn relay_addr(index: u8) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 50 + index], PORT))
}

/// The relays of all nodes.
pub struct Relays {
    /// How many of a thousand messages are changed.
    pub permille: AtomicU32,
    /// How many messages were changed.
    pub changed: AtomicU64,
    sockets: Vec<UdpSocket>,
    rng: Mutex<StdRng>,
}

impl Relays {
    /// Starts the relays. They change nothing until `permille` is set.
    pub async fn start(nodes: u8, seed: u64) -> std::io::Result<Arc<Self>> {
        let mut sockets = Vec::new();
        for index in 0..nodes {
            sockets.push(UdpSocket::bind(relay_addr(index)).await?);
        }
        let rng = Mutex::new(StdRng::seed_from_u64(seed));
        let relays = Arc::new(Self { permille: AtomicU32::new(0), changed: AtomicU64::new(0), sockets, rng });
        for index in 0..nodes {
            let listener = TcpListener::bind(relay_addr(index)).await?;
            tokio::spawn(Arc::clone(&relays).pass_on_connections(listener, node_addr(index)));
            tokio::spawn(Arc::clone(&relays).pass_on_datagrams(index));
        }
        Ok(relays)
    }

    /// Changes some of the messages.
    fn maybe_change(&self, message: &mut Vec<u8>) {
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        if rng.random_range(0..1_000) < self.permille.load(Ordering::Relaxed) {
            change(message, &mut rng);
            self.changed.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn pass_on_datagrams(self: Arc<Self>, index: u8) {
        let mut buffer = vec![0; 1 << 16];
        loop {
            let Ok((length, from)) = self.sockets[usize::from(index)].recv_from(&mut buffer).await else { continue };
            let sender = (0..).zip(&self.sockets).find(|(sender, _)| node_addr(*sender) == from);
            let Some((_, socket)) = sender else { continue };
            let mut datagram = unpacked(&buffer[..length]);
            self.maybe_change(&mut datagram);
            // A datagram may be lost.
            let _ = socket.send_to(&datagram, node_addr(index)).await;
        }
    }

    async fn pass_on_connections(self: Arc<Self>, listener: TcpListener, to: SocketAddr) {
        loop {
            let Ok((caller, _)) = listener.accept().await else { continue };
            let relays = Arc::clone(&self);
            tokio::spawn(async move {
                let Ok(node) = TcpStream::connect(to).await else { return };
                let ((from_caller, to_caller), (from_node, to_node)) = (caller.into_split(), node.into_split());
                // Both directions end as soon as one of them does.
                tokio::select! {
                    _ = relays.pass_on_frames(from_caller, to_node) => {}
                    _ = relays.pass_on_frames(from_node, to_caller) => {}
                }
            });
        }
    }

    /// Passes on frames, each after its length in four bytes. The first one, the greeting, is never changed.
    async fn pass_on_frames(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> std::io::Result<()> {
        let mut is_greeting = true;
        loop {
            let mut frame = vec![0; from.read_u32().await? as usize];
            from.read_exact(&mut frame).await?;
            if !std::mem::replace(&mut is_greeting, false) {
                self.maybe_change(&mut frame);
            }
            to.write_u32(frame.len() as u32).await?;
            to.write_all(&frame).await?;
        }
    }
}

/// Returns a datagram whose gossip is not compressed. Changes in compressed data would only damage it.
fn unpacked(datagram: &[u8]) -> Vec<u8> {
    if let [version, GOSSIP, 1, compressed @ ..] = datagram
        && let Ok(plain) = zstd::bulk::decompress(compressed, 1 << 16)
        && plain.len() < 1_400
    {
        return [&[*version, GOSSIP, 0], &plain[..]].concat();
    }
    datagram.to_vec()
}
