//! `Peer` decides how long records and files stay: it seals, prolongs, frees and deletes them.

pub(crate) mod files;
mod freeing;
pub(crate) mod needed_jobs;
mod seals;

use flockwork_model::time::{Moment, Now};

use super::Peer;

impl Peer {
    /// Does the work that is due once in each `compare_interval`.
    pub(crate) fn review_retention(&mut self, now: Now) {
        self.ask_for_agreement(now);
        self.expire_objects(now);
        self.keep_needed_files(now);
        self.name_needed_jobs(now);
    }

    /// Keeps one file or job for longer. Returns `false` if none is left.
    pub(crate) fn keep_next(&mut self, now: Now) -> bool {
        self.keep_next_file(now) || self.keep_next_job(now)
    }

    pub(crate) fn retention_has_work(&self) -> bool {
        self.kept_files.has_work() || self.needed_jobs.has_work()
    }

    pub(crate) fn retention_timeout(&self) -> Option<Moment> {
        self.kept_files.poll_timeout().into_iter().chain(self.sweep.poll_timeout()).min()
    }
}
