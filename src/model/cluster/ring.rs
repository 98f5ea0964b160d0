//! Assigns each partition to the nodes that store it, by consistent hashing over the members.
//!
//! - The **preference list** of a partition is the first R different nodes that follow its position on the ring. It
//!   includes down members, so a crash moves no copies.
//! - The **active replicas** are the result of the same walk without nodes that cannot serve now. The first one is the
//!   owner.
//! - Nodes with the same view compute the same lists. They compare the [`Fingerprint`] of the lists to notice a
//!   difference.
//! - [Part-time](super::part_time) members are on no list. They have positions only in the walk that finds executors.
//!
//! Each node has many pseudo-random positions on the ring (virtual nodes), in proportion to its weight. Each partition
//! has one position. So a node that joins a cluster of N nodes takes over about 1/N of the partitions, and no other
//! partition moves (Karger et al., "Consistent Hashing and Random Trees", STOC 1997).

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::sync::Arc;

use hashring::{DefaultHashBuilder, HashRing};

use super::config::{MAX_WEIGHT, default_weight};
use super::member::{ClusterView, Fingerprint, Member, MemberState, Status};
use super::part_time::is_part_time;
use crate::id::{NodeId, ObjectId, Partition};

/// The number of virtual nodes for each unit of weight. With 32, the shares of equal nodes differ by about a fifth.
const VIRTUAL_NODES_PER_WEIGHT: u16 = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct VirtualNode {
    node: NodeId,
    nth: u16,
}

/// The positions of a set of nodes.
#[derive(Debug)]
struct Positions {
    /// The weight of each node.
    weights: BTreeMap<NodeId, u16>,
    /// The virtual nodes with their hashes, so that a join needs to add only its own.
    hashes: HashRing<VirtualNode>,
    /// The node of each virtual node, in the order of the ring.
    ring: Vec<NodeId>,
    /// For each partition, the index in `ring` at which its walk begins.
    starts: Vec<usize>,
}

impl Positions {
    /// Computes the positions for `weights`. Reuses `before` if no weight changed, because building a ring is slow.
    fn following(before: Option<&Arc<Self>>, weights: BTreeMap<NodeId, u16>, partitions: u32) -> Arc<Self> {
        if let Some(before) = before.filter(|before| before.weights == weights) {
            return Arc::clone(before);
        }
        let hashes = positions_of(&weights, before.map(Arc::as_ref));
        let (ring, starts) = build_ring(&hashes, partitions);
        Arc::new(Self { weights, hashes, ring, starts })
    }
}

/// The ring of one set of members, with the replicas of each partition.
#[derive(Debug, Clone)]
pub struct Placement {
    /// The positions of the nodes that store records.
    replicas: Arc<Positions>,
    /// The same positions, and those of the part-time nodes.
    executors: Arc<Positions>,
    part_time: BTreeSet<NodeId>,
    preference_list: Vec<Vec<NodeId>>,
    active_replicas: Vec<Vec<NodeId>>,
    /// For each partition, the node that follows its active replicas on the ring.
    next_candidate: Vec<Option<NodeId>>,
    fingerprint: Fingerprint,
}

impl Placement {
    /// Computes the placement for `view`, with `replicas` copies of each of the `partitions`.
    pub fn new(view: &ClusterView, partitions: u32, replicas: u32) -> Self {
        Self::following(None, view, partitions, replicas)
    }

    /// Computes the placement after `view` has changed. Reuses the ring if no weight changed, because building it is
    /// slow.
    pub fn after(&self, view: &ClusterView, replicas: u32) -> Self {
        Self::following(Some(self), view, self.partitions(), replicas)
    }

    fn following(before: Option<&Self>, view: &ClusterView, partitions: u32, replicas: u32) -> Self {
        let (part_time, full_time): (Vec<&Member>, Vec<&Member>) = view.values().partition(|m| is_part_time(m));
        let mut members: Vec<&Member> = full_time.iter().copied().filter(|m| belongs_to_ring(m)).collect();
        if members.is_empty() {
            // All live members are draining, leaving or joining. Until another member serves, they keep the partitions.
            members = full_time.into_iter().filter(|member| member.is_live()).collect();
        }
        let weights: BTreeMap<NodeId, u16> =
            members.iter().map(|m| (m.info.node, m.info.weight.clamp(1, MAX_WEIGHT))).collect();
        let positions = Positions::following(before.map(|before| &before.replicas), weights, partitions);
        let Positions { weights, ring, starts, .. } = &*positions;
        let executors = if part_time.is_empty() {
            Arc::clone(&positions)
        } else {
            let added = part_time.iter().filter(|member| belongs_to_ring(member));
            let mut weights = weights.clone();
            weights.extend(added.map(|member| (member.info.node, default_weight(&member.info.capacity))));
            Positions::following(before.map(|before| &before.executors), weights, partitions)
        };
        let replicas = replicas as usize;
        let walk = |start: usize, keep: &dyn Fn(NodeId) -> bool, most| distinct(ring, start, keep, most);
        let can_serve = |node: NodeId| view.get(&node).is_some_and(serves);
        let none_can_serve = !weights.keys().any(|node| can_serve(*node));
        let is_live = |node: NodeId| view.get(&node).is_some_and(Member::is_live);
        // Limit the count to the number of nodes. Otherwise each walk would search the whole ring for nodes that do not
        // exist.
        let preferred_count = replicas.min(weights.len());
        let preference_list: Vec<_> = starts.iter().map(|start| walk(*start, &|_| true, preferred_count)).collect();
        let keep: &dyn Fn(NodeId) -> bool = if none_can_serve { &is_live } else { &can_serve };
        let active_count = weights.keys().filter(|node| keep(**node)).count().min(replicas + 1);
        let mut active_replicas: Vec<_> = starts.iter().map(|start| walk(*start, keep, active_count)).collect();
        let next_candidate =
            active_replicas.iter_mut().map(|list| list.split_off(list.len().min(replicas)).pop()).collect();
        let fingerprint = fingerprint_of(weights, &preference_list, &active_replicas);
        let part_time = part_time.iter().map(|member| member.info.node).collect();
        Self {
            replicas: positions,
            executors,
            part_time,
            preference_list,
            active_replicas,
            next_candidate,
            fingerprint,
        }
    }

