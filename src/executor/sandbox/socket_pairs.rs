//! Finds the Unix sockets of a new process whose other end is open in the same process.
//!
//! The standard library starts a process with a pair of sockets, and waits until all copies of one end are closed. A process
//! that is started at the same moment inherits the whole pair, and must close it.
//!
//! - This code runs between `fork` and `exec`, so it allocates nothing.
//! - The ends of a pair have no names. Each socket gets a random one, which its other end then reports. The kernel must
//!   not choose it: a job can take so many of its names that the search for a free one lasts for seconds.

use std::os::fd::{AsRawFd, BorrowedFd, RawFd};

use rustix::net::{SocketAddrAny, SocketAddrUnix};

/// How many sockets are remembered. Each start that is in progress adds one.
const MAX_SOCKETS: usize = 512;

/// An abstract name of a socket, see unix(7).
type Name = [u8; 16];

/// The sockets whose other end was not found yet.
#[derive(Debug)]
pub(crate) struct SocketPairs {
    single: [Option<(Name, RawFd)>; MAX_SOCKETS],
    random: u128,
}

impl SocketPairs {
    /// `random` is the source of the names, and must differ for each process.
    pub(crate) fn new(random: u128) -> Self {
        Self { single: [None; MAX_SOCKETS], random }
    }

    /// Returns the other end of `socket`, if an earlier call got that end. Otherwise remembers `socket`.
    pub(crate) fn other_end_of(&mut self, socket: BorrowedFd<'_>) -> Option<RawFd> {
        let peer = rustix::net::getpeername(socket).ok().flatten().and_then(name_in);
        if let Some((_, other_end)) = self.single.iter().flatten().find(|(name, _)| Some(*name) == peer) {
            return Some(*other_end);
        }
        self.random = self.random.wrapping_add(1);
        // A socket that has a name keeps it.
        let _ = rustix::net::bind(socket, &SocketAddrUnix::new_abstract_name(&self.random.to_ne_bytes()).ok()?);
        let name = name_in(rustix::net::getsockname(socket).ok()?)?;
        *self.single.iter_mut().find(|place| place.is_none())? = Some((name, socket.as_raw_fd()));
        None
    }
}

fn name_in(address: SocketAddrAny) -> Option<Name> {
    SocketAddrUnix::try_from(address).ok()?.abstract_name()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use rustix::net::{AddressFamily, SocketFlags, SocketType};

    use super::*;

    #[test]
    fn only_the_second_end_of_a_pair_is_reported() {
        let pair = || rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None);
        let ((first, second), (own, end_of_parent)) = (pair().unwrap(), pair().unwrap());
        // Another new process has named this end already.
        SocketPairs::new(rand::random()).other_end_of(end_of_parent.as_fd());
        let mut pairs = SocketPairs::new(rand::random());
        let found = [&first, &own, &second].map(|socket| pairs.other_end_of(socket.as_fd()));
        assert_eq!(found, [None, None, Some(first.as_raw_fd())]);
    }
}
