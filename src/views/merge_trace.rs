//! One merge of two concurrent copies of a job, as a table.

use flockwork_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::NodeRef;

/// A merge of two copies of which each had a write that the other lacked.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MergeTraceView {
    /// Time of the merge, by the clock of `receiver`.
    #[schema(value_type = String, format = DateTime)]
    pub at: Timestamp,
    /// The node that merged the copies.
    pub receiver: NodeRef,
    /// The node that sent its copy.
    pub sender: NodeRef,
    /// The vector clock, the last eight attempts, and the state of the job.
    pub rows: Vec<MergeRowView>,
}

/// A part of a job before and after a merge, as text for people. The text is empty if a copy lacks the part.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MergeRowView {
    /// Name of the part.
    #[schema(example = "attempt 1 on a")]
    pub part: String,
    /// The value in the copy of the receiver.
    pub own: String,
    /// The value in the copy of the sender.
    pub received: String,
    /// The value after the merge.
    pub merged: String,
    /// Why the merge has this result.
    pub rule: String,
}
