//! Defines the members of the cluster: the node info that each one gossips, and their states in a view.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::de::{self, IntoDeserializer};
use serde::{Deserialize, Deserializer, Serialize};

use crate::encoding::at_most;
use crate::gpu::{Gpu, MAX_GPUS};
use crate::id::{Generation, Incarnation, NodeId, Partition};
use crate::jobs::driver::Driver;
use crate::messages::limits::{MAX_DOWN_MEMBERS, MAX_FORGOTTEN_MEMBERS};
use crate::resources::Resources;
use crate::service::ServiceInstance;
use crate::sharing::Sharing;
use crate::time::{Moment, Timestamp};

/// The version of the wire format between nodes.
pub const WIRE_VERSION: u16 = 1;

/// A node does not vote against a member that already has this many votes. Further votes would change nothing: in a
/// cluster of a thousand nodes, they would only be traffic.
pub const MAX_VOTES_PER_SUSPECT: usize = 8;

/// Settings that must be equal on all nodes of a cluster. A node that differs does not join, and names the difference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// The name of the cluster.
    pub name: String,
    /// The number of partitions (Q), a power of two.
    pub partitions: u32,
    /// The number of replicas of each record (R).
    pub replicas: u32,
    /// How long a member is down before the other members forget it. They do so only if they reach a majority of the
    /// members.
    #[serde(with = "crate::time::duration")]
    pub forget_after: Duration,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        let day = Duration::from_secs(24 * 3_600);
        Self { name: "flockwork".to_owned(), partitions: 1_024, replicas: 3, forget_after: day }
    }
}

/// The status that a node reports about itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// The node has started without records, and is looking for its cluster.
    Joining,
    /// The node has restarted with its records, and has not yet compared them with the other nodes. It keeps its
    /// positions on the ring, so a restart moves no partition.
    #[serde(rename = "returning")]
    Restarting,
    /// The node stores records and runs jobs.
    Serving,
    /// The node takes no new work and hands off its records.
    Draining,
    /// The node cannot write because its disk is full. Its pods continue, but it owns no partition.
    ReadOnly,
    /// The node has announced its shutdown.
    Left,
}

impl Status {
    /// Whether the node has started but does not serve yet.
    pub fn is_starting(self) -> bool {
        match self {
            Self::Joining | Self::Restarting => true,
            Self::Serving | Self::Draining | Self::ReadOnly | Self::Left => false,
        }
    }
}

/// A change of whether a node drains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DrainOrder {
    /// The node finishes its jobs, and takes no new ones.
    Begin,
    /// The node stops its jobs, so that they continue elsewhere.
    BeginNow,
    /// The node takes jobs again.
    End,
}

/// The work that a node has left until it has drained.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainProgress {
    /// The status of the node.
    pub status: Status,
    /// The number of jobs that run on the node.
    pub running: u64,
    /// The number of records that the node has not handed off. Its long logs together count as one more.
    pub to_hand_off: u32,
    /// The number of partitions that the node still serves.
    pub partitions: u32,
}

impl DrainProgress {
    /// Whether the node drains, no job runs on it, and other nodes have all of its records.
    pub fn is_done(&self) -> bool {
        self.status == Status::Draining && (self.running, self.to_hand_off, self.partitions) == (0, 0, 0)
    }
}

/// The load that a node reports about itself.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Load {
    /// The resources that are reserved by pods and by open offers.
    pub used: Resources,
    /// The number of due jobs that this node owns and that found no free capacity.
    pub backlog: u32,
    /// The CPU load of the whole machine, in thousandths of all its processors.
    pub cpu_permille: u16,
    /// The available memory of the whole machine, in bytes.
    pub memory_available_bytes: u64,
    /// The waiting jobs of the node, and the use by each person. Absent until it has had a job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sharing: Option<Arc<Sharing>>,
}

/// The number of [`WaitingDemand`] values that a node gossips.
pub const MAX_DEMANDS: usize = 8;

