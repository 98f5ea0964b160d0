//! Defines the five states of a job, and what a pending job waits for. `job/status.rs` computes the state from a record.

use serde::{Deserialize, Serialize};

/// The state of a job.
///
/// - `pending`: the job waits. `reason` says for what.
/// - `running`: an attempt runs, or is about to start.
/// - `succeeded`: an attempt ended with exit code 0.
/// - `failed`: the last attempt failed, or a time limit was reached.
/// - `cancelled`: a client cancelled the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum JobState {
    /// The job waits for its start time, for free capacity, or for its next attempt.
    Pending,
    /// An attempt is claimed or runs.
    Running,
    /// An attempt ended with exit code 0.
    Succeeded,
    /// The job failed, and no further attempt follows.
    Failed,
    /// A client cancelled the job.
    Cancelled,
}

impl JobState {
    /// Whether the job has ended, so that no further attempt follows.
    pub fn is_terminal(self) -> bool {
        match self {
            Self::Pending | Self::Running => false,
            Self::Succeeded | Self::Failed | Self::Cancelled => true,
        }
    }

    /// The name, as users write it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

/// The condition that a pending job waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WaitingFor {
    /// The end of the job's delay, or of the pause before a retry.
    Time,
    /// Free resources: every node that can run the job is busy.
    Resources,
    /// A node that can run the job: no live node can.
    FittingNode,
    /// The end of other jobs, as the field `after` says.
    Jobs,
    /// A place in its queue: as many jobs of the queue run as its limit allows.
    Queue,
    /// A request to resume its queue. Only the explanation of a job has this value, because only the owner knows the pause.
    PausedQueue,
    /// The majority of the members. An exclusive job needs it to start, and a job with a silent node needs it to fail.
    Majority,
    /// A request to resume it: the job was paused, or submitted with `hold`.
    Resume,
}
