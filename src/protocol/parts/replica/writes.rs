//! `Replica` writes, merges and drops records.

use std::sync::Arc;
use std::time::Duration;

use flockwork_model::attempt::Phase;
use flockwork_model::id::{Dot, NodeId, ObjectId};
use flockwork_model::job::{Job, JobState, StopKind, StopRequest, Version};
use flockwork_model::merge_trace::Sides;
use flockwork_model::time::{Now, Timestamp};

use super::{Replica, ReplicaEvent};
use crate::blobs::Blobs;
use crate::copies::young_tasks;
use crate::effect::Effect;
use crate::parts::cluster::Cluster;
use crate::records::Held;
use crate::reported_outcomes::JobOutcomes;
use crate::sabotage::Bug;

/// How long a commit waits if no other node has the change, or if a pod waits for it.
const SHORT_COMMIT_DELAY: Duration = Duration::from_millis(20);

impl Replica {
    /// Returns the ID of this node's next write. Each ID is used once, for all records together.
    pub(crate) fn next_dot(&mut self) -> Dot {
        let dot = self.next_write;
        self.next_write.counter += 1;
        dot
    }

    /// Changes a record like [`change`](Self::change), with a new write ID. Returns this ID.
    pub(crate) fn write(
        &mut self,
        cluster: &Cluster,
        now: Now,
        job: ObjectId,
        write: impl FnOnce(&mut Job, Dot),
    ) -> Dot {
        let dot = self.next_dot();
        self.change(cluster, now, job, false, |record| write(record, dot));
        dot
    }

    /// Writes the outcome of an attempt. If `more_follow`, its push may wait for the outcomes of the next tasks.
    pub(crate) fn write_outcome(
        &mut self,
        cluster: &Cluster,
        now: Now,
        job: ObjectId,
        more_follow: bool,
        write: impl FnOnce(&mut Job, Dot),
    ) {
        let dot = self.next_dot();
        self.change(cluster, now, job, more_follow, |record| write(record, dot));
    }

    /// Changes a record. If the change has an effect, saves the record and pushes it to the other replicas.
    fn change(&mut self, cluster: &Cluster, now: Now, job: ObjectId, more_follow: bool, write: impl FnOnce(&mut Job)) {
        let Some(held) = self.records.unpack_cached(job) else {
            return;
        };
        if held.is_final() {
            // A sealed record does not change any more. Late reports are only counted.
            self.counters.late_reports += 1;
            return;
        }
        let before = held.record();
        let mut record = Job::clone(&before);
        write(&mut record);
        if record != *before {
            self.statistics.observe_write(&before, &record);
            let delay = self.push_delay(cluster, &record, more_follow);
            self.save_and_push_after(cluster, now, record, delay);
        }
    }

    /// Requests that a job stops. `skipped` means that it never ran, because a job that it needs has failed.
    pub(crate) fn stop_job(
        &mut self,
        cluster: &Cluster,
        now: Now,
        job: ObjectId,
        kind: StopKind,
        reason: String,
        skipped: bool,
    ) {
        let at = now.wall;
        self.write(cluster, now, job, |record, dot| {
            record.request_stop(StopRequest { kind, dot, at, reason, skipped });
        });
    }

    /// Saves a record and pushes it to the other replicas. Returns its new revision on this node.
    pub(crate) fn save_and_push(&mut self, cluster: &Cluster, now: Now, record: Job) -> u64 {
        let delay = self.push_delay(cluster, &record, false);
        self.save_and_push_after(cluster, now, record, delay)
    }

    /// Returns how long a change may wait for other pushes, on its way to all replicas but one.
    fn push_delay(&self, cluster: &Cluster, record: &Job, more_follow: bool) -> Option<Duration> {
        let (partition, short) = (self.records.partition_of(record.id), cluster.config().timing.resend_after);
        let before = self.records.get(record.id)?.record();
        if record.state() == JobState::Succeeded && before.state() != JobState::Succeeded {
            let owner = cluster.ring().owner(partition).and_then(|owner| cluster.view().get(&owner));
            let has_backlog = young_tasks::has_succeeded(record) && owner.is_some_and(|it| it.info.load.backlog > 0);
            return (more_follow || has_backlog).then_some(short);
        }
        let is_start = young_tasks::is_start(&before, record);
        // Replicas compare with each other, and would find the difference.
        is_start.then(|| if cluster.ring().is_replica(partition) { short } else { young_tasks::YOUTH })
    }

