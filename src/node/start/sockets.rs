//! Binds the cluster port of a starting node, or takes it over from the previous binary.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

use tokio::net::{TcpListener, UdpSocket};

use super::Start;
use crate::{Node, StartError};

/// The maximum number of attempts to find a port that is free for both TCP and UDP.
const MAX_PORT_ATTEMPTS: usize = 32;

pub(super) struct Sockets {
    pub(super) tcp: TcpListener,
    pub(super) udp: UdpSocket,
    /// Copies of both, for a restart.
    pub(super) copies: [OwnedFd; 2],
    pub(super) bound: SocketAddr,
    /// The address that other nodes use.
    pub(super) dialled_at: SocketAddr,
}

impl Sockets {
    pub(super) async fn bind(Start { options, inheritance, .. }: &Start) -> Result<Self, StartError> {
        let cannot_listen = |error| StartError::Listen { addr: options.listen, error };
        let inherited = match inheritance {
            Some(inheritance) => inheritance.sockets(options.listen).map_err(cannot_listen)?,
            None => None,
        };
        let (tcp, udp) = match inherited {
            Some(inherited) => inherited,
            None => match bind(options.listen).await {
                Err(_) if Node::remove_leftover_containers(&options.data_dir, options.docker.clone()).await => {
                    bind(options.listen).await?
                }
                bound => bound?,
            },
        };
        let bound = tcp.local_addr().map_err(cannot_listen)?;
        let [tcp_copy, udp_copy] =
            [tcp.as_fd(), udp.as_fd()].map(|socket| socket.try_clone_to_owned().map_err(cannot_listen));
        let dialled_at = advertised_addr(bound, options.advertise.as_deref()).await?;
        Ok(Self { tcp, udp, copies: [tcp_copy?, udp_copy?], bound, dialled_at })
    }
}

/// Binds TCP and UDP to the same port. With port 0, it looks for a port that is free for both.
async fn bind(addr: SocketAddr) -> Result<(TcpListener, UdpSocket), StartError> {
    let wrong = |error| StartError::Listen { addr, error };
    let mut tries = if addr.port() == 0 { MAX_PORT_ATTEMPTS } else { 1 };
    loop {
        let tcp = TcpListener::bind(addr).await.map_err(wrong)?;
        let bound = tcp.local_addr().map_err(wrong)?;
        tries -= 1;
        match UdpSocket::bind(bound).await {
            Ok(udp) => return Ok((tcp, udp)),
            Err(error) if tries == 0 => return Err(wrong(error)),
            Err(_) => {}
        }
    }
}

/// The address that other nodes use: the bound address, or the advertised host with the bound port.
async fn advertised_addr(bound: SocketAddr, host: Option<&str>) -> Result<SocketAddr, StartError> {
    let Some(host) = host else {
        return Ok(bound);
    };
    let wrong = |error| StartError::Advertise { host: host.to_owned(), error };
    let found: BTreeSet<SocketAddr> = tokio::net::lookup_host((host, bound.port())).await.map_err(wrong)?.collect();
    let same_family = found.iter().find(|addr| addr.is_ipv4() == bound.is_ipv4());
    same_family.or(found.first()).copied().ok_or_else(|| wrong(io::Error::other("the host has no address")))
}
