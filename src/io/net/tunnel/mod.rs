//! Carries the messages of a tunnel between a client and an executor. The nodes between them only copy bytes.
//!
//! - Each side sends at most [`WINDOW_BYTES`] that the other side has not handled yet, as ssh does. This limits the memory.
//! - So each side can always read its connection. It notices a broken one while its process reads no input, and a slow
//!   reader causes no write timeout on the way.

mod codec;
pub mod upgrade;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::codec::{FramedRead, FramedWrite};
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

pub use self::codec::{MAX_CONTENT_BYTES, Message};
use self::codec::{Packet, PacketCodec};
use crate::log::debug;

/// The value of the HTTP header `Upgrade`.
pub const PROTOCOL: &str = "flockwork-tunnel";

/// The cost of the messages that can be under way in each direction.
pub const WINDOW_BYTES: usize = 1 << 20;

/// A receiver returns its credit in parts of at least this size.
const CREDIT_BYTES: u32 = WINDOW_BYTES as u32 / 4;

const MAX_QUEUED_PACKETS: usize = 8;

/// How long one side waits for the other to close too. An earlier close could discard the last messages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// One end of a tunnel. The connection is closed when both halves are dropped.
#[derive(Debug)]
pub struct Tunnel {
    pub sender: TunnelSender,
    pub receiver: TunnelReceiver,
}

impl Tunnel {
    /// Starts the task that serves `connection`.
    pub fn over(connection: impl AsyncRead + AsyncWrite + Send + 'static) -> Self {
        let ((outgoing, unsent), (arrived, incoming)) = (mpsc::channel(MAX_QUEUED_PACKETS), mpsc::unbounded_channel());
        let (window, closed) = (Arc::new(Semaphore::new(WINDOW_BYTES)), CancellationToken::new());
        let sender = TunnelSender { outgoing: outgoing.clone(), window: Arc::clone(&window), closed: closed.clone() };
        tokio::spawn(async move {
            let (reader, writer) = tokio::io::split(connection);
            let writing = async {
                // After an error, messages that have arrived are still read.
                let _ = write_packets(writer, unsent).await;
                tokio::time::sleep(CLOSE_TIMEOUT).await;
            };
            tokio::select! {
                ended = read_packets(reader, &window, arrived) => debug!(?ended, "a tunnel has ended"),
                () = writing => {}
            }
            window.close();
            closed.cancel();
        });
        Self { sender, receiver: TunnelReceiver { incoming, outgoing, owed: 0 } }
    }

    /// Copies bytes between the tunnel and `socket`, until both directions have ended or one has failed.
    pub async fn forward(self, mut socket: TcpStream) {
        let Self { sender, mut receiver } = self;
        let _ = socket.set_nodelay(true);
        let (reader, mut writer) = socket.split();
        let sending = async {
            // The other end may have closed the tunnel after its last bytes, which must still reach the socket.
            sender.closed.run_until_cancelled(sender.send_all(reader)).await;
        };
        let receiving = async {
            while let Message::Data(bytes) = receiver.next().await.ok_or(io::ErrorKind::ConnectionReset)? {
                writer.write_all(&bytes).await?;
            }
            writer.shutdown().await
        };
        // A server can answer and close before it has read a request. So a failed write does not end the other direction.
        let ((), ended) = tokio::join!(sending, receiving);
        debug!(?ended, "a forwarded connection has ended");
    }
}

async fn write_packets(writer: impl AsyncWrite + Unpin, mut unsent: mpsc::Receiver<Packet>) -> io::Result<()> {
    let mut packets = FramedWrite::new(writer, PacketCodec);
    while let Some(packet) = unsent.recv().await {
        packets.send(packet).await?;
    }
    packets.close().await
}