    /// Whether `node` is a [part-time](super::part_time) member, in any state.
    pub fn is_part_time(&self, node: NodeId) -> bool {
        self.part_time.contains(&node)
    }

    /// A hash of all preference lists and active replicas. Nodes that computed the same lists have the same hash.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// The number of partitions.
    pub fn partitions(&self) -> u32 {
        self.replicas.starts.len() as u32
    }

    /// The partition of `job`.
    pub fn partition_of(&self, job: ObjectId) -> Partition {
        job.partition(self.partitions())
    }

    /// The first R nodes for this partition, down ones included. They hold its records permanently.
    pub fn preference_list(&self, partition: Partition) -> &[NodeId] {
        &self.preference_list[usize::from(partition.0)]
    }

    /// The nodes that store this partition and can serve it now. The first one is the owner.
    pub fn active_replicas(&self, partition: Partition) -> &[NodeId] {
        &self.active_replicas[usize::from(partition.0)]
    }

    /// The node that follows the active replicas on the ring, if there is one. If a node has just joined the active
    /// replicas, this is the node that it displaced.
    pub fn next_candidate(&self, partition: Partition) -> Option<NodeId> {
        self.next_candidate[usize::from(partition.0)]
    }

    /// The node that decides for this partition.
    pub fn owner(&self, partition: Partition) -> Option<NodeId> {
        self.active_replicas(partition).first().copied()
    }

    /// All nodes of the ring in the order in which the owner offers them `job`. The jobs of one partition begin at
    /// different nodes, which spreads the load.
    pub fn walk(&self, job: ObjectId) -> Vec<NodeId> {
        self.walk_lazily(job).collect()
    }

    /// Like [`walk`](Self::walk), for callers that mostly need only the first nodes.
    pub fn walk_lazily(&self, job: ObjectId) -> impl Iterator<Item = NodeId> + '_ {
        let Positions { weights, ring, .. } = &*self.executors;
        // Use the low bits. The top bits are the partition, so all its jobs would begin at the same node.
        let start = (job.0 as u64).checked_rem(ring.len() as u64).unwrap_or(0);
        let (before, after) = ring.split_at(start as usize);
        let mut seen = BTreeSet::new();
        after.iter().chain(before).copied().filter(move |node| seen.insert(*node)).take(weights.len())
    }

    /// All partitions in order.
    pub fn all(&self) -> impl Iterator<Item = Partition> + use<> {
        (0..self.replicas.starts.len()).map(|at| Partition(at as u16))
    }
}

/// Whether a member has positions on the ring. Down members keep theirs. Members that left, drain or still join have
/// none.
fn belongs_to_ring(member: &Member) -> bool {
    match (member.state, member.info.status) {
        (MemberState::Left, _) | (_, Status::Left | Status::Draining | Status::Joining) => false,
        (
            MemberState::Alive | MemberState::Suspect | MemberState::Down,
            Status::Restarting | Status::Serving | Status::ReadOnly,
        ) => true,
    }
}

fn serves(member: &Member) -> bool {
    member.is_live() && member.info.status == Status::Serving
}

/// The virtual nodes of these weights. Begins with those of `before`, if nodes have only joined since.
fn positions_of(weights: &BTreeMap<NodeId, u16>, before: Option<&Positions>) -> HashRing<VirtualNode> {
    let kept = before.filter(|before| before.weights.iter().all(|(node, weight)| weights.get(node) == Some(weight)));
    let mut positions = kept.map_or_else(HashRing::new, |kept| HashRing::clone(&kept.hashes));
    let added = weights.iter().filter(|(node, _)| kept.is_none_or(|kept| !kept.weights.contains_key(node)));
    let virtual_nodes = |(node, weight): (&NodeId, &u16)| {
        let node = *node;
        (0..weight.saturating_mul(VIRTUAL_NODES_PER_WEIGHT)).map(move |nth| VirtualNode { node, nth })
    };
    positions.batch_add(added.flat_map(virtual_nodes).collect());
    positions
}

