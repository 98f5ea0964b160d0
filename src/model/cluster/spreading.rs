//! Decides to whom a node sends gossip. Urgent changes are suspicions, refutations and changes of a node's status.
//!
//! | | small cluster | large cluster |
//! |---|---|---|
//! | an urgent change of any node | compare with three nodes | send *news*, without a digest, to the neighbours |
//! | another change of this node | compare with three nodes | wait for a round |
//! | a round, which repairs all losses | compare with three nodes | compare with one neighbour; seldom while nothing changes |
//! | the first change after a quiet time | | compare with all neighbours |
//!
//! The *neighbours* of a node are those before and behind it in the order of ids, so that news reaches every node, and
//! two that a hash selects, so that it needs few steps. They seldom change, so their links stay open.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::id::{Generation, Incarnation, NodeId};
use crate::member::{ClusterView, MAX_VOTES_PER_SUSPECT, MemberState, NodeInfo};
use crate::scale::{SMALL_CLUSTER, Scale};
use crate::timeouts::FORGET_NODE_DELAY;

/// The time between two rounds of a small cluster, in gossip intervals.
pub const INTERVALS_PER_ROUND: u32 = 4;
/// The number of random nodes with which a node of a small cluster compares at once.
const FANOUT: usize = 3;
/// The number of neighbours that a hash selects.
const DISTANT_NEIGHBOURS: usize = 2;
/// The number of members to which a new node is referred.
const REFERRALS: usize = 2;
/// After this many rounds without a change, a large cluster is quiet.
const ROUNDS_UNTIL_QUIET: u32 = 8;
/// The time between two comparisons in a quiet cluster of up to 32 members, in rounds.
const QUIET_ROUNDS: u32 = 4;
/// The time between two comparisons in a larger quiet cluster. Comparisons carry the heartbeats, and gossip omits a node
/// whose heartbeat stands still for half of [`FORGET_NODE_DELAY`]. A new heartbeat can take eight of these intervals.
pub const QUIET_INTERVAL: Duration = Duration::from_secs(FORGET_NODE_DELAY.as_secs() / 2 / 11);

/// The other nodes that have not left, sorted by id.
#[derive(Debug, Clone, Default)]
pub struct Others {
    pub live: Vec<NodeId>,
    pub down: Vec<NodeId>,
}

impl Others {
    pub fn in_view(me: NodeId, view: &ClusterView) -> Self {
        let others = view.keys().filter(|node| **node != me && view[node].state != MemberState::Left);
        let (live, down) = others.partition(|node| view[node].is_live());
        Self { live, down }
    }

    pub fn scale(&self) -> Scale {
        Scale(1 + self.live.len() + self.down.len())
    }
}

/// How an urgent change travels.
#[derive(Debug, PartialEq, Eq)]
pub enum Spread {
    Compare(Vec<NodeId>),
    News(Vec<NodeId>),
}

/// Chooses the receivers of one node's gossip.
#[derive(Debug)]
pub struct Spreading {
    me: NodeId,
    round: Duration,
    rounds_since_change: u32,
    rng: StdRng,
}

impl Spreading {
    pub fn new(me: NodeId, gossip_interval: Duration, seed: u64) -> Self {
        let round = gossip_interval.saturating_mul(INTERVALS_PER_ROUND);
        Self { me, round, rounds_since_change: 0, rng: StdRng::seed_from_u64(seed) }
    }

    /// The time between two calls of [`handle_round`](Self::handle_round).
    pub fn round(&self, scale: Scale) -> Duration {
        scale.round(self.round)
    }

    /// Handles an urgent change of any node.
    pub fn handle_urgent_change(&mut self, others: &Others) -> Spread {
        self.rounds_since_change = 0;
        if others.scale().is_small() {
            Spread::Compare(self.some(others))
        } else {
            Spread::News(neighbours(self.me, &others.live))
        }
    }

    /// Handles another change of this node. Returns the nodes to compare with.
    pub fn handle_own_change(&mut self, others: &Others) -> Vec<NodeId> {
        let woken = self.handle_change(others);
        if others.scale().is_small() { self.some(others) } else { woken }
    }

    /// Handles another change that gossip has brought. Returns the nodes to compare with.
    pub fn handle_change(&mut self, others: &Others) -> Vec<NodeId> {
        let was_quiet = self.is_quiet(others.scale());
        self.rounds_since_change = 0;
        if was_quiet { neighbours(self.me, &others.live) } else { Vec::new() }
    }

    /// Returns the nodes to compare with. Nodes that are down are called too, more often the more of them there are.
    pub fn handle_round(&mut self, others: &Others) -> Vec<NodeId> {
        let scale = others.scale();
        self.rounds_since_change = self.rounds_since_change.wrapping_add(1);
        let every = if scale.is_quick() {
            QUIET_ROUNDS
        } else {
            (QUIET_INTERVAL.div_duration_f64(self.round(scale)) as u32).max(1)
        };
        let mut called = if scale.is_small() {
            self.some(others)
        } else if self.is_quiet(scale) && !self.rounds_since_change.is_multiple_of(every) {
            Vec::new()
        } else {
            self.one_neighbour(others)
        };
        if self.rng.random_range(0..=others.live.len()) < others.down.len() {
            called.extend(others.down.choose(&mut self.rng).filter(|node| !called.contains(node)));
        }
        called
    }

