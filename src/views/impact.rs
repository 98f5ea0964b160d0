//! The cost of losing one node.

use flockwork_model::id::{NodeId, ObjectId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The consequences if a node went down now.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ImpactView {
    /// ID of the node.
    #[schema(value_type = String, example = "a3f19c02")]
    pub node: NodeId,
    /// Name of the node.
    pub name: String,
    /// State of the node, as in the list of nodes.
    #[schema(example = "alive")]
    pub state: String,
    /// True if no job would be lost, and every running job could run on another node. Also false if some nodes did not
    /// answer.
    pub safe: bool,
    /// A loss that no number shows: the node is absent and has the only copies of jobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The jobs that run on the node.
    pub jobs: JobsAtStake,
    /// The partitions that the node serves.
    pub partitions: PartitionsAtStake,
    /// The job records that the node stores.
    pub records: RecordsAtStake,
    /// The nodes that would remain.
    pub members: MembersLeft,
}

/// The jobs that run on a node. If it goes down, they start again on other nodes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct JobsAtStake {
    /// Number of jobs that run on the node or are about to start there.
    pub running: u64,
    /// Number of jobs that no other live node could run, even if it were idle.
    pub stuck: u64,
    /// IDs of some of the jobs that no other live node could run.
    #[schema(value_type = Vec<String>)]
    pub stuck_jobs: Vec<ObjectId>,
    /// The work that would be repeated, the longest first. At most 1,000 jobs are listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unsaved: Vec<UnsavedWork>,
    /// IDs of jobs whose files could not be stored, and are only on the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub unstored: Vec<ObjectId>,
    /// IDs of up to 100 ended jobs of whose output only the node has the beginning. A drain hands these logs off.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub long_logs: Vec<ObjectId>,
}

/// The work of a running job since its start, or since its last checkpoint.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct UnsavedWork {
    /// ID of the job. A task has the form `ARRAY.NUMBER`.
    pub job: String,
    /// Name of the job, or its command.
    pub title: String,
    /// Name of the token with which the job was submitted.
    pub submitted_by: Option<String>,
    /// The time that would be lost.
    pub seconds: u64,
}

/// The partitions that a node serves. A partition is a fixed part of all job ids.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct PartitionsAtStake {
    /// Number of partitions in the cluster.
    pub total: u32,
    /// Number of partitions for which the node decides where jobs run. Other nodes would take over.
    pub owned: u32,
    /// Number of partitions that the node stores, the owned ones included.
    pub kept: u32,
    /// Number of partitions about which no node answered. The other numbers do not include their jobs.
    pub unknown: u32,
}

/// The job records that a node should store.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RecordsAtStake {
    /// Number of records.
    pub kept: u64,
    /// Number of records that would have fewer copies than a majority of the replicas.
    pub below_majority: u64,
    /// Number of records that would have no copy left.
    pub only_here: u64,
}

/// The nodes that would remain.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MembersLeft {
    /// Number of other nodes that are alive.
    pub alive: u32,
    /// True if they are a majority of all members. Without a majority, jobs with `on_partition: pause` do not run.
    pub majority: bool,
}
