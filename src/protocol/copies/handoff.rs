//! Tracks which nodes have the same records as this node, while this node leaves the cluster.
//!
//! - A copy on another node counts only if that node knows that this one leaves, that is, if both see the same ring.
//!   Otherwise the other node may be about to drop its copy.
//! - If all nodes drain, they keep the records among them. A node that drained earlier and dropped its copies receives
//!   them again.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::id::{NodeId, ObjectId, Partition};
use flockwork_model::member::{Fingerprint, PartitionSet};
use flockwork_model::time::Moment;

/// The progress of a leaving node.
#[derive(Debug)]
pub struct Handoff {
    pub too_few_copies: TooFewCopies,
    ring: Option<Fingerprint>,
    /// Since when each node has been known to see the same ring as this node.
    agreed_since: BTreeMap<NodeId, Moment>,
    /// The partitions that were found equal on a node since then.
    in_sync: BTreeSet<(Partition, NodeId)>,
}

/// The records that had too few copies on other nodes when this node began to leave.
///
/// They are determined at that moment, because all confirmed copies are known then. While it hands off its records, a
/// leaving node asks for each confirmation again, and it may have to stop before all have arrived.
#[derive(Debug, Default)]
pub struct TooFewCopies {
    /// Partitions of which too few other nodes have a copy.
    pub partitions: PartitionSet,
    /// Records that had not reached enough nodes.
    pub jobs: BTreeSet<ObjectId>,
    /// Records with a higher revision than this changed later.
    pub revision: u64,
}

impl Handoff {
    pub fn new(too_few_copies: TooFewCopies) -> Self {
        Self { too_few_copies, ring: None, agreed_since: BTreeMap::new(), in_sync: BTreeSet::new() }
    }

    /// Handles this node's present ring, and the nodes that see the same one.
    pub fn handle_ring(&mut self, now: Moment, ring: Fingerprint, agreeing: &BTreeSet<NodeId>) {
        if self.ring.replace(ring) != Some(ring) {
            self.agreed_since.clear();
        }
        self.agreed_since.retain(|node, _| agreeing.contains(node));
        self.in_sync.retain(|(_, node)| self.agreed_since.contains_key(node));
        for node in agreeing {
            self.agreed_since.entry(*node).or_insert(now);
        }
    }

    /// Whether the partition must still be compared with a node that sees the same ring.
    pub fn needs_comparison(&self, partition: Partition, node: NodeId) -> bool {
        self.agreed_since.contains_key(&node) && !self.in_sync.contains(&(partition, node))
    }

    pub fn handle_compared(&mut self, partition: Partition, node: NodeId, same: bool, asked_at: Moment) {
        if same && self.agreed_since.get(&node).is_some_and(|since| *since <= asked_at) {
            self.in_sync.insert((partition, node));
        } else {
            self.in_sync.remove(&(partition, node));
        }
    }

    /// Whether `node` has the same copy of the partition, and sees `ring` too.
    pub fn is_copied_to(&self, ring: Fingerprint, partition: Partition, node: NodeId) -> bool {
        self.ring == Some(ring) && self.in_sync.contains(&(partition, node))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn copy_counts_only_while_both_nodes_see_the_same_ring() {
        let (partition, node, now) = (Partition(1), NodeId(2), Moment::START + Duration::from_secs(1));
        let (ring, other_ring) = (Fingerprint(1), Fingerprint(2));
        let mut handoff = Handoff::new(TooFewCopies::default());
        handoff.handle_ring(now, ring, &[node].into());
        assert!(handoff.needs_comparison(partition, node) && !handoff.needs_comparison(partition, NodeId(3)));
        handoff.handle_compared(partition, node, true, Moment::START);
        assert!(!handoff.is_copied_to(ring, partition, node), "the comparison began before the node saw the ring");
        handoff.handle_compared(partition, node, true, now);
        assert!(handoff.is_copied_to(ring, partition, node) && !handoff.needs_comparison(partition, node));
        assert!(!handoff.is_copied_to(other_ring, partition, node));
        handoff.handle_ring(now, other_ring, &[node].into());
        assert!(!handoff.is_copied_to(other_ring, partition, node));
    }
}
