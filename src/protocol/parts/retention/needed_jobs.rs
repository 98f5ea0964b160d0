//! `Retention` keeps ended jobs from expiring while other jobs need their outcomes or their files.
//!
//! - The owner of a job that has not ended names the jobs that it needs to their owners: at once, and then in each round.
//!   A flow needs its steps.
//! - The owner of a needed job begins its retention again when half of it has passed. It replaces the seal by one with a
//!   later hour, which wins in each merge. So the job also outlasts a power failure of half its retention.
//! - A short retention counts as [`MIN_KEEP`]. A job that is not sealed yet stores that time for its seal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::config::MIN_RETENTION;
use flockwork_model::id::{JobIdPrefix, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::{MAX_KEPT_FILES, Message};

use super::Retention;
use crate::flows::Flows;
use crate::lifecycle::waits_for_jobs;
use crate::parts::agenda::MAX_WORK_PER_STEP;
use crate::parts::base::Base;

/// The time between two rounds. One message may be lost within the shortest retention.
const ROUND_INTERVAL: Duration = Duration::from_secs(MIN_RETENTION.as_secs() * 2 / 5);

/// The shortest time for which a needed job is kept.
const MIN_KEEP: Duration = Duration::from_secs(6 * 3_600);

/// The jobs of this owner that need others, and its jobs that others need.
#[derive(Debug, Default)]
pub(super) struct NeededJobs {
    next_round: Option<Moment>,
    /// The jobs whose needs this node has yet to name.
    needing: BTreeSet<ObjectId>,
    /// The jobs that this node has yet to keep. The flag is true if their files are needed too.
    to_keep: BTreeSet<(ObjectId, bool)>,
}

impl NeededJobs {
    /// Notes a job that waits for others.
    pub(super) fn handle_waiting(&mut self, job: ObjectId) {
        self.needing.insert(job);
    }

    pub(super) fn has_work(&self) -> bool {
        !self.to_keep.is_empty()
    }
}

impl Retention {
    /// Tells the owners of the jobs that this node's jobs need to keep them. Many jobs take several calls.
    pub(super) fn name_needed_jobs(&mut self, base: &mut Base, flows: &Flows, now: Now) {
        if self.needed_jobs.next_round.is_none_or(|at| at <= now.moment) {
            self.needed_jobs.next_round = Some(now.moment + ROUND_INTERVAL);
            // An array names the needs of its tasks.
            let is_dependent = |job: &ObjectId| {
                base.replica
                    .records()
                    .get(*job)
                    .is_some_and(|held| held.summary.is_dependent() && !held.summary.is_task())
            };
            let dependent = base.replica.records().open().iter().copied().filter(is_dependent);
            self.needed_jobs.needing.extend(dependent.chain(flows.ids()));
        }
        let (mut needed, mut weight) = (BTreeSet::new(), 0);
        while weight < MAX_WORK_PER_STEP * 4
            && let Some(job) = self.needed_jobs.needing.pop_first()
        {
            let is_owned = base.cluster.decides_for(base.replica.records().partition_of(job));
            if let Some(held) = base.replica.records().get(job).filter(|held| is_owned && !held.state().is_terminal()) {
                weight += held.weight();
                needed.extend(needs_of(&held.record()).chain(flows.steps_of(job).map(|step| (step, false))));
            }
        }
        self.ask_to_keep(base, needed);
    }

    pub(super) fn ask_to_keep(&mut self, base: &mut Base, needed: BTreeSet<(ObjectId, bool)>) {
        let mut by_owner: BTreeMap<(NodeId, bool), Vec<ObjectId>> = BTreeMap::new();
        for (job, with_files) in needed {
            if let Some(owner) = base.cluster.ring().owner(base.replica.records().partition_of(job)) {
                by_owner.entry((owner, with_files)).or_default().push(job);
            }
        }
        for ((owner, with_files), jobs) in by_owner {
            for jobs in jobs.chunks(MAX_KEPT_FILES) {
                if owner == base.cluster.id() {
                    self.handle_keep_jobs(base, jobs, with_files);
                } else {
                    base.replica.send(&base.cluster, owner, Message::KeepJobs { jobs: jobs.to_vec(), with_files });
                }
            }
        }
    }

    /// Notes jobs that must be kept.
    pub(crate) fn handle_keep_jobs(&mut self, base: &Base, jobs: &[ObjectId], with_files: bool) {
        let is_job = |job: &&ObjectId| base.replica.records().get(**job).is_some_and(|held| !held.summary.is_file());
        self.needed_jobs.to_keep.extend(jobs.iter().filter(is_job).map(|job| (*job, with_files)));
    }

    /// Keeps one of the noted jobs for longer, if half of its time has passed. Returns `false` if none is left.
    pub(super) fn keep_next_job(&mut self, base: &mut Base, now: Now) -> bool {
        let Some((job, with_files)) = self.needed_jobs.to_keep.pop_first() else { return false };
        let Some(record) = base.replica.records().get(job).map(|held| held.record()) else { return true };
        base.count_work(job);
        let retention = record.retention(base.cluster.config().retention);
        let keep = retention.max(MIN_KEEP);
        let (half, until) = (base.cluster.clock().latest(now) + keep / 2, base.cluster.clock().latest(now) + keep);
        let expires_soon = |hour: u32| hour < half.hour();
        if record.is_removed() && (with_files || record.submission.task_of.is_some()) {
            // The other job was submitted on the other side of a network partition.
            self.keep_files(
                base,
                now,
                record.file_layers().iter().map(|file| file.id).collect(),
                base.cluster.clock().latest(now) + base.cluster.config().file_retention,
                false,
            );
        }
        if with_files && record.has_tasks() {
            // The files of an array are those of its tasks, and of the array that it retries.
            let tasks = JobIdPrefix { low: job.of_task(0), high: job.of_task(u32::MAX), task: None };
            let tasks = base.replica.records().with_prefix(tasks);
            let expiring =
                tasks.filter(|(_, held)| record.is_removed() || held.summary.expires_hour().is_some_and(expires_soon));
            self.needed_jobs.to_keep.extend(expiring.map(|(task, _)| (task, false)));
            self.ask_to_keep(base, record.submission.retry_of.map(|earlier| (earlier, true)).into_iter().collect());
        }
        let lacks_time = !record.is_final() && retention < keep && record.kept_until < Some(half);
        if record.expires_hour().is_some_and(expires_soon) || lacks_time {
            base.replica.keep_job(&base.cluster, now, &record, until);
        }
        true
    }
}

/// Returns the jobs in `after` that the job still needs. The flag is true if it needs their files.
fn needs_of(record: &Job) -> impl Iterator<Item = (ObjectId, bool)> + '_ {
    // This includes the condition `any`: to confirm that a job has expired, all members must be in reach.
    let awaited = record.spec().after.iter().filter(|_| waits_for_jobs(record));
    awaited.map(|after| (after.job, false)).chain(record.spec().sources().map(|job| (job, true)))
}
