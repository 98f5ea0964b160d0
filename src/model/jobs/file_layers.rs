//! Decides which stored directories make up the files of a job, for all readers.
//!
//! An attempt of a job with `--checkpoint` has the *whole* directory, so the job's files are those of its last attempt.
//! Otherwise the program finds only its checkpoint, and the files of the attempts are layers:
//!
//! - Each attempt stores only its own files: at each checkpoint, and at its end.
//! - The files at the end of an interrupted or lost attempt are *leftovers*: they may be half written.
//! - An attempt hands on the files of its end, or those of its last checkpoint if it has leftovers.
//! - A lost attempt may run on behind a network partition. So its successor records at its start which files it has got.
//! - The last attempt lays the files of its end on top, also after a failure, unless it was lost.
//! - Leftovers lie below all other files if their attempt is the last one, or if its checkpoint lacks files.
//!
//! Readers combine the layers. So files count also if a restarted node stores them after the next attempt has begun.

#[cfg(test)]
mod sequences;
#[cfg(test)]
mod tests;

use crate::attempt::{Attempt, Exit, Phase};
use crate::file::FileRef;
use crate::id::Dot;
use crate::job::Job;
use crate::pod::PodEnd;

/// How a pod has used the grace period of its stop.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GraceUse {
    pub saved_checkpoint: bool,
    pub was_killed: bool,
}

/// Whether a program may have ended in the middle of a write.
///
/// A program without a handler for SIGTERM also ends within its grace period, so that alone proves nothing.
pub fn is_interruption(end: &PodEnd, grace: GraceUse) -> bool {
    let has_exited_well = matches!(end, PodEnd::Exited(Exit::Code(0)) | PodEnd::Stopped(Exit::Code(0)));
    let was_killed = grace.was_killed || matches!(end, PodEnd::KilledByGuard | PodEnd::Stopped(Exit::KILLED));
    was_killed || !(has_exited_well || grace.saved_checkpoint)
}

/// The directory at the end of an interrupted or lost attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leftovers {
    pub attempt_number: u32,
    pub directory: FileRef,
    /// Whether the job has these files at the paths at which it has no others.
    pub fills_gaps: bool,
}

/// The directories of the attempts that count, each list with the oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileLayers {
    pub finished: Vec<FileRef>,
    pub leftovers: Vec<Leftovers>,
}

impl FileLayers {
    /// The directories that a reader lays over each other, the lowest first.
    pub fn stacked(&self) -> Vec<FileRef> {
        let lowest = self.leftovers.iter().filter(|left| left.fills_gaps).map(|left| left.directory);
        lowest.chain(self.finished.iter().copied()).collect()
    }

    /// Drops what earlier attempts have stored since `attempt` has replaced them.
    fn go_back_to_start_of(&mut self, attempt: &Attempt) {
        if !attempt.continued_files.is_empty() {
            self.finished.clone_from(&attempt.continued_files);
        }
    }

    fn add(&mut self, attempt: &Attempt, is_last: bool) {
        if attempt.has_whole_directory {
            // A node that has gone back to version 0.8.0 may have left the files of its last save to its end.
            let is_behind = attempt.checkpoint_files.is_some_and(|files| files.is_behind);
            let hands_on_end = is_last || is_behind && attempt.leftovers().is_none();
            let directory = attempt.files.filter(|_| hands_on_end).or(attempt.checkpoint_directory());
            *self = Self { finished: Vec::from_iter(directory), leftovers: Vec::new() };
            return;
        }
        self.go_back_to_start_of(attempt);
        let ends_on_top = is_last && attempt.phase() != Phase::Lost;
        let Some(directory) = attempt.leftovers().filter(|_| !ends_on_top) else {
            return self.finished.extend(attempt.file_layers());
        };
        self.finished.extend(attempt.checkpoint_directory());
        let fills_gaps = is_last || attempt.checkpoint_files.is_none_or(|files| files.is_behind);
        self.leftovers.push(Leftovers { attempt_number: attempt.claim.number, directory, fills_gaps });
    }
}

impl Attempt {
    /// Version 0.4.0 marks no attempt as interrupted, and keeps the directory of the checkpoint only for a lost one.
    fn leftovers(&self) -> Option<FileRef> {
        self.files.filter(|_| self.was_interrupted || self.phase() == Phase::Lost)
    }

    fn checkpoint_directory(&self) -> Option<FileRef> {
        self.checkpoint_files?.directory
    }

