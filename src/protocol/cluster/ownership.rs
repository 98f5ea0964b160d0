//! Tracks for which partitions this node decides: it must be the owner and *caught up*.
//!
//! 1. The ring names this node as the owner of a partition.
//! 2. The node compares its copy with every live node that may know more. Each node that answers stops deciding for the
//!    partition.
//! 3. When all of them have answered, this node is caught up and decides.
//!
//! If another node takes the partition over although this node's own ring still names this node, this node waits for a
//! few gossip intervals before it tries to take over again. Its view may be outdated.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::id::{NodeId, Partition};
use flockwork_model::time::Moment;

/// The partitions that the ring gives to this node, and those that it gave up.
#[derive(Debug, Default)]
pub struct Ownership {
    owned: BTreeMap<Partition, OwnedPartition>,
    /// Partitions that another node took over, and when this node may try to take them back.
    stepped_down: BTreeMap<Partition, Moment>,
    /// The nodes that took them over. Their views may be newer than this node's. So this node compares with such a node
    /// before it decides again, even if this node's ring does not list that node.
    taken_by: BTreeMap<Partition, NodeId>,
}

/// A partition that the ring gives to this node.
#[derive(Debug)]
struct OwnedPartition {
    since: Moment,
    /// The nodes that have not answered yet. If there are none, this node is caught up.
    waiting_for: BTreeSet<NodeId>,
}

impl Ownership {
    /// Whether this node decides for the partition.
    pub fn is_caught_up(&self, partition: Partition) -> bool {
        self.owned.get(&partition).is_some_and(|owned| owned.waiting_for.is_empty())
    }

    /// Returns since when the ring has given the partition to this node, caught up or not.
    pub fn owned_since(&self, partition: Partition) -> Option<Moment> {
        self.owned.get(&partition).map(|owned| owned.since)
    }

    pub fn may_take_over(&self, now: Moment, partition: Partition) -> bool {
        !self.owned.contains_key(&partition) && self.stepped_down.get(&partition).is_none_or(|until| *until <= now)
    }

    pub fn taken_by(&self, partition: Partition) -> Option<NodeId> {
        self.taken_by.get(&partition).copied()
    }

    /// Begins to take a partition over. This node decides when all nodes in `waiting_for` have answered.
    pub fn take_over(&mut self, now: Moment, partition: Partition, waiting_for: BTreeSet<NodeId>) {
        self.owned.insert(partition, OwnedPartition { since: now, waiting_for });
    }

    /// Handles the answer of a node to a comparison for a takeover. Returns whether this node is caught up now.
    pub fn handle_answer(&mut self, partition: Partition, from: NodeId) -> bool {
        let owned = self.owned.get_mut(&partition);
        owned.is_some_and(|owned| owned.waiting_for.remove(&from) && owned.waiting_for.is_empty())
    }

    /// Handles changed replicas of a partition that this node may still own. The `returned` replicas may have decided
    /// while the nodes did not see each other. Returns whether this node has begun or stopped deciding.
    pub fn handle_replicas(
        &mut self,
        partition: Partition,
        returned: &[NodeId],
        is_live: impl Fn(NodeId) -> bool,
    ) -> bool {
        if self.is_caught_up(partition) {
            return !returned.is_empty() && self.owned.remove(&partition).is_some();
        }
        self.owned.get_mut(&partition).is_some_and(|owned| {
            owned.waiting_for.retain(|node| is_live(*node));
            owned.waiting_for.extend(returned);
            owned.waiting_for.is_empty()
        })
    }

    /// Gives a partition up, because the ring gives it to another node. Returns whether this node had it.
    pub fn release(&mut self, partition: Partition) -> bool {
        self.stepped_down.remove(&partition);
        self.taken_by.remove(&partition);
        self.owned.remove(&partition).is_some()
    }

    /// Gives a partition up, because node `to` takes it over. This node may take it back at `until`. Returns whether
    /// this node had it.
    pub fn step_down(&mut self, partition: Partition, to: NodeId, until: Moment) -> bool {
        let had_it = self.owned.remove(&partition).is_some();
        if had_it {
            self.taken_by.insert(partition, to);
            self.stepped_down.insert(partition, until);
        }
        had_it
    }

    /// Gives up all partitions, because this process was paused and can no longer trust what it knows.
    pub fn handle_pause(&mut self) {
        self.owned.clear();
        self.stepped_down.clear();
    }

    pub fn poll_timeout(&self) -> Option<Moment> {
        self.stepped_down.values().min().copied()
    }

    /// Returns the partitions that this node may try to take over again.
    pub fn handle_timeout(&mut self, now: Moment) -> Vec<Partition> {
        self.stepped_down.extract_if(.., |_, until| *until <= now).map(|(partition, _)| partition).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const PARTITION: Partition = Partition(3);
    const NOW: Moment = Moment::START;

    fn owner_waiting_for(nodes: impl IntoIterator<Item = u32>) -> Ownership {
        let mut ownership = Ownership::default();
        ownership.take_over(NOW, PARTITION, nodes.into_iter().map(NodeId).collect());
        ownership
    }

    #[test]
    fn owner_decides_when_all_nodes_have_answered() {
        let mut ownership = owner_waiting_for([2, 3]);
        assert!(!ownership.handle_answer(PARTITION, NodeId(2)) && !ownership.is_caught_up(PARTITION));
        assert!(!ownership.handle_answer(PARTITION, NodeId(2)), "a repeated answer changes nothing");
        assert!(ownership.handle_answer(PARTITION, NodeId(3)) && ownership.is_caught_up(PARTITION));
        assert!(ownership.release(PARTITION) && !ownership.is_caught_up(PARTITION));
    }

    #[test]
    fn owner_compares_with_returned_replicas_and_waits_for_no_down_node() {
        let mut waiting = owner_waiting_for([2]);
        assert!(!waiting.handle_replicas(PARTITION, &[NodeId(3)], |node| node != NodeId(2)));
        assert!(waiting.handle_answer(PARTITION, NodeId(3)));
        assert!(!waiting.handle_replicas(PARTITION, &[], |_| true) && waiting.is_caught_up(PARTITION));
        assert!(waiting.handle_replicas(PARTITION, &[NodeId(2)], |_| true), "it stops deciding");
        assert!(waiting.may_take_over(NOW, PARTITION));
    }

    #[test]
    fn node_takes_a_partition_back_after_a_while() {
        let (mut ownership, until) = (owner_waiting_for([]), NOW + Duration::from_secs(1));
        assert!(ownership.step_down(PARTITION, NodeId(2), until) && !ownership.step_down(PARTITION, NodeId(3), until));
        assert!(!ownership.may_take_over(NOW, PARTITION) && ownership.handle_timeout(NOW).is_empty());
        assert_eq!((ownership.poll_timeout(), ownership.handle_timeout(until)), (Some(until), vec![PARTITION]));
        assert_eq!(ownership.taken_by(PARTITION), Some(NodeId(2)), "their views may be newer");
        assert!(ownership.may_take_over(NOW, PARTITION));
    }
}
