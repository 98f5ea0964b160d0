//! `Peer` starts, stops and reports the attempts of which this node is the executor.

mod early_claims;
mod ends;
mod kept_work;
pub(crate) mod ranks;
mod reports;
pub(crate) mod restarting;
mod starts;

use std::time::Duration;

use flockwork_model::end_cause::EndCause;
use flockwork_model::time::{Moment, Now};

use super::Peer;
use crate::effect::PodEvent;

impl Peer {
    pub fn handle_pod(&mut self, now: Now, event: PodEvent) {
        match event {
            PodEvent::Postponed { key } => self.handle_postponed_pod(now, key),
            PodEvent::Started { key, at } => {
                self.base.counters.started += 1;
                self.base.dispatcher.handle_program_start(now.moment, key.job);
                self.release_start_checkpoint(key);
                if self.follower_number(key).is_none() {
                    let remark = self.pods.start_note(key.claim);
                    let continues = self.pods.get(key.claim).and_then(|pod| pod.continues);
                    let continues = continues.filter(|_| self.base.cluster.may_write_later_fields());
                    self.base.replica.write(&self.base.cluster, now, key.job, |record, dot| {
                        record.start_with_note(dot, key.claim, at, remark);
                        if continues.is_some() && !record.spec().files_out.is_empty() {
                            record.update_attempt(dot, key.claim, |later| later.continues = continues);
                        }
                    });
                }
            }
            PodEvent::Recovering { key } => self.handle_recovering_pod(now, key),
            PodEvent::OutOfMemory { key } => {
                if let Some(pod) = self.pods.get_mut(key.claim) {
                    pod.cause.get_or_insert(EndCause::OutOfMemory);
                }
            }
            PodEvent::StoringDelayed { key, reason } => self.announce_stop(now, key, &reason),
            PodEvent::StoringGivenUp { key } => self.note_unstored_files(now, key),
            PodEvent::Saved { key, save } => self.announce_save(key, save),
            PodEvent::Transfer { key, transfer } => self.note_transfer(now, key, transfer),
            PodEvent::CheckpointFiles { key, directory, is_behind } => {
                self.note_checkpoint_files(now, key, directory, is_behind);
            }
            PodEvent::Reported { key, report } => self.handle_report(now, key, report),
            PodEvent::Ended { key, at, end, left } => self.remove_pod(now, key, self.ended_pod(key, at, end), *left),
        }
    }

    pub(crate) fn handle_runner_timeout(&mut self, now: Now) {
        self.review_ranks(now);
        self.return_overdue_early_claims(now);
        self.start_without_checkpoints(now);
    }

    pub(crate) fn runner_timeout(&self) -> Option<Moment> {
        [self.own_ranks.poll_timeout(), self.early_claims.poll_timeout(), self.pods.poll_timeout()]
            .into_iter()
            .flatten()
            .min()
    }

    pub(crate) fn return_pods(&mut self, now: Now, cause: EndCause) {
        for key in self.pods.iter().collect::<Vec<_>>() {
            self.end_pod(now, key, cause);
        }
    }

    /// The longest time that a pod of this node asks for between SIGTERM and SIGKILL.
    pub fn longest_stop_grace(&self) -> Duration {
        let records = self.pods.iter().filter_map(|key| self.base.replica.records().get(key.job));
        records.filter_map(|held| held.record().spec().stop_grace).max().unwrap_or_default()
    }
}
