//! Asks the kernel which OS user has opened a connection from this machine.
//!
//! Every user and every container of a machine can reach its loopback addresses. So a node cannot tell from the address
//! of a client who sends a request.
//!
//! - The answer comes from `sock_diag`, the interface behind `ss`. One query takes about 10 µs.
//! - A client that has closed its socket has no user any more, and gets none. Otherwise a user could send a request,
//!   close the socket, and be taken for the next user whose connection has the same port.
//! - A client on another machine has no socket here, so it has no user either.

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpStream;

/// `SOCK_DIAG_BY_FAMILY`: the kind of the query and of its answer.
const DIAG_BY_FAMILY: u16 = 20;
/// `NLM_F_REQUEST`.
const IS_REQUEST: u16 = 1;
/// `TCP_ESTABLISHED`: both ends of the connection are open.
const ESTABLISHED: u8 = 1;
/// `TCP_FIN_WAIT1` and `TCP_FIN_WAIT2`: the socket sends no more.
const HALF_CLOSED: [u8; 2] = [4, 5];
/// `TCP_LISTEN`: the socket accepts connections.
const LISTENING: u8 = 10;
/// Finds only sockets that are bound to no network interface.
const ANY_INTERFACE: u32 = 0;
/// Also finds sockets that are bound to the loopback interface (`SO_BINDTODEVICE`). Linux always gives it this index.
const LOOPBACK_INTERFACE: u32 = 1;
/// The length of the header before each netlink message.
const HEADER_BYTES: usize = 16;

/// Returns the OS user (uid) who has the other end of `stream`. Returns `None` if that end is closed, or if it is on
/// another machine.
///
/// # Errors
/// The kernel does not answer such queries.
pub fn user_of_peer(stream: &TcpStream) -> io::Result<Option<u32>> {
    // A connection that the client has reset has no peer.
    let (own, Ok(peer)) = (stream.local_addr()?, stream.peer_addr()) else { return Ok(None) };
    // The peer's socket has both addresses the other way round.
    let user = find_socket(peer, own, ESTABLISHED, ANY_INTERFACE)?.map(|socket| socket.user);
    // If this end is still connected, the socket that the kernel has found is its other end. See the module's comment.
    let is_connected = stream.peer_addr().is_ok();
    Ok(user.filter(|_| is_connected))
}

/// Like [`user_of_peer`], but the other end may have ended its sending, as long as its program holds the socket.
///
/// # Errors
/// The kernel does not answer such queries.
pub fn user_of_sender(stream: &TcpStream) -> io::Result<Option<u32>> {
    let (own, Ok(peer)) = (stream.local_addr()?, stream.peer_addr()) else { return Ok(None) };
    // A socket passes the states in this order.
    for state in [ESTABLISHED].into_iter().chain(HALF_CLOSED) {
        if let Some(socket) = find_socket(peer, own, state, ANY_INTERFACE)? {
            return Ok(stream.peer_addr().is_ok().then_some(socket.user));
        }
    }
    Ok(None)
}

/// Returns the OS user (uid) whose program accepts connections at an address of this machine. Returns `None` if there is
/// no such program.
///
/// # Errors
/// The kernel does not answer such queries.
pub fn user_of_listener(address: SocketAddr) -> io::Result<Option<u32>> {
    Ok(find_listener(address)?.map(|socket| socket.user))
}

/// Returns the inode of the socket that accepts connections at an address of this machine.
pub fn inode_of_listener(address: SocketAddr) -> Option<u32> {
    Some(find_listener(address).ok()??.inode)
}

struct FoundSocket {
    user: u32,
    inode: u32,
}

fn find_listener(address: SocketAddr) -> io::Result<Option<FoundSocket>> {
    // No connection has the port 0, so the kernel finds the socket that accepts new ones.
    find_socket(address, SocketAddr::new(address.ip(), 0), LISTENING, LOOPBACK_INTERFACE)
}

fn find_socket(local: SocketAddr, remote: SocketAddr, state: u8, interface: u32) -> io::Result<Option<FoundSocket>> {
    let socket =
        Socket::new(Domain::from(libc::AF_NETLINK), Type::DGRAM, Some(Protocol::from(libc::NETLINK_SOCK_DIAG)))?;
    socket.set_nonblocking(true)?;
    socket.send(&query(local, remote, interface))?;
    let mut answer = [0; 512];
    // The kernel has answered when `send` returns.
    let length = (&socket).read(&mut answer)?;
    parse_answer(answer.get(..length).unwrap_or_default(), state)
}

