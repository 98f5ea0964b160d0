//! Divides the time of ended attempts into waiting, fetching inputs, running and saving.
//!
//! Only an attempt with files stores measurements. For other attempts, the start and the end say all.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::attempt::Attempt;
use crate::id::Dot;
use crate::job::Job;
use crate::spec::Spec;
use crate::time::Timestamp;

/// The measurements of an executor, written once with the outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileTimes {
    /// When the processes had ended.
    pub exited_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fetching_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saving_ms: Option<u64>,
}

/// Where the time of an ended attempt went, in milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TimeSpent {
    /// From the submit, or the end of the previous attempt, to the start of the program, without `fetching_ms`.
    pub waiting_ms: u64,
    /// Fetching input files and a large checkpoint. Absent without any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fetching_ms: Option<u64>,
    /// From the start of the program to its end.
    pub running_ms: u64,
    /// Storing files after the end of the program. Absent without any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saving_ms: Option<u64>,
}

impl TimeSpent {
    /// Returns the times by claim. Leaves out attempts that are live, lost or reused, and those with unmeasured files.
    pub fn of_attempts(job: &Job) -> BTreeMap<Dot, Self> {
        let mut ended = Vec::from_iter(job.attempts.iter().filter(|(claim, attempt)| {
            attempt.started_at.is_some() && !attempt.is_live() && job.reuse_of(**claim).is_none()
        }));
        ended.sort_by_key(|(_, attempt)| attempt.fence());
        let mut waiting_since = job.submission.submitted_at;
        let mut times = BTreeMap::new();
        for (claim, attempt) in ended {
            if let Some(time) = Self::of(attempt, job.spec(), waiting_since) {
                times.insert(*claim, time);
            }
            waiting_since = waiting_since.max(attempt.outcome.at);
        }
        times
    }

    fn of(attempt: &Attempt, spec: &Spec, waiting_since: Timestamp) -> Option<Self> {
        let unmeasured = FileTimes { exited_at: attempt.outcome.at, fetching_ms: None, saving_ms: None };
        let FileTimes { exited_at, fetching_ms, saving_ms } = attempt.file_times.unwrap_or(unmeasured);
        let lacks_figures =
            spec.has_input_files() && fetching_ms.is_none() || spec.keeps_files() && saving_ms.is_none();
        if lacks_figures || !attempt.certainly_ran() {
            return None;
        }
        let started_at = attempt.started_at?;
        let waiting_ms = started_at.0.saturating_sub(waiting_since.0).saturating_sub(fetching_ms.unwrap_or(0));
        Some(Self { waiting_ms, fetching_ms, running_ms: exited_at.0.saturating_sub(started_at.0), saving_ms })
    }

    pub fn plus(self, other: Self) -> Self {
        let sum = |parts: [Option<u64>; 2]| parts.into_iter().flatten().reduce(u64::saturating_add);
        Self {
            waiting_ms: self.waiting_ms.saturating_add(other.waiting_ms),
            fetching_ms: sum([self.fetching_ms, other.fetching_ms]),
            running_ms: self.running_ms.saturating_add(other.running_ms),
            saving_ms: sum([self.saving_ms, other.saving_ms]),
        }
    }
}
