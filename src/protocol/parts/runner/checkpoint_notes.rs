//! Writes the notes that tell a user about work which no checkpoint protects.

use std::time::Duration;

use flockwork_model::attempt::Attempt;
use flockwork_model::id::{AttemptKey, Dot};
use flockwork_model::job::Job;
use flockwork_model::merging::Revised;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::time::Now;

use crate::parts::base::Base;

/// The repetition of less work is not worth a note.
const MIN_REPEATED_WORK: Duration = Duration::from_mins(10);

/// Records why the executor cannot save the path of the spec's `checkpoint`, or that it can again.
pub(super) fn note_unsaved(base: &mut Base, now: Now, key: AttemptKey, reason: Option<String>) {
    base.replica.write(&base.cluster, now, key.job, |record, dot| {
        record.update_attempt(dot, key.claim, |attempt| Revised::set(&mut attempt.unsaved_checkpoint, reason));
    });
}

/// Returns a note that names `--checkpoint` if the attempt repeats much work of an earlier one.
pub(super) fn advice(record: &Job, claim: Dot) -> Option<Note> {
    let spec = record.spec();
    let has_own_files = spec.cwd.is_none() && (spec.has_input_files() || spec.keeps_files());
    let saves_work = spec.checkpoint.is_some() || record.checkpoint().is_some();
    if !has_own_files || saves_work || spec.is_service() {
        return None;
    }
    let earlier = record.attempts.iter().filter(|(other, _)| **other != claim).map(|(_, attempt)| work_of(attempt));
    let longest = earlier.max().unwrap_or_default();
    if longest < MIN_REPEATED_WORK {
        return None;
    }
    let text = format!(
        "it started again from the beginning after {} minutes of work: if the program saves its state in a file, \
         `--checkpoint PATH` lets it continue",
        longest.as_secs() / 60
    );
    Some(Note::new(NoteKind::RepeatedWork, text))
}

fn work_of(attempt: &Attempt) -> Duration {
    attempt.started_at.map(|start| attempt.outcome.at.since(start)).unwrap_or_default()
}
