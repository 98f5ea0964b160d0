//! Reads the recent history of a service from its record, and keeps the record of a job with `restart` small.
//!
//! - A service can run for years, so only its *present series* says how it fares: the attempts since its last stable one.
//! - A job with `restart` has no limit for its attempts, so its owner drops the old ones. All copies drop the attempts up
//!   to [`Job::dropped_attempts`], which merges by maximum. So an old copy cannot bring them back.

use std::time::Duration;

use super::Job;
use crate::attempt::{Attempt, Phase};

/// A service that has run for this long was healthy, so its end begins a new series.
pub const STABLE_TIME: Duration = Duration::from_mins(10);

/// The number of attempts that a job with `restart` keeps, with their logs and files.
pub const KEPT_ATTEMPTS: u32 = 100;

impl Job {
    /// The attempts that say how the job fares now: of a service its present series, and of any other job all.
    pub fn recent_attempts(&self) -> impl Iterator<Item = &Attempt> {
        let first = self.last_stable_number();
        self.attempts.values().map(|attempt| &**attempt).filter(move |attempt| Some(attempt.claim.number) >= first)
    }

    fn last_stable_number(&self) -> Option<u32> {
        if !self.spec().is_service() {
            return None;
        }
        let was_stable =
            |attempt: &Attempt| attempt.started_at.is_some_and(|at| attempt.outcome.at.since(at) >= STABLE_TIME);
        self.attempts.values().filter(|attempt| was_stable(attempt)).map(|attempt| attempt.claim.number).max()
    }

    /// Whether the backoff follows this attempt. With `restart`, it follows a loss too, because no limit ends a job that
    /// crashes its nodes.
    pub fn backs_off_after(&self, attempt: &Attempt) -> bool {
        attempt.outcome.phase == Phase::Failed || self.spec().restart && attempt.phase() == Phase::Lost
    }

    /// The number of failures by which the backoff grows. If a series fills the record, all dropped attempts count too.
    pub fn failures_in_a_row(&self) -> u32 {
        if !self.spec().is_service() {
            return self.failures();
        }
        let dropped = if self.last_stable_number().is_none() { self.dropped_attempts } else { 0 };
        let kept = self.recent_attempts().filter(|attempt| self.backs_off_after(attempt)).count();
        dropped.saturating_add(kept as u32)
    }

    /// Drops all but the last `kept` attempts of a job with `restart`. The caller does this in the write of a claim.
    pub fn drop_old_attempts(&mut self, kept: u32) {
        if self.spec().restart && !self.is_final() {
            let last = self.attempts.values().map(|attempt| attempt.claim.number).max().unwrap_or(0);
            self.drop_attempts_up_to(last.saturating_sub(kept));
        }
    }

