//! Prepares the record of a job for an export, and for the cluster that imports it.
//!
//! - A job keeps its id, its spec and its submit time. So `after`, `files_from` and idempotency keys stay valid.
//! - An attempt that ran during the export counts as returned: it uses neither a retry nor the limit of losses.
//! - An unfinished array arrives twice. The first copy is paused, so its owner creates no task while the exported tasks
//!   arrive. The second copy ends the pause. Tasks that arrive before their array would expire like orphans.
//! - An unfinished flow arrives twice, too: its steps need its record, and it would take a missing step for an expired one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crdts::CmRDT;
use serde::{Deserialize, Serialize};

use crate::attempt::{Attempt, Phase};
use crate::blob::{Blob, BlobRef};
use crate::id::{Dot, KeyId, NodeId};
use crate::job::{Job, JobState, Submission};
use crate::kind::Kind;
use crate::report::LogTails;
use crate::spec::{InvalidField, Spec};

/// The reason of an attempt whose end the export does not know.
const INTERRUPTED: &str = "the job was imported, and this attempt had not ended at the export";

/// A record with the bytes to which it refers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ExportedJob {
    /// The record.
    pub record: Job,
    /// Its checkpoint, its result and its log tails.
    pub blobs: Vec<Blob>,
}

impl ExportedJob {
    /// Copies a record without the data that no later attempt and no later job needs. The caller adds the blobs.
    ///
    /// A job keeps its checkpoint unless it has succeeded, and the files that it has left or will continue. An ended job
    /// keeps the log tails of the attempt that counts.
    pub fn without_blobs(record: &Job) -> Self {
        let has_ended = record.state().is_terminal();
        let shown = record.representative_attempt().filter(|_| has_ended).map(Attempt::fence);
        let result = record.result().map(|(attempt, _)| attempt.fence());
        let has_succeeded = record.state() == JobState::Succeeded;
        let saver = record.checkpoint().filter(|_| !has_succeeded).and_then(|saved| record.attempts.get(&saved.claim));
        let lasts = [record.attempt_with_files().filter(|_| has_ended), saver.map(|attempt| &**attempt)];
        let with_files: BTreeSet<_> =
            lasts.into_iter().flat_map(|last| record.continued_attempts(last)).map(Attempt::fence).collect();
        let mut record = record.clone();
        record.checkpoint.take_if(|_| has_succeeded);
        for attempt in record.attempts.values_mut() {
            let fence = Some(attempt.fence());
            attempt.result.take_if(|_| fence != result);
            attempt.round.iter_mut().flat_map(|round| &mut round.ranks).for_each(|rank| rank.files = None);
            if fence != shown {
                attempt.tails = LogTails::default();
            }
            if !with_files.contains(&attempt.fence()) {
                attempt.files = None;
                attempt.checkpoint_files = None;
                attempt.continued_files.clear();
            }
        }
        Self { record, blobs: Vec::new() }
    }

    /// Removes all references to a blob that cannot be read.
    pub fn leave_out(&mut self, blob: BlobRef) {
        self.record.checkpoint.take_if(|checkpoint| checkpoint.blob == blob);
        if self.record.is_hook()
            && let Some(hook) = &mut Arc::make_mut(&mut self.record.submission).hook_of
        {
            hook.tails = hook.tails.map(|tail| tail.filter(|tail| *tail != blob));
        }
        for attempt in self.record.attempts.values_mut() {
            attempt.result.take_if(|result| result.blob() == blob);
            attempt.tails.stdout.take_if(|tail| tail.blob == blob);
            attempt.tails.stderr.take_if(|tail| tail.blob == blob);
        }
    }

    /// Checks a job that a file, a client or another node supplied.
    ///
    /// # Errors
    /// The record is invalid or needs a later release, or the blobs are not those of the record.
    pub fn validate(&self) -> Result<(), InvalidField> {
        if let Some(field) = self.record.submission.first_unknown() {
            return Err(InvalidField::new(field, "is unknown to this version: import with a later one"));
        }
        if self.record.is_file() {
            return Err(InvalidField::new("file", "must be absent in a job"));
        }
        if self.record.blobs() != self.blobs.iter().map(Blob::reference).collect::<BTreeSet<_>>() {
            return Err(InvalidField::new("blobs", "must be those to which the record refers"));
        }
        self.record.validate()
    }

    /// Turns this into the first copy of an unfinished array or flow.
    pub fn await_tasks(&mut self) {
        self.record.pauses = 1;
    }

