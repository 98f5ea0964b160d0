//! The nodes of the cluster, with their capacity and load.

use std::collections::BTreeMap;

use flockwork_model::id::NodeId;
use flockwork_model::member::Status;
use flockwork_model::resources::{Memory, Resources};
use flockwork_model::spec::Driver;
use flockwork_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{DiskView, Word};

/// The id and the name of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeRef {
    /// ID of the node.
    #[schema(value_type = String, example = "a3f19c02")]
    pub node: NodeId,
    /// Name of the node, or its id if the name is unknown.
    pub name: String,
}

/// A node that was forgotten.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ForgottenNodeView {
    /// ID of the node.
    #[schema(value_type = String, example = "a3f19c02")]
    pub node: NodeId,
    /// Name of the node.
    pub name: String,
    /// Present if the node may have jobs of which no node in reach has a copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// All members of the cluster.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct NodesView {
    /// The members in the order of their ids, the answering node included.
    pub nodes: Vec<NodeView>,
    /// Problems of the cluster that a person should look at, one sentence each, as the answering node sees them.
    #[serde(default)]
    #[schema(required)]
    pub warnings: Vec<String>,
    /// How long the answering node keeps an ended job that has no `ttl`, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention_seconds: Option<u64>,
}

/// A member of the cluster, as the answering node sees it.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct NodeView {
    /// ID of the node.
    #[schema(value_type = String, example = "a3f19c02")]
    pub id: NodeId,
    /// Name of the node.
    #[serde(default)]
    #[schema(required)]
    pub name: String,
    /// True for the node that answers.
    #[serde(default)]
    #[schema(required)]
    pub is_self: bool,
    /// The addresses of the node.
    #[serde(default)]
    #[schema(required)]
    pub addresses: AddressesView,
    /// How the answering node reaches the node.
    #[serde(default)]
    #[schema(required)]
    pub path: PathView,
    /// State of the node, as the answering node sees it: `alive`, `suspect` (does not answer at the moment), `down`,
    /// `left` (was shut down), or `draining` (alive, but takes no new work).
    #[serde(default)]
    #[schema(required, example = "alive")]
    pub state: String,
    /// State of the node, as it reports itself: `joining`, `returning`, `serving`, `draining`, `readonly` (its disk is
    /// full) or `left`.
    #[serde(default)]
    #[schema(required, value_type = String, example = "serving")]
    pub status: Word<Status>,
    /// Time of the last change of `state`.
    #[serde(default)]
    #[schema(required, value_type = String, format = DateTime)]
    pub since: Timestamp,
    /// A number that grows with each start of the node.
    #[serde(default)]
    #[schema(required)]
    pub generation: u64,
    /// A number that the node raises to refute that it is down.
    #[serde(default)]
    #[schema(required)]
    pub incarnation: u64,
    /// The resources that the node offers to jobs.
    #[serde(default)]
    #[schema(required)]
    pub capacity: ResourcesView,
    /// The resources in use on the node.
    #[serde(default)]
    #[schema(required)]
    pub load: LoadView,
    /// The slots of the node. A node runs as many jobs at once as it has slots.
    #[serde(default)]
    #[schema(required)]
    pub slots: SlotsView,
    /// The GPUs that the node offers to jobs.
    #[serde(default)]
    #[schema(required)]
    pub gpus: Vec<GpuView>,
    /// Number of waiting jobs that this node owns: it decides when and where they run.
    #[serde(default)]
    #[schema(required)]
    pub backlog: u32,
    /// Labels of the node. A job can require them with `require`.
    #[serde(default)]
    #[schema(required)]
    pub labels: BTreeMap<String, String>,
    /// The kinds of jobs that the node can run.
    #[serde(default)]
    #[schema(required, value_type = Vec<Driver>)]
    pub drivers: Vec<Word<Driver>>,
    /// How many partitions the node gets, relative to other nodes. Zero for a node that was started with `--part-time`.
    #[serde(default)]
    #[schema(required)]
    pub weight: u16,
    /// True if the node only runs jobs: it stores no replicas, and does not count for the majority.
    #[serde(default)]
    #[schema(required)]
    pub part_time: bool,
    /// Version of flockwork on the node.
    #[serde(default)]
    #[schema(required)]
    pub version: String,
    /// A number that says which requests the node supports. It grows with each release.
    #[serde(default)]
    #[schema(required)]
    pub feature_level: u16,
    /// The disk of its data directory. Null if the node has not reported it.
    pub disk: Option<DiskView>,
}

