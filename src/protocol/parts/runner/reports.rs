//! `Runner` stores what pods of this node report: progress, checkpoints, results and log tails.
//!
//! - A pod that sends a checkpoint or a result gets its answer when enough nodes have it on disk, or with fewer when
//!   the time is over. The answer names the nodes.
//! - A checkpoint is accepted while the attempt is current, also in its grace period: a retry can continue from it.
//! - Nothing of these is stored for a person who has used up the quota of the disk.
//! - When a pod ends, its outcome and everything it leaves behind are written in one change.

use flockwork_model::attempt::Phase;
use flockwork_model::blob::Blob;
use flockwork_model::end_cause::EndCause;
use flockwork_model::file::FileRef;
use flockwork_model::id::AttemptKey;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::pod::PodEnd;
use flockwork_model::report::{Checkpoint, LogTails, ResultRef, StoredCheckpoint};
use flockwork_model::saved_work::CheckpointFiles;
use flockwork_model::time::{Now, Timestamp};

use super::Runner;
use super::ends::{EndedPod, attempt_outcome, would_fail_cut_off};
use super::kept_work::note_failed_ranks;
use super::memory_kills::{add_kill, note_of_earlier_kills, starts_again};
use super::ranks::conclude_attempt;
use crate::effect::{Effect, OutputTails, PodArtifacts, PodReport, Rejected};
use crate::parts::base::Base;
use crate::placement::scheduler::tries_another_node;

/// A checkpoint as its pod has reported it.
struct SavedWork {
    serial: u64,
    at: Timestamp,
    blob: Blob,
    stored: Option<StoredCheckpoint>,
    directory: Option<FileRef>,
    tails: Box<OutputTails>,
}

impl Runner {
    pub(super) fn handle_report(&mut self, base: &mut Base, now: Now, key: AttemptKey, report: PodReport) {
        let is_follower = self.pods.get(key.claim).is_some_and(|pod| pod.rank > 0);
        match report {
            PodReport::Checkpoint { answer, .. }
            | PodReport::StoredCheckpoint { answer, .. }
            | PodReport::Result { answer, .. }
                if is_follower =>
            {
                base.replica.emit(Effect::AnswerPod { answer, result: Err(Rejected::OtherRank) });
            }
            // The job shows the progress and the log of rank 0, which has the output of all ranks.
            PodReport::Progress(_) | PodReport::Output { .. } if is_follower => {}
            PodReport::Exited(end) => self.handle_exit_of_first_rank(base, now, key, end),
            PodReport::Checkpoint { answer, blob, .. } | PodReport::Result { answer, blob, .. }
                if !base.replica.may_store_blob(key.job, blob.size()) =>
            {
                base.replica.emit(Effect::AnswerPod { answer, result: Err(Rejected::NoSpace) });
            }
            PodReport::Progress(progress) => {
                if progress.validate().is_ok() && !self.is_stale(base, key) {
                    base.replica.write(&base.cluster, now, key.job, |record, dot| {
                        record.report_progress(dot, key.claim, progress);
                    });
                }
            }
            PodReport::Checkpoint { answer, serial, at, blob, tails } => {
                self.save_checkpoint(
                    base,
                    now,
                    key,
                    answer,
                    SavedWork { serial, at, blob, stored: None, directory: None, tails },
                );
            }
            PodReport::StoredCheckpoint { answer, serial, at, stored, directory, tails } => {
                let blob = Blob::new(StoredCheckpoint::STAND_IN);
                let work = SavedWork { serial, at, blob, stored: Some(stored), directory, tails };
                self.save_checkpoint(base, now, key, answer, work);
            }
            PodReport::Result { answer, serial, blob } => {
                if self.is_over(base, key) {
                    base.replica.emit(Effect::AnswerPod { answer, result: Err(Rejected::Stale) });
                } else {
                    save_result(base, now, key, answer, serial, blob);
                }
            }
            PodReport::Requeue => self.end_pod(base, now, key, EndCause::Requeue),
            PodReport::Services(services) => {
                if let Some(pod) = self.pods.get_mut(key.claim) {
                    pod.services = services;
                    base.cluster.gossip_at_once();
                }
            }
            PodReport::Output { at, tails: contents } => {
                if !self.is_over(base, key) && base.replica.may_store_blob(key.job, 0) {
                    let tails = contents.references(Some(at));
                    base.replica.keep_own_blobs(&base.cluster, now, contents.into_blobs());
                    base.replica.write(&base.cluster, now, key.job, |record, dot| {
                        record.save_result_and_tails(dot, key.claim, None, tails);
                    });
                    base.replica.drop_unreferenced_blobs();
                }
            }
        }
    }

