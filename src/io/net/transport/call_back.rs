//! Lets a starting node find out whether other machines can dial it.
//!
//! The node names its address to a member. The member answers with one byte for the verdict, and with the IP address from
//! which the question came. This needs no handshake, because the node does not know its cluster address yet. The member
//! dials only the machine that has asked, and never itself, so strangers cannot use it to reach anything.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::preamble::{Preamble, ip_of_number, number_of_ip};
use crate::log::debug;

/// How long a member tries to dial. The kernel repeats a lost first packet after one second.
const DIAL_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The observation of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialled {
    /// It has opened a connection to the node.
    Reached,
    /// Its connection was refused, or not answered.
    Blocked,
    /// The question came from this address, and not from that of the node.
    Translated(IpAddr),
}

/// Asks `members` to dial `own`. One success is enough. Returns `None` if no member gives a verdict.
/// A member that accepts no connection `within` this time is not asked.
pub async fn ask_to_be_dialled(own: SocketAddr, members: &[SocketAddr], within: Duration) -> Option<Dialled> {
    let mut answers: FuturesUnordered<_> = members.iter().map(|member| ask(own, *member, within)).collect();
    let mut verdict = None;
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(Dialled::Reached) => return Some(Dialled::Reached),
            Ok(other) => verdict = Some(other),
            Err(error) => debug!(%error, "a member has not tried to dial this node"),
        }
    }
    verdict
}

async fn ask(own: SocketAddr, member: SocketAddr, within: Duration) -> io::Result<Dialled> {
    let socket = if own.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // A machine with several addresses might otherwise call from another one.
    socket.bind(SocketAddr::new(own.ip(), 0))?;
    let mut stream = timeout(within, socket.connect(member)).await??;
    let asking = async {
        Preamble::DialMe(own).write(&mut stream).await?;
        let (is_reached, seen) = (stream.read_u8().await?, ip_of_number(stream.read_u128().await?));
        match is_reached {
            0 if seen == own.ip() => Ok(Dialled::Blocked),
            0 => Ok(Dialled::Translated(seen)),
            1 => Ok(Dialled::Reached),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    };
    timeout(within + DIAL_TIMEOUT, asking).await?
}

/// Answers the caller at the other end of `stream`, who says that it listens at `claimed`. A member that `has_moved`
/// may be behind the caller's router now, so it reports only failures.
pub(super) async fn answer(mut stream: TcpStream, claimed: SocketAddr, has_moved: bool) -> io::Result<()> {
    let seen = stream.peer_addr()?.ip().to_canonical();
    if seen.is_loopback() || seen == stream.local_addr()?.ip().to_canonical() {
        return Ok(());
    }
    let knocking = async { Preamble::Knock.write(&mut TcpStream::connect(claimed).await?).await };
    let is_reached = seen == claimed.ip() && matches!(timeout(DIAL_TIMEOUT, knocking).await, Ok(Ok(())));
    if is_reached && has_moved {
        return Ok(());
    }
    stream.write_all(&[&[u8::from(is_reached)][..], &number_of_ip(seen).to_be_bytes()].concat()).await
}
