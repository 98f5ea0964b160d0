//! `Runner` starts each task that was [claimed early](crate::early_claims) when it gets a slot.

use std::sync::Arc;
use std::time::Duration;

use flockwork_model::attempt::Phase;
use flockwork_model::id::{AttemptKey, Dot};
use flockwork_model::job::Job;
use flockwork_model::time::Now;

use super::Runner;
use super::starts::send_start;
use crate::early_claims::{MAX_SEQUENCE_PODS, fits_into_sequence, group_of, group_of_eligible, run_time};
use crate::effect::{Effect, PodStart};
use crate::parts::agenda::Action;
use crate::parts::base::Base;
use crate::sabotage::Bug;

impl Runner {
    /// Takes the capacity for a claim of this node, or lets an early claim wait for it. Returns `false` if the attempt
    /// must be returned.
    pub(super) fn take_or_await_capacity(&mut self, base: &mut Base, now: Now, record: &Job, claim: Dot) -> bool {
        let job = record.id;
        if self.early_claims.contains(claim)
            || base.dispatch(&self.pods, now, |dispatcher, cx| dispatcher.take_capacity(cx, record, claim))
            || base.cluster.has_bug(Bug::ExceedCapacity)
        {
            return true;
        }
        let Some(array) = group_of_eligible(record).filter(|_| record.attempts.len() == 1) else { return false };
        self.early_claims.insert(now.moment, AttemptKey { job, claim }, array);
        true
    }

    /// Gives free capacity to early claims, and starts those that are stored. Returns whether any got capacity.
    pub(crate) fn start_early_claims(&mut self, base: &mut Base, now: Now) -> bool {
        let mut progress = false;
        while let Some(key @ AttemptKey { job, claim }) = self.early_claims.first() {
            let Some(record) = record_if_claimed(base, key) else {
                self.early_claims.remove(claim);
                continue;
            };
            if !base.dispatch(&self.pods, now, |dispatcher, cx| dispatcher.take_capacity(cx, &record, claim)) {
                break;
            }
            progress = true;
            if self.early_claims.remove(claim)
                && let Some(first) = self.prepare_pod(base, now, job, claim)
            {
                let mut sequence = self.prepare_followers(base, now, &first);
                if sequence.is_empty() {
                    send_start(base, first);
                } else {
                    sequence.insert(0, first);
                    base.replica.emit(Effect::StartSequence(sequence));
                }
            }
        }
        progress
    }

    /// Returns the pods that follow `first` in a sequence. They share its capacity.
    fn prepare_followers(&mut self, base: &mut Base, now: Now, first: &PodStart) -> Vec<PodStart> {
        let mut followers = Vec::new();
        let can_lead = fits_into_sequence(&first.submission.spec) && is_ready_for_sequence(base, first.key);
        let Some(record) = record_if_claimed(base, first.key).filter(|_| can_lead) else { return followers };
        let group = group_of(&record);
        while followers.len() + 1 < MAX_SEQUENCE_PODS
            && let Some(key @ AttemptKey { job, claim }) = self.early_claims.next_in_sequence(group)
            && is_ready_for_sequence(base, key)
        {
            self.early_claims.remove(claim);
            base.dispatcher.share_capacity(job, claim, first.key.claim);
            match self.prepare_pod(base, now, job, claim) {
                Some(start) => {
                    // The first pod counts for the whole sequence.
                    base.dispatcher.end_use(now.moment, job);
                    followers.push(start);
                }
                None => base.dispatcher.release_capacity(claim),
            }
        }
        followers
    }

    /// Lets a pod of a sequence wait for a slot again.
    pub(super) fn handle_postponed_pod(&mut self, base: &mut Base, now: Now, key: AttemptKey) {
        if let Some(reason) = self.pods.reason_not_to_start(now.moment, key.claim, false) {
            return self.cancel_start(base, now, key, reason);
        }
        self.pods.remove(key.claim);
        base.dispatcher.release_capacity(key.claim);
        base.dispatcher.wake();
        base.agenda.reconsider(key.job);
        if let Some(record) = record_if_claimed(base, key) {
            self.early_claims.put_back(now.moment, key, group_of(&record));
        }
    }

    /// Notes the run time of an attempt that has ended on this node.
    pub(super) fn note_end_of_task(&mut self, base: &mut Base, now: Now, key: AttemptKey) {
        let Some(record) = base.replica.records().get(key.job).map(|held| held.record()) else { return };
        if let Some(attempt) = record.attempts.get(&key.claim) {
            let group = group_of(&record);
            base.agenda.defer(Action::CountEnd { record: Arc::clone(&record), claim: key.claim });
            base.dispatcher.handle_outcome(now.moment, &record, attempt);
            self.early_claims.handle_run_time(group, run_time(attempt).unwrap_or(Duration::MAX));
        }
    }

    pub(super) fn return_overdue_early_claims(&mut self, base: &mut Base, now: Now) {
        while let Some(key) = self.early_claims.take_overdue(now.moment) {
            if record_if_claimed(base, key).is_some() {
                self.return_attempt(base, now, key.job, key.claim, "no slot of the node became free in time");
            }
        }
    }
}

/// Whether the claim is on this node's disk, and its pod needs neither a checkpoint nor a changed time limit.
fn is_ready_for_sequence(base: &Base, key: AttemptKey) -> bool {
    base.replica.storage_queue().is_stored(key.job)
        && record_if_claimed(base, key)
            .is_some_and(|record| record.checkpoint.is_none() && record.timeout() == record.spec().timeout)
}

/// Returns the record of an attempt that has neither started nor ended.
fn record_if_claimed(base: &Base, key: AttemptKey) -> Option<Arc<Job>> {
    let record = base.replica.records().get(key.job)?.record();
    (record.attempts.get(&key.claim)?.outcome.phase == Phase::Claimed).then_some(record)
}