    fn save_checkpoint(&mut self, base: &mut Base, now: Now, key: AttemptKey, answer: u64, work: SavedWork) {
        if self.is_stale(base, key) {
            return base.replica.emit(Effect::AnswerPod { answer, result: Err(Rejected::Stale) });
        }
        let SavedWork { serial, at, blob, stored, directory, tails } = work;
        let resumed = self.pods.get(key.claim).and_then(|pod| pod.resumed);
        let record = base.replica.unpack_cached(key.job).map(|held| held.record());
        let Some(claim) = record.as_ref().and_then(|record| record.attempts.get(&key.claim)) else {
            return base.replica.emit(Effect::AnswerPod { answer, result: Err(Rejected::Stale) });
        };
        // The pod may have started with a newer checkpoint than the one known at the claim.
        let chain = claim.claim.chain().max(resumed.map_or(0, |chain| chain.saturating_add(1)));
        // An attempt that outlasts a rival saves above the rival's checkpoints.
        let awaited = base.replica.awaited_checkpoint(key.job);
        let known = awaited.into_iter().chain(record.as_ref().and_then(|record| record.checkpoint()));
        let above = known.map(|known| known.chain.saturating_add(u32::from(known.claim != key.claim)));
        let chain = above.filter(|_| claim.is_protected()).fold(chain, u32::max);
        let claim = &claim.claim;
        let checkpoint = Checkpoint {
            chain,
            number: claim.number,
            node: base.cluster.id(),
            serial,
            claim: key.claim,
            blob: blob.reference(),
            saved_at: at,
            stored,
        };
        let log_tails = tails.references(Some(at));
        base.replica.keep_own_blobs(&base.cluster, now, tails.into_blobs().chain([blob]));
        let mut is_newest = false;
        base.replica.write(&base.cluster, now, key.job, |record, dot| {
            is_newest = record.save_checkpoint(dot, checkpoint);
            record.save_result_and_tails(dot, key.claim, None, log_tails);
            record.update_attempt(dot, key.claim, |attempt| attempt.has_tails_of_checkpoints = true);
            // One write has both, so no replica pairs the path with the files of another moment.
            if is_newest && record.spec().checkpoint.is_some() {
                record.update_attempt(dot, key.claim, |attempt| {
                    let serial = attempt.checkpoint_files.map_or(0, |files| files.serial) + 1;
                    attempt.checkpoint_files = Some(CheckpointFiles { serial, directory, is_behind: false });
                });
            }
        });
        base.replica.drop_unreferenced_blobs();
        if !is_newest {
            return base.replica.emit(Effect::AnswerPod { answer, result: Err(Rejected::Overtaken) });
        }
        if let Some(pod) = self.pods.get_mut(key.claim) {
            pod.saved_at = now.moment;
        }
        base.replica.answer_when_copied(&base.cluster, now, key.job, answer);
    }

