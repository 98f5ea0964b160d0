//! Defines the five states of a job. `job/status.rs` computes the state from a record.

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
