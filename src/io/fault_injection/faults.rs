//! Simulates network, disk and clock faults in a running node for tests.
//!
//! An unplugged cable, a full disk and a wrong clock are hard to produce on one machine, above all without root. A node
//! with simulation enabled can be told to behave as if it had them: it drops traffic to or from certain peers, its disk
//! is full or fails, or its wall clock is wrong. Everything else stays real.
//!
//! - Faults can be simulated only if this was enabled when the node started. Otherwise the methods here return
//!   constants.
//! - A restart clears all simulated faults.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::log::warn;
use flockwork_model::reach::Protocol;

/// The faults that a node simulates. By default there are none.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct FaultPlan {
    /// The node does not send to these cluster addresses.
    #[schema(value_type = Vec<String>)]
    pub drop_to: BTreeSet<SocketAddr>,
    /// The node ignores everything that it receives from these cluster addresses.
    #[schema(value_type = Vec<String>)]
    pub drop_from: BTreeSet<SocketAddr>,
    /// The node exchanges no datagrams with these cluster addresses, as with a firewall that blocks UDP.
    #[schema(value_type = Vec<String>)]
    pub block_udp: BTreeSet<SocketAddr>,
    /// The node has no connections with these cluster addresses, as with a firewall that blocks TCP.
    #[schema(value_type = Vec<String>)]
    pub block_tcp: BTreeSet<SocketAddr>,
    /// The simulated state of the disk.
    pub disk: DiskFault,
    /// How far the node's clock is ahead, in milliseconds. A negative number means behind.
    pub clock_offset_ms: i64,
}

/// The state of a disk: `real`, `full` (writes fail), or `fails_to_sync` (the node must stop).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DiskFault {
    /// The real state of the disk.
    #[default]
    Real,
    /// The disk is full. Writes fail until the fault ends.
    Full,
    /// Syncing fails. After that, no data on the disk can be trusted.
    FailsToSync,
}

/// The simulated faults of one node. Cheap to clone. All clones share one state.
#[derive(Debug, Clone, Default)]
pub struct Faults(Option<Arc<Mutex<FaultPlan>>>);

impl Faults {
    /// Faults for a node on which simulation is disabled. The same as the default.
    pub fn disarmed() -> Self {
        Self(None)
    }

    /// Faults for a node on which simulation is enabled. At first there are none.
    pub fn armed() -> Self {
        Self(Some(Arc::default()))
    }

    /// The present faults, or `None` if simulation is disabled.
    pub fn plan(&self) -> Option<FaultPlan> {
        self.lock().map(|plan| plan.clone())
    }

    /// Replaces all present faults. Returns false if simulation is disabled.
    #[must_use]
    pub fn set(&self, plan: FaultPlan) -> bool {
        match self.lock() {
            Some(mut current) => {
                warn!(?plan, "this node now simulates faults");
                *current = plan;
                true
            }
            None => false,
        }
    }

    /// Whether everything that is sent to the peer at `addr` is lost.
    pub fn drops_to(&self, addr: SocketAddr) -> bool {
        self.lock().is_some_and(|plan| plan.drop_to.contains(&addr))
    }

    /// Whether everything that arrives from the peer at `addr` is lost.
    pub fn drops_from(&self, addr: SocketAddr) -> bool {
        self.lock().is_some_and(|plan| plan.drop_from.contains(&addr))
    }

    /// Whether `protocol` is blocked in both directions between this node and the peer at `addr`.
    pub fn blocks(&self, protocol: Protocol, addr: SocketAddr) -> bool {
        self.lock().is_some_and(|plan| match protocol {
            Protocol::Udp => plan.block_udp.contains(&addr),
            Protocol::Tcp => plan.block_tcp.contains(&addr),
        })
    }

    /// Whether no connection with the peer at `addr` is possible.
    pub fn separates_from(&self, addr: SocketAddr) -> bool {
        let is_dropped = self.lock().is_some_and(|plan| plan.drop_to.contains(&addr) || plan.drop_from.contains(&addr));
        is_dropped || self.blocks(Protocol::Tcp, addr)
    }

    /// The state of the disk.
    pub fn disk(&self) -> DiskFault {
        self.lock().map_or(DiskFault::Real, |plan| plan.disk)
    }

    /// How far the wall clock is ahead, in milliseconds. Negative if it is behind.
    pub fn clock_offset_ms(&self) -> i64 {
        self.lock().map_or(0, |plan| plan.clock_offset_ms)
    }

    fn lock(&self) -> Option<MutexGuard<'_, FaultPlan>> {
        // If a thread panicked while it held the lock, the plan is still complete.
        self.0.as_ref().map(|plan| plan.lock())
    }
}

/// Two values are equal if their present faults are equal.
impl PartialEq for Faults {
    fn eq(&self, other: &Self) -> bool {
        self.plan() == other.plan()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_can_be_set_only_if_simulation_is_enabled() {
        let peer: SocketAddr = ([127, 0, 0, 1], 7).into();
        let plan = FaultPlan {
            drop_to: [peer].into(),
            disk: DiskFault::Full,
            clock_offset_ms: -3_600_000,
            ..FaultPlan::default()
        };
        let none = Faults::disarmed();
        assert!(!none.set(plan.clone()));
        assert!(!none.drops_to(peer) && none.disk() == DiskFault::Real && none.clock_offset_ms() == 0);

        let armed = Faults::armed();
        assert!(armed.clone().set(plan));
        assert!(armed.drops_to(peer) && armed.separates_from(peer) && !armed.drops_from(peer));
        assert_eq!((armed.disk(), armed.clock_offset_ms()), (DiskFault::Full, -3_600_000));
        assert!(armed.set(FaultPlan::default()));
        assert!(!armed.separates_from(peer));
    }
}
