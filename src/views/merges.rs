//! The jobs that ran twice while nodes were out of reach.

use flockwork_model::attempt::Phase;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::JobState;
use flockwork_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{NodeRef, QueueExcessView, Word};

/// The effects of network partitions: nodes that were away, and jobs that ran twice.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MergesView {
    /// The node that answers.
    pub node: NodeRef,
    /// Times in which a node was down, oldest first, as far back as the answering node remembers.
    pub absences: Vec<AbsenceView>,
    /// Queues in which more jobs ran than allowed, as far as their owners remember.
    pub queues: Vec<QueueExcessView>,
    /// Jobs with attempts that ran, or may have run, at the same time, newest first.
    pub jobs: Vec<MergedJobView>,
    /// Number of pairs of attempts that certainly ran at the same time.
    pub certain: usize,
    /// Number of other pairs, which may have run at the same time.
    pub possible: usize,
    /// True if there are further jobs with overlaps that this answer does not list.
    pub more: bool,
    /// IDs of nodes that did not answer. They may know of further jobs with overlaps.
    #[schema(value_type = Vec<String>)]
    pub missing: Vec<NodeId>,
}

/// A time in which a node was down, as the answering node saw it.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct AbsenceView {
    /// The node.
    #[serde(flatten)]
    pub node: NodeRef,
    /// Time at which the node was declared down.
    #[schema(value_type = String, format = DateTime)]
    pub from: Timestamp,
    /// Time at which the node returned. Null if it is still away.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub until: Option<Timestamp>,
    /// Why the node was declared down.
    pub reason: String,
}

/// A job that ran, or may have run, twice at the same time.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MergedJobView {
    /// ID of the job.
    #[schema(value_type = String)]
    pub id: ObjectId,
    /// ID of the array, if this job is a task of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub array: Option<ObjectId>,
    /// Number of the task in its array.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number: Option<u32>,
    /// Name of the job, or its command.
    pub title: String,
    /// State of the job.
    pub state: JobState,
    /// The pairs of attempts that overlapped.
    pub overlaps: Vec<PairView>,
}

/// Two attempts that ran, or may have run, at the same time.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct PairView {
    /// True if both attempts certainly ran at the same time. False if one may have ended before the other started.
    pub certain: bool,
    /// The attempt that started first.
    pub first: RunView,
    /// The other attempt.
    pub second: RunView,
    /// Time from which both ran. Null if it is unknown whether one of them started.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub from: Option<Timestamp>,
    /// Time until which both ran. Null if that is unknown.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub until: Option<Timestamp>,
    /// How long both ran, in seconds, by the clocks of their nodes. Null if that is unknown. If `certain` is false,
    /// this is the longest possible time.
    pub seconds: Option<f64>,
}

/// One of two attempts that overlapped.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RunView {
    /// Number of the attempt. During a network partition two attempts can get the same number.
    pub number: u32,
    /// The node that ran the attempt.
    #[serde(flatten)]
    pub node: NodeRef,
    /// Phase of the attempt.
    #[schema(value_type = String)]
    pub phase: Word<Phase>,
    /// Start of the attempt, by the clock of its node.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub started_at: Option<Timestamp>,
    /// End of the attempt, by the clock of its node. Null if it still runs, or if the end is unknown.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub ended_at: Option<Timestamp>,
    /// Why the attempt ended.
    pub reason: String,
}