    pub(super) fn drop_attempts_up_to(&mut self, number: u32) {
        let dropped = self.dropped_attempts.max(number);
        if dropped > 0 {
            self.dropped_attempts = dropped;
            self.attempts.retain(|_, attempt| attempt.claim.number > dropped);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::attempt::{AttemptOutcome, Exit, LostMark};
    use crate::blob::Blob;
    use crate::id::{Actor, Dot, Generation, NodeId, ObjectId};
    use crate::job::{JobState, MAX_ATTEMPT_NUMBER, Seal, StopKind, StopRequest, Submission};
    use crate::report::Checkpoint;
    use crate::spec::Spec;
    use crate::time::Timestamp;

    const ME: Actor = Actor { node: NodeId(1), generation: Generation(1) };
    const START: Timestamp = Timestamp(1);

    fn next_dot(job: &Job) -> Dot {
        Dot { actor: ME, counter: job.clock.get(&ME) + 1 }
    }

    fn service() -> Job {
        let spec = Spec { command: vec!["server".into()], restart: true, ..Spec::default() };
        let submission = Submission::new(spec, START, ME.node, vec![ME.node]);
        Job::new(ObjectId(1), Arc::new(submission), Dot { actor: ME, counter: 1 })
    }

    fn start(job: &mut Job) -> Dot {
        let claim = next_dot(job);
        job.claim(claim, ME, START);
        job.drop_old_attempts(KEPT_ATTEMPTS);
        job.start(next_dot(job), claim, START);
        claim
    }

    /// Lets an attempt exit with 0 after `time`.
    fn run(job: &mut Job, time: Duration) -> Dot {
        let claim = start(job);
        let (phase, exit) = (Phase::Succeeded, Some(Exit::Code(0)));
        let (dot, at) = (next_dot(job), START + time);
        job.advance(claim, AttemptOutcome { phase, reported_by_executor: true, dot, at, exit, reason: String::new() });
        claim
    }

    fn crash(job: &mut Job, times: u32) {
        for _ in 0..times {
            run(job, Duration::ZERO);
        }
    }

    fn merged(one: &Job, other: &Job) -> Job {
        let mut merged = one.clone();
        merged.merge(other);
        merged
    }

    #[test]
    fn only_a_stop_ends_a_job_with_restart() {
        let mut job = service();
        let claim = run(&mut job, Duration::ZERO);
        assert_eq!(job.attempts[&claim].phase(), Phase::Failed);
        for _ in 0..10 {
            let claim = start(&mut job);
            job.mark_lost(next_dot(&job), claim, LostMark::Firm, START, String::new());
        }
        job.seal(Seal { expires_hour: 1, dot: next_dot(&job), at: START });
        assert_eq!((job.state(), job.is_final(), job.failures_in_a_row()), (JobState::Pending, false, 11));
        let (kind, dot) = (StopKind::Cancelled, next_dot(&job));
        job.request_stop(StopRequest { kind, dot, at: START, reason: String::new(), skipped: false });
        assert_eq!(job.state(), JobState::Cancelled);
    }

    #[test]
    fn copy_with_a_success_does_not_end_a_job_with_restart() {
        let mut job = service();
        let claim = start(&mut job);
        let mut other = job.clone();
        other.attempts.get_mut(&claim).unwrap().outcome.phase = Phase::Succeeded;
        assert_eq!([merged(&job, &other).state(), merged(&other, &job).state()], [JobState::Pending; 2]);
    }

    #[test]
    fn stable_run_begins_a_new_series() {
        let mut job = service();
        crash(&mut job, 150);
        assert_eq!(job.failures_in_a_row(), 150);
        run(&mut job, STABLE_TIME);
        assert_eq!((job.failures_in_a_row(), job.recent_attempts().count()), (1, 1));
    }

    #[test]
    fn dropped_attempts_return_in_no_order_of_merges() {
        let mut job = service();
        let copies = [20, 110, 30].map(|times| {
            crash(&mut job, times);
            job.clone()
        });
        assert_eq!((job.attempts.len(), job.dropped_attempts), (KEPT_ATTEMPTS as usize, 60));
        for [one, two, three] in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            assert_eq!(merged(&merged(&copies[one], &copies[two]), &copies[three]), job);
        }
        let (claim, attempt) = copies[0].attempts.first_key_value().unwrap();
        let mut recalled = job.clone();
        recalled.recall(*claim, Attempt::clone(attempt));
        assert_eq!(recalled, job);
    }

    #[test]
    fn checkpoint_outlasts_its_attempt() {
        let mut job = service();
        let (claim, blob) = (run(&mut job, Duration::ZERO), Blob::new(b"state".to_vec()).reference());
        let saved =
            Checkpoint { chain: 0, number: 1, node: ME.node, serial: 1, claim, blob, saved_at: START, stored: None };
        assert!(job.save_checkpoint(next_dot(&job), saved.clone()));
        crash(&mut job, KEPT_ATTEMPTS);
        assert!(!job.attempts.contains_key(&claim));
        assert_eq!((job.checkpoint(), job.validate()), (Some(&saved), Ok(())));
    }

    #[test]
    fn numbers_of_attempts_pass_the_limit_of_other_jobs() {
        let mut job = service();
        let claim = run(&mut job, Duration::ZERO);
        job.attempts.get_mut(&claim).unwrap().claim.number = MAX_ATTEMPT_NUMBER;
        crash(&mut job, 2 * KEPT_ATTEMPTS);
        assert_eq!(
            (job.attempts.len(), job.state(), job.validate()),
            (KEPT_ATTEMPTS as usize, JobState::Pending, Ok(()))
        );
    }
}
