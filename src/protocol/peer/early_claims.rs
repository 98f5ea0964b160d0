//! `Peer` claims short tasks before a slot is free, and starts each when it gets a slot.
//!
//! [`EarlyClaims`](crate::protocol::early_claims::EarlyClaims) decides how many tasks are claimed, and how long they wait.

use std::sync::Arc;

use crate::model::attempt::Phase;
use crate::model::id::{AttemptKey, ObjectId};
use crate::model::job::Job;
use crate::model::member::Status;
use crate::model::time::Now;

use super::super::early_claims::array_of_eligible;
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
            if self.early_claims.remove(claim) {
                self.start_pod(now, job, claim);
            }
        }
        progress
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
