//! Says which work has files that nobody has collected. Such work outlasts its retention.
//!
//! The mark `collected` belongs to the job that the user has submitted. So an array or a flow decides for all its parts.

use std::time::Duration;

use super::{Job, JobState};
use crate::kind::Kind;
use crate::spec::Spec;
use crate::time::Timestamp;

/// Whether the files of a job with this spec are stored for its user.
fn asks_for_files(spec: &Spec) -> bool {
    spec.sync || !spec.files_out.is_empty()
}

impl Job {
    /// Whether the job could have files to collect, now or later, and lacks the mark.
    #[doc(hidden)]
    pub fn needs_collected_mark(&self) -> bool {
        let is_part = self.submission.task_of.is_some() || self.submission.flow.is_some();
        let has_outputs = match self.kind() {
            Kind::Job | Kind::Array => asks_for_files(self.spec()),
            Kind::Flow => self.spec().steps.iter().any(|step| asks_for_files(&step.spec)),
            Kind::Schedule | Kind::QueueSetting | Kind::File => false,
        };
        has_outputs && !is_part && !self.collected && !self.is_removed()
    }

    /// Whether the job, or one of its tasks or steps, has succeeded with files that nobody has collected.
    #[doc(hidden)]
    pub fn is_uncollected(&self) -> bool {
        self.needs_collected_mark()
            && match &self.tasks {
                Some(progress) => progress.tasks.succeeded > 0,
                None => self.state() == JobState::Succeeded && !self.file_layers().is_empty(),
            }
    }

    /// Returns until when ended work stays because it is uncollected. A `ttl` is the user's own choice, and so counts alone.
    #[doc(hidden)]
    pub fn uncollected_until(&self, retention: Duration) -> Option<Timestamp> {
        let applies = self.spec().ttl.is_none() && self.is_uncollected();
        if applies { Some(self.ended_at()? + retention) } else { None }
    }
}
