//! The running attempts with their use of resources, and services.

use std::net::SocketAddr;

use flockwork_model::id::ObjectId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::NodeRef;

/// The running attempts.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TopView {
    /// The attempts that use most processors come first.
    pub attempts: Vec<RunningView>,
    /// Number of further attempts that are left out.
    pub omitted: usize,
    /// The nodes whose attempts are unknown.
    pub missing: Vec<UnansweredNodeView>,
}

/// A node whose attempts are unknown.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct UnansweredNodeView {
    /// The node.
    pub node: NodeRef,
    /// Why its attempts are unknown.
    #[schema(example = "it has not answered in time")]
    pub reason: String,
}

/// A running attempt, and what it uses.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RunningView {
    /// ID of the job.
    #[schema(value_type = String)]
    pub id: ObjectId,
    /// ID of the array or schedule to which the job belongs.
    #[schema(value_type = Option<String>)]
    pub array: Option<ObjectId>,
    /// Number of the task in its array, or of the run in its schedule.
    pub number: Option<u32>,
    /// Number of the attempt.
    pub attempt: u32,
    /// Beginning of the job's name or command.
    pub title: String,
    /// Name of the token with which the job was submitted.
    pub submitted_by: Option<String>,
    /// The node that runs the attempt.
    pub node: NodeRef,
    /// Time since the start of the attempt.
    pub running_seconds: f64,
    /// Mean number of busy processors in the last seconds. Null for a handler, and in the first second.
    pub cpus: Option<f64>,
    /// Memory in use. Null if `cpus` is.
    pub memory_bytes: Option<u64>,
    /// The GPUs of the attempt.
    pub gpus: Vec<GpuUseView>,
    /// The use since the start, oldest first. Empty unless the parameter `job` names this job.
    pub history: Vec<SampleView>,
}

/// The use of an attempt since the previous sample.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SampleView {
    /// End of the period, counted from the start of the attempt.
    pub seconds: f64,
    /// Mean number of busy processors.
    pub cpus: f64,
    /// Most memory that was seen in the period.
    pub memory_bytes: u64,
}

/// The use of a whole GPU, including that of other jobs which share it.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct GpuUseView {
    /// The GPU, as `CUDA_VISIBLE_DEVICES` names it.
    pub index: String,
    /// Part of the time in which the GPU works, from 0 to 1. Null if `nvidia-smi` does not tell.
    pub busy: Option<f64>,
    /// Memory in use. Null if `nvidia-smi` does not tell.
    pub memory_bytes: Option<u64>,
}

/// Network services that running jobs offer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServicesView {
    /// The services in the order of their names and addresses.
    pub services: Vec<ServiceView>,
}

/// A network service of a running job.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct ServiceView {
    /// Name of the service.
    #[schema(example = "web")]
    pub name: String,
    /// Address for clients.
    #[schema(value_type = String, example = "10.0.0.2:8080")]
    pub address: SocketAddr,
    /// Name of the node that runs the job.
    pub node: String,
    /// ID of the job.
    #[schema(value_type = String)]
    pub job: ObjectId,
    /// True if the last check of the service succeeded.
    pub healthy: bool,
}