/// Jobs that wait for the same resources.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingDemand {
    /// The resources that each of the jobs needs.
    pub need: Resources,
    /// The number of jobs.
    pub jobs: u32,
    /// Since when the oldest of them has waited, by the clock of the node that gossips this.
    pub oldest: Timestamp,
}

/// The information about itself that a node gossips.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The id of the node. It stays the same as long as the node keeps its data directory.
    pub node: NodeId,
    /// The name of the node, unique in the cluster.
    pub name: String,
    /// The number of this start of the node.
    pub generation: Generation,
    /// The number that the node raises to refute a suspicion.
    pub incarnation: Incarnation,
    /// The TCP and UDP address for other nodes.
    pub cluster_addr: SocketAddr,
    /// The HTTP address for clients.
    pub http_addr: SocketAddr,
    /// The status of the node.
    pub status: Status,
    /// The number of changes of status and weight in this start. If two nodes remember an absent member differently,
    /// the info with the higher revision is the newer one.
    #[serde(default)]
    pub revision: u64,
    /// The resources that the node offers to jobs.
    pub capacity: Resources,
    /// The GPUs that the node offers to jobs, in the order of the shares in `capacity`.
    #[serde(default, deserialize_with = "at_most::<_, _, MAX_GPUS>")]
    pub gpus: Vec<Gpu>,
    /// The node's share of the ring, relative to the other nodes. Zero for a [part-time](super::part_time) node.
    pub weight: u16,
    /// The load of the node.
    pub load: Load,
    /// Since when no job has run on the node, by its own clock. `None` while a job runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_since: Option<Timestamp>,
    /// Whether the node leaves the cluster by itself when it has been idle for some time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaves_when_idle: bool,
    /// Whether the node runs without root, so that all its jobs have its own OS user.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_root: bool,
    /// The resources for which jobs wait that this node owns, the largest number of jobs first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting: Vec<WaitingDemand>,
    /// The network services of the jobs that run on the node. They are gossiped and not stored.
    #[serde(skip)]
    pub services: Vec<ServiceInstance>,
    /// The labels of the node. Jobs select nodes by `require`.
    pub labels: BTreeMap<String, String>,
    /// The drivers that the node supports.
    #[serde(deserialize_with = "known_drivers")]
    pub drivers: BTreeSet<Driver>,
    /// The partitions of which the node has records.
    #[serde(rename = "held")]
    pub held_partitions: PartitionSet,
    /// The fingerprint of the replica lists that the node computes from its view.
    pub ring: Fingerprint,
    /// The cluster settings of the node.
    pub cluster: ClusterSettings,
    /// The version of the wire format that the node uses.
    pub wire_version: u16,
    /// The version of the program, for users.
    pub version: String,
    /// The feature level of the node: see [`features`](super::features). The oldest stored member lists have none, which counts as 0.
    #[serde(default)]
    pub feature_level: u16,
    /// The members that the node suspects, with their generation and incarnation. Other nodes count these as votes.
    pub suspicions: BTreeMap<NodeId, (Generation, Incarnation)>,
    /// The members that left, with their generation. This informs nodes that were absent at that time.
    #[serde(default)]
    pub departed: BTreeMap<NodeId, Generation>,
    /// The members that an operator forgot, with their last generation and incarnation. This informs nodes that were
    /// absent at that time.
    #[serde(default)]
    pub dismissed: BTreeMap<NodeId, (Generation, Incarnation)>,
    /// The members that outlasted the node when it was stopped, and that may have newer copies of its records. `None` if
    /// the node knows that its copies are current.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub awaited: Option<BTreeSet<NodeId>>,
    /// Whether `cluster_addr` is the real address in place of an alias. This is so only in the snapshots of a node.
    #[serde(skip)]
    pub hides_alias: bool,
}

