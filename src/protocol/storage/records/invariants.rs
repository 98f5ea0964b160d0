//! `Records` computes all its indexes again, and compares them with those that it updates at each change.

use flockwork_model::packed::Summary;

use super::lists::{ListPosition, split_id};
use super::{NEVER, Records};
use crate::invariant::{BrokenInvariant, ensure_equal};
use crate::storage::file_index::FileIndex;

impl Records {
    pub(crate) fn check_invariants(&self) -> Result<(), BrokenInvariant> {
        let fresh = self.fresh_indexes()?;
        ensure_equal("index of open jobs", &self.open, &fresh.open)?;
        ensure_equal("index of jobs to seal", &self.to_seal, &fresh.to_seal)?;
        ensure_equal("lists of jobs", &self.lists, &fresh.lists)?;
        ensure_equal("counts of tasks", &self.tasks, &fresh.tasks)?;
        ensure_equal("index of arrays", &self.arrays, &fresh.arrays)?;
        ensure_equal("index of files", &self.files, &fresh.files)?;
        ensure_equal("index of reusable jobs", &self.reusable, &fresh.reusable)?;
        ensure_equal("times of reviews", &self.reviews, &fresh.reviews)?;
        ensure_equal("digests", &self.digests, &fresh.digests)?;
        ensure_equal("held partitions", Vec::from_iter(self.non_empty.iter()), Vec::from_iter(fresh.non_empty.iter()))?;
        ensure_equal("bytes of large records", self.large_bytes, fresh.large_bytes)?;
        ensure_equal("quotas", &self.quotas, &fresh.quotas)?;
        self.queues.check_against(&fresh.queues)
    }

    /// Returns a table that has only the indexes of the held records.
    fn fresh_indexes(&self) -> Result<Self, BrokenInvariant> {
        let mut fresh = Self::new(self.digests.len() as u32);
        for (&job, entry) in &self.held {
            let record = entry.body.record(job);
            let summary = Summary::of(&record);
            ensure_equal("summary of a record", (job, entry.summary), (record.id, summary))?;
            if !summary.state.is_terminal() {
                fresh.open.insert(job);
            }
            if entry.needs_seal() {
                fresh.to_seal.insert(job);
            }
            for list in fresh.lists.of(summary) {
                list.insert(ListPosition::of(job, record.submission.submitted_at));
            }
            if summary.is_task() {
                *fresh.tasks.entry(job.without_task_number()).or_default().of(summary.state) += 1;
            }
            if summary.is_array() {
                fresh.arrays.insert(job.of_task(0).without_task_number(), job);
            }
            if FileIndex::concerns(summary) {
                fresh.files.insert(&record);
            }
            if summary.is_reusable()
                && let Some(key) = record.cache_key()
            {
                fresh.reusable.insert((key, job));
            }
            if entry.review_at != NEVER {
                fresh.reviews.insert((entry.review_at, split_id(job)));
            }
            fresh.queues.insert(&record);
            fresh.digest_mut(job).add(entry);
            fresh.non_empty.insert(self.partition_of(job));
            fresh.large_bytes += entry.large_bytes();
            entry.add_to(&mut fresh.quotas);
        }
        Ok(fresh)
    }
}
