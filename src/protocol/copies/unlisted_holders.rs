//! Tracks which members hold records of a partition, even before they gossip it.
//!
//! Each node gossips the partitions of which it holds records. Before the owner seals a record, it asks all these
//! nodes. A node that was cut off or crashed between its first record of a partition and its next gossip would not be
//! asked. Therefore:
//!
//! - A node that sent records to another, or received some from it, notes that the other holds them. A coordinator
//!   notes this when it asks a node to create a job.
//! - It does not agree to a seal until the other node has gossiped the partition, or was alive for long enough to have
//!   done so.
//! - The known members are saved for the next start of this node, with the partitions that they hold. After a restart
//!   the node knows what a down member may hold, so it seals no record without that member.
//!
//! **Known gap.** A node that crashes before this save loses the note. Then a record may be sealed without the node
//! that has a copy, and that node may start the ended job again during a network partition. This takes two crashes and
//! a network partition within one gossip interval.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use flockwork_model::id::{Generation, NodeId, Partition};
use flockwork_model::member::{ClusterView, MemberState, NodeInfo, PartitionSet, Status};
use flockwork_model::time::Moment;

/// Number of gossip intervals after which all members have received the node info of a live node.
const GOSSIP_SPREAD_INTERVALS: u32 = 20;
/// Shortest time between two saves of the partitions that other members say they hold. A higher value saves commits
/// while partitions get their first records. The price: after a restart this node knows less about a down member.
/// Records that this node sent or received itself do not wait: their partitions are saved with the next gossip.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The partitions of which each node holds records without having gossiped it, and the members that were saved last.
#[derive(Debug, Default)]
pub struct UnlistedHolders {
    unlisted: BTreeMap<NodeId, UnlistedCopies>,
    saved_members: Vec<(NodeId, Generation, SocketAddr, Status)>,
    saved_partitions: BTreeMap<NodeId, PartitionSet>,
    /// When `saved_partitions` is compared with the present state again.
    next_save: Moment,
}

#[derive(Debug, Default)]
struct UnlistedCopies {
    partitions: PartitionSet,
    /// Since when the node has been alive without interruption after its last exchange of records. `None` if there was
    /// an exchange since the last review.
    since: Option<Moment>,
}

impl UnlistedHolders {
    /// Returns the nodes that may hold records of the partition and have not gossiped it.
    pub fn holders(&self, partition: Partition) -> impl Iterator<Item = NodeId> + '_ {
        self.unlisted.iter().filter(move |(_, copies)| copies.partitions.contains(partition)).map(|(node, _)| *node)
    }

    /// Returns the partitions that have such holders.
    pub(crate) fn partitions(&self) -> PartitionSet {
        self.unlisted.values().flat_map(|copies| copies.partitions.iter()).collect()
    }

    /// Notes that a node has a record of the partition.
    pub fn note_holder(&mut self, view: &ClusterView, node: NodeId, partition: Partition) {
        if !self.saved_partitions.get(&node).is_some_and(|held| held.contains(partition)) {
            // The next gossip saves it.
            self.next_save = Moment::START;
        }
        if !view.get(&node).is_some_and(|member| member.info.held_partitions.contains(partition)) {
            let copies = self.unlisted.entry(node).or_default();
            copies.partitions.insert(partition);
            copies.since = None;
        }
    }

    /// Removes the partitions that a node has gossiped since, the nodes that were alive for long enough to have done
    /// so, and the nodes that are no longer members.
    pub fn review(&mut self, now: Moment, view: &ClusterView, gossip_interval: Duration) {
        self.unlisted.retain(|node, copies| {
            let Some(member) = view.get(node).filter(|member| member.state != MemberState::Left) else {
                return false;
            };
            let since = copies.since.filter(|_| member.state == MemberState::Alive).unwrap_or(now);
            copies.since = Some(since);
            copies.partitions =
                copies.partitions.iter().filter(|one| !member.info.held_partitions.contains(*one)).collect();
            !copies.partitions.is_empty() && now < since + gossip_interval * GOSSIP_SPREAD_INTERVALS
        });
    }

    /// Returns the members to save if their IDs, addresses or statuses have changed. Their states (alive, down) are not
    /// compared, because this node probes all members after a restart. The status matters: it decides whether a down
    /// member keeps its place on the ring.
    pub fn save_members(&mut self, members: Vec<NodeInfo>) -> Option<Vec<NodeInfo>> {
        let identity = |info: &NodeInfo| (info.node, info.generation, info.cluster_addr, info.status);
        let identities: Vec<_> = members.iter().map(identity).collect();
        (std::mem::replace(&mut self.saved_members, identities) != self.saved_members).then(|| self.save(members))
    }

    /// Returns the members to save if they hold other partitions than before, at most once per `SAVE_INTERVAL`.
    pub fn save_partitions(&mut self, now: Moment, members: impl FnOnce() -> Vec<NodeInfo>) -> Option<Vec<NodeInfo>> {
        if now < self.next_save {
            return None;
        }
        self.next_save = now + SAVE_INTERVAL;
        let before = self.saved_partitions.clone();
        let members = self.save(members());
        (self.saved_partitions != before).then_some(members)
    }

    /// Adds the partitions that a member holds and has not gossiped yet.
    pub(crate) fn save(&mut self, mut members: Vec<NodeInfo>) -> Vec<NodeInfo> {
        for info in &mut members {
            if let Some(copies) = self.unlisted.get(&info.node) {
                info.held_partitions.union_with(&copies.partitions);
            }
        }
        self.saved_partitions = members.iter().map(|info| (info.node, info.held_partitions.clone())).collect();
        members
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::member::Member;

    #[test]
    fn partition_counts_as_held_until_its_holder_has_gossiped() {
        let (node, partition, interval) = (NodeId(2), Partition(3), Duration::from_secs(1));
        let member =
            |info| ClusterView::from([(node, Member { info, state: MemberState::Alive, since: Moment::START })]);
        let (silent, mut listed) = (member(NodeInfo::sample(2)), NodeInfo::sample(2));
        let mut holders = UnlistedHolders::default();
        assert!(holders.save_members(vec![NodeInfo::sample(2)]).is_some());
        assert!(holders.save_members(vec![NodeInfo::sample(2)]).is_none(), "nothing has changed");

        holders.note_holder(&silent, node, partition);
        assert_eq!(holders.holders(partition).collect::<Vec<_>>(), [node]);
        let saved = holders.save_partitions(Moment::START, || vec![NodeInfo::sample(2)]).unwrap();
        assert!(saved[0].held_partitions.contains(partition));

        holders.review(Moment::START, &silent, interval);
        assert_eq!(holders.holders(partition).count(), 1);
        listed.held_partitions.insert(partition);
        holders.review(Moment::START, &member(listed), interval);
        assert_eq!(holders.holders(partition).count(), 0);
    }
}
