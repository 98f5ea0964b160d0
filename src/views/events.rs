//! The data of the event stream.

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::JobState;
use flockwork_model::member::{MemberState, Status};
use flockwork_model::notes::Note;
use flockwork_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An event in the cluster. `kind` says which one.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum EventView {
    /// The state of a node changed.
    Member {
        /// ID of the node that reports the event.
        #[schema(value_type = String)]
        told_by: NodeId,
        /// Time of the event.
        #[schema(value_type = String, format = DateTime)]
        at: Timestamp,
        /// ID of the node that changed.
        #[schema(value_type = String)]
        node: NodeId,
        /// Name of the node that changed.
        name: String,
        /// New state: `alive`, `suspect`, `down` or `left`.
        #[schema(value_type = String)]
        state: MemberState,
        /// State of the node, as it reports itself.
        #[schema(value_type = String)]
        status: Status,
        /// Previous state. Null for a new node.
        #[schema(value_type = Option<String>)]
        was: Option<MemberState>,
        /// The reason, in a sentence.
        reason: String,
    },
    /// The state of a job or of its latest attempt changed.
    Job {
        /// ID of the node that reports the event: the owner of the job.
        #[schema(value_type = String)]
        told_by: NodeId,
        /// Time of the event.
        #[schema(value_type = String, format = DateTime)]
        at: Timestamp,
        /// ID of the job.
        #[schema(value_type = String)]
        id: ObjectId,
        /// ID of the array, if the job is a task.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<String>)]
        array: Option<ObjectId>,
        /// Number of the task, if the job is one.
        #[serde(skip_serializing_if = "Option::is_none")]
        number: Option<u32>,
        /// Name of the job, or its command.
        title: String,
        /// New state of the job.
        state: JobState,
        /// Number of the latest attempt. Null if there is none.
        attempt: Option<u32>,
        /// ID of the node that runs or ran the latest attempt.
        #[schema(value_type = Option<String>)]
        node: Option<NodeId>,
        /// Name of the node that runs or ran the latest attempt.
        node_name: Option<String>,
        /// The reason, in a few words.
        reason: String,
        /// The notes on a success, for programs. `reason` has their text.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        notes: Vec<Note>,
    },
    /// A node was removed from the cluster, because it was away for too long or by request.
    Forgotten {
        /// ID of the node that reports the event.
        #[schema(value_type = String)]
        told_by: NodeId,
        /// Time of the event.
        #[schema(value_type = String, format = DateTime)]
        at: Timestamp,
        /// ID of the removed node.
        #[schema(value_type = String)]
        node: NodeId,
        /// Name of the removed node.
        name: String,
    },
    /// Two attempts of a job ran, or may have run, at the same time.
    Overlap {
        /// ID of the node that reports the event: the owner of the job.
        #[schema(value_type = String)]
        told_by: NodeId,
        /// Time of the event.
        #[schema(value_type = String, format = DateTime)]
        at: Timestamp,
        /// ID of the job.
        #[schema(value_type = String)]
        id: ObjectId,
        /// ID of the array, if the job is a task.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<String>)]
        array: Option<ObjectId>,
        /// Number of the task, if the job is one.
        #[serde(skip_serializing_if = "Option::is_none")]
        number: Option<u32>,
        /// Name of the job, or its command.
        title: String,
        /// The two attempts.
        attempts: Vec<OverlappingAttemptView>,
        /// True if both attempts certainly ran at the same time. False if one may have ended before the other started.
        certain: bool,
    },
    /// A node rejected an invalid job record from another node.
    Rejected {
        /// ID of the node that rejected the record.
        #[schema(value_type = String)]
        told_by: NodeId,
        /// Time of the event.
        #[schema(value_type = String, format = DateTime)]
        at: Timestamp,
        /// ID of the job.
        #[schema(value_type = String)]
        id: ObjectId,
        /// ID of the node that sent the record.
        #[schema(value_type = String)]
        from: NodeId,
        /// The error in the record.
        reason: String,
    },
}

impl EventView {
    /// The value of the field `kind`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Member { .. } => "member",
            Self::Forgotten { .. } => "forgotten",
            Self::Job { .. } => "job",
            Self::Overlap { .. } => "overlap",
            Self::Rejected { .. } => "rejected",
        }
    }
}

/// An attempt that ran at the same time as another one.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct OverlappingAttemptView {
    /// Number of the attempt.
    pub number: u32,
    /// ID of the node that ran the attempt.
    #[schema(value_type = String)]
    pub node: NodeId,
    /// Name of the node that ran the attempt.
    pub node_name: String,
}