impl NodeView {
    /// True if the node is in the cluster now. Suspect nodes are.
    pub fn is_live(&self) -> bool {
        !matches!(self.state.as_str(), "down" | "left")
    }

    /// True while the command of `--only-when` fails. The node then names no driver.
    pub fn is_closed(&self) -> bool {
        self.drivers.is_empty()
    }

    pub fn has_left(&self) -> bool {
        self.state == "left"
    }
}

/// The addresses of a node.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct AddressesView {
    /// The address for other nodes.
    #[serde(default)]
    #[schema(required, example = "127.0.0.1:7071")]
    pub cluster: String,
    /// The address for clients.
    #[schema(example = "127.0.0.1:7070")]
    pub http: String,
}

/// The path from the answering node to a node.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct PathView {
    /// `direct`, `tcp` (direct, but without UDP), `relayed`, `unused` (no link is open now), `failed`, or `self`.
    #[schema(example = "direct")]
    pub kind: String,
    /// Name of the member that relays the link.
    pub through: Option<String>,
    /// The reason why the last call of the answering node failed.
    pub reason: Option<String>,
    /// True if the node cannot be dialled, or has changed its address since its start.
    pub is_indirect: bool,
}

/// Resources of a node, all of them or those in use.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct ResourcesView {
    /// Number of processors.
    pub cpus: f64,
    /// Amount of memory.
    #[schema(value_type = String, example = "512MiB")]
    pub memory: Memory,
    /// Number of slots.
    pub slots: u32,
    /// Number of GPUs. Jobs can share one.
    #[serde(default)]
    #[schema(required)]
    pub gpus: f64,
    /// Named resources, with the number of each.
    #[serde(default)]
    #[schema(required)]
    pub resources: BTreeMap<String, u32>,
}

impl From<Resources> for ResourcesView {
    fn from(resources: Resources) -> Self {
        Self {
            cpus: f64::from(resources.cpus.millis) / 1_000.0,
            memory: resources.memory,
            slots: resources.slots,
            gpus: f64::from(resources.gpus.total().millis) / 1_000.0,
            resources: resources.named,
        }
    }
}

/// A GPU that a node offers to jobs.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct GpuView {
    /// The GPU as `CUDA_VISIBLE_DEVICES` names it: its index in the order of the PCI addresses, or its UUID.
    #[schema(example = "0")]
    pub index: String,
    /// The model, if the node knows it.
    #[schema(example = "NVIDIA H200")]
    pub model: Option<String>,
    /// The memory of the GPU, if the node knows it.
    #[schema(example = "143771MiB")]
    pub memory: Option<String>,
    /// Why the node does not give this GPU out.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "other processes use it")]
    pub withheld: Option<String>,
    /// The part that no job has reserved, from 0 to 1.
    pub free: f64,
}

/// The resources in use on a node.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct LoadView {
    /// The resources that jobs have reserved, because they run or are about to start.
    pub used: ResourcesView,
    /// Processor use of the whole machine, from 0 to 1.
    pub cpu: f64,
    /// Available memory of the whole machine, in bytes.
    pub memory_available_bytes: u64,
}

/// The slots of a node.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct SlotsView {
    /// Number of all slots.
    pub total: u32,
    /// Number of slots in use.
    pub used: u32,
    /// Number of free slots.
    pub free: u32,
}

/// The progress of draining a node.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainView {
    /// True if the node is draining.
    pub draining: bool,
    /// True if the node can be shut down: no job runs on it, and other nodes have all of its records.
    pub done: bool,
    /// Number of jobs that run on the node.
    pub running: u64,
    /// Number of job records that the node has not handed off yet. Its long logs together count as one more.
    pub to_hand_over: u32,
    /// Number of partitions that the node still serves. It keeps a partition as long as no other node can take it.
    pub partitions: u32,
}
