//! `Origins` tells the cache whether the work for which a job waits is unchanged.
//!
//! A job can leave files on its host, where no key sees them. So work is unchanged only if it was reused, and has not run again.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::ObjectId;
use crate::job::{CacheKey, Job};
use crate::spec::Spec;
use crate::time::Timestamp;

/// The jobs that really ran for the results of a job or an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origins {
    /// A hash of their ids, in any order.
    pub key: CacheKey,
    /// When the last one ended.
    pub ended_at: Timestamp,
}

impl Origins {
    /// Takes a single job, or all tasks of an array. A job without an attempt stands for itself.
    pub fn of(jobs: impl IntoIterator<Item = Arc<Job>>) -> Self {
        let mut ids = BTreeSet::new();
        let mut ended_at = Timestamp(0);
        for job in jobs {
            ids.insert(job.representative_reuse().map_or(job.id, |reuse| reuse.origin));
            if let Some(attempt) = job.representative_attempt() {
                ended_at = ended_at.max(attempt.outcome.at);
            }
        }
        Self { key: CacheKey::of(&ids), ended_at }
    }
}

impl Spec {
    /// Returns the jobs for which this job waits without getting their files.
    #[doc(hidden)]
    pub fn only_awaited(&self) -> BTreeSet<ObjectId> {
        let sources: BTreeSet<ObjectId> = self.sources().collect();
        self.after.iter().map(|after| after.job).filter(|job| !sources.contains(job)).collect()
    }
}
