//! Names the two outputs of a job.

use serde::{Deserialize, Serialize};

/// An output of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Stream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

impl Stream {
    /// Both outputs, in the order of their numbers (`stream as usize`).
    pub const BOTH: [Self; 2] = [Self::Stdout, Self::Stderr];
}