    fn directories(&self, with_checkpoint: bool) -> impl Iterator<Item = FileRef> + '_ {
        let at_checkpoint = self.checkpoint_directory().filter(|_| with_checkpoint || self.files.is_none());
        self.reused_files.iter().copied().chain(at_checkpoint).chain(self.files)
    }

    /// The directories with the newest files of this attempt alone, oldest first.
    #[doc(hidden)]
    pub fn file_layers(&self) -> impl Iterator<Item = FileRef> + '_ {
        // The files that a node finds after its restart lack those of other ranks.
        self.directories(self.phase() == Phase::Lost && !self.has_whole_directory)
    }

    /// The directories that any reader may need.
    pub(crate) fn kept_directories(&self) -> impl Iterator<Item = FileRef> + '_ {
        let own = self.directories(self.leftovers().is_some() || self.has_whole_directory);
        own.chain(self.continued_files.iter().copied())
    }

    /// Whether the attempt hands on fewer or older files than it wrote before its last checkpoint.
    #[doc(hidden)]
    pub fn lacks_files(&self) -> bool {
        let hands_on_checkpoint = self.files.is_none() || self.leftovers().is_some();
        hands_on_checkpoint && self.checkpoint_files.is_some_and(|files| files.is_behind)
    }
}

/// The warning about an attempt that has `lacked_copies`.
pub const FEW_COPIES_NOTE: &str = "some of its files or checkpoints were stored with fewer copies than wanted: \
                                   `flockwork status` shows whether they have been copied since";

/// The size from which an output stays in the cache of its node, and draws the jobs that read it to that node.
pub const LARGE_OUTPUT_BYTES: u64 = 1 << 20;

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
        all.filter(|(_, attempt)| attempt.has_unstored_files).max_by_key(|(_, attempt)| attempt.fence())
    }

    /// Returns `last` and the attempts that it continued, newest first.
    #[doc(hidden)]
    pub fn continued_attempts<'a>(&'a self, last: Option<&'a Attempt>) -> Vec<&'a Attempt> {
        let earlier = |attempt: &&Attempt| self.attempts.get(&attempt.continues?).map(|earlier| &**earlier);
        std::iter::successors(last, earlier).take(self.attempts.len()).collect()
    }

    pub(crate) fn layers_up_to(&self, newest: Option<&Attempt>, is_last: bool) -> FileLayers {
        let resumed = self.spec().resumed_work().map(|work| work.files.clone());
        let mut layers = FileLayers { finished: resumed.unwrap_or_default(), leftovers: Vec::new() };
        for (age, attempt) in self.continued_attempts(newest).into_iter().enumerate().rev() {
            layers.add(attempt, is_last && age == 0);
        }
        layers
    }

    /// The directories that `saver` hands on to an attempt or a job that continues from its checkpoint, the lowest first.
    #[doc(hidden)]
    pub fn file_layers_up_to(&self, saver: Option<&Attempt>) -> Vec<FileRef> {
        self.layers_up_to(saver, false).stacked()
    }

    /// The directories that lie below the own files of `attempt`, the lowest first.
    #[doc(hidden)]
    pub fn file_layers_before(&self, attempt: &Attempt) -> Vec<FileRef> {
        let mut layers = self.layers_up_to(self.continued_attempts(Some(attempt)).get(1).copied(), false);
        layers.go_back_to_start_of(attempt);
        layers.stacked()
    }

    /// The value of [`Attempt::continued_files`] for an attempt that now continues the one with the claim `saver`.
    ///
    /// It is empty if the checkpoint lacks files, because the lost attempt may still deliver them.
    #[doc(hidden)]
    pub fn files_to_continue(&self, saver: Dot) -> Vec<FileRef> {
        match self.attempts.get(&saver) {
            Some(saver) if saver.phase() == Phase::Lost && !saver.lacks_files() => {
                self.layers_up_to(Some(saver), false).finished
            }
            Some(_) | None => Vec::new(),
        }
    }

    /// The directories with which an attempt starts, if it continues from the checkpoint of the attempt with this claim.
    #[doc(hidden)]
    pub fn files_to_restore(&self, saver: Option<Dot>) -> Vec<FileRef> {
        if self.spec().checkpoint.is_none() {
            return Vec::new();
        }
        self.file_layers_up_to(saver.and_then(|claim| self.attempts.get(&claim)).map(|attempt| &**attempt))
    }

    /// The files that the job has left. A running job has left none.
    #[doc(hidden)]
    pub fn left_files(&self) -> FileLayers {
        match self.attempt_with_files() {
            Some(attempt) if attempt.is_live() => FileLayers::default(),
            // The saves of such a job only serve its next attempt.
            Some(attempt) if self.spec().checkpoint.is_some() && !self.spec().keeps_files() => {
                FileLayers { finished: Vec::from_iter(attempt.files), leftovers: Vec::new() }
            }
            last => self.layers_up_to(last, true),
        }
    }

    /// The directories of [`left_files`](Self::left_files), the lowest first.
    #[doc(hidden)]
    pub fn file_layers(&self) -> Vec<FileRef> {
        self.left_files().stacked()
    }
}
