//! `Peer` records what the executor says about the files of its attempts, also for attempts from before a restart.

use flockwork_model::attempt::{AttemptOutcome, Phase, STOPPING_PREFIX};
use flockwork_model::end_cause::EndCause;
use flockwork_model::features::{UNKNOWN_FIELDS_LEVEL, lowest_level};
use flockwork_model::id::AttemptKey;
use flockwork_model::pod::PodNotice;
use flockwork_model::saved_work::CheckpointFiles;
use flockwork_model::time::Now;

use super::Peer;

impl Peer {
    /// Handles a notice. The caller passes it on before the events that the executor has sent later.
    pub fn handle_pod_notice(&mut self, now: Now, key: AttemptKey, notice: PodNotice) {
        match notice {
            PodNotice::Recovering => {
                self.pods.start(now.moment, key, None, false);
                self.pods.stop(key.claim, EndCause::NodeLost, EndCause::NodeStop.reason());
            }
            PodNotice::OutOfMemory => {
                if let Some(pod) = self.pods.get_mut(key.claim) {
                    pod.cause.get_or_insert(EndCause::OutOfMemory);
                }
            }
            PodNotice::StoringDelayed(why) => self.announce_stop(now, key, &why),
            PodNotice::StoringGivenUp if self.may_write_later_fields() => {
                self.write(now, key.job, |record, dot| {
                    record.update_attempt(dot, key.claim, |later| later.has_unstored_files = true);
                });
            }
            PodNotice::Saved(save) => self.announce_save(now, key, save),
            PodNotice::Transfer(transfer) if self.may_write_later_fields() && self.follower_number(key).is_none() => {
                self.write(now, key.job, |record, dot| {
                    record.update_attempt(dot, key.claim, |later| {
                        later.transfer = Some((later.transfer.map_or(1, |(count, _)| count + 1), transfer));
                    });
                });
            }
            PodNotice::StoringGivenUp | PodNotice::Transfer(_) => {}
            PodNotice::CheckpointFiles { directory, is_behind } => {
                self.write(now, key.job, |record, dot| {
                    record.update_attempt(dot, key.claim, |later| {
                        let known = later.checkpoint_files.unwrap_or_default();
                        let files = CheckpointFiles { directory: directory.or(known.directory), is_behind, ..known };
                        if files != known {
                            later.checkpoint_files = Some(CheckpointFiles { serial: known.serial + 1, ..files });
                        }
                    });
                });
            }
        }
    }

    /// Tells users why an attempt still runs, although it is about to end.
    pub(super) fn announce_stop(&mut self, now: Now, key: AttemptKey, why: &str) {
        if self.follower_number(key).is_some() {
            return;
        }
        self.write(now, key.job, |record, dot| {
            let running = record.attempts.get(&key.claim).filter(|attempt| attempt.outcome.phase == Phase::Running);
            if let Some(outcome) = running.map(|attempt| AttemptOutcome::clone(&attempt.outcome)) {
                record.advance(key.claim, AttemptOutcome { dot, reason: format!("{STOPPING_PREFIX}{why}"), ..outcome });
            }
        });
    }

    /// Version 0.1.0 would drop later fields from its copy, and the copies would never become equal.
    pub(super) fn may_write_later_fields(&self) -> bool {
        lowest_level(self.membership.view()) >= UNKNOWN_FIELDS_LEVEL
    }
}
