//! Tests a dependency against the record of the awaited job, and releases the job that waited.

use crdts::CmRDT;

use super::{Job, JobState};
use crate::dependency::{Condition, Dependency};
use crate::id::Dot;
use crate::time::Timestamp;

impl Dependency {
    /// Returns whether the dependency holds, or `None` if its job has not ended.
    pub fn holds(&self, job: &Job) -> Option<bool> {
        let state = job.state();
        state.is_terminal().then(|| self.holds_after(state))
    }

    /// Whether the condition holds for a job that has ended in this state.
    pub fn holds_after(&self, end: JobState) -> bool {
        match self.condition {
            Condition::Succeeded => end == JobState::Succeeded,
            Condition::Failed => end == JobState::Failed,
            Condition::Ended => true,
        }
    }
}

impl Job {
    /// Whether the job starts after others, or is a step of a retried flow.
    #[doc(hidden)]
    pub fn is_dependent(&self) -> bool {
        !self.spec().after.is_empty() || self.submission.flow.is_some() && self.submission.retry_of.is_some()
    }

    /// Records that all dependencies of the job hold, so that it may start.
    pub fn release(&mut self, dot: Dot, at: Timestamp) {
        if !self.is_final() && Some(at) > self.released_at {
            self.released_at = Some(at);
            self.clock.apply(dot.into());
        }
    }
}
