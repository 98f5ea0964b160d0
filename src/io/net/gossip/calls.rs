//! `Calls` drops the comparisons that the library begins on its own in a cluster of more than 32 members.
//!
//! The library calls three random nodes in each of its rounds, and has no setting against that. In a large cluster, most
//! of these calls need a handshake.
//!
//! - A call that this node has requested is sent. Requests for one address that wait together share one call.
//! - The library's own calls are sent if this node has requested none for [`QUIET_INTERVAL`]. So heartbeats keep their
//!   rate when a busy machine, or the size of the cluster, stretches the rounds.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

use flockwork_model::scale::Scale;
use flockwork_model::spreading::QUIET_INTERVAL;

#[derive(Debug, Default)]
pub(super) struct Calls {
    /// The addresses that the library was asked to call, until it does.
    requested: BTreeSet<SocketAddr>,
    last_request_at: Option<Instant>,
}

impl Calls {
    pub(super) fn handle_request(&mut self, now: Instant, to: SocketAddr) {
        self.requested.insert(to);
        self.last_request_at = Some(now);
    }

    /// Whether to send a call of the library. `scale` counts the runs in its digest.
    pub(super) fn admit(&mut self, now: Instant, to: SocketAddr, scale: Scale) -> bool {
        let was_requested = self.requested.remove(&to);
        let is_overdue = self.last_request_at.is_none_or(|at| now.duration_since(at) > QUIET_INTERVAL);
        was_requested || is_overdue || scale.is_quick()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_cluster_sends_calls_of_the_library_only_if_heartbeats_need_them() {
        let [neighbour, random] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let now = Instant::now();
        let mut calls = Calls::default();
        calls.handle_request(now, neighbour);
        assert!(!calls.admit(now, random, Scale(33)));
        assert!(calls.admit(now, neighbour, Scale(33)));
        assert!(!calls.admit(now, neighbour, Scale(33)));
        assert!(calls.admit(now, random, Scale(32)));
        assert!(calls.admit(now + QUIET_INTERVAL * 2, random, Scale(33)));
    }
}
