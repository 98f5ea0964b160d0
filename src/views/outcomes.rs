//! The answers to requests that submit, retry or cancel jobs.

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::JobState;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ErrorView;

/// A job that was submitted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SubmittedView {
    /// ID of the job.
    #[schema(value_type = String)]
    pub id: ObjectId,
    /// State of the job.
    pub state: JobState,
    /// True if the job existed before, with the same `key`.
    #[serde(default)]
    #[schema(required)]
    pub existed: bool,
    /// ID of the old job, if this job is a retry.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub retry_of: Option<ObjectId>,
    /// How many nodes have the job on disk.
    #[serde(default)]
    #[schema(required)]
    pub receipt: ReceiptView,
    /// Why the job waits until a person acts: no live node fits, or its queue is paused. Or that other programs use
    /// the memory which the job reserves. The job is still accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "no live node can run this job: 3 of 3 have no label gpu=yes")]
    pub warning: Option<String>,
    /// Name of the step of a flow or schedule that `warning` is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warned_step: Option<String>,
}

/// The nodes that have a job on disk.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct ReceiptView {
    /// Number of nodes that have the job on disk.
    pub stored: u32,
    /// Number of nodes that the `durability` of the job requires.
    pub wanted: u32,
    /// IDs of the nodes that have the job on disk.
    #[schema(value_type = Vec<String>)]
    pub replicas: Vec<NodeId>,
}

/// The answer to a submit of several specs.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct BulkView {
    /// One entry for each spec, in the order of the request.
    pub jobs: Vec<OutcomeView>,
}

/// The result for one of several specs: a job or an error.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum OutcomeView {
    /// A new job, or the job that existed before with the same `key`.
    Submitted(SubmittedView),
    /// The node refused this spec. The other specs are not affected.
    Refused {
        /// The reason.
        error: ErrorView,
    },
}

/// The answer to a request that cancels many jobs.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct CancelledView {
    /// One entry for each job of the request, in the same order.
    pub jobs: Vec<CancelOutcomeView>,
}

/// The result for one job: its state or an error.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum CancelOutcomeView {
    Cancelled(#[schema(inline)] CancelledJob),
    /// The job was not cancelled.
    Refused {
        /// ID of the job, as in the request.
        id: String,
        /// The reason.
        error: ErrorView,
    },
}

/// The job is cancelled, or had ended before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CancelledJob {
    /// ID of the job.
    #[schema(value_type = String)]
    pub id: ObjectId,
    /// State of the job. It is `running` until the attempt of the job has stopped.
    pub state: JobState,
    /// ID of the array, if the job is a task.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub array: Option<ObjectId>,
    /// Number of the task, if the job is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number: Option<u32>,
}
