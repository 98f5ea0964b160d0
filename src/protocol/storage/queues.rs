//! Counts the jobs of each queue, so that their owner runs no more of them at once than the limit allows.
//!
//! The counts follow from the records that this node holds. A job gives up its place when its record says that no
//! attempt runs any more, so no place can be lost. The `Dispatcher` applies the limit.
//!
//! The same records tell whether more jobs ran at once than allowed, as can happen during a network partition.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::attempt::Phase;
use flockwork_model::id::{Actor, Dot, Generation, NodeId, ObjectId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::queue::{Excess, MAX_RATE_WINDOW, Queue, QueueStatus, Rate};
use flockwork_model::request::MAX_QUEUES;
use flockwork_model::time::Timestamp;

use crate::invariant::{BrokenInvariant, ensure_equal};
use crate::lifecycle::exclusive_attempt_may_still_run;

/// Two attempts count as simultaneous only if they overlap for longer than this, because the clocks of two nodes
/// differ.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(500);

/// Two times with too many jobs are reported as one if fewer jobs ran for at most this long between them.
const EXCESS_GAP: Duration = Duration::from_secs(10);

/// The number of latest claims in which a queue searches for too many simultaneous jobs.
const MAX_CLAIMS_SEARCHED: usize = 10_000;

/// The queues of all jobs that this node holds.
#[derive(Debug, Default)]
pub struct Queues(BTreeMap<String, Members>);

/// The jobs of one queue.
#[derive(Debug, Default)]
struct Members {
    records: usize,
    /// The live attempts, by the time of their claim. After a network partition, one job can have two.
    running: BTreeSet<(Timestamp, Dot)>,
    /// The claims of the last day, by their time, with the ends of their attempts. They stay when their records expire,
    /// because they count for the rate.
    claims: BTreeMap<(Timestamp, Dot), Option<Timestamp>>,
    /// The highest limit of any job so far.
    highest_limit: u32,
    /// Exclusive jobs without a live attempt, whose last one was marked as lost. Its executor may be cut off and not
    /// have stopped it yet.
    uncertain: BTreeSet<ObjectId>,
    /// Pending jobs by the time of their submit.
    waiting: BTreeSet<(Timestamp, ObjectId)>,
    /// The limits and rates for all jobs, by their priority and the time of their submit. The last one counts. So a pause
    /// with a higher priority outlasts a new limit.
    set_limits: BTreeMap<(i32, Timestamp, ObjectId), (u32, Option<Rate>)>,
    /// Each limit that a job names which has not ended, with the number of such jobs.
    limits: BTreeMap<u32, u32>,
    last_fence: u64,
}

impl Members {
    /// The limit for all jobs, and the job that set it.
    fn set_limit(&self) -> Option<(ObjectId, u32)> {
        self.set_limits.last_key_value().map(|((.., job), (limit, _))| (*job, *limit))
    }

    /// How many jobs may start within a time.
    fn rate(&self) -> Option<Rate> {
        self.set_limits.last_key_value().and_then(|(_, (_, rate))| *rate)
    }

    /// Notes the claims of a record. A returned attempt never ran, so it does not count.
    fn note_claims(&mut self, record: &Job) {
        for (dot, attempt) in &record.attempts {
            if attempt.outcome.phase == Phase::Returned {
                self.claims.remove(&(attempt.claim.at, *dot));
            } else {
                self.claims.insert((attempt.claim.at, *dot), (!attempt.is_live()).then_some(attempt.outcome.at));
            }
        }
        while let (Some(((oldest, _), _)), Some(((newest, _), _))) =
            (self.claims.first_key_value(), self.claims.last_key_value())
            && newest.since(*oldest) > MAX_RATE_WINDOW
        {
            self.claims.pop_first();
        }
    }

    /// Returns the last time in which more jobs ran at once than the highest of their limits allows.
    fn excess(&self) -> Option<Excess> {
        const STILL_RUNS: Timestamp = Timestamp(u64::MAX);
        let limit = self.highest_limit as usize;
        let mut found: Option<Excess> = None;
        let mut ends: BTreeSet<(Timestamp, Dot)> = BTreeSet::new();
        let skipped = self.claims.len().saturating_sub(MAX_CLAIMS_SEARCHED);
        for ((from, claim), ended_at) in self.claims.iter().skip(skipped) {
            while ends.first().is_some_and(|(end, _)| *end <= *from + CLOCK_TOLERANCE) {
                ends.pop_first();
            }
            let end = ended_at.unwrap_or(STILL_RUNS);
            if end <= *from + CLOCK_TOLERANCE {
                continue;
            }
            ends.insert((end, *claim));
            // A single owner keeps the limit. Its claims seem to overlap only if clocks are wrong.
            let has_two_owners = ends.iter().any(|(_, other)| other.actor.node != claim.actor.node);
            if ends.len() <= limit || !has_two_owners {
                continue;
            }
            // So many attempts must end until no more run than allowed.
            let until = ends.iter().nth(ends.len() - limit - 1).map(|(end, _)| *end).filter(|end| *end != STILL_RUNS);
            let running = ends.len() as u32;
            let last = found.filter(|last| last.until.is_none_or(|until| *from <= until + EXCESS_GAP));
            found = Some(Excess {
                running: last.map_or(running, |last| last.running.max(running)),
                limit: self.highest_limit,
                from: last.map_or(*from, |last| last.from),
                until,
            });
        }
        found
    }

    fn limit(&self) -> Option<u32> {
        let of_jobs = self.limits.last_key_value().map(|(limit, _)| *limit);
        self.set_limit().map(|(_, limit)| limit).or(of_jobs)
    }
}

fn order_of_setting(record: &Job) -> (i32, Timestamp, ObjectId) {
    (record.spec().priority, record.submission.submitted_at, record.id)
}

fn live_attempts(record: &Job) -> impl Iterator<Item = (Timestamp, Dot)> {
    let live = record.attempts.iter().filter(|(_, attempt)| attempt.is_live());
    live.map(|(dot, attempt)| (attempt.claim.at, *dot))
}

impl Queues {
    /// Adds a record, if its job is in a queue.
    pub fn insert(&mut self, record: &Job) {
        let Some(queue) = record.spec().queue.as_ref().filter(|_| !record.has_tasks()) else {
            return;
        };
        let members = self.0.entry(queue.name.clone()).or_default();
        members.records += 1;
        members.highest_limit = members.highest_limit.max(queue.limit);
        let state = record.state();
        if queue.for_all {
            if !state.is_terminal() {
                members.set_limits.insert(order_of_setting(record), (queue.limit, queue.rate));
            }
            return;
        }
        members.running.extend(live_attempts(record));
        members.note_claims(record);
        if exclusive_attempt_may_still_run(record) {
            members.uncertain.insert(record.id);
        }
        if state == JobState::Pending {
            members.waiting.insert((record.submission.submitted_at, record.id));
        }
        if !state.is_terminal() {
            *members.limits.entry(queue.limit).or_default() += 1;
        }
        let fences = record.attempts.values().filter_map(|attempt| attempt.claim.queue_fence);
        members.last_fence = fences.fold(members.last_fence, u64::max);
    }

    /// Removes a record. It must be equal to the inserted one.
    pub fn remove(&mut self, record: &Job) {
        let Some(queue) = record.spec().queue.as_ref().filter(|_| !record.has_tasks()) else {
            return;
        };
        let Some(members) = self.0.get_mut(&queue.name) else {
            return;
        };
        members.records -= 1;
        for attempt in live_attempts(record) {
            members.running.remove(&attempt);
        }
        members.uncertain.remove(&record.id);
        members.waiting.remove(&(record.submission.submitted_at, record.id));
        members.set_limits.remove(&order_of_setting(record));
        if !queue.for_all
            && !record.state().is_terminal()
            && let Some(count) = members.limits.get_mut(&queue.limit)
        {
            *count -= 1;
            if *count == 0 {
                members.limits.remove(&queue.limit);
            }
        }
        if members.records == 0 {
            self.0.remove(&queue.name);
        }
    }

    /// Compares with queues that were just built from the records. Past claims, limits and fences outlast their records.
    pub(super) fn check_against(&self, fresh: &Self) -> Result<(), BrokenInvariant> {
        ensure_equal("names of queues", Vec::from_iter(self.0.keys()), Vec::from_iter(fresh.0.keys()))?;
        for (kept, fresh) in self.0.values().zip(fresh.0.values()) {
            ensure_equal("records of a queue", kept.records, fresh.records)?;
            ensure_equal("running attempts of a queue", &kept.running, &fresh.running)?;
            ensure_equal("lost exclusive jobs of a queue", &kept.uncertain, &fresh.uncertain)?;
            ensure_equal("waiting jobs of a queue", &kept.waiting, &fresh.waiting)?;
            ensure_equal("limits of a queue", (&kept.set_limits, &kept.limits), (&fresh.set_limits, &fresh.limits))?;
        }
        Ok(())
    }

    /// The number of attempts in the queue that run. The lost attempt of an exclusive job counts if `may_still_run`
    /// accepts the job.
    pub fn running(&self, queue: &str, may_still_run: impl Fn(ObjectId) -> bool) -> usize {
        self.0.get(queue).map_or(0, |members| {
            members.running.len() + members.uncertain.iter().filter(|job| may_still_run(**job)).count()
        })
    }

    /// How many jobs may run at once, according to a job of this queue and to the limit that was set for all.
    pub fn limit(&self, queue: &Queue) -> u32 {
        self.0.get(&queue.name).and_then(Members::set_limit).map_or(queue.limit, |(_, limit)| limit)
    }

    /// How many more jobs of the queue may start now, according to its rate. `None` if it has no rate.
    ///
    /// Claims that lie in the future by less than a window count too: the clock of an earlier owner may be ahead.
    pub fn starts_left(&self, queue: &str, now: Timestamp) -> Option<usize> {
        let members = self.0.get(queue)?;
        let Rate { starts, window } = members.rate()?;
        let first = Dot { actor: Actor { node: NodeId(0), generation: Generation(0) }, counter: 0 };
        // The beginning of the window does not belong to it.
        let begin = now - window + Duration::from_millis(1);
        let recent = members.claims.range((begin, first)..(now + window, first)).count();
        Some((starts as usize).saturating_sub(recent))
    }

    /// Returns the fence of the next attempt in the queue: a number that grows with every attempt. It is the time in
    /// milliseconds since 1970 or more, so it also grows when all older jobs of the queue have expired.
    pub fn next_fence(&self, queue: &str, now: Timestamp) -> u64 {
        self.0.get(queue).map_or(0, |members| members.last_fence.saturating_add(1)).max(now.0)
    }

    /// Returns the queues with jobs that have not ended, and those in which too many jobs have run. Their names must be
    /// accepted by `is_wanted`.
    pub fn statuses(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<QueueStatus> {
        let status = |(name, members): (&String, &Members)| {
            let excess = members.excess();
            Some(QueueStatus {
                name: name.clone(),
                limit: members.limit().or(excess.map(|excess| excess.limit))?,
                set_by: members.set_limit().map(|(job, _)| job),
                rate: members.rate(),
                running: members.running.len() as u32,
                waiting: members.waiting.len() as u32,
                oldest_waiting: members.waiting.first().map(|(submitted_at, _)| *submitted_at),
                excess,
            })
        };
        self.0.iter().filter(|(name, _)| is_wanted(name)).filter_map(status).take(MAX_QUEUES).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    use flockwork_model::attempt::{AttemptOutcome, Exit};
    use flockwork_model::job::Submission;
    use flockwork_model::spec::{OnPartition, Spec};

    const ME: Actor = Actor { node: NodeId(1), generation: Generation(1) };

    fn dot(counter: u64) -> Dot {
        Dot { actor: ME, counter }
    }

    fn job(id: u128, on_partition: OnPartition) -> Job {
        let queue = Some(Queue { name: "db".into(), limit: 2, for_all: false, rate: None });
        let spec = Spec { command: vec!["true".into()], queue, on_partition, ..Spec::default() };
        Job::new(ObjectId(id), Arc::new(Submission::new(spec, Timestamp(id as u64), ME.node, vec![ME.node])), dot(1))
    }

    /// Claims an attempt with this fence, and marks it as lost if `is_lost`.
    fn attempted(mut job: Job, fence: u64, is_lost: bool) -> Job {
        let claim = dot(100 * job.id.0 as u64);
        job.claim_in_queue(claim, ME, Timestamp(5), Some(fence));
        if is_lost {
            let (at, reason) = (Timestamp(6), String::new());
            let outcome = AttemptOutcome {
                phase: Phase::Lost,
                reported_by_executor: false,
                dot: dot(999),
                at,
                exit: None,
                reason,
            };
            job.advance(claim, outcome);
        }
        job
    }

    #[test]
    fn excess_is_remembered_with_its_length() {
        let mut queues = Queues::default();
        let mut jobs: Vec<Job> = (1..=2).map(|id| attempted(job(id, OnPartition::Run), 1, false)).collect();
        // The owner on the other side of a network partition has started the third job.
        let mut third = job(3, OnPartition::Run);
        let other_owner = Actor { node: NodeId(2), ..ME };
        third.claim_in_queue(Dot { actor: other_owner, counter: 300 }, ME, Timestamp(5), Some(1));
        jobs.push(third);
        jobs.iter().for_each(|job| queues.insert(job));
        let excess = |queues: &Queues| queues.statuses(|_| true)[0].excess;
        let expected = Excess { running: 3, limit: 2, from: Timestamp(5), until: None };
        assert_eq!(excess(&queues), Some(expected));
        // The first job ends after 2 s, and the others after 3 s. Another job in the meantime changes nothing.
        let ended = |job: &Job, at: u64| {
            let claim = *job.attempts.keys().next().expect("it was claimed");
            let (exit, reason) = (Some(Exit::Code(0)), String::new());
            let (phase, at) = (Phase::Succeeded, Timestamp(at));
            let mut job = job.clone();
            job.advance(claim, AttemptOutcome { phase, reported_by_executor: true, dot: dot(999), at, exit, reason });
            job
        };
        for (job, at) in jobs.iter().zip([2_005, 3_005, 3_005]) {
            queues.remove(job);
            queues.insert(&ended(job, at));
        }
        assert_eq!(excess(&queues), Some(Excess { until: Some(Timestamp(2_005)), ..expected }));
    }

    #[test]
    fn jobs_that_follow_each_other_are_no_excess() {
        let mut queues = Queues::default();
        for id in 1..=9 {
            let mut job = job(id, OnPartition::Run);
            let (claim, from) = (dot(100 * id as u64), 1_000 * id as u64);
            job.claim_in_queue(claim, ME, Timestamp(from), Some(1));
            // The clock of the executor is 100 ms ahead of that of the owner.
            let outcome = AttemptOutcome {
                phase: Phase::Failed,
                reported_by_executor: true,
                dot: dot(999),
                at: Timestamp(from + 2_100),
                exit: Some(Exit::Code(1)),
                reason: String::new(),
            };
            job.advance(claim, outcome);
            queues.insert(&job);
        }
        assert!(queues.statuses(|_| true).iter().all(|queue| queue.excess.is_none()));
    }

    #[test]
    fn last_limit_for_all_counts_until_its_job_ends() {
        let mut queues = Queues::default();
        queues.insert(&job(1, OnPartition::Run));
        let of_job = Queue { name: "db".into(), limit: 2, for_all: false, rate: None };
        let set = |id: u128, limit| {
            let mut job = job(id, OnPartition::Run);
            let submission = Submission::clone(&job.submission);
            let spec = Spec { queue: Some(Queue { limit, for_all: true, ..of_job.clone() }), ..submission.spec };
            job.submission = Arc::new(Submission { spec, ..submission });
            job
        };
        let (wide, paused) = (set(2, 20), set(3, 0));
        queues.insert(&wide);
        queues.insert(&paused);
        let status = &queues.statuses(|_| true)[0];
        assert_eq!((queues.limit(&of_job), status.limit, status.waiting, status.set_by), (0, 0, 1, Some(paused.id)));
        queues.remove(&paused);
        assert_eq!(queues.limit(&of_job), 20);
        queues.remove(&wide);
        assert_eq!(queues.limit(&of_job), 2);
    }

    #[test]
    fn rate_counts_the_starts_within_its_window() {
        let mut queues = Queues::default();
        let mut setter = job(1, OnPartition::Run);
        let submission = Submission::clone(&setter.submission);
        let rate = Some("2/1m".parse().unwrap());
        let queue = Some(Queue { name: "db".into(), limit: 9, for_all: true, rate });
        setter.submission = Arc::new(Submission { spec: Spec { queue, ..submission.spec.clone() }, ..submission });
        queues.insert(&setter);
        let left = |queues: &Queues, second: u64| queues.starts_left("db", Timestamp(second * 1_000 + 5));
        assert_eq!((left(&queues, 0), queues.starts_left("other", Timestamp(0))), (Some(2), None));
        // The first job has ended and expired, and its start still counts.
        let first = attempted(job(2, OnPartition::Run), 1, true);
        queues.insert(&first);
        queues.remove(&first);
        queues.insert(&attempted(job(3, OnPartition::Run), 2, false));
        assert_eq!((left(&queues, 0), left(&queues, 59), left(&queues, 60)), (Some(0), Some(0), Some(2)));
    }

    #[test]
    fn places_follow_from_the_records() {
        let mut queues = Queues::default();
        let (waiting, running) = (job(1, OnPartition::Run), attempted(job(2, OnPartition::Run), 7, false));
        let lost = attempted(job(3, OnPartition::Run), 9, true);
        let exclusive = attempted(job(4, OnPartition::Pause), 8, true);
        for record in [&waiting, &running, &lost, &exclusive] {
            queues.insert(record);
        }
        assert_eq!((queues.running("db", |_| true), queues.running("db", |_| false)), (2, 1));
        assert_eq!((queues.next_fence("db", Timestamp(3)), queues.next_fence("db", Timestamp(99))), (10, 99));
        let status = &queues.statuses(|_| true)[0];
        assert_eq!((status.running, status.waiting, status.oldest_waiting), (1, 3, Some(Timestamp(1))));
        assert_eq!(queues.statuses(|name| name != "db"), []);
        for record in [&waiting, &running, &lost, &exclusive] {
            queues.remove(record);
        }
        assert!(queues.0.is_empty());
    }
}
