//! Reads and writes the first bytes of a connection to the cluster port that does not begin with a handshake.
//!
//! A preamble has 20 bytes: [`FIRST_BYTE`], its kind, a number of 128 bits, and a port. All are big-endian.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use bytes::{Buf, BufMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use flockwork_model::wire::CallTicket;

/// Neither TLS nor the length of a `Hello` begins with this byte.
const FIRST_BYTE: u8 = 0xf1;
const LENGTH: usize = 20;

/// The purpose of such a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Preamble {
    /// The connection is one end of the call with this ticket (`relay`).
    Join(CallTicket),
    /// The caller listens at this address, and asks to be dialled there (`call_back`).
    DialMe(SocketAddr),
    /// The connection only shows that it can be opened.
    Knock,
}

impl Preamble {
    /// Waits for the first byte of `stream`. Returns `None`, and reads nothing, if it begins no preamble.
    pub(super) async fn read(stream: &mut TcpStream) -> io::Result<Option<Self>> {
        let mut bytes = [0; LENGTH];
        stream.peek(&mut bytes[..1]).await?;
        if bytes[0] != FIRST_BYTE {
            return Ok(None);
        }
        stream.read_exact(&mut bytes).await?;
        let mut rest = &bytes[1..];
        match (rest.get_u8(), rest.get_u128(), rest.get_u16()) {
            (0, ticket, _) => Ok(Some(Self::Join(CallTicket(ticket.to_be_bytes())))),
            (1, ip, port) => Ok(Some(Self::DialMe(SocketAddr::new(ip_of_number(ip), port)))),
            (2, ..) => Ok(Some(Self::Knock)),
            (kind, ..) => Err(io::Error::other(format!("the preamble has the unknown kind {kind}"))),
        }
    }

    pub(super) async fn write(self, stream: &mut TcpStream) -> io::Result<()> {
        let (kind, number, port) = match self {
            Self::Join(ticket) => (0, u128::from_be_bytes(ticket.0), 0),
            Self::DialMe(addr) => (1, number_of_ip(addr.ip()), addr.port()),
            Self::Knock => (2, 0, 0),
        };
        let mut bytes = vec![FIRST_BYTE, kind];
        bytes.put_u128(number);
        bytes.put_u16(port);
        stream.write_all(&bytes).await
    }
}

pub(super) fn number_of_ip(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

pub(super) fn ip_of_number(number: u128) -> IpAddr {
    Ipv6Addr::from_bits(number).to_canonical()
}