    /// Turns this into the last copy, if it is an array or a flow.
    pub fn release_tasks(&mut self) {
        if matches!(self.record.kind(), Kind::Array | Kind::Flow) {
            self.record.pauses = 0;
        }
    }

    /// The spec of the job, and those of its steps.
    pub fn specs(&self) -> impl Iterator<Item = &Spec> {
        let spec = self.record.spec();
        std::iter::once(spec).chain(spec.steps.iter().map(|step| &step.spec))
    }

    /// Replaces all that ties the record to the old cluster. `tokens` has the new token for each old one.
    pub fn move_to(&mut self, coordinator: NodeId, preference_list: Vec<NodeId>, tokens: &BTreeMap<KeyId, KeyId>) {
        let record = &mut self.record;
        let mut submission = Submission { coordinator, preference_list, ..Submission::clone(&record.submission) };
        let Spec { token_id, steps, .. } = &mut submission.spec;
        for token in token_id.iter_mut().chain(steps.iter_mut().filter_map(|step| step.spec.token_id.as_mut())) {
            *token = tokens.get(token).copied().unwrap_or(*token);
        }
        record.submission = Arc::new(submission);
        let has_ended = record.state().is_terminal();
        // The old seal may have expired. The new owner seals the record again, and keeps it for a whole retention.
        record.seal = None;
        if has_ended {
            record.waive_hooks();
        }
        let mut writes: Vec<Dot> = record.stop.iter().map(|stop| stop.dot).collect();
        for (claim, attempt) in &mut record.attempts {
            let outcome = attempt.outcome.dot;
            for rank in attempt.round.iter_mut().flat_map(|round| round.ranks.iter_mut().skip(1)) {
                rank.reported = Some(outcome);
            }
            writes.extend([*claim, outcome]);
            if !has_ended && (attempt.is_live() || !attempt.outcome.reported_by_executor) {
                let outcome = &mut *attempt.outcome;
                (outcome.phase, outcome.reported_by_executor) = (Phase::Returned, true);
                INTERRUPTED.clone_into(&mut outcome.reason);
            }
            // No executor can refute a mark any more, and no further attempt may follow the end.
            attempt.mark = 0;
            attempt.failed_cut_off &= !has_ended;
        }
        writes.into_iter().for_each(|dot| record.clock.apply(dot.into()));
    }
}

impl Job {
    /// Whether this is an array or a flow whose exported tasks or steps have not all arrived.
    pub fn awaits_imported_tasks(&self) -> bool {
        self.is_paused() && matches!(self.kind(), Kind::Array | Kind::Flow) && self.stop.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attempt::AttemptOutcome;
    use crate::id::{Actor, Generation, ObjectId};
    use crate::job::{JobState, Seal};
    use crate::time::Timestamp;

    const OLD: Actor = Actor { node: NodeId(1), generation: Generation(1) };

    fn dot(counter: u64) -> Dot {
        Dot { actor: OLD, counter }
    }

    fn running() -> Job {
        let spec = Spec { command: vec!["true".into()], lost_limit: 0, ..Spec::default() };
        let submission = Submission::new(spec, Timestamp(1), OLD.node, vec![OLD.node]);
        let mut job = Job::new(ObjectId(1), Arc::new(submission), dot(1));
        job.claim(dot(2), OLD, Timestamp(2));
        job.start(dot(3), dot(2), Timestamp(3));
        job
    }

    fn moved(job: &Job) -> Job {
        let mut exported = ExportedJob::without_blobs(job);
        exported.move_to(NodeId(2), vec![NodeId(2)], &BTreeMap::new());
        assert_eq!(exported.validate(), Ok(()));
        exported.record
    }

    #[test]
    fn running_attempt_uses_no_limit_and_overlaps_no_later_one() {
        let mut job = moved(&running());
        assert_eq!((job.state(), job.failures(), job.losses()), (JobState::Pending, 0, 0));
        let new = Actor { node: NodeId(2), ..OLD };
        job.claim(Dot { actor: new, counter: 1 }, new, Timestamp(9));
        assert_eq!(job.overlaps(), []);
    }

    #[test]
    fn ended_job_keeps_its_outcome_and_loses_its_expiry() {
        let mut job = running();
        let (phase, at, reason) = (Phase::Failed, Timestamp(4), String::new());
        job.advance(dot(2), AttemptOutcome { phase, reported_by_executor: true, dot: dot(4), at, exit: None, reason });
        job.seal(Seal { expires_hour: 1, dot: dot(5), at });
        let job = moved(&job);
        assert_eq!((job.state(), job.expires_hour()), (JobState::Failed, None));
    }
}