impl NodeInfo {
    /// Whether other machines can connect to the node. They cannot if it is behind NAT or a firewall.
    pub fn can_be_dialled(&self) -> bool {
        !self.hides_alias && crate::reach::node_of_alias(self.cluster_addr).is_none()
    }

    /// The resources that no job uses or has reserved.
    pub fn free(&self) -> Resources {
        self.capacity.minus(&self.load.used)
    }
}

impl NodeInfo {
    /// A serving node without resources, for unit tests.
    pub fn sample(node: u32) -> Self {
        Self {
            node: NodeId(node),
            name: format!("n{node}"),
            generation: Generation(1),
            incarnation: Incarnation(0),
            cluster_addr: ([127, 0, 0, 1], 1).into(),
            http_addr: ([127, 0, 0, 1], 2).into(),
            status: Status::Serving,
            revision: 0,
            capacity: Resources::default(),
            gpus: Vec::new(),
            weight: 1,
            load: Load::default(),
            idle_since: None,
            leaves_when_idle: false,
            lacks_root: false,
            waiting: Vec::new(),
            services: Vec::new(),
            labels: BTreeMap::new(),
            drivers: BTreeSet::new(),
            held_partitions: PartitionSet::default(),
            ring: Fingerprint::default(),
            cluster: ClusterSettings::default(),
            wire_version: WIRE_VERSION,
            version: "0".to_owned(),
            feature_level: super::features::FEATURE_LEVEL,
            suspicions: BTreeMap::new(),
            departed: BTreeMap::new(),
            dismissed: BTreeMap::new(),
            awaited: None,
            hides_alias: false,
        }
    }
}

/// Reads a set of drivers and ignores those that only a newer version knows, so that newer nodes can be members.
pub fn known_drivers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeSet<Driver>, D::Error> {
    let names = Vec::<String>::deserialize(deserializer)?;
    let known = |name: String| Driver::deserialize(IntoDeserializer::<de::value::Error>::into_deserializer(name)).ok();
    Ok(names.into_iter().filter_map(known).collect())
}

/// A hash over the replica lists or over a view. Nodes that agree have equal fingerprints.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Fingerprint(pub u64);

impl std::fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl std::fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

/// A set of partitions, as one bit for each partition.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PartitionSet(
    #[serde(serialize_with = "serde_bytes::serialize", deserialize_with = "partition_bits")] Vec<u8>,
);

/// Reads the bits, and removes zero bytes at the end. More than 65536 bits are refused.
fn partition_bits<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let mut bits = serde_bytes::ByteBuf::deserialize(deserializer)?.into_vec();
    if bits.len() > (1 << u16::BITS) / 8 {
        return Err(de::Error::invalid_length(bits.len(), &"a bit for each of at most 65536 partitions"));
    }
    let used = bits.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    bits.truncate(used);
    Ok(bits)
}

impl PartitionSet {
    /// Whether the set contains `partition`.
    pub fn contains(&self, partition: Partition) -> bool {
        let (byte, bit) = Self::place(partition);
        self.0.get(byte).is_some_and(|bits| bits & bit != 0)
    }

    /// Adds `partition`.
    pub fn insert(&mut self, partition: Partition) {
        let (byte, bit) = Self::place(partition);
        if self.0.len() <= byte {
            self.0.resize(byte + 1, 0);
        }
        self.0[byte] |= bit;
    }

    /// Removes `partition`.
    pub fn remove(&mut self, partition: Partition) {
        let (byte, bit) = Self::place(partition);
        if let Some(bits) = self.0.get_mut(byte) {
            *bits &= !bit;
        }
        while self.0.last() == Some(&0) {
            self.0.pop();
        }
    }

    /// Adds all partitions of `other`.
    pub fn union_with(&mut self, other: &Self) {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        self.0.iter_mut().zip(&other.0).for_each(|(bits, more)| *bits |= more);
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The partitions of the set, in order.
    pub fn iter(&self) -> impl Iterator<Item = Partition> + '_ {
        (0..self.0.len() * 8).map(|at| Partition(at as u16)).filter(|partition| self.contains(*partition))
    }

