//! Says which stored directories make up the files of a job, and from which work a retry continues.
//!
//! - Each attempt stores only its own files: at each checkpoint, and at its end.
//! - The files of a job are *layers*: those of its last attempt, over those of the attempts that it continued.
//! - Readers combine the layers. So files count also if a restarted node stores them after the next attempt has begun.

use crdts::CmRDT;
use serde::{Deserialize, Serialize};

use crate::attempt::{Attempt, Phase};
use crate::file::FileRef;
use crate::id::Dot;
use crate::invalid_field::InvalidField;
use crate::job::Job;
use crate::later::LaterAttempt;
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
#[non_exhaustive]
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
    let (resume, is_array) = (&spec.later().resume, spec.array.is_some());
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
    #[doc(hidden)]
    pub fn resumed_work(&self) -> Option<&ResumedWork> {
        self.later().resume.first().filter(|work| work.task.is_none())
    }

    /// Removes the work of all other tasks from the spec of a task.
    pub(crate) fn with_work_of_task(mut self, number: u32) -> Self {
        if !self.later().resume.is_empty() {
            let own = self.later().resume.iter().find(|work| work.task == Some(number)).cloned();
            self.update_later(|later| later.resume = Vec::from_iter(own.map(|own| ResumedWork { task: None, ..own })));
        }
        self
    }
}

impl Attempt {
    /// The directories with the files of this attempt, oldest first.
    #[doc(hidden)]
    pub fn file_layers(&self) -> impl Iterator<Item = FileRef> + '_ {
        // The files that a node finds after its restart lack those of other ranks.
        let is_replaced = self.files.is_some() && self.phase() != Phase::Lost;
        let at_checkpoint = self.later().checkpoint_files.filter(|_| !is_replaced).and_then(|files| files.directory);
        self.later().reused_files.iter().copied().chain(at_checkpoint).chain(self.files)
    }

    /// Whether files are missing that the attempt wrote before its last checkpoint.
    #[doc(hidden)]
    pub fn lacks_files(&self) -> bool {
        self.files.is_none() && self.later().checkpoint_files.is_some_and(|files| files.is_behind)
    }
}

impl Job {
    /// The last attempt whose files count. That is an earlier one if the representative attempt has ended without any.
    #[doc(hidden)]
    pub fn attempt_with_files(&self) -> Option<&Attempt> {
        let has_files = |attempt: &&Attempt| attempt.file_layers().next().is_some();
        let shown = self.representative_attempt()?;
        let has_own_end = shown.started_at.is_some() && matches!(shown.phase(), Phase::Succeeded | Phase::Failed);
        if has_own_end || shown.is_live() || has_files(&shown) {
            return Some(shown);
        }
        self.attempts.values().map(|attempt| &**attempt).filter(has_files).max_by_key(|attempt| attempt.fence())
    }

    /// The newest attempt whose files are only in a directory on its node.
    #[doc(hidden)]
    pub fn attempt_with_unstored_files(&self) -> Option<(Dot, &Attempt)> {
        let all = self.attempts.iter().map(|(claim, attempt)| (*claim, &**attempt));
        all.filter(|(_, attempt)| attempt.later().has_unstored_files).max_by_key(|(_, attempt)| attempt.fence())
    }

    /// Returns `last` and the attempts that it continued, newest first.
    #[doc(hidden)]
    pub fn continued_attempts<'a>(&'a self, last: Option<&'a Attempt>) -> Vec<&'a Attempt> {
        let earlier = |attempt: &&Attempt| self.attempts.get(&attempt.later().continues?).map(|earlier| &**earlier);
        std::iter::successors(last, earlier).take(self.attempts.len()).collect()
    }

    /// The directories with the files of the job up to the attempt `last`, oldest first.
    #[doc(hidden)]
    pub fn file_layers_up_to(&self, last: Option<&Attempt>) -> Vec<FileRef> {
        let resumed = self.spec().resumed_work().into_iter().flat_map(|work| work.files.iter().copied());
        resumed.chain(self.continued_attempts(last).into_iter().rev().flat_map(Attempt::file_layers)).collect()
    }

