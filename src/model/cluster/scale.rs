//! Says how the work and the waits of a node depend on the number of members.
//!
//! In a small cluster, nodes compare all gossip whenever something changes. This costs each node as much as the cluster has
//! members. So nodes of a larger cluster send only urgent news at once, and compare on a fixed budget. News then needs
//! longer, and all waits that rely on it grow too.

use std::time::Duration;

use super::config::Timing;
use super::member::{ClusterView, MemberState};

/// The most members of a small cluster. Their digest fits into one datagram.
pub const SMALL_CLUSTER: usize = 16;
/// The most members with which failures are detected as quickly as in a small cluster.
pub const QUICK_CLUSTER: usize = 32;
/// The number of digest entries that a node of a large cluster sends on its own initiative in one round of gossip.
const ENTRIES_PER_ROUND: usize = 80;
/// How many times longer gossip takes to reach all members if a node compares with one other node in each round, instead
/// of with three at each change.
const SLOWER_SPREAD: f64 = 3.0;

/// The number of members of a cluster, and what follows from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scale(pub usize);

impl Scale {
    /// The scale of the members that have not left. Down members count, so both sides of a network partition agree.
    pub fn of(view: &ClusterView) -> Self {
        Self(view.values().filter(|member| member.state != MemberState::Left).count())
    }

    /// Whether every node may talk to every other one at each change.
    pub fn is_small(self) -> bool {
        self.0 <= SMALL_CLUSTER
    }

    /// Whether every node may probe every other one. The first probe of a member costs a handshake.
    pub fn is_quick(self) -> bool {
        self.0 <= QUICK_CLUSTER
    }

    /// Stretches the time between two actions whose cost, for one node or for all together, grows with the members.
    pub fn pace(self, interval: Duration) -> Duration {
        interval.mul_f64((self.0 as f64 / SMALL_CLUSTER as f64).max(1.0))
    }

    /// Stretches the time between two calls to one member, which all nodes may make at once.
    pub fn for_calls(self, gap: Duration) -> Duration {
        gap.mul_f64((self.0 as f64 / QUICK_CLUSTER as f64).max(1.0))
    }

    /// The time between two comparisons of all gossip, if it is `round` in a small cluster.
    pub fn round(self, round: Duration) -> Duration {
        round.mul_f64((self.0 as f64 / ENTRIES_PER_ROUND as f64).max(1.0))
    }

    /// Stretches a wait for urgent news, which passes a logarithmic number of nodes.
    pub fn for_news(self, wait: Duration) -> Duration {
        if self.is_quick() { wait } else { wait.mul_f64((self.0 as f64).log(QUICK_CLUSTER as f64)) }
    }

    /// Stretches the grace periods, so that a refutation can reach all members.
    pub fn timing(self, configured: &Timing) -> Timing {
        Timing {
            suspicion_min: self.for_news(configured.suspicion_min),
            suspicion_max: self.for_news(configured.suspicion_max),
            ..configured.clone()
        }
    }

    /// Stretches a wait for gossip that is not urgent.
    pub fn for_comparisons(self, wait: Duration) -> Duration {
        if self.is_small() { wait } else { self.round(wait).mul_f64(SLOWER_SPREAD) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_periods_grow_with_the_members() {
        let timing = Timing::default();
        assert_eq!(Scale(32).timing(&timing), timing);
        assert_eq!(Scale(200).timing(&timing).suspicion_max.as_millis(), 7_643);
    }

    #[test]
    fn digest_entries_in_a_second_have_a_limit() {
        let entries = |members| members as f64 / Scale(members).round(Duration::from_secs(1)).as_secs_f64();
        assert_eq!([24, 80, 200, 1_000].map(entries), [24.0, 80.0, 80.0, 80.0]);
    }
}
