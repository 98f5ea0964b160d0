//! Chooses the success that counts if a job has several, and says whether files of another one were read.
//!
//! A job succeeds twice if both sides of a network partition run it. All readers take their choice from
//! [`Job::counted_success`]:
//!
//! 1. The newest success that an owner with a majority has [accepted](Attempt::is_accepted).
//! 2. Otherwise the oldest success whose files [were read](Attempt::was_read).
//! 3. Otherwise the oldest success. Records of versions before 0.10.0 have neither flag.
//!
//! No order of the attempts alone would do. The oldest success may arrive last, with a node that returns from a cut. And
//! the newest one may end after a client has seen the oldest.

use super::Job;
use crate::attempt::{Attempt, Phase};
use crate::id::{Dot, ObjectId};
use crate::notes::{Note, NoteKind};

/// The feature level from which nodes follow the flags. An older node would choose the oldest success.
pub const ACCEPTED_SUCCESS_LEVEL: u16 = 9;

impl Job {
    fn successes(&self) -> impl Iterator<Item = (Dot, &Attempt)> {
        let attempts = self.attempts.iter().map(|(claim, attempt)| (*claim, &**attempt));
        attempts.filter(|(_, attempt)| attempt.outcome.phase == Phase::Succeeded)
    }

    /// The success that counts, with the write id of its claim.
    #[doc(hidden)]
    pub fn counted_success(&self) -> Option<(Dot, &Attempt)> {
        let accepted = self.successes().filter(|(_, attempt)| attempt.is_accepted);
        accepted
            .max_by_key(|(_, attempt)| attempt.fence())
            .or_else(|| self.successes().min_by_key(|(_, attempt)| (!attempt.was_read, attempt.fence())))
    }

    /// Whether a second attempt has succeeded, or may still report a success.
    #[doc(hidden)]
    pub fn may_have_two_successes(&self) -> bool {
        let attempts = self.attempts.values();
        attempts.filter(|attempt| attempt.outcome.phase == Phase::Succeeded || !attempt.is_reported()).count() > 1
    }

    /// Whether files were read that are not the result any more, of this job or of one of its tasks or steps.
    #[doc(hidden)]
    pub fn has_replaced_result(&self) -> bool {
        let Some((counted_claim, counted)) = self.counted_success() else { return self.has_replaced_part };
        self.successes().any(|(claim, other)| {
            // A majority does not record its reads, because it expects its success to stay.
            let may_have_been_read = other.was_read || other.is_accepted;
            claim != counted_claim
                && may_have_been_read
                && self.layers_up_to(Some(other), true) != self.layers_up_to(Some(counted), true)
        })
    }

    /// The note that makes a job with a [replaced result](Self::has_replaced_result) incomplete.
    #[doc(hidden)]
    pub fn note_of_replaced_result(&self) -> Option<Note> {
        let subject = if self.has_replaced_part { "one of its jobs" } else { "it" };
        // After a retry of the step alone, the later steps would still have the old files.
        let retry = if self.submission.flow.is_some() { "retry FLOW" } else { "retry" };
        self.has_replaced_result().then(|| {
            let text = format!(
                "{subject} has succeeded twice while the network was cut, and the files that do not count were read: \
                 `flockwork {retry}` runs it again"
            );
            Note::new(NoteKind::ReplacedResult, text)
        })
    }

    /// The array or the schedule of a task, or the flow of a step.
    #[doc(hidden)]
    pub fn parent(&self) -> Option<ObjectId> {
        self.submission.task_of.map(|task| task.array).or(self.submission.flow)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::attempt::{AttemptOutcome, Exit};
    use crate::blob::Blob;
    use crate::file::FileRef;
    use crate::id::{Actor, Generation, NodeId};
    use crate::job::Submission;
    use crate::report::{LogTails, ResultRef};
    use crate::spec::Spec;
    use crate::time::Timestamp;

    fn dot(counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter }
    }

    /// A job with one success for each text, the oldest first. `a` means accepted, `r` read, and `=` the same files as all such.
    fn job(successes: &[&str]) -> Job {
        let at = Timestamp(1);
        let spec = Spec { cache: true, ..Spec::default() };
        let mut job = Job::new(ObjectId(1), Arc::new(Submission::new(spec, at, NodeId(1), Vec::new())), dot(1));
        for (number, flags) in (1..).zip(successes) {
            let (claim, end) = (dot(number * 10), dot(number * 10 + 1));
            job.claim(claim, claim.actor, at);
            let (phase, exit, reason) = (Phase::Succeeded, Some(Exit::Code(0)), String::new());
            job.advance(claim, AttemptOutcome { phase, reported_by_executor: true, dot: end, at, exit, reason });
            let id = ObjectId(if flags.contains('=') { 0 } else { number.into() });
            job.save_files(end, claim, FileRef { id, size: 1, executable: false });
            job.update_attempt(end, claim, |attempt| {
                attempt.is_accepted = flags.contains('a');
                attempt.was_read = flags.contains('r');
            });
        }
        job
    }

    #[test]
    fn flags_decide_which_success_counts_and_whether_the_job_is_incomplete() {
        for (successes, counted, is_incomplete) in [
            (&["", ""][..], 1, false),
            (&["", "a"], 2, false),
            (&["a", ""], 1, false),
            (&["", "r"], 2, false),
            (&["", "r", "r"], 2, true),
            (&["r", "a"], 2, true),
            (&["a", "r"], 1, true),
            (&["a", "a"], 2, true),
            (&["r=", "a="], 2, false),
            (&["ra"], 1, false),
        ] {
            let job = job(successes);
            assert_eq!(job.representative_attempt().unwrap().claim.number, counted, "{successes:?}");
            assert_eq!(job.file_layers(), [job.attempts[&dot(u64::from(counted) * 10)].files.unwrap()]);
            assert_eq!((job.is_incomplete(), job.is_reusable()), (is_incomplete, !is_incomplete), "{successes:?}");
        }
    }

    #[test]
    fn success_borrows_no_result_from_another_success() {
        let mut job = job(&["", "a"]);
        let result = ResultRef::posted(1, Blob::new("of the other side").reference());
        job.save_result_and_tails(dot(99), dot(10), Some(result), LogTails::default());
        assert_eq!(job.result(), None);
    }

    #[test]
    fn copy_of_a_success_from_the_small_side_of_a_cut_is_not_offered() {
        for is_cut_off in [false, true] {
            let (mut original, mut copy) = (job(&[""]), job(&[]));
            original.update_attempt(dot(99), dot(10), |attempt| attempt.cut_off = is_cut_off);
            copy.reuse(dot(100), &original.offer_for_reuse(original.cache_key().unwrap(), NodeId(1)).unwrap());
            assert_eq!(copy.is_reusable(), !is_cut_off);
        }
    }

    #[test]
    fn reused_attempt_has_no_flags() {
        let job = job(&["ra"]);
        let offered = job.offer_for_reuse(job.cache_key().unwrap(), NodeId(1)).unwrap().attempt;
        assert!(!offered.is_accepted && !offered.was_read);
    }
}
