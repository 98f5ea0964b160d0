//! Limits the connections and request bodies of each remote address, so that one client cannot block all others.
//!
//! - An address has a limited number of connections, and a limited number of bytes in request bodies. An HTTP/1
//!   connection carries one request at a time, so the first limit also applies to requests, streams and waits.
//! - On this machine, each user counts like an address. An isolated job has a user of its own, and gets a small part of
//!   the connections. Only the user of the node and root have no limits. So a job can block neither the administrators
//!   nor other people.
//! - A client on this machine that has closed its end has no user. All of these count as one isolated job.
//! - One person can use many addresses and jobs. So each token has limits, too, for requests and for bodies.
//! - IPv6 addresses count by their first 64 bits, because a machine usually has all addresses below such a prefix.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use tokio::sync::Semaphore;

use super::turns::Turns;
use crate::config::ApiConfig;
use flockwork_io::isolated_users::is_isolated_user;
use flockwork_io::per_client::PerClient;

/// An isolated job gets this part of the connections of an address.
const JOB_SHARE: usize = 16;

/// A token gets this part of all requests and body bytes.
const TOKEN_SHARE: usize = 2;

/// The limits of all remote addresses that have an open connection, and of the tokens in use.
#[derive(Debug)]
pub(crate) struct Remotes {
    max_connections: usize,
    max_body_bytes: usize,
    max_requests_of_token: usize,
    max_long_requests_of_token: usize,
    max_body_bytes_of_token: usize,
    shares: PerClient<Remote, Share>,
}

/// Whose connections are counted together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Remote {
    Address(IpAddr),
    User(u32),
    Token(String),
}

/// The connections and body bytes that one address, user or token can still use. All its connections and requests refer
/// to the same share.
#[derive(Debug)]
pub(crate) struct Share {
    /// The connections. A token counts only its long requests here.
    pub(crate) connections: Arc<Semaphore>,
    pub(crate) body_bytes: Arc<Semaphore>,
    /// The short requests, counted only for a token.
    pub(crate) requests: Arc<Semaphore>,
    pub(crate) turns: Turns,
}

impl Share {
    fn new(connections: usize, body_bytes: usize, requests: usize) -> Arc<Self> {
        let semaphore = |permits: usize| Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)));
        Arc::new(Self {
            connections: semaphore(connections),
            body_bytes: semaphore(body_bytes),
            requests: semaphore(requests),
            turns: Turns::default(),
        })
    }
}

impl Remotes {
    pub(crate) fn new(config: &ApiConfig) -> Self {
        Self {
            max_connections: config.max_connections_per_address,
            max_body_bytes: config.max_body_bytes_per_address,
            max_requests_of_token: config.max_requests.div_ceil(TOKEN_SHARE),
            max_long_requests_of_token: config.max_long_requests.div_ceil(TOKEN_SHARE),
            max_body_bytes_of_token: config.max_body_bytes_in_all / TOKEN_SHARE,
            shares: PerClient::default(),
        }
    }

    /// Returns the share of a client without limits.
    pub(crate) fn unlimited() -> Arc<Share> {
        Share::new(usize::MAX, usize::MAX, usize::MAX)
    }

    /// Returns the share of `address`, or that of the OS user `user` if the client runs on this machine.
    pub(crate) fn share_of(&self, address: IpAddr, user: Option<u32>) -> Arc<Share> {
        let remote = match (user, address.to_canonical()) {
            (Some(user), _) => Remote::User(user),
            // Otherwise a job could use the 16 million loopback addresses.
            (None, address) if address.is_loopback() => Remote::User(u32::MAX),
            (None, IpAddr::V6(v6)) => Remote::Address(Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into()),
            (None, v4 @ IpAddr::V4(_)) => Remote::Address(v4),
        };
        let is_job = matches!(remote, Remote::User(user) if user == u32::MAX || is_isolated_user(user));
        let connections = if is_job { self.max_connections.div_ceil(JOB_SHARE) } else { self.max_connections };
        self.share(remote, connections, self.max_body_bytes)
    }

    /// Returns the share of the token with this name.
    pub(crate) fn share_of_token(&self, name: String) -> Arc<Share> {
        self.share(Remote::Token(name), self.max_long_requests_of_token, self.max_body_bytes_of_token)
    }

    /// Returns the share that is in use, or a new one.
    fn share(&self, remote: Remote, connections: usize, body_bytes: usize) -> Arc<Share> {
        self.shares.get_or_create(remote, || Share::new(connections, body_bytes, self.max_requests_of_token))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_has_one_share_while_a_connection_is_open() {
        let remotes = Remotes::new(&ApiConfig { max_connections_per_address: 2, ..ApiConfig::default() });
        let share_of = |address: &str| remotes.share_of(address.parse().unwrap(), None);
        let first = share_of("10.0.0.1");
        for (address, is_same) in [("10.0.0.1", true), ("::ffff:10.0.0.1", true), ("10.0.0.2", false)] {
            assert_eq!(Arc::ptr_eq(&first, &share_of(address)), is_same, "{address}");
        }
        let v6 = share_of("2001:db8::1");
        assert!(Arc::ptr_eq(&v6, &share_of("2001:db8::ffff:1")) && !Arc::ptr_eq(&v6, &share_of("2001:db8:0:1::1")));
        let closed = share_of("127.0.0.1");
        assert_eq!(closed.connections.available_permits(), 1);
        assert!(Arc::ptr_eq(&closed, &share_of("127.0.0.2")) && Arc::ptr_eq(&closed, &share_of("::1")));
        let of_user = |user| remotes.share_of(std::net::Ipv4Addr::LOCALHOST.into(), Some(user));
        let (ana, job) = (of_user(1_000), of_user(0x7000_0005));
        assert!(Arc::ptr_eq(&ana, &of_user(1_000)) && !Arc::ptr_eq(&ana, &of_user(1_001)));
        assert!(!Arc::ptr_eq(&job, &of_user(0x7000_0006)), "no job blocks the others");
        assert_eq!((job.connections.available_permits(), ana.connections.available_permits()), (1, 2));
    }
}
