//! Whether the nodes agree: on the whole cluster, and on the copies of one job.

use std::collections::BTreeMap;

use flockwork_model::id::{NodeId, ObjectId, Partition};
use flockwork_model::time::Timestamp;
use flockwork_model::verdict::ClusterVerdict;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{ErrorView, JobView, MemberView, MergeTraceView, NodeRef, Word};

/// Whether the nodes have the same members, ring and records, and what is still missing.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ConvergenceView {
    /// The state of the whole cluster.
    pub verdict: ClusterVerdict,
    /// True if all live nodes agree: they compute the same ring, and their copies are equal, except for changes of the
    /// last seconds. In a network partition, each side can agree by itself.
    pub converged: bool,
    /// Time since which `converged` has this value.
    #[schema(value_type = String, format = DateTime)]
    pub since: Timestamp,
    /// ID of the node that answers.
    #[schema(value_type = String)]
    pub node: NodeId,
    /// The members by id, as the answering node sees them.
    #[schema(value_type = BTreeMap<String, MemberView>)]
    pub members: BTreeMap<NodeId, MemberView>,
    /// The latest report of each live member, by id.
    #[schema(value_type = BTreeMap<String, SyncReportView>)]
    pub reports: BTreeMap<NodeId, SyncReportView>,
    /// Whether all members compute the same ring. The ring says which nodes store which partitions.
    pub ring: RingAgreementView,
    /// The partitions that the answering node stores.
    pub partitions: PartitionsView,
    /// Invalid job records. The node keeps those from its own disk without using them, and has rejected those from
    /// other nodes.
    pub quarantined: Vec<QuarantinedView>,
    /// Number of misplaced copies: objects that the node stores although other nodes should. The node hands them off.
    pub misplaced_copies: u32,
    /// The objects of the node that have too few copies, because members are down. `converged` does not depend on them.
    pub missing_copies: MissingCopiesView,
    /// How many job records this node has moved since nodes last joined, left or changed their weight. Null when all
    /// are moved.
    pub moving: Option<MovingView>,
}

/// How far one member agrees with the others.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SyncReportView {
    /// Number of live members that it sees, itself included.
    pub members: u32,
    /// Number of records that it stores.
    pub records: u64,
    /// Number of its partitions whose copies differ from those of other nodes, or belong to other nodes.
    pub partitions_differing: u32,
    /// IDs of up to 16 members to which its direct link fails, each with the ID of the member that relays it.
    #[schema(value_type = BTreeMap<String, String>)]
    pub relayed: BTreeMap<NodeId, NodeId>,
    /// IDs of up to 16 members whose probes it receives, although no connection carries their records.
    #[schema(value_type = Vec<String>)]
    pub without_path: Vec<NodeId>,
}

/// Objects with too few copies.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct MissingCopiesView {
    /// Number of objects with too few copies.
    pub objects: u64,
    /// Time at which other nodes begin to copy these objects, unless the members that are down return before. A time in
    /// the past means that they are being copied. Null if no copy is missing, or if no other node can take one.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub copied_from: Option<Timestamp>,
}

/// Progress of moving job records after nodes last joined, left or changed their weight.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MovingView {
    /// Time of that change.
    #[schema(value_type = String, format = DateTime)]
    pub since: Timestamp,
    /// Number of records that the node has not handed off yet.
    pub records_left: u32,
    /// Number of all records that the node has to hand off, including those that it has handed off already.
    pub records: u64,
    /// Average number of records that the node hands off per second.
    pub records_per_second: f64,
    /// Number of partitions of this node that are still behind: a copy differs, or was not compared yet.
    pub partitions_left: u32,
    /// Highest number of partitions that were behind at once.
    pub partitions: u32,
    /// Number of records that the node still has to send to nodes that lack them.
    pub waiting_to_be_sent: u64,
}

/// A record that the node does not use, because it is invalid.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct QuarantinedView {
    /// ID of the job. Null if even the ID is damaged.
    #[schema(value_type = Option<String>)]
    pub job: Option<ObjectId>,
    /// The error in the record.
    pub reason: String,
}

/// Whether all members compute the same ring. The ring says which nodes store which partitions.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RingAgreementView {
    /// True if all members have the ring of the answering node.
    pub agree: bool,
    /// Fingerprint of the ring of the answering node.
    pub own: String,
    /// Fingerprints of the rings of all live members, by id.
    #[schema(value_type = BTreeMap<String, String>)]
    pub fingerprints: BTreeMap<NodeId, String>,
}

/// How many partitions of a node agree with the other replicas.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct PartitionsView {
    /// Number of partitions that the node stores.
    pub total: u32,
    /// Number of partitions that agree with all other live replicas.
    pub in_sync: u32,
    /// The other partitions: a copy differs, or was not compared yet. Partitions that only have too few copies are not
    /// included.
    #[schema(value_type = Vec<u16>)]
    pub behind: Vec<Partition>,
}

/// The copies of a job on its replicas.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct CopiesView {
    /// The state of the whole cluster. If it is `split`, the nodes out of reach may have other copies.
    pub verdict: ClusterVerdict,
    /// ID of the job.
    #[schema(value_type = String)]
    pub id: ObjectId,
    /// True if all nodes that answered have the same copy.
    pub agree: bool,
    /// The nodes that should store the job, each with its copy.
    pub replicas: Vec<CopyView>,
    /// For each pair of copies, which one is newer.
    pub comparisons: Vec<ComparisonView>,
    /// The last merges of concurrent copies, oldest first, as far as the nodes in reach remember them.
    pub merges: Vec<MergeTraceView>,
}

/// The copy of a job on one node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct CopyView {
    /// The node.
    #[serde(flatten)]
    pub node: NodeRef,
    /// How the copy relates to the other copies. Null if the node has no copy, and needs none.
    #[schema(value_type = Option<CopyRelation>)]
    pub relation: Option<Word<CopyRelation>>,
    /// True if the node has the job. Null if the node did not answer.
    pub present: Option<bool>,
    /// Why the node did not answer. Null if it did.
    pub error: Option<ErrorView>,
    /// Fingerprint of the copy. Equal copies have equal versions.
    pub version: Option<String>,
    /// The writes that the copy contains: a counter for each `node@generation`.
    pub clock: Option<BTreeMap<String, u64>>,
    /// The same vector clock by the names of the nodes. `NAME#2` is the second start of a node that wrote to the job. A
    /// final record has an empty clock.
    pub clock_by_name: Option<BTreeMap<String, u64>>,
    /// The job according to this copy.
    pub record: Option<JobView>,
}

/// `equal`: the copy has all writes of the other copies. `behind`: another copy has all its writes, and more.
/// `concurrent`: it and another copy each have a write that the other lacks. `missing`: the replica has no copy yet.
/// `unknown`: the node did not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum CopyRelation {
    Equal,
    Behind,
    Concurrent,
    Missing,
    Unknown,
}

/// Which one of two copies is newer.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ComparisonView {
    /// ID of the node with the first copy.
    #[schema(value_type = String)]
    pub a: NodeId,
    /// ID of the node with the second copy.
    #[schema(value_type = String)]
    pub b: NodeId,
    /// `BEFORE`: the second copy is newer. `AFTER`: the first copy is newer. `CONCURRENT`: each has changes that the
    /// other lacks. `EQUAL`: both are the same.
    #[schema(example = "EQUAL")]
    pub order: String,
}
