//! Counts ended jobs and measures waiting and run times, for the metrics of one node.
//!
//! - A node observes only what it writes itself. The node that starts a job's first attempt observes how long the job
//!   waited, the node that ran an attempt observes how long it ran, and the node whose write ends a job counts the job.
//!   So the sums over all nodes contain each job once.
//! - Jobs that run on both sides of a network partition can count twice.
//! - The numbers begin at zero with each start of the node.

use std::collections::BTreeMap;

use super::histogram::Histogram;
use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::job::{Job, JobState};

/// Counts and times of the jobs that a node has observed since its start.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct JobStatistics {
    /// How many jobs ended, by the state they ended in.
    pub ended: BTreeMap<JobState, u64>,
    /// The time from submit, or from the end of the job's `delay`, to the start of its first attempt.
    pub waiting_times: Histogram,
    /// The time from an attempt's start to its end, by the phase it ended in.
    pub run_times: BTreeMap<Phase, Histogram>,
}

impl JobStatistics {
    /// Compares a record before and after a write of this node, and counts what changed.
    pub(crate) fn observe_write(&mut self, before: &Job, after: &Job) {
        let state = after.state();
        if state.is_terminal() && !before.state().is_terminal() {
            *self.ended.entry(state).or_default() += 1;
        }
        if before.reused != after.reused {
            // The attempt has waited and run for another job.
            return;
        }
        let first_start = |record: &Job| record.attempts.values().filter_map(|attempt| attempt.started_at).min();
        if let (None, Some(started_at)) = (first_start(before), first_start(after)) {
            let ready_at = after.submission.submitted_at + after.spec().delay.unwrap_or_default();
            self.waiting_times.observe(started_at.since(ready_at));
        }
        // The end of a lost attempt is unknown, and so is its run time.
        let has_ended = |attempt: &Attempt| !attempt.is_live() && attempt.outcome.phase != Phase::Lost;
        for (claim, attempt) in after.attempts.iter().filter(|(_, attempt)| has_ended(attempt)) {
            let is_new = !before.attempts.get(claim).is_some_and(|known| has_ended(known));
            if let Some(started_at) = attempt.started_at.filter(|_| is_new) {
                let run_time = attempt.outcome.at.since(started_at);
                self.run_times.entry(attempt.outcome.phase).or_default().observe(run_time);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use flockwork_model::attempt::{AttemptOutcome, Exit};
    use flockwork_model::id::{Actor, Dot, Generation, NodeId, ObjectId};
    use flockwork_model::job::Submission;
    use flockwork_model::spec::Spec;
    use flockwork_model::time::Timestamp;

    fn dot(counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter }
    }

    /// Returns the record after `write`, which `statistics` has observed.
    fn written(statistics: &mut JobStatistics, record: &Job, write: impl FnOnce(&mut Job)) -> Job {
        let mut after = record.clone();
        write(&mut after);
        statistics.observe_write(record, &after);
        after
    }

    #[test]
    fn job_counts_once_with_its_waiting_time_and_each_run_time() {
        let seconds = |seconds: u64| Timestamp(1_700_000_000_000 + seconds * 1_000);
        let spec = Spec { delay: Some(Duration::from_secs(10)), retries: 1, ..Spec::default() };
        let submission = Submission::new(spec, seconds(0), NodeId(1), Vec::new());
        let record = Job::new(ObjectId(1), Arc::new(submission), dot(1));
        let end = |claim, counter, at, phase, code| {
            let (dot, at, exit) = (dot(counter), seconds(at), Some(Exit::Code(code)));
            move |record: &mut Job| {
                let outcome =
                    AttemptOutcome { phase, reported_by_executor: true, dot, at, exit, reason: String::new() };
                record.advance(claim, outcome);
            }
        };
        let mut statistics = JobStatistics::default();
        let record = written(&mut statistics, &record, |record| record.claim(dot(2), dot(2).actor, seconds(11)));
        let record = written(&mut statistics, &record, |record| record.start(dot(3), dot(2), seconds(12)));
        let record = written(&mut statistics, &record, end(dot(2), 4, 52, Phase::Failed, 1));
        assert_eq!((statistics.ended.len(), statistics.waiting_times.sum()), (0, Duration::from_secs(2)));
        let record = written(&mut statistics, &record, |record| record.claim(dot(5), dot(2).actor, seconds(53)));
        let record = written(&mut statistics, &record, |record| record.start(dot(6), dot(5), seconds(54)));
        let record = written(&mut statistics, &record, end(dot(5), 7, 56, Phase::Succeeded, 0));
        written(&mut statistics, &record, |_| ());

        assert_eq!(statistics.ended, [(JobState::Succeeded, 1)].into());
        assert_eq!(statistics.waiting_times.count(), 1);
        let run_times =
            statistics.run_times.iter().map(|(phase, times)| (*phase, times.count(), times.sum().as_secs()));
        assert_eq!(run_times.collect::<Vec<_>>(), [(Phase::Failed, 1, 40), (Phase::Succeeded, 1, 2)]);
        let up_to = |seconds| {
            let mut buckets = statistics.run_times[&Phase::Failed].cumulative();
            buckets.find(|(limit, _)| *limit == Duration::from_secs(seconds)).unwrap().1
        };
        assert_eq!((up_to(30), up_to(60), up_to(86_400)), (0, 1, 1));
    }
}
