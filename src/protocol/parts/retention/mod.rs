//! `Retention` decides how long records and files stay: it seals, prolongs, frees and deletes them.

mod files;
pub(crate) mod freeing;
mod needed_jobs;
pub(crate) mod seals;
#[cfg(test)]
mod tests;
mod uncollected;

use flockwork_model::config::Config;
use flockwork_model::id::{Actor, ObjectId};
use flockwork_model::time::{Moment, Now};

use self::files::KeptFiles;
use self::needed_jobs::NeededJobs;
use self::uncollected::Uncollected;
use crate::agreement::Agreement;
use crate::copies::sweep::Sweep;
use crate::flows::Flows;
use crate::parts::base::Base;
use crate::records::Records;

/// The open questions and postponements about the end of records and files.
#[derive(Debug)]
pub(crate) struct Retention {
    agreement: Agreement,
    kept_files: KeptFiles,
    needed_jobs: NeededJobs,
    sweep: Sweep,
    uncollected: Uncollected,
}

impl Retention {
    pub(crate) fn new(now: Now, me: Actor, config: &Config, records: &Records) -> Self {
        let mut sweep = Sweep::new(me.generation);
        for job in records.files().removed_jobs() {
            sweep.add(now.moment, *job);
        }
        Self {
            agreement: Agreement::new(me.generation),
            kept_files: KeptFiles::new(now.moment, config.file_retention),
            needed_jobs: NeededJobs::default(),
            sweep,
            uncollected: Uncollected::new(now.moment),
        }
    }

    /// Does the work that is due once in each `compare_interval`.
    pub(crate) fn review(&mut self, base: &mut Base, flows: &Flows, now: Now) {
        self.ask_for_agreement(base, now);
        self.expire_objects(base, now);
        self.keep_needed_files(base, now);
        self.name_needed_jobs(base, flows, now);
        self.keep_uncollected(base, now);
    }

    /// Keeps one file or job for longer. Returns `false` if none is left.
    pub(crate) fn keep_next(&mut self, base: &mut Base, now: Now) -> bool {
        self.keep_next_file(base, now) || self.keep_next_job(base, now)
    }

    pub(crate) fn has_work(&self) -> bool {
        self.kept_files.has_work() || self.needed_jobs.has_work()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Moment> {
        self.kept_files.poll_timeout().into_iter().chain(self.sweep.poll_timeout()).min()
    }

    pub(crate) fn keep_dependencies_of(&mut self, job: ObjectId) {
        self.needed_jobs.handle_waiting(job);
    }

    pub(crate) fn free_files_of(&mut self, now: Moment, id: ObjectId) {
        self.sweep.add(now, id);
    }
}
