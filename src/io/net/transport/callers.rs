//! Limits the number of unidentified connections from one IP address for the transport.
//!
//! Any machine can open connections and send nothing. Each such connection occupies one of `max_unknown` places until
//! it times out. The limit for each address leaves places for other machines.
//!
//! All nodes of one machine share its loopback addresses, so these have no limit. Instead, other OS users of the machine
//! than root and the node's own one share as many places as one address.
//!
//! A job has the address of its machine, and can take the places of that address at all other nodes. A node that runs as root
//! then calls again from a reserved port. Such calls have places of their own.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;

use crate::reserved_ports::RESERVED_PORTS;
use crate::socket_user::user_of_peer;

/// The origin of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Caller {
    /// A machine, or a user of this machine who may have nodes of this cluster.
    Address(IpAddr),
    /// Root on the machine with this address.
    Root(IpAddr),
    /// Another OS user of this machine.
    OtherUser,
}

impl Caller {
    /// Finds out who has opened `stream`, which comes from `remote`.
    pub(super) fn of(stream: &TcpStream, remote: SocketAddr) -> Self {
        let ip = remote.ip().to_canonical();
        let may_have_nodes = |user| user == 0 || user == rustix::process::geteuid().as_raw();
        // If the kernel does not tell the user, the node relies on the address alone.
        match ip.is_loopback().then(|| user_of_peer(stream)) {
            Some(Ok(user)) if !user.is_some_and(may_have_nodes) => Self::OtherUser,
            // The user counts first, because every user may use these ports in some containers.
            _ if RESERVED_PORTS.contains(&remote.port()) => Self::Root(ip),
            _ => Self::Address(ip),
        }
    }

    fn is_limited(self) -> bool {
        match self {
            Self::Address(ip) | Self::Root(ip) => !ip.is_loopback(),
            Self::OtherUser => true,
        }
    }
}

/// The number of connections without a `Hello`, by caller.
#[derive(Debug)]
pub(super) struct Callers {
    max_per_caller: usize,
    /// From this number of connections on, each caller gets only one. So a few callers cannot take all places.
    crowded_at: usize,
    waiting: Mutex<BTreeMap<Caller, usize>>,
}

/// The place of one such connection. Dropping it frees the place.
#[derive(Debug)]
pub(super) struct Place {
    callers: Arc<Callers>,
    caller: Caller,
}

impl Callers {
    /// Allows at most `max_per_caller` connections for each caller. `max_in_all` is the number of all places.
    pub(super) fn new(max_per_caller: usize, max_in_all: usize) -> Self {
        Self { max_per_caller, crowded_at: max_in_all / 2, waiting: Mutex::default() }
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<Caller, usize>> {
        self.waiting.lock()
    }

    /// Takes a place for a connection. `None` if the caller has used all of its places.
    pub(super) fn admit(self: &Arc<Self>, caller: Caller) -> Option<Place> {
        let mut waiting = self.waiting();
        let count = waiting.get(&caller).copied().unwrap_or(0);
        let most = if waiting.values().sum::<usize>() < self.crowded_at { self.max_per_caller } else { 1 };
        if count >= most && caller.is_limited() {
            return None;
        }
        waiting.insert(caller, count + 1);
        Some(Place { callers: Arc::clone(self), caller })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut waiting = self.callers.waiting();
        if let Some(count) = waiting.get_mut(&self.caller) {
            *count -= 1;
            if *count == 0 {
                waiting.remove(&self.caller);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_caller_has_its_own_limit() {
        let callers = Arc::new(Callers::new(2, 64));
        let at = |text: &str| Caller::Address(text.parse().unwrap());
        let (one, other) = (at("10.0.0.1"), at("10.0.0.2"));
        let places = [callers.admit(one), callers.admit(one)];
        assert!(places.iter().all(Option::is_some));
        assert!(callers.admit(one).is_none() && callers.admit(other).is_some());
        drop(places);
        assert!(callers.admit(one).is_some());
        let local: Vec<_> = (0..9).map(|_| callers.admit(at("127.0.0.5"))).collect();
        assert!(local.iter().all(Option::is_some));
        let users: Vec<_> = (0..3).map(|_| callers.admit(Caller::OtherUser)).collect();
        assert!(users[1].is_some() && users[2].is_none());
        drop((local, users));
        assert!(callers.waiting().is_empty());
    }

    #[test]
    fn few_machines_cannot_take_all_places() {
        let callers = Arc::new(Callers::new(8, 64));
        let machine = |number| IpAddr::from([10, 0, 0, number]);
        let calls = (0..8).flat_map(|number| [Caller::Address(machine(number)); 8]);
        let places: Vec<_> = calls.filter_map(|caller| callers.admit(caller)).collect();
        assert_eq!(places.len(), 4 * 8 + 4);
        assert!(callers.admit(Caller::Root(machine(0))).is_some());
    }
}
