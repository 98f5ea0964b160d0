//! Which nodes store which partitions.

use flockwork_model::id::{NodeId, Partition};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::NodeRef;

/// The ring: which nodes store which partitions.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RingView {
    /// Fingerprint of the ring. Nodes with the same fingerprint have the same ring.
    pub fingerprint: String,
    /// The number of partitions of each node.
    pub shares: Vec<ShareView>,
    /// All partitions, in order.
    pub partitions: Vec<PartitionView>,
}

/// The number of partitions of a node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ShareView {
    /// The node.
    #[serde(flatten)]
    pub node: NodeRef,
    /// Number of partitions for which the node decides where jobs run.
    pub owned: u32,
    /// Number of partitions that the node stores now, as an active replica.
    pub active_replicas: u32,
    /// Number of partitions that the node should store when all nodes are up: it is on their preference list.
    pub preference_lists: u32,
}

/// The nodes of a partition.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct PartitionView {
    /// Number of the partition.
    #[schema(value_type = u16)]
    pub partition: Partition,
    /// IDs of the nodes that should store the partition when all nodes are up.
    #[schema(value_type = Vec<String>)]
    pub preference_list: Vec<NodeId>,
    /// IDs of the nodes that store the partition now. The first one, the owner, decides where its jobs run.
    #[schema(value_type = Vec<String>)]
    pub active_replicas: Vec<NodeId>,
}
