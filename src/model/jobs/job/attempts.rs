//! Writes into a record what happens to its attempts: the claim, the start, reports and the outcome.

use std::collections::btree_map::Entry;

use crdts::CmRDT;

use super::{Job, MAX_ATTEMPT_NUMBER, MAX_RESTART_NUMBER, shorten};
use crate::attempt::{Attempt, AttemptOutcome, Claim, LostMark, Phase, Usage};
use crate::file::FileRef;
use crate::id::{Actor, Dot};
use crate::report::{Checkpoint, LogTails, Progress, ResultRef};
use crate::time::Timestamp;
use crate::unknown::UnknownFields;

impl Job {
    /// Claims an attempt: the owner decides that `executor` shall run it. `dot` identifies the attempt from then on.
    pub fn claim(&mut self, dot: Dot, executor: Actor, at: Timestamp) {
        self.claim_in_queue(dot, executor, at, None);
    }

    /// Claims an attempt like [`claim`](Self::claim), with its fencing token among the attempts of the job's queue.
    pub fn claim_in_queue(&mut self, dot: Dot, executor: Actor, at: Timestamp, queue_fence: Option<u64>) {
        self.claim_with_majority(dot, executor, at, queue_fence, None);
    }

    /// Claims an attempt like [`claim_in_queue`](Self::claim_in_queue), with a value for [`Claim::majority`].
    pub fn claim_with_majority(
        &mut self,
        dot: Dot,
        executor: Actor,
        at: Timestamp,
        queue_fence: Option<u64>,
        majority: Option<bool>,
    ) {
        if self.is_final() {
            return;
        }
        let last = self.attempts.values().map(|attempt| attempt.claim.number).max().unwrap_or(0);
        let number = last.saturating_add(1).min(self.max_attempt_number());
        let resumed_from = self.checkpoint.as_ref().map(|checkpoint| checkpoint.chain);
        let claim =
            Claim { number, executor, at, known_writes: self.clock.clone(), resumed_from, majority, queue_fence };
        let outcome = AttemptOutcome {
            phase: Phase::Claimed,
            reported_by_executor: false,
            dot,
            at,
            exit: None,
            reason: String::new(),
        };
        let attempt = Attempt {
            claim: claim.into(),
            started_at: None,
            outcome: outcome.into(),
            progress: None,
            result: None,
            tails: LogTails::default(),
            usage: None,
            cut_off: false,
            failed_cut_off: false,
            files: None,
            mark: 0,
            round: None,
            cause: None,
            checkpoint_files: None,
            continued_files: Vec::new(),
            continues: None,
            end_notes: Vec::new(),
            file_times: None,
            flow: None,
            has_tails_of_checkpoints: false,
            has_unstored_files: false,
            has_whole_directory: false,
            is_accepted: false,
            is_straggler: false,
            lacked_copies: false,
            memory_kill: None,
            rank_cause: None,
            rank_losses: Vec::new(),
            reused_files: Vec::new(),
            shares_cpus: false,
            stopping: None,
            transfer: None,
            unsaved_checkpoint: None,
            was_interrupted: false,
            was_read: false,
            unknown: UnknownFields::default(),
        };
        self.attempts.insert(dot, Box::new(attempt));
        self.clock.apply(dot.into());
    }

    pub(super) fn max_attempt_number(&self) -> u32 {
        if self.spec().restart { MAX_RESTART_NUMBER } else { MAX_ATTEMPT_NUMBER }
    }

    /// Records that the executor started the pod of `claim`.
    pub fn start(&mut self, dot: Dot, claim: Dot, at: Timestamp) {
        self.start_with_note(dot, claim, at, String::new());
    }

    /// The same as [`start`](Self::start), with a remark for users about the start.
    pub fn start_with_note(&mut self, dot: Dot, claim: Dot, at: Timestamp, remark: String) {
        if self.is_final() {
            return;
        }
        if let Some(attempt) = self.attempts.get_mut(&claim) {
            attempt.started_at = attempt.started_at.max(Some(at));
            self.clock.apply(dot.into());
        }
        let running =
            AttemptOutcome { phase: Phase::Running, reported_by_executor: true, dot, at, exit: None, reason: remark };
        self.advance(claim, running);
    }

    /// Restores an attempt that this copy lacks, exactly as another node or an earlier copy had it.
    pub fn recall(&mut self, claim: Dot, attempt: Attempt) {
        if self.is_final() || attempt.claim.number <= self.dropped_attempts {
            return;
        }
        self.clock.apply(claim.into());
        attempt.reports().for_each(|report| self.clock.apply(report.into()));
        match self.attempts.entry(claim) {
            Entry::Occupied(mut known) => known.get_mut().merge(&attempt),
            Entry::Vacant(unknown) => {
                unknown.insert(Box::new(attempt));
            }
        }
    }

    /// Records the outcome of the attempt `claim`. Does nothing if a greater outcome is known.
    ///
    /// A job with `restart` is meant to keep running, so its attempt has failed even if it exits with 0.
    pub fn advance(&mut self, claim: Dot, mut outcome: AttemptOutcome) {
        if self.is_final() {
            return;
        }
        if self.spec().restart && outcome.phase == Phase::Succeeded {
            outcome.phase = Phase::Failed;
        }
        if let Some(attempt) = self.attempts.get_mut(&claim) {
            shorten(&mut outcome.reason);
            let dot = outcome.dot;
            if outcome > *attempt.outcome {
                attempt.outcome = outcome.into();
                self.clock.apply(dot.into());
            }
        }
    }