/// Builds the query for the TCP socket with these addresses: `struct nlmsghdr` and `struct inet_diag_req_v2`.
fn query(local: SocketAddr, remote: SocketAddr, interface: u32) -> Vec<u8> {
    let (local_ip, remote_ip) = (local.ip().to_canonical(), remote.ip().to_canonical());
    let family = if local_ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let mut request =
        vec![u8::try_from(family).unwrap_or_default(), u8::try_from(libc::IPPROTO_TCP).unwrap_or_default()];
    request.extend([0; 2]);
    request.extend(u32::MAX.to_ne_bytes()); // sockets in all states
    request.extend(local.port().to_be_bytes());
    request.extend(remote.port().to_be_bytes());
    request.extend(sixteen_bytes(local_ip));
    request.extend(sixteen_bytes(remote_ip));
    request.extend(interface.to_ne_bytes());
    request.extend([0xff; 8]); // any cookie
    let mut message = Vec::with_capacity(HEADER_BYTES + request.len());
    message.extend(u32::try_from(HEADER_BYTES + request.len()).unwrap_or_default().to_ne_bytes());
    message.extend(DIAG_BY_FAMILY.to_ne_bytes());
    message.extend(IS_REQUEST.to_ne_bytes());
    message.extend([0; 8]); // sequence number and port
    message.extend(request);
    message
}

fn sixteen_bytes(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V6(v6) => v6.octets(),
        IpAddr::V4(v4) => {
            let mut bytes = [0; 16];
            bytes[..4].copy_from_slice(&v4.octets());
            bytes
        }
    }
}

/// Reads the socket from the answer: `struct nlmsghdr`, then `struct inet_diag_msg` or an error number. Returns `None` if
/// the socket has another state than `wanted`.
fn parse_answer(answer: &[u8], wanted: u8) -> io::Result<Option<FoundSocket>> {
    let too_short = || io::Error::new(io::ErrorKind::InvalidData, "the kernel's answer is too short");
    let number = |at: usize| {
        let bytes = answer.get(at..at + 4).and_then(|bytes| bytes.try_into().ok());
        bytes.map(u32::from_ne_bytes).ok_or_else(too_short)
    };
    let kind =
        answer.get(4..6).and_then(|bytes| bytes.try_into().ok()).map(u16::from_ne_bytes).ok_or_else(too_short)?;
    if kind != DIAG_BY_FAMILY {
        let error = io::Error::from_raw_os_error(number(HEADER_BYTES)?.cast_signed().wrapping_neg());
        // There is no such socket on this machine.
        return if error.kind() == io::ErrorKind::NotFound { Ok(None) } else { Err(error) };
    }
    let state = answer.get(HEADER_BYTES + 1).copied().ok_or_else(too_short)?;
    let (user, inode) = (number(HEADER_BYTES + 64)?, number(HEADER_BYTES + 68)?);
    Ok((state == wanted && inode != 0).then_some(FoundSocket { user, inode }))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn open_client_has_a_user_and_a_closed_one_has_none() {
        for address in ["127.0.0.1:0", "[::1]:0", "[::ffff:127.0.0.1]:0"] {
            let listener = TcpListener::bind(address).await.unwrap();
            let bound = listener.local_addr().unwrap();
            let own = rustix::process::geteuid().as_raw();
            assert_eq!(user_of_listener(bound).unwrap(), Some(own), "{address}");
            let mut client = TcpStream::connect(bound).await.unwrap();
            let (accepted, _) = listener.accept().await.unwrap();
            drop(listener);
            assert_eq!(user_of_listener(bound).unwrap(), None, "{address}");
            assert_eq!(user_of_peer(&accepted).unwrap(), Some(own), "{address}");
            client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
            drop(client);
            accepted.readable().await.unwrap();
            assert_eq!(user_of_peer(&accepted).unwrap(), None, "{address}");
        }
    }

    #[test]
    fn listener_that_is_bound_to_the_loopback_interface_is_found() {
        let listener = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        listener.bind_device(Some(b"lo")).unwrap();
        listener.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        listener.listen(1).unwrap();
        let address = listener.local_addr().unwrap().as_socket().unwrap();
        assert_eq!(user_of_listener(address).unwrap(), Some(rustix::process::geteuid().as_raw()));
    }
}
