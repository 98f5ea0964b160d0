//! `Runner` records what the executor says about the files of its attempts, also for attempts from before a restart.

use flockwork_model::attempt::{AttemptOutcome, Exit, Phase};
use flockwork_model::end_cause::EndCause;
use flockwork_model::file::FileRef;
use flockwork_model::id::AttemptKey;
use flockwork_model::merging::Revised;
use flockwork_model::old_reasons::STOPPING_PREFIX;
use flockwork_model::round::RankPhase;
use flockwork_model::saved_work::CheckpointFiles;
use flockwork_model::stored::{Save, SaveKind, Transfer};
use flockwork_model::time::Now;
use flockwork_model::wire::Message;

use super::Runner;
use crate::parts::base::Base;

impl Runner {
    /// Counts a pod from before the restart as ending, while the executor stores its files.
    pub(super) fn handle_recovering_pod(&mut self, now: Now, key: AttemptKey) {
        self.pods.start(now.moment, key, None, false);
        self.pods.stop(key.claim, EndCause::NodeLost, EndCause::NodeStop.reason());
    }

    /// A program that asks to begin again has chosen the moment of its end.
    pub(super) fn handle_interrupted_pod(&self, base: &mut Base, now: Now, key: AttemptKey) {
        if self.pods.get(key.claim).is_some_and(|pod| pod.cause != Some(EndCause::Requeue))
            && self.follower_number(base, key).is_none()
        {
            note_interruption(base, now, key);
        }
    }

    pub(super) fn note_transfer(&self, base: &mut Base, now: Now, key: AttemptKey, transfer: Option<Transfer>) {
        if self.follower_number(base, key).is_none() {
            base.replica.write(&base.cluster, now, key.job, |record, dot| {
                record.update_attempt(dot, key.claim, |attempt| Revised::set(&mut attempt.transfer, transfer));
            });
        }
    }

    /// Tells users why an attempt still runs, although it is about to end.
    pub(super) fn announce_stop(&self, base: &mut Base, now: Now, key: AttemptKey, why: &str) {
        if self.follower_number(base, key).is_some() {
            return;
        }
        base.replica.write(&base.cluster, now, key.job, |record, dot| {
            let running = record.attempts.get(&key.claim).filter(|attempt| attempt.outcome.phase == Phase::Running);
            if let Some(outcome) = running.map(|attempt| AttemptOutcome::clone(&attempt.outcome)) {
                record.advance(key.claim, AttemptOutcome { dot, reason: format!("{STOPPING_PREFIX}{why}"), ..outcome });
                record.update_attempt(dot, key.claim, |attempt| Revised::set(&mut attempt.stopping, why.to_owned()));
            }
        });
    }
}

/// The directory of rank 0 also has the files of the other ranks, so their failure interrupts the attempt.
pub(super) fn note_failed_ranks(base: &mut Base, now: Now, key: AttemptKey) {
    let Some(record) = base.replica.records().get(key.job).map(|held| held.record()) else { return };
    let Some(round) = record.round(key.claim) else { return };
    let mut ends = round.followers().iter().filter_map(|rank| rank.end.as_ref());
    if ends.any(|end| end.phase == RankPhase::Failed && end.exit != Some(Exit::TimedOut)) {
        note_interruption(base, now, key);
    }
}

fn note_interruption(base: &mut Base, now: Now, key: AttemptKey) {
    base.replica.write(&base.cluster, now, key.job, |record, dot| {
        record.update_attempt(dot, key.claim, |attempt| attempt.was_interrupted = attempt.checkpoint_files.is_some());
    });
}

pub(super) fn note_unstored_files(base: &mut Base, now: Now, key: AttemptKey) {
    base.replica.write(&base.cluster, now, key.job, |record, dot| {
        record.update_attempt(dot, key.claim, |attempt| attempt.has_unstored_files = true);
    });
}

pub(super) fn note_few_copies(base: &mut Base, now: Now, key: AttemptKey) {
    base.replica.write(&base.cluster, now, key.job, |record, dot| {
        record.update_attempt(dot, key.claim, |attempt| attempt.lacked_copies = true);
    });
}

pub(super) fn note_checkpoint_files(
    base: &mut Base,
    now: Now,
    key: AttemptKey,
    directory: Option<FileRef>,
    is_behind: bool,
) {
    base.replica.write(&base.cluster, now, key.job, |record, dot| {
        record.update_attempt(dot, key.claim, |attempt| {
            let known = attempt.checkpoint_files.unwrap_or_default();
            let files = CheckpointFiles { directory: directory.or(known.directory), is_behind, ..known };
            if files != known {
                attempt.checkpoint_files = Some(CheckpointFiles { serial: known.serial + 1, ..files });
            }
        });
    });
}

/// Announces a durable save. It also replaces the checkpoints of the attempts that can save no more.
pub(super) fn announce_save(base: &mut Base, key: AttemptKey, save: Save) {
    let Some(record) = base.replica.records().get(key.job).map(|held| held.record()) else { return };
    let is_newest =
        save.series.1 == SaveKind::Checkpoint && record.checkpoint().is_some_and(|it| it.claim == key.claim);
    let ended = record
        .attempts
        .iter()
        .filter(|(claim, it)| is_newest && **claim != key.claim && !it.is_live() && it.outcome.reported_by_executor);
    for save in ended.map(|(claim, _)| Save::last(*claim, SaveKind::Checkpoint)).chain([save]) {
        base.tell_all(&Message::DurableSave { save });
    }
}
