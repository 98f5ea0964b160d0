//! Asks the kernel for the addresses and routes of this machine. No function here sends a packet.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use if_addrs::IfAddr;

/// Addresses for documentation (RFC 5737, RFC 3849), to which only a default route leads.
const BEYOND_ALL_NETWORKS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// Returns the IP address from which this machine reaches `other`. A lasting address has precedence over a temporary one.
pub fn own_ip_towards(other: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if other.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    if other.is_ipv6() {
        prefer_lasting_address(&socket);
    }
    socket.connect(other).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Desktops prefer temporary IPv6 addresses, which Linux drops after a week. If this call fails, that default stays.
#[expect(unsafe_code, reason = "neither rustix nor socket2 has IPV6_ADDR_PREFERENCES")]
fn prefer_lasting_address(socket: &UdpSocket) {
    let preference = libc::IPV6_PREFER_SRC_PUBLIC;
    let length = size_of_val(&preference) as libc::socklen_t;
    // SAFETY: The socket is open, and the kernel only reads the `length` bytes of `preference`.
    unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IPV6,
            libc::IPV6_ADDR_PREFERENCES,
            (&raw const preference).cast(),
            length,
        );
    }
}

/// Whether the machine has the host of `address`. In doubt it has, so that a node stays where it is.
pub fn has_address(mut address: SocketAddr) -> bool {
    address.set_port(0);
    !UdpSocket::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Returns the address of the default route. Without such a route, it is the machine's only address in a network.
pub fn main_ip() -> Option<IpAddr> {
    let routed = BEYOND_ALL_NETWORKS.into_iter().find_map(|ip| own_ip_towards(SocketAddr::new(ip, 1)));
    routed.or_else(|| {
        let mut interfaces = if_addrs::get_if_addrs().ok()?;
        interfaces.retain(|interface| !interface.is_loopback() && !interface.is_link_local());
        let [only] = &interfaces[..] else { return None };
        Some(only.ip())
    })
}

/// Returns one address for each connected network card, by the name of the card. IPv4 has precedence.
pub fn network_cards() -> BTreeMap<String, IpAddr> {
    let mut interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    interfaces.retain(|interface| interface.is_oper_up() && !interface.is_loopback() && !interface.is_link_local());
    interfaces.sort_by_key(|interface| interface.ip().is_ipv6());
    let mut cards = BTreeMap::new();
    for interface in interfaces {
        let lasting = match &interface.addr {
            IfAddr::V4(_) => None,
            IfAddr::V6(own) => own_ip_towards(SocketAddr::from((own.ip & own.netmask, 1))),
        };
        let ip = lasting.unwrap_or(interface.ip());
        cards.entry(interface.name).or_insert(ip);
    }
    cards
}
