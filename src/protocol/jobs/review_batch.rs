//! Makes an owner wait between batches of reviews, when thousands of jobs are due at once.
//!
//! A revoked token or a common time limit can change 50,000 records. An owner changes records faster than its replicas store
//! them. Without waiting, it would fill the queues of all nodes, and other people's requests would wait behind these records.
//!
//! - After a full batch, the next one begins when the changes of its jobs are stored on all replicas.
//! - The wait ends after `MAX_WAIT` in any case, so a replica that does not answer only slows the reviews.
//! - A batch that is not full causes no wait.

use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::time::Moment;

/// The longest time between two batches while reviews are due.
const MAX_WAIT: Duration = Duration::from_millis(200);

/// The last full batch of reviews, while the next one waits for it.
#[derive(Debug, Default)]
pub struct ReviewBatch {
    unfinished: Vec<ObjectId>,
    wait_until: Option<Moment>,
}

impl ReviewBatch {
    /// Notes that the reviews of these jobs have begun, and that they fill a batch.
    pub fn handle_full(&mut self, now: Moment, jobs: Vec<ObjectId>) {
        *self = Self { unfinished: jobs, wait_until: Some(now + MAX_WAIT) };
    }

    /// Ends the wait if `is_finished` holds for all jobs of the batch. A job that was finished once is not checked again.
    pub fn update(&mut self, is_finished: impl Fn(ObjectId) -> bool) {
        while self.unfinished.pop_if(|job| is_finished(*job)).is_some() {}
        if self.unfinished.is_empty() {
            self.wait_until = None;
        }
    }

    /// Returns when the next batch begins, if its first review is due at `due`.
    pub fn next_begins_at(&self, due: Moment) -> Moment {
        self.wait_until.map_or(due, |until| until.max(due))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_batch_waits_until_all_jobs_are_finished_or_the_time_is_over() {
        let (mut batch, now) = (ReviewBatch::default(), Moment::START);
        assert_eq!(batch.next_begins_at(now), now);
        batch.handle_full(now, vec![ObjectId(1), ObjectId(2)]);
        batch.update(|job| job == ObjectId(2));
        assert_eq!(batch.next_begins_at(now), now + MAX_WAIT);
        batch.update(|job| job == ObjectId(1));
        assert_eq!(batch.next_begins_at(now), now);
    }
}