    /// Writes the outcome of a pod that has ended, with its result, log tails and usage.
    pub(super) fn handle_end(
        &self,
        base: &mut Base,
        now: Now,
        key: AttemptKey,
        mut ending: EndedPod,
        left: PodArtifacts,
    ) {
        let PodArtifacts { progress, mut result, tails: mut contents, usage, files, mut notes } = left;
        if files.is_some() {
            note_failed_ranks(base, now, key);
        }
        let (has_output, has_space) = (!contents.references(None).is_empty(), base.replica.may_store_blob(key.job, 0));
        if !has_space {
            contents = OutputTails::default();
            if result.take().is_some() {
                ending.lose_result();
                notes.push(Note::new(NoteKind::LostResult, format!("its result is lost: {}", Rejected::NoSpace)));
            }
        }
        let tails = contents.references(None);
        let named = result.as_ref().map(|blob| ResultRef::left(blob.reference()));
        base.replica.keep_own_blobs(&base.cluster, now, result.into_iter().chain(contents.into_blobs()));
        let cause = ending.cause.filter(|cause| *cause != EndCause::NodeLost);
        let file_times = ending.file_times;
        let moves_on =
            matches!(ending.end, PodEnd::CouldNotStart { .. })
                && base.replica.records().get(key.job).is_some_and(|held| {
                    tries_another_node(&held.record(), &notes, base.cluster.id(), base.cluster.view())
                });
        let memory_kill = ending.memory_kill;
        let is_forgiven = memory_kill.is_some_and(|kill| starts_again(base, key, kill));
        // `write` changes nothing if the record is sealed or was dropped.
        let (mut has_tails, is_cut_off) = (false, would_fail_cut_off(base, key));
        let more_follow =
            base.replica.records().get(key.job).is_some_and(|held| self.early_claims.is_busy_with(&held.record()));
        base.replica.write_outcome(&base.cluster, now, key.job, more_follow, |record, dot| {
            has_tails = has_space;
            if let Some(progress) = progress {
                record.report_progress(dot, key.claim, progress);
            }
            record.save_result_and_tails(dot, key.claim, named, tails);
            if let Some(usage) = usage {
                record.record_usage(dot, key.claim, usage);
            }
            if let Some(files) = files {
                record.save_files(dot, key.claim, files);
            }
            if file_times.is_some() {
                record.update_attempt(dot, key.claim, |attempt| attempt.file_times = file_times);
            }
            let mut outcome = attempt_outcome(record, key.claim, dot, ending, &mut notes);
            if moves_on {
                outcome.phase = Phase::Returned;
            }
            if let Some(kill) = memory_kill {
                add_kill(record, key.claim, &mut outcome, &mut notes, kill, is_forgiven);
            }
            if outcome.phase == Phase::Succeeded {
                notes.extend(note_of_earlier_kills(record));
                notes.extend(super::checkpoint_notes::advice(record, key.claim));
            }
            if cause.is_some() {
                record.update_attempt(dot, key.claim, |attempt| attempt.cause = cause.map(Into::into));
            }
            let outcome = conclude_attempt(record, key.claim, outcome, &mut notes, cause);
            record.advance_with_notes(key.claim, outcome, &notes);
            if is_cut_off {
                record.note_failure_while_cut_off(dot, key.claim);
            }
        });
        base.replica.drop_unreferenced_blobs();
        if has_output {
            base.replica.emit_when_stored(Effect::ReleaseLog { key, has_tails });
        }
    }

    /// Returns whether checkpoints and progress of the attempt are ignored: it does not run here, or its job
    /// has ended or continues in another attempt.
    fn is_stale(&self, base: &Base, key: AttemptKey) -> bool {
        let is_ours = self.pods.get(key.claim).is_some_and(|pod| pod.cause != Some(EndCause::Superseded));
        let Some(held) = base.replica.records().get(key.job) else {
            return true;
        };
        let record = held.record();
        !is_ours || record.is_superseded(key.claim) || held.state().is_terminal()
    }

    /// Returns whether the result and the log tails of the attempt are ignored. Unlike checkpoints, they are accepted
    /// after the end of the job, because the pod may have sent them before it could know.
    fn is_over(&self, base: &Base, key: AttemptKey) -> bool {
        let record = base.replica.records().get(key.job).map(|held| held.record());
        self.pods.get(key.claim).is_none()
            || record.is_none_or(|record| record.is_final() || record.is_superseded(key.claim))
    }
}

fn save_result(base: &mut Base, now: Now, key: AttemptKey, answer: u64, serial: u64, blob: Blob) {
    let result = ResultRef::posted(serial, blob.reference());
    base.replica.keep_own_blobs(&base.cluster, now, [blob]);
    base.replica.write(&base.cluster, now, key.job, |record, dot| {
        record.save_result_and_tails(dot, key.claim, Some(result), LogTails::default());
    });
    base.replica.drop_unreferenced_blobs();
    base.replica.answer_when_copied(&base.cluster, now, key.job, answer);
}
