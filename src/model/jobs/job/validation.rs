//! Checks a record that another node or the disk supplied.

use std::net::IpAddr;

use super::{Changes, Job, MAX_REASON_BYTES};
use crate::array::MAX_TASKS;
use crate::blob::{MAX_RESULT_BYTES, MAX_TAIL_BYTES};
use crate::file::FileContent;
use crate::id::Dot;
use crate::invalid_field::InvalidField;
use crate::jobs::rivals::MAX_ATTEMPTS;
use crate::kind::Kind;
use crate::report::LogTail;
use crate::round::Rank;

impl Job {
    /// Checks a record that another node or the disk supplied. Callers do this before they merge the record.
    ///
    /// # Errors
    /// The first invalid field. The record must then not be used.
    pub fn validate(&self) -> Result<(), InvalidField> {
        match self.kind() {
            Kind::Job | Kind::QueueSetting => self.validate_job(None),
            Kind::Array => self.validate_job(Some(MAX_TASKS)),
            Kind::Flow | Kind::Schedule => self.validate_job(Some(usize::MAX)),
            Kind::File => self.validate_file(),
        }
    }

    fn validate_file(&self) -> Result<(), InvalidField> {
        if !self.attempts.is_empty() || self.stop.is_some() || self.seal.is_some() {
            return Err(InvalidField::new("file", "must not be a job"));
        }
        self.submission.file.as_deref().map_or(Ok(()), FileContent::validate)
    }

    /// `max_tasks` is the highest count in the field `tasks`, or `None` if the field must be absent.
    fn validate_job(&self, max_tasks: Option<usize>) -> Result<(), InvalidField> {
        self.spec().validate()?;
        self.changes.as_deref().map_or(Ok(()), Changes::validate)?;
        if self.attempts.len() > MAX_ATTEMPTS {
            return Err(InvalidField::new("attempts", format!("must be at most {MAX_ATTEMPTS}")));
        }
        if self.is_final() && (!self.state().is_terminal() || !self.clock.is_empty()) {
            return Err(InvalidField::new("seal", "must be absent unless the job has ended and the clock is empty"));
        }
        if let Some(progress) = &self.tasks
            && max_tasks.is_none_or(|max| progress.tasks.total() as usize > max)
        {
            return Err(InvalidField::new(
                "tasks",
                format!("must be absent, or count at most {MAX_TASKS} tasks of an array"),
            ));
        }
        if self.hook_tails().any(|tail| tail.size > MAX_TAIL_BYTES) {
            return Err(InvalidField::new("hook_of", "has a log tail that is too large"));
        }
        let known = |dot: &Dot| dot.counter > 0 && (self.is_final() || self.clock.get(&dot.actor) >= dot.counter);
        let max_number = self.max_attempt_number();
        for (dot, attempt) in &self.attempts {
            if !known(dot) || !known(&attempt.outcome.dot) {
                return Err(InvalidField::new("attempts", format!("attempt {dot} has a write that the clock lacks")));
            }
            if !(1..=max_number).contains(&attempt.claim.number) {
                let number = attempt.claim.number;
                let message = format!("attempt {dot} has number {number}, must be from 1 to {max_number}");
                return Err(InvalidField::new("attempts", message));
            }
            if attempt.outcome.reason.len() > MAX_REASON_BYTES {
                return Err(InvalidField::new("attempts", format!("the reason of attempt {dot} is too long")));
            }
            if let Some(round) = &attempt.round {
                let is_led = round.ranks.first().is_some_and(|first| first.executor == attempt.claim.executor);
                let is_valid = |rank: &Rank| {
                    rank.address.parse::<IpAddr>().is_ok()
                        && rank.end.as_ref().is_none_or(|end| end.reason.len() <= MAX_REASON_BYTES)
                };
                if !is_led || !round.ranks.iter().all(is_valid) {
                    return Err(InvalidField::new("attempts", format!("the ranks of attempt {dot} are invalid")));
                }
            }
            if let Some(progress) = &attempt.progress {
                progress.validate()?;
            }
            let has_impossible_end = |tail: LogTail| tail.offset.checked_add(tail.blob.size).is_none();
            let too_large = attempt.result.is_some_and(|result| result.size > MAX_RESULT_BYTES)
                || attempt.tails.blobs().any(|blob| blob.size > MAX_TAIL_BYTES)
                || [attempt.tails.stdout, attempt.tails.stderr].into_iter().flatten().any(has_impossible_end);
            if too_large {
                return Err(InvalidField::new(
                    "attempts",
                    format!("the result or a log tail of attempt {dot} is too large"),
                ));
            }
        }
        if let Some(checkpoint) = &self.checkpoint {
            checkpoint.validate()?;
            let is_of_dropped_attempt = (1..=self.dropped_attempts).contains(&checkpoint.number);
            if !self.attempts.contains_key(&checkpoint.claim) && !is_of_dropped_attempt {
                return Err(InvalidField::new("checkpoint", "must belong to an attempt of the job"));
            }
        }
        if self.stop.as_ref().is_some_and(|stop| !known(&stop.dot) || stop.reason.len() > MAX_REASON_BYTES) {
            return Err(InvalidField::new("stop", "the clock lacks its write, or its reason is too long"));
        }
        Ok(())
    }
}
