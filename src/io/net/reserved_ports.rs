//! Opens connections from the ports below 1024, which only root can use.
//!
//! So no job of another person can take these ports, unless the machine lowers `net.ipv4.ip_unprivileged_port_start`.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;

use tokio::net::{TcpSocket, TcpStream};

/// The ports that `bindresvport(3)` uses.
pub const RESERVED_PORTS: Range<u16> = 600..1_024;

/// Connects to `address` from the first free one of the [`RESERVED_PORTS`].
///
/// # Errors
/// This user may not use these ports, none is free, or the connection fails.
pub async fn connect_from_reserved_port(address: SocketAddr) -> io::Result<TcpStream> {
    for port in RESERVED_PORTS {
        let (socket, own) = match address {
            SocketAddr::V4(_) => (TcpSocket::new_v4()?, SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))),
            SocketAddr::V6(_) => (TcpSocket::new_v6()?, SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))),
        };
        match socket.bind(own) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => return Err(error),
            Ok(()) => return socket.connect(address).await,
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}