    /// The directories with the files that the job has left, oldest first. A running job has left none.
    #[doc(hidden)]
    pub fn file_layers(&self) -> Vec<FileRef> {
        match self.attempt_with_files() {
            Some(attempt) if attempt.is_live() => Vec::new(),
            last => self.file_layers_up_to(last),
        }
    }

    /// Changes the later fields of an attempt. Only its executor does this, and only to greater values.
    #[doc(hidden)]
    pub fn update_attempt(&mut self, dot: Dot, claim: Dot, update: impl FnOnce(&mut LaterAttempt)) {
        if !self.is_final()
            && let Some(attempt) = self.attempts.get_mut(&claim)
        {
            let before = attempt.later().clone();
            attempt.update_later(update);
            if *attempt.later() != before {
                self.clock.apply(dot.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::attempt::AttemptOutcome;
    use crate::id::{Actor, Generation, NodeId, ObjectId};
    use crate::job::Submission;
    use crate::time::Timestamp;

    fn dot(counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter }
    }

    fn directory(id: u128) -> Option<FileRef> {
        (id > 0).then_some(FileRef { id: ObjectId(id), size: 1, executable: false })
    }

    /// Each row is an attempt: the attempt that it continues, its directories at the checkpoint and at the end, and its phase.
    fn job_of(attempts: &[(u64, u128, u128, Phase)]) -> Job {
        let at = Timestamp(0);
        let mut job = Job::new(ObjectId(1), Arc::new(Submission::new(Spec::default(), at, NodeId(1), vec![])), dot(1));
        for (claim, (continued, at_checkpoint, at_end, phase)) in (1..).map(dot).zip(attempts.iter().copied()) {
            job.claim(claim, claim.actor, at);
            job.start(claim, claim, at);
            job.update_attempt(claim, claim, |later| {
                later.continues = (continued > 0).then(|| dot(continued));
                later.checkpoint_files =
                    Some(CheckpointFiles { directory: directory(at_checkpoint), ..Default::default() });
            });
            directory(at_end).into_iter().for_each(|files| job.save_files(claim, claim, files));
            let reason = String::new();
            job.advance(
                claim,
                AttemptOutcome { phase, reported_by_executor: true, dot: claim, at, exit: None, reason },
            );
        }
        job
    }

    fn ids(files: impl IntoIterator<Item = FileRef>) -> Vec<u128> {
        files.into_iter().map(|file| file.id.0).collect()
    }

    #[test]
    fn only_continued_attempts_count_and_replaced_versions_are_freed() {
        let job = job_of(&[(0, 10, 0, Phase::Lost), (1, 0, 21, Phase::Failed), (1, 30, 31, Phase::Succeeded)]);
        assert_eq!((ids(job.file_layers()), ids(job.files())), (vec![10, 31], vec![10, 21, 31]));
    }

    #[test]
    fn attempt_that_was_stopped_without_files_hides_no_earlier_ones() {
        let layers = |last| ids(job_of(&[(0, 0, 11, Phase::Returned), (0, 0, 0, last)]).file_layers());
        assert_eq!([Phase::Stopped, Phase::Succeeded, Phase::Running].map(layers), [vec![11], vec![], vec![]]);
    }

    #[test]
    fn newest_files_of_a_checkpoint_win_a_merge() {
        let at = |serial: u64| {
            let files = CheckpointFiles { serial, directory: directory(u128::from(!serial)), is_behind: false };
            let mut job = job_of(&[(0, 0, 0, Phase::Running)]);
            job.update_attempt(dot(2), dot(1), |later| later.checkpoint_files = Some(files));
            job
        };
        for serial in [1, 127, 255, 65_535] {
            let mut merged = at(serial);
            merged.merge(&at(serial + 1));
            merged.merge(&at(serial));
            assert_eq!(merged, at(serial + 1));
        }
    }
}
