//! `Peer` claims short tasks before a slot is free, and starts each when it gets a slot.
//!
//! [`EarlyClaims`](crate::protocol::early_claims::EarlyClaims) decides how many tasks are claimed, and how long they wait.

use std::sync::Arc;

use crate::model::attempt::Phase;
use crate::model::id::{AttemptKey, ObjectId};
use crate::model::job::Job;
use crate::model::member::Status;
use crate::model::time::{Moment, Now, Timestamp};

use super::super::early_claims::{MAX_SEQUENCE_PODS, array_of_eligible, fits_into_sequence};
use super::super::effect::{Effect, PodStart};
use super::Peer;

impl Peer {
    /// Claims a batch of tasks that no node has a slot for. Returns whether any task was claimed.
    pub(super) fn claim_early(&mut self, now: Now) -> bool {
        let Some((_, array)) = self.next_early_task(now) else { return false };
        let count = self.early_claims.batch_size(array);
        for _ in 0..count {
            let Some((job, _)) = self.next_early_task(now).filter(|(_, of)| *of == array) else { break };
            let claim = self.write_claim(now, job, self.me);
            self.early_claims.insert(now.moment, AttemptKey { job, claim }, array);
        }
        count > 0
    }

    /// Returns the first waiting job and its array, if the job may be claimed early. So no task overtakes another job.
    fn next_early_task(&self, now: Now) -> Option<(ObjectId, ObjectId)> {
        let job = self.scheduler.first().filter(|job| {
            self.status() == Status::Serving
                && self.reservations.passes_on_to(*job)
                && !self.jobs_to_reconcile.contains(job)
                && self.scheduler.may_run_on(now.moment, *job, self.me.node, self.membership.view())
        })?;
        Some((job, array_of_eligible(&self.records.get(job)?.record())?))
    }

    /// Gives free capacity to early claims, and starts those that are stored. Returns whether any got capacity.
    pub(super) fn start_early_claims(&mut self, now: Now) -> bool {
        let mut progress = false;
        while let Some(key @ AttemptKey { job, claim }) = self.early_claims.first() {
            let Some(record) = self.record_if_claimed(key) else {
                self.early_claims.remove(claim);
                continue;
            };
            if !self.reservations.take(job, claim, &record.spec().need()) {
                break;
            }
            progress = true;
            if self.early_claims.remove(claim)
                && let Some(first) = self.prepare_pod(now, job, claim)
            {
                let mut sequence = self.prepare_followers(now, &first);
                if sequence.is_empty() {
                    self.send_start(first);
                } else {
                    sequence.insert(0, first);
                    self.storage_queue.send(Effect::StartSequence(sequence));
                }
            }
        }
        progress
    }

    /// Returns the pods that follow `first` in a sequence. They share its capacity.
    fn prepare_followers(&mut self, now: Now, first: &PodStart) -> Vec<PodStart> {
        let mut followers = Vec::new();
        let can_lead = fits_into_sequence(&first.submission.spec) && self.is_ready_for_sequence(first.key);
        let Some(task) = first.submission.task_of.filter(|_| can_lead) else { return followers };
        while followers.len() + 1 < MAX_SEQUENCE_PODS
            && let Some(key @ AttemptKey { job, claim }) = self.early_claims.next_in_sequence(task.array)
            && self.is_ready_for_sequence(key)
        {
            self.early_claims.remove(claim);
            self.reservations.share(job, claim, first.key.claim);
            match self.prepare_pod(now, job, claim) {
                Some(start) => followers.push(start),
                None => _ = self.reservations.release(claim),
            }
        }
        followers
    }

    /// Whether the claim is on this node's disk, and its pod needs no checkpoint.
    fn is_ready_for_sequence(&self, key: AttemptKey) -> bool {
        self.storage_queue.is_stored(key.job)
            && self.record_if_claimed(key).is_some_and(|record| record.checkpoint.is_none())
    }

    /// Lets a pod of a sequence wait for a slot again.
    pub(super) fn handle_postponed_pod(&mut self, now: Now, key: AttemptKey) {
        if let Some(reason) = self.pods.reason_not_to_start(now.moment, key.claim, false) {
            return self.cancel_start(now, key, reason);
        }
        self.pods.remove(key.claim);
        self.reservations.release(key.claim);
        self.scheduler.is_due = true;
        self.jobs_to_reconcile.insert(key.job);
        if let Some(task) = self.record_if_claimed(key).and_then(|record| record.submission.task_of) {
            self.early_claims.insert(now.moment, key, task.array);
            self.early_claims.confirm(key.claim);
        }
    }

    /// Notes how long a task has used its slot. Its pod got the slot at `decided`, and ended at `ended_at`.
    pub(super) fn note_run_time(&mut self, now: Now, key: AttemptKey, decided: Moment, ended_at: Timestamp) {
        let Some(record) = self.records.get(key.job).filter(|held| held.summary.is_task()).map(|held| held.record())
        else {
            return;
        };
        let run_time = match record.attempts.get(&key.claim).and_then(|attempt| attempt.started_at) {
            // The pod may have waited for others in a sequence.
            Some(started_at) if fits_into_sequence(record.spec()) => ended_at.since(started_at),
            Some(_) | None => now.moment.since(decided),
        };
        if let Some(task) = record.submission.task_of {
            self.early_claims.handle_run_time(task.array, run_time);
        }
    }

    pub(super) fn return_overdue_early_claims(&mut self, now: Now) {
        for key in self.early_claims.handle_timeout(now.moment) {
            if self.record_if_claimed(key).is_some() {
                self.return_attempt(now, key.job, key.claim, "no slot of the node became free in time");
            }
        }
    }

    /// Returns the record of an attempt that has neither started nor ended.
    fn record_if_claimed(&self, key: AttemptKey) -> Option<Arc<Job>> {
        let record = self.records.get(key.job)?.record();
        (record.attempts.get(&key.claim)?.outcome.phase == Phase::Claimed).then_some(record)
    }
}