    fn save_and_push_after(&mut self, cluster: &Cluster, now: Now, record: Job, delay: Option<Duration>) -> u64 {
        let job = record.id;
        let (revision, _) = self.save_record(cluster, now, Arc::new(record));
        let targets = self.targets(cluster, job);
        let first = cluster.ring().other_replicas(self.records.partition_of(job)).find(|node| targets.contains(node));
        self.replication.spread_delayed(first.zip(delay), now.moment, job, revision, targets);
        revision
    }

    pub(crate) fn save_record(&mut self, cluster: &Cluster, now: Now, record: Arc<Job>) -> (u64, Version) {
        let job = record.id;
        let before = self.records.get(job).map(|held| held.record());
        let is_start = before.as_ref().is_some_and(|before| young_tasks::is_start(before, &record));
        self.update_blob_references(job, &record);
        let is_running = record.attempts.values().any(|attempt| attempt.is_live());
        // Pods wait until their claims and checkpoints are on disk.
        let is_urgent = record.submission.task_of.is_none()
            || record.checkpoint.is_some()
            || record.attempts.values().any(|attempt| attempt.outcome.phase == Phase::Claimed);
        self.events.push_back(ReplicaEvent::Changed { before, after: Arc::clone(&record) });
        let put = self.records.put(now.moment, record);
        self.update_missing_blobs(cluster, job);
        if is_urgent {
            self.storage_queue.save(job);
        } else {
            self.storage_queue.save_by(now.moment + self.commit_delay(cluster, job, is_running && !is_start), job);
        }
        put
    }

    /// Returns how long the commit of a task may wait for other changes. If all replicas die at once, the tasks that ended
    /// within this time run again.
    fn commit_delay(&self, cluster: &Cluster, task: ObjectId, may_be_awaited: bool) -> Duration {
        let is_alone = cluster.ring().other_replicas(self.records.partition_of(task)).next().is_none();
        // A pod may wait for the copies of its report. Other pushes must only be acknowledged before they are repeated.
        if may_be_awaited || is_alone { SHORT_COMMIT_DELAY } else { cluster.config().timing.resend_after / 2 }
    }

    /// Merges a record that node `from` sent. Returns the version of the merged record, or `None` if the received
    /// record is invalid and was rejected.
    pub(crate) fn absorb(&mut self, cluster: &Cluster, now: Now, from: NodeId, record: Arc<Job>) -> Option<Version> {
        let job = record.id;
        let hint = |blobs: &mut Blobs| {
            if blobs.missing_count() > 0 {
                record.blobs().iter().for_each(|name| blobs.note_likely_holder(name.id, from));
            }
        };
        hint(&mut self.blobs);
        // Most received records are known already. Comparing two records costs a tenth of computing a version.
        if let Some(held) = self.records.unpack_cached(job).filter(|held| *held.record() == *record) {
            return Some(held.version);
        }
        if let Err(invalid) = record.validate() {
            self.counters.rejected_records += 1;
            self.events.push_back(ReplicaEvent::Rejected { job, from, reason: invalid.to_string() });
            return None;
        }
        if record.expires_hour().is_some_and(|hour| hour < cluster.horizon(now))
            && (!record.is_file() || cluster.may_drop_files(now.moment))
        {
            // The record has expired by this node's clock. The returned version lets the sender count this node as a
            // replica that stored it. A copy whose expiry was postponed stays.
            let is_postponed = |held: &Held<'_>| held.summary.expires_hour() >= Some(cluster.horizon(now));
            if self.records.get(job).is_some_and(|held| !is_postponed(&held)) {
                self.expire_record(job);
            }
            return Some(record.version());
        }
        if self.full_disk.is_nearly_full(now.moment)
            && record.is_file()
            && self.records.get(job).is_none()
            && !record.is_freed()
        {
            return None;
        }
        let merged = match self.records.get(job) {
            None => Arc::clone(&record),
            Some(held) => {
                let before = held.record();
                let mut merged = Job::clone(&before);
                if cluster.has_bug(Bug::LastWriterWins) {
                    merged = Job::clone(&record);
                } else {
                    merged.merge(&record);
                }
                if cluster.has_bug(Bug::AcceptOlderCheckpoint) {
                    merged.checkpoint.clone_from(&record.checkpoint);
                }
                if merged == *before {
                    let version = held.version;
                    self.replication.push_once(job, from);
                    return Some(version);
                }
                self.merge_log.handle_merge(
                    now.wall,
                    from,
                    &Sides { own: &*before, received: &*record, merged: &merged },
                );
                let after = Arc::new(merged);
                self.events.push_back(ReplicaEvent::Merged { from, before, after: Arc::clone(&after) });
                after
            }
        };
        self.counters.merged += 1;
        let lacking_there = *merged != *record;
        let (revision, _) = self.save_record(cluster, now, merged);
        hint(&mut self.blobs);
        if lacking_there {
            // The sender is missing something that this node had.
            self.replication.push_once(job, from);
        }
        if !cluster.ring().is_replica(self.records.partition_of(job)) {
            let targets = self.permanent_targets(cluster, job);
            if cluster.is_leaving() {
                // The handoff may be past this partition, and waits until the replicas have the new revision.
                self.replication.spread(now.moment, job, revision, targets);
            } else {
                self.replication.track(now.moment, job, revision, targets);
            }
        }
        self.repeat_reported_outcomes(cluster, now, job);
        self.records.get(job).map(|held| held.version)
    }

