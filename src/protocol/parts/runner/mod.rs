//! `Runner` starts, stops and reports the attempts of which this node is the executor.

mod checkpoint_notes;
mod early_claims;
mod ends;
mod kept_work;
mod memory_kills;
mod metering;
mod ranks;
mod reports;
pub(crate) mod restarting;
mod starts;
#[cfg(test)]
mod tests;

use std::time::Duration;

use flockwork_model::end_cause::EndCause;
use flockwork_model::notes::remark;
use flockwork_model::previous_run::PreviousRunOutcomes;
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::Message;

use self::kept_work::{announce_save, note_checkpoint_files, note_few_copies, note_unstored_files};
use self::ranks::OwnRanks;
use crate::early_claims::EarlyClaims;
use crate::effect::{Effect, PodEvent};
use crate::parts::base::Base;
use crate::pods::Pods;
use crate::usage::UsageMeter;

/// The pods of this node, and the claims that wait for one.
#[derive(Debug)]
pub(crate) struct Runner {
    pods: Pods,
    own_ranks: OwnRanks,
    early_claims: EarlyClaims,
    meter: UsageMeter,
    /// How the pods of this node's earlier runs ended.
    previous_run: PreviousRunOutcomes,
}

impl Runner {
    pub(crate) fn new(previous_run: PreviousRunOutcomes) -> Self {
        Self {
            pods: Pods::default(),
            own_ranks: OwnRanks::default(),
            early_claims: EarlyClaims::default(),
            meter: UsageMeter::default(),
            previous_run,
        }
    }

    pub(crate) fn handle_pod(&mut self, base: &mut Base, now: Now, event: PodEvent) {
        match event {
            PodEvent::Postponed { key } => self.handle_postponed_pod(base, now, key),
            PodEvent::Started { key, at } => {
                base.counters.started += 1;
                self.start_meter(base, now, key, at);
                base.dispatcher.handle_program_start(now.moment, key.job);
                self.release_start_checkpoint(base, key);
                if self.follower_number(base, key).is_none() {
                    let start_note = self.pods.start_note(key.claim);
                    let continues = self.pods.get(key.claim).and_then(|pod| pod.continues);
                    let mut continued_files = Vec::new();
                    base.replica.write(&base.cluster, now, key.job, |record, dot| {
                        let notes: Vec<_> =
                            start_note.into_iter().chain(checkpoint_notes::advice(record, key.claim)).collect();
                        record.start_with_note(dot, key.claim, at, remark(&notes, false));
                        let has_path = record.spec().checkpoint.is_some();
                        // An attempt may be lost before its first save. Readers then know that its output is not needed.
                        if has_path || record.checkpoint().is_some() {
                            record.update_attempt(dot, key.claim, |attempt| attempt.has_tails_of_checkpoints = true);
                        }
                        if has_path {
                            record.update_attempt(dot, key.claim, |attempt| attempt.has_whole_directory = true);
                        } else if let Some(saver) = continues.filter(|_| record.spec().keeps_files()) {
                            continued_files = record.files_to_continue(saver);
                            record.update_attempt(dot, key.claim, |attempt| {
                                attempt.continues = continues;
                                attempt.continued_files.clone_from(&continued_files);
                            });
                        }
                    });
                    if let Some(directory) = continued_files.pop() {
                        base.replica.emit(Effect::HoldFiles(directory));
                    }
                }
            }
            PodEvent::Recovering { key } => self.handle_recovering_pod(now, key),
            PodEvent::Interrupted { key } => self.handle_interrupted_pod(base, now, key),
            PodEvent::OutOfMemory { key } => {
                if let Some(pod) = self.pods.get_mut(key.claim) {
                    pod.cause.get_or_insert(EndCause::OutOfMemory);
                }
            }
            PodEvent::MachineOutOfMemory { key, shortage } => self.handle_shortage(base, now, key, shortage),
            PodEvent::Timed { key, times } => {
                if let Some(pod) = self.pods.get_mut(key.claim) {
                    pod.file_times = Some(times);
                }
            }
            PodEvent::StoringDelayed { key, reason } => self.announce_stop(base, now, key, &reason),
            PodEvent::CheckpointUnsaved { key, reason } => checkpoint_notes::note_unsaved(base, now, key, reason),
            PodEvent::StoringGivenUp { key } => note_unstored_files(base, now, key),
            PodEvent::FewCopies { key } => note_few_copies(base, now, key),
            PodEvent::Saved { key, save } => announce_save(base, key, save),
            PodEvent::SaveAbandoned { save, .. } => {
                base.tell_all(&Message::AbandonedSave { save });
            }
            PodEvent::Transfer { key, transfer } => self.note_transfer(base, now, key, transfer),
            PodEvent::CheckpointFiles { key, directory, is_behind } => {
                note_checkpoint_files(base, now, key, directory, is_behind);
            }
            PodEvent::Reported { key, report } => self.handle_report(base, now, key, report),
            PodEvent::Ended { key, at, end, left } => {
                self.remove_pod(base, now, key, self.ended_pod(key, at, end), *left);
            }
        }
    }

    pub(crate) fn handle_timeout(&mut self, base: &mut Base, now: Now) {
        self.cancel_waiting_starts(base, now);
        self.review_ranks(base, now);
        self.return_overdue_early_claims(base, now);
        self.start_without_checkpoints(base, now);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Moment> {
        [self.own_ranks.poll_timeout(), self.early_claims.poll_timeout(), self.pods.poll_timeout()]
            .into_iter()
            .flatten()
            .min()
    }

    pub(crate) fn return_pods(&mut self, base: &mut Base, now: Now, cause: EndCause) {
        for key in self.pods.iter().collect::<Vec<_>>() {
            self.end_pod(base, now, key, cause);
        }
    }

    /// The longest time that a pod of this node asks for between SIGTERM and SIGKILL.
    pub(crate) fn longest_stop_grace(&self, base: &Base) -> Duration {
        let records = self.pods.iter().filter_map(|key| base.replica.records().get(key.job));
        records.filter_map(|held| held.record().spec().stop_grace).max().unwrap_or_default()
    }

    pub(crate) fn pods(&self) -> &Pods {
        &self.pods
    }
}