    /// Returns the nodes to compare with when this node finds that its cluster is large. It may not know all members yet.
    pub fn handle_growth(&mut self, others: &Others) -> Vec<NodeId> {
        if others.scale().is_quick() { self.some(others) } else { self.one_neighbour(others) }
    }

    /// Whether this node is one of those that call a member whose state has changed. In a large cluster, news alone tells
    /// of a new member, and a few calls are enough for the others.
    pub fn handle_member(&mut self, scale: Scale, is_new: bool) -> bool {
        scale.is_small() || !is_new && self.rng.random_range(0..scale.0) < SMALL_CLUSTER / 2
    }

    /// Returns the members that a new node should call. Otherwise the seed would send all keys to each new node.
    pub fn handle_newcomer(&mut self, others: &Others) -> Vec<NodeId> {
        others.live.sample(&mut self.rng, REFERRALS).copied().collect()
    }

    fn is_quiet(&self, scale: Scale) -> bool {
        !scale.is_small() && self.rounds_since_change > ROUNDS_UNTIL_QUIET
    }

    /// Random live nodes, and down ones if those are too few.
    fn some(&mut self, others: &Others) -> Vec<NodeId> {
        let mut some: Vec<NodeId> = others.live.sample(&mut self.rng, FANOUT).copied().collect();
        some.extend(others.down.sample(&mut self.rng, FANOUT - some.len()));
        some
    }

    fn one_neighbour(&mut self, others: &Others) -> Vec<NodeId> {
        neighbours(self.me, &others.live).choose(&mut self.rng).copied().into_iter().collect()
    }
}

fn standing(info: &NodeInfo) -> impl Eq + use<> {
    (info.generation, info.incarnation, info.status, info.revision)
}

/// Selects the urgent changes of other nodes that this node sends on.
#[derive(Debug, Default)]
pub struct NewsFilter {
    /// For each suspect, its latest suspected incarnation and the number of votes against it that have arrived.
    votes: BTreeMap<NodeId, ((Generation, Incarnation), usize)>,
}

impl NewsFilter {
    /// Whether other nodes need this change at once. A withdrawn vote can wait, because its suspect has refuted it. So
    /// can a vote against a suspect for which enough were sent on.
    pub fn handle_change(&mut self, before: Option<&NodeInfo>, after: &NodeInfo) -> bool {
        let Some(before) = before.filter(|before| standing(before) == standing(after)) else { return true };
        let mut is_news = false;
        for (node, accused) in after.suspicions.iter().filter(|(node, vote)| before.suspicions.get(node) != Some(vote))
        {
            let (latest, votes) = self.votes.entry(*node).or_insert((*accused, 0));
            if accused > latest {
                (*latest, *votes) = (*accused, 0);
            }
            *votes += usize::from(accused == latest);
            is_news |= accused == latest && *votes <= MAX_VOTES_PER_SUSPECT;
        }
        is_news
    }

    pub fn forget(&mut self, node: NodeId) {
        self.votes.remove(&node);
    }
}

/// Returns the neighbours of `me` among `others`, which are sorted.
fn neighbours(me: NodeId, others: &[NodeId]) -> Vec<NodeId> {
    let (before, behind) = others.split_at(others.partition_point(|node| *node < me));
    let mut others = [behind, before].concat();
    if let [_, between @ .., _] = &mut others[..]
        && between.len() > DISTANT_NEIGHBOURS
    {
        between.select_nth_unstable_by_key(DISTANT_NEIGHBOURS, |node| mix(me, *node));
        others.drain(1 + DISTANT_NEIGHBOURS..others.len() - 1);
    }
    others
}

/// A hash of two ids: the last steps of SplitMix64.
fn mix(one: NodeId, other: NodeId) -> u64 {
    let both = u64::from(one.0) << 32 | u64::from(other.0);
    let mixed = (both ^ both >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn others(me: NodeId, size: u32) -> Others {
        Others { live: (0..size).map(NodeId).filter(|node| *node != me).collect(), down: Vec::new() }
    }

    #[test]
    fn news_reaches_a_thousand_nodes_in_few_steps() {
        let (of, first) = (|me| neighbours(me, &others(me, 1_000).live), NodeId(0));
        assert_eq!((of(first).len(), of(first)[0], of(first)[3]), (4, NodeId(1), NodeId(999)));
        let (mut reached, mut newest) = (BTreeSet::from([first]), vec![first]);
        for _ in 0..10 {
            newest = newest.into_iter().flat_map(of).filter(|to| reached.insert(*to)).collect();
        }
        assert_eq!(reached.len(), 1_000);
    }

    #[test]
    fn only_a_large_cluster_gets_quiet_and_one_change_wakes_it() {
        for (size, busy, quiet, woken) in
            [(16, 24, 24, 0), (32, 8, 2, 4), (50, 8, 1, 4), (200, 8, 3, 4), (1_000, 8, 8, 4)]
        {
            let (mut node, others) =
                (Spreading::new(NodeId(0), Duration::from_millis(250), 1), others(NodeId(0), size));
            let calls = |node: &mut Spreading| (0..8).flat_map(|_| node.handle_round(&others)).count();
            assert_eq!((calls(&mut node), calls(&mut node)), (busy, quiet));
            assert_eq!((node.handle_change(&others).len(), node.handle_change(&others).len()), (woken, 0));
            assert_eq!(calls(&mut node), busy);
        }
    }
}
