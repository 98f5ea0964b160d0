//! Says which work has outputs that nobody has collected. Such work outlasts its retention.
//!
//! - The *outputs* of an ended job are its files, its result, and its checkpoint unless it has succeeded. Logs are none.
//! - The mark `collected` belongs to the job that the user has submitted. So an array or a flow decides for all its parts.

use std::time::Duration;

use super::{Job, JobState};
use crate::attempt::Attempt;
use crate::kind::Kind;
use crate::notes::Note;
use crate::time::Timestamp;

impl Job {
    /// Whether the job, or one of its tasks or steps, has ended with outputs.
    #[doc(hidden)]
    pub fn has_outputs(&self) -> bool {
        if let Some(progress) = &self.tasks {
            // Owners up to version 0.9.0 have not looked at the parts.
            return self.has_part_outputs || progress.tasks.succeeded > 0 && self.asks_for_files();
        }
        let Some(attempt) = self.representative_attempt().filter(|_| self.state().is_terminal()) else { return false };
        let has_files = self.asks_for_files() && !self.file_layers().is_empty();
        let has_checkpoint = self.checkpoint.is_some() && self.state() != JobState::Succeeded;
        let has_unasked_outputs = self.result().is_some()
            || self.has_large_result(attempt)
            || attempt.notes().iter().any(Note::names_left_files);
        // The calls of a Python `Executor` have a `ttl`, and their futures read each result at once. A mark would cost each a write.
        has_files || has_checkpoint || has_unasked_outputs && self.spec().ttl.is_none()
    }

    /// Whether the job or one of its steps has `files_out` or `sync`.
    fn asks_for_files(&self) -> bool {
        self.spec().keeps_files() || self.spec().steps.iter().any(|step| step.spec.keeps_files())
    }

    /// A large result shares its stored directory with long logs, so only the sizes tell them apart.
    fn has_large_result(&self, attempt: &Attempt) -> bool {
        let kept = self.spec().kept_output_bytes().unwrap_or_default();
        let tails = [attempt.tails.stdout, attempt.tails.stderr].into_iter().flatten();
        let log_bytes = tails.map(|tail| tail.end().min(kept)).fold(0, u64::saturating_add);
        attempt.files.is_some_and(|directory| directory.size > log_bytes)
    }

    /// Whether results are all outputs that the work can have. Only then does the reader of a result collect it.
    #[doc(hidden)]
    pub fn has_only_results(&self) -> bool {
        let may_have_checkpoint =
            self.state() != JobState::Succeeded && (self.checkpoint.is_some() || self.tasks.is_some());
        let has_left_files = self.notes().iter().any(|counted| counted.note.names_left_files());
        !self.asks_for_files() && !may_have_checkpoint && !has_left_files
    }

    /// Whether the job can get the mark, and lacks it.
    #[doc(hidden)]
    pub fn needs_collected_mark(&self) -> bool {
        let is_part = self.submission.task_of.is_some() || self.submission.flow.is_some();
        matches!(self.kind(), Kind::Job | Kind::Array | Kind::Flow) && !is_part && !self.collected && !self.is_removed()
    }

    /// Whether the job has outputs that nobody has collected. Always false for a task or a step.
    #[doc(hidden)]
    pub fn is_uncollected(&self) -> bool {
        self.needs_collected_mark() && self.has_outputs()
    }

    /// Returns until when ended work stays because it is uncollected. A `ttl` is the user's own choice, and so counts alone.
    #[doc(hidden)]
    pub fn uncollected_until(&self, retention: Duration) -> Option<Timestamp> {
        let applies = self.spec().ttl.is_none() && self.is_uncollected();
        if applies { Some(self.ended_at()? + retention) } else { None }
    }
}