    fn place(partition: Partition) -> (usize, u8) {
        (usize::from(partition.0 / 8), 1 << (partition.0 % 8))
    }
}

impl FromIterator<Partition> for PartitionSet {
    fn from_iter<I: IntoIterator<Item = Partition>>(partitions: I) -> Self {
        let mut set = Self::default();
        for partition in partitions {
            set.insert(partition);
        }
        set
    }
}

/// The state of a member, as this node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// The member answers, or other nodes report that it does.
    Alive,
    /// The member did not answer. It can still refute the suspicion.
    Suspect,
    /// The member did not answer within its grace period.
    Down,
    /// The member announced its shutdown.
    Left,
}

/// A member of the cluster view.
#[derive(Debug, Clone, PartialEq)]
pub struct Member {
    /// The last node info that the member gossiped.
    pub info: NodeInfo,
    /// The state of the member.
    pub state: MemberState,
    /// The moment at which the member entered this state.
    pub since: Moment,
}

impl Member {
    /// Whether the member gets work and messages. This is so for suspects too.
    pub fn is_live(&self) -> bool {
        match self.state {
            MemberState::Alive | MemberState::Suspect => true,
            MemberState::Down | MemberState::Left => false,
        }
    }

    /// Whether the member accepts new records and new jobs.
    pub fn takes_work(&self) -> bool {
        self.is_live() && self.info.status == Status::Serving
    }
}

/// A member that is down, as another node remembers it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AbsentMember {
    /// The last node info that the member gossiped.
    #[serde(rename = "facts")]
    pub info: NodeInfo,
    /// How long the member has been down.
    #[serde(with = "crate::time::duration")]
    pub gone_for: Duration,
}

/// The absent members that a node remembers.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct AbsentMembers {
    /// Members that are down. The list may be incomplete.
    #[serde(deserialize_with = "at_most::<_, _, MAX_DOWN_MEMBERS>")]
    pub down: Vec<AbsentMember>,
    /// Forgotten members, with their last generation and incarnation.
    #[serde(deserialize_with = "at_most::<_, _, MAX_FORGOTTEN_MEMBERS>")]
    pub forgotten: Vec<(NodeId, Generation, Incarnation)>,
}

impl AbsentMembers {
    /// Whether both lists are empty.
    pub fn is_empty(&self) -> bool {
        self.down.is_empty() && self.forgotten.is_empty()
    }
}

/// All members that a node knows and has not forgotten, itself included.
pub type ClusterView = BTreeMap<NodeId, Member>;

/// Whether this view has a majority of the members in reach: more than half of the full-time members are alive.
///
/// A suspect does not count. So an exclusive job is stopped before its node is certain of a network partition.
pub fn majority_in_reach(view: &ClusterView) -> bool {
    let members = super::part_time::full_time_members(view);
    members.clone().filter(|member| member.state == MemberState::Alive).count() * 2 > members.count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_set_contains_what_was_inserted() {
        let mut set: PartitionSet = [Partition(0), Partition(9), Partition(1_023)].into_iter().collect();
        assert_eq!(set.iter().collect::<Vec<_>>(), [Partition(0), Partition(9), Partition(1_023)]);
        set.remove(Partition(1_023));
        assert!(!set.contains(Partition(1_023)) && set.contains(Partition(9)));
        set.remove(Partition(0));
        set.remove(Partition(9));
        assert_eq!(set, PartitionSet::default());
        let (few, many) =
            (PartitionSet::from_iter([Partition(3)]), PartitionSet::from_iter([Partition(2), Partition(700)]));
        for (one, other) in [(&few, &many), (&many, &few)] {
            set.clone_from(one);
            set.union_with(other);
            assert_eq!(set.iter().collect::<Vec<_>>(), [Partition(2), Partition(3), Partition(700)]);
        }
    }
}