/// Returns the nodes in the order of the ring, and for each partition the index at which its walk begins.
fn build_ring(positions: &HashRing<VirtualNode>, partitions: u32) -> (Vec<NodeId>, Vec<usize>) {
    // `HashRing` tells no index. In the order of their hashes, the partitions meet their virtual nodes in one pass.
    let in_order: Vec<VirtualNode> = positions.clone().into_iter().collect();
    let key = |partition: u32| ("partition", partition);
    let mut by_hash: Vec<u32> = (0..partitions).collect();
    by_hash.sort_by_cached_key(|partition| DefaultHashBuilder.hash_one(key(*partition)));
    let (mut starts, mut at) = (vec![0; partitions as usize], 0);
    for partition in by_hash {
        let first = positions.get(&key(partition));
        // The partitions behind the last virtual node begin at the first one.
        at = in_order[at..].iter().position(|node| Some(node) == first).map_or(0, |further| at + further);
        starts[partition as usize] = at;
    }
    (in_order.into_iter().map(|virtual_node| virtual_node.node).collect(), starts)
}

/// The first `most` different nodes for which `keep` is true, in one walk around the ring from `start`.
fn distinct(ring: &[NodeId], start: usize, keep: &dyn Fn(NodeId) -> bool, most: usize) -> Vec<NodeId> {
    let mut found: Vec<NodeId> = Vec::new();
    for step in 0..ring.len() {
        if found.len() == most {
            break;
        }
        let node = ring[(start + step) % ring.len()];
        if !found.contains(&node) && keep(node) {
            found.push(node);
        }
    }
    found
}

fn fingerprint_of(
    weights: &BTreeMap<NodeId, u16>,
    preference_list: &[Vec<NodeId>],
    active_replicas: &[Vec<NodeId>],
) -> Fingerprint {
    let mut hasher = blake3::Hasher::new();
    for (node, weight) in weights {
        hasher.update(&node.0.to_be_bytes()).update(&weight.to_be_bytes());
    }
    for list in preference_list.iter().chain(active_replicas) {
        hasher.update(&[list.len() as u8]);
        for node in list {
            hasher.update(&node.0.to_be_bytes());
        }
    }
    Fingerprint(u64::from_be_bytes(hasher.finalize().as_bytes()[..8].try_into().expect("8 of 32 bytes")))
}

/// The fixed values are those of all releases. The ring depends on the hash function of `hashring`, and on the bytes that
/// the standard library's `Hash` writes. If either changes, old and new nodes choose different owners. Do not change the
/// values then: make `build_ring` compute the old positions.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::NodeInfo;
    use crate::time::Moment;

    /// The ids and weights of five nodes.
    const NODES: [(u32, u16); 5] = [(1, 1), (0x0d3f_fc68, 1), (0x7306_68ba, 2), (0x994c_55c6, 1), (u32::MAX, 4)];

    fn placement() -> Placement {
        Placement::new(&view(&NODES), 1_024, 3)
    }

    fn view(nodes: &[(u32, u16)]) -> ClusterView {
        let member = |(node, weight)| {
            let info = NodeInfo { weight, ..NodeInfo::sample(node) };
            (info.node, Member { info, state: MemberState::Alive, since: Moment::START })
        };
        nodes.iter().copied().map(member).collect()
    }

    #[test]
    fn ring_does_not_depend_on_the_order_of_joins_and_leaves() {
        let steps = [&NODES[..0], &NODES[3..], &NODES[2..], &NODES[..2], &NODES[..4], &NODES];
        let first = Placement::new(&view(&NODES[..1]), 1_024, 3);
        let last = steps.into_iter().fold(first, |before, nodes| before.after(&view(nodes), 3));
        assert_eq!((last.fingerprint(), &last.replicas.ring), (placement().fingerprint(), &placement().replicas.ring));
    }

    #[test]
    fn partitions_have_the_replicas_of_earlier_releases() {
        let placement = placement();
        for (partition, places) in [(0, [4, 2, 0]), (1, [1, 4, 2]), (5, [2, 0, 4]), (6, [2, 3, 1]), (1_023, [4, 3, 2])]
        {
            let expected = places.map(|place| NodeId(NODES[place].0));
            assert_eq!(placement.preference_list(Partition(partition)), expected, "partition {partition} has moved");
        }
        assert_eq!(placement.fingerprint(), Fingerprint(0x47ea_a39b_2932_466c), "one of all partitions has moved");
    }

    #[test]
    fn jobs_have_the_partitions_of_earlier_releases() {
        let partition = |id| placement().partition_of(ObjectId(id)).0;
        assert_eq!([0, 0xe655_bae3_56ac_d2cd_1c3f_ea14_9795_5a94, u128::MAX].map(partition), [0, 921, 1_023]);
    }
}