    /// Records the owner's conclusion that the attempt `claim` is lost. Does nothing if its executor has reported its end.
    pub fn mark_lost(&mut self, dot: Dot, claim: Dot, mark: LostMark, at: Timestamp, reason: String) {
        let (phase, exit) = (Phase::Lost, None);
        self.advance(claim, AttemptOutcome { phase, reported_by_executor: false, dot, at, exit, reason });
        self.change_protected(dot, claim, |attempt| {
            if !attempt.outcome.reported_by_executor {
                attempt.raise_mark(Some(mark));
                attempt.cut_off |= mark == LostMark::Firm;
            }
        });
    }

    /// Records that the executor refutes the lost mark of the attempt `claim`, because its pod still runs.
    pub fn revive(&mut self, dot: Dot, claim: Dot) {
        self.change_protected(dot, claim, |attempt| {
            if attempt.lost_mark().is_some() {
                attempt.raise_mark(None);
            }
        });
    }

    /// Records that the executor of the attempt `claim` reaches no majority of the members.
    pub fn note_cut_off(&mut self, dot: Dot, claim: Dot) {
        self.change_protected(dot, claim, |attempt| attempt.cut_off = true);
    }

    /// Records that the attempt `claim` has failed while it was cut off. The caller does this in the write of the outcome.
    pub fn note_failure_while_cut_off(&mut self, dot: Dot, claim: Dot) {
        self.change_protected(dot, claim, |attempt| attempt.failed_cut_off |= attempt.phase() == Phase::Failed);
    }

    fn change_protected(&mut self, dot: Dot, claim: Dot, change: impl FnOnce(&mut Attempt)) {
        let is_open = !self.is_final();
        if let Some(attempt) = self.attempts.get_mut(&claim).filter(|attempt| is_open && attempt.is_protected()) {
            let before = (attempt.mark, attempt.cut_off, attempt.failed_cut_off);
            change(attempt);
            if (attempt.mark, attempt.cut_off, attempt.failed_cut_off) != before {
                self.clock.apply(dot.into());
            }
        }
    }

    /// Changes fields of an attempt. `update` must only raise them, or a merge would bring the earlier values back.
    pub fn update_attempt(&mut self, dot: Dot, claim: Dot, update: impl FnOnce(&mut Attempt)) {
        if !self.is_final()
            && let Some(attempt) = self.attempts.get_mut(&claim)
        {
            let before = Attempt::clone(attempt);
            update(attempt);
            if **attempt != before {
                self.clock.apply(dot.into());
            }
        }
    }

    /// Records the progress that the attempt reported. Does nothing if newer progress is known.
    pub fn report_progress(&mut self, dot: Dot, claim: Dot, progress: Progress) {
        if self.is_final() {
            return;
        }
        if let Some(attempt) = self.attempts.get_mut(&claim)
            && attempt.progress.as_ref().is_none_or(|known| progress > *known)
        {
            attempt.progress = Some(progress);
            self.clock.apply(dot.into());
        }
    }

    /// Records a checkpoint of an attempt. Returns `false`, and does nothing, if a newer checkpoint is known.
    pub fn save_checkpoint(&mut self, dot: Dot, checkpoint: Checkpoint) -> bool {
        let is_newest = !self.is_final()
            && self.attempts.contains_key(&checkpoint.claim)
            && self.checkpoint.as_ref().is_none_or(|known| checkpoint > ***known);
        if is_newest {
            self.checkpoint = Some(Box::new(checkpoint.into()));
            self.clock.apply(dot.into());
        }
        is_newest
    }

    /// Records the resources that the attempt used. The caller does this in the same write as the outcome.
    pub fn record_usage(&mut self, dot: Dot, claim: Dot, usage: Usage) {
        if self.is_final() {
            return;
        }
        if let Some(attempt) = self.attempts.get_mut(&claim) {
            let before = attempt.usage.clone();
            Usage::merge_into(&mut attempt.usage, Some(&usage));
            if attempt.usage != before {
                self.clock.apply(dot.into());
            }
        }
    }

    /// Records the result and the log tails of an attempt. Keeps the known values where they are newer.
    pub fn save_result_and_tails(&mut self, dot: Dot, claim: Dot, result: Option<ResultRef>, tails: LogTails) {
        if self.is_final() {
            return;
        }
        if let Some(attempt) = self.attempts.get_mut(&claim) {
            let before = (attempt.result, attempt.tails);
            attempt.result = attempt.result.max(result);
            attempt.tails.merge(&tails);
            if (attempt.result, attempt.tails) != before {
                self.clock.apply(dot.into());
            }
        }
    }

    /// Records the directory with the files that the attempt left.
    pub fn save_files(&mut self, dot: Dot, claim: Dot, files: FileRef) {
        if !self.is_final()
            && let Some(attempt) = self.attempts.get_mut(&claim)
            && Some(files) > attempt.files
        {
            attempt.files = Some(files);
            self.clock.apply(dot.into());
        }
    }
}
