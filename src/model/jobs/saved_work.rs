//! Records the files of a checkpoint, and the work from which a retry continues.
//!
//! [`file_layers`](crate::file_layers) decides which of these files count.

use serde::{Deserialize, Serialize};

use crate::file::FileRef;
use crate::invalid_field::InvalidField;
use crate::report::StoredCheckpoint;
use crate::spec::{Driver, Spec};

/// The number of tasks that one retry can continue. The spec of the array lists them all.
pub const MAX_RESUMED_TASKS: usize = 4_000;

/// The files of `files_out` as they were at the last checkpoint of an attempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointFiles {
    /// Grows with each change, so that the newest value wins a merge.
    pub serial: u64,
    pub directory: Option<FileRef>,
    /// Whether the directory is older than the checkpoint.
    pub is_behind: bool,
}

/// The work of an earlier job from which a job continues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ResumedWork {
    /// In an array, the number of the task that gets this work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<u32>,
    /// The stored file or directory that the job finds at `FLOCKWORK_CHECKPOINT_FILE`, until it saves its own checkpoint.
    pub checkpoint: FileRef,
    /// True if the checkpoint is a directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_directory: bool,
    /// Stored directories, oldest first. The files that the job leaves are laid over them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<FileRef>,
    /// True if some of these files are missing, or older than the checkpoint.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_files: bool,
}

impl ResumedWork {
    pub fn new(checkpoint: StoredCheckpoint, files: Vec<FileRef>) -> Self {
        Self {
            task: None,
            checkpoint: checkpoint.content,
            is_directory: checkpoint.is_directory,
            files,
            lacks_files: false,
        }
    }

    pub fn stored_checkpoint(&self) -> StoredCheckpoint {
        StoredCheckpoint { content: self.checkpoint, is_directory: self.is_directory }
    }
}

/// Checks that a job with this spec can continue the work of another job.
///
/// # Errors
/// The reason why it cannot.
pub fn check_resumable(spec: &Spec) -> Result<(), InvalidField> {
    let why = if spec.driver == Driver::Handler {
        "a handler reads only checkpoints of its own job"
    } else if spec.schedule.is_some() || !spec.steps.is_empty() {
        "only runs and steps have checkpoints"
    } else if spec.array.as_ref().is_some_and(|array| array.tasks_per_job() > 1) {
        "several tasks of this array share one job and its checkpoint"
    } else {
        return Ok(());
    };
    Err(InvalidField::new("resume", format!("is not possible here: {why}")))
}

pub(crate) fn validate(spec: &Spec) -> Result<(), InvalidField> {
    let (resume, is_array) = (&spec.resume, spec.array.is_some());
    if resume.is_empty() {
        return Ok(());
    }
    let most = if is_array { MAX_RESUMED_TASKS } else { 1 };
    if resume.len() > most || resume.iter().any(|work| work.task.is_some() != is_array) {
        let message = format!("must have one entry without `task`, or in an array at most {MAX_RESUMED_TASKS} with it");
        return Err(InvalidField::new("resume", message));
    }
    check_resumable(spec)
}

impl Spec {
    /// The work from which this job or task continues.
    pub fn resumed_work(&self) -> Option<&ResumedWork> {
        self.resume.first().filter(|work| work.task.is_none())
    }

    /// Removes the work of all other tasks from the spec of a task.
    pub(crate) fn with_work_of_task(mut self, number: u32) -> Self {
        let own = self.resume.iter().find(|work| work.task == Some(number)).cloned();
        self.resume = Vec::from_iter(own.map(|own| ResumedWork { task: None, ..own }));
        self
    }
}
