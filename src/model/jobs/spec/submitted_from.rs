//! `SubmittedFrom` records the directory and the Git commit of a submit, so that users can tell later what has run.
//!
//! - It only informs. Unlike [`CwdOrigin`](super::CwdOrigin), it decides nothing about the job.
//! - An array stores it once, and its tasks do without.

use serde::{Deserialize, Serialize};

use super::Spec;

/// A client sends a [`SubmittedFrom`] in this header, as JSON. So it never enters a key.
pub const SUBMITTED_FROM_HEADER: &str = "Flockwork-Submitted-From";

/// The directory of a submit, and the state of its Git repository at that time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct SubmittedFrom {
    /// The current directory of the client.
    pub directory: String,
    /// The commit that was checked out. Absent if there was none, or if the job may have run other code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// Whether tracked files differed from the commit. Absent if the client has not checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_changes: Option<bool>,
    /// True if there were files that Git neither tracks nor ignores.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_untracked_files: bool,
}

impl Spec {
    /// Keeps only the directory of the submit, for a job whose code may differ from the commit.
    pub fn forget_commit(&mut self) {
        if let Some(from) = &mut self.submitted_from {
            **from = SubmittedFrom { directory: std::mem::take(&mut from.directory), ..SubmittedFrom::default() };
        }
    }
}