async fn read_packets(
    reader: impl AsyncRead + Unpin,
    window: &Semaphore,
    arrived: mpsc::UnboundedSender<(Message, OwnedSemaphorePermit)>,
) -> io::Result<()> {
    let (mut packets, room) = (FramedRead::new(reader, PacketCodec), Arc::new(Semaphore::new(WINDOW_BYTES)));
    while let Some(packet) = packets.next().await {
        match packet? {
            Packet::Credit(cost) => {
                window.add_permits((cost as usize).min(WINDOW_BYTES.saturating_sub(window.available_permits())));
            }
            Packet::Message(message) => {
                let place = Arc::clone(&room).try_acquire_many_owned(message.cost());
                let place = place.map_err(|_| io::Error::other("the other end has sent more than its window"))?;
                // After the receiver was dropped, this task only waits for the end.
                let _ = arrived.send((message, place));
            }
        }
    }
    Ok(())
}

/// The sending half of a tunnel.
#[derive(Debug)]
pub struct TunnelSender {
    outgoing: mpsc::Sender<Packet>,
    window: Arc<Semaphore>,
    closed: CancellationToken,
}

impl TunnelSender {
    /// Waits until the window has room, and sends a message. Returns `false` if the connection has ended.
    pub async fn send(&self, message: Message) -> bool {
        let Ok(room) = self.window.acquire_many(message.cost()).await else { return false };
        room.forget();
        self.outgoing.send(Packet::Message(message)).await.is_ok()
    }

    /// Sends all bytes of `source`, and then their end. A failed read counts as the end.
    pub async fn send_all(&self, source: impl AsyncRead + Unpin) {
        let mut parts = ReaderStream::with_capacity(source, MAX_CONTENT_BYTES);
        while let Some(Ok(mut part)) = parts.next().await {
            while !part.is_empty() {
                if !self.send(Message::Data(part.split_to(part.len().min(MAX_CONTENT_BYTES)))).await {
                    return;
                }
            }
        }
        self.send(Message::EndOfData).await;
    }

    /// Returns when the connection has ended.
    pub async fn closed(&self) {
        self.closed.cancelled().await;
    }
}

/// The receiving half of a tunnel.
#[derive(Debug)]
pub struct TunnelReceiver {
    incoming: mpsc::UnboundedReceiver<(Message, OwnedSemaphorePermit)>,
    outgoing: mpsc::Sender<Packet>,
    /// The cost of the handled messages for which the other end has no credit yet.
    owed: u32,
}

impl TunnelReceiver {
    /// Returns the next message, or `None` after the end of the connection. Cancel safe.
    pub async fn next(&mut self) -> Option<Message> {
        if self.owed >= CREDIT_BYTES {
            // A closed connection needs no credit.
            let _ = self.outgoing.send(Packet::Credit(self.owed)).await;
            self.owed = 0;
        }
        let (message, _place) = self.incoming.recv().await?;
        self.owed += message.cost();
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn many_windows_arrive_whole_although_the_sender_closes_at_once() {
        let (near, far) = tokio::io::duplex(1_000);
        let sent: Vec<u8> = (0..3 * WINDOW_BYTES).map(|at| (at % 251) as u8).collect();
        let (mut far, mut received) = (Tunnel::over(far), Vec::new());
        tokio::join!(async { Tunnel::over(near).sender.send_all(&sent[..]).await }, async {
            while let Some(Message::Data(bytes)) = far.receiver.next().await {
                received.extend(bytes);
            }
        });
        assert!(received == sent);
    }

    #[tokio::test]
    async fn sender_that_ignores_the_window_loses_its_connection() {
        let (near, far) = tokio::io::duplex(1_000);
        let (mut near, _far) = (FramedWrite::new(near, PacketCodec), Tunnel::over(far));
        let packet = Packet::Message(Message::Data(vec![0; MAX_CONTENT_BYTES].into()));
        let mut accepted = 0;
        while near.send(packet.clone()).await.is_ok() {
            accepted += MAX_CONTENT_BYTES;
            assert!(accepted <= WINDOW_BYTES);
        }
    }
}