    /// Merges a record like [`absorb`](Self::absorb), and takes over how long its sender has known the job. Otherwise
    /// the delays and time limits of a job would begin again each time its record moves to another node.
    pub(crate) fn absorb_known(
        &mut self,
        cluster: &Cluster,
        now: Now,
        from: NodeId,
        record: Arc<Job>,
        known_for: Option<&Duration>,
    ) -> Option<Version> {
        let job = record.id;
        let is_new = self.records.get(job).is_none();
        let version = self.absorb(cluster, now, from, record);
        if let Some(known_for) = known_for.filter(|_| is_new) {
            self.records.set_known_since(job, now.moment - *known_for);
        }
        version
    }

    /// Writes the outcomes into a record that this node has reported before it dropped its earlier copy.
    pub(crate) fn repeat_reported_outcomes(&mut self, cluster: &Cluster, now: Now, job: ObjectId) {
        let is_meant = |known: &&JobOutcomes| self.records.get(job).is_some_and(|held| known.concern(&held.record()));
        if let Some(outcomes) = self.reported_outcomes.of(job).filter(is_meant).cloned() {
            self.change(cluster, now, job, false, |record| outcomes.repeat_in(record));
        }
    }

    pub(crate) fn keep_job(&mut self, cluster: &Cluster, now: Now, record: &Job, until: Timestamp) {
        match record.expires_hour() {
            None => _ = self.write(cluster, now, record.id, |record, dot| record.keep_until(dot, until)),
            Some(hour) if hour < until.hour() => {
                let mut record = record.clone();
                record.postpone_expiry(self.next_dot(), until.hour());
                self.save_and_push(cluster, now, record);
            }
            Some(_) => {}
        }
    }

    /// Drops a misplaced copy that the replicas have confirmed. The outcomes that this node has reported are remembered.
    pub(crate) fn drop_handed_off_copy(&mut self, cluster: &Cluster, now: Now, job: ObjectId) {
        let Some(held) = self.records.get(job) else { return };
        if held.summary.has_attempts() && !held.is_final() {
            self.reported_outcomes.remember(&held.record(), cluster.id());
        }
        if held.summary.is_task() {
            self.storage_queue.save_by(now.moment + self.commit_delay(cluster, job, false), job);
        } else {
            self.storage_queue.save(job);
        }
        self.counters.misplaced_copies_handed_off += 1;
        if !cluster.has_bug(Bug::KeepBlobsAfterHandoff) {
            self.remove_blob_references(job);
        }
        self.records.remove(job);
    }

    pub(crate) fn expire_record(&mut self, job: ObjectId) {
        self.counters.expired += 1;
        self.drop_record(job);
    }

    /// Drops a record, and the files that its attempts left on this machine.
    pub(crate) fn drop_record(&mut self, job: ObjectId) {
        self.replication.forget(job);
        self.records.schedule_review(job, None);
        self.remove_blob_references(job);
        self.events.push_back(ReplicaEvent::Dropped(job));
        self.records.remove(job);
        self.storage_queue.save(job);
        self.storage_queue.send_when_stored(Effect::DeleteJobFiles(job));
    }
}
