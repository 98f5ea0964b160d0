//! Lets the owner of an array claim short tasks before their executors have a free slot.
//!
//! A pod starts only when its claim is on disk, and this takes longer than a very short task runs. An *early claim* is
//! stored while other tasks still use the slots. So the next task starts as soon as one ends.
//!
//! Single jobs that one request has submitted with the same program and needs count as the tasks of one array here, see
//! [`group_of`].
//!
//! [`TaskRates`] decides for the owner:
//!
//! - Only arrays whose latest tasks were all short get early claims.
//! - An executor has at most as many early claims as it has ended tasks of the array within `LOOKAHEAD`.
//! - Early claims need no offer. They are made in batches, which share messages and commits.
//! - An executor that returns a task gets no further early claims of that array.
//!
//! [`EarlyClaims`] decides for the executor:
//!
//! - An early claim has no capacity until its pod starts. The node never runs more pods than it has slots.
//! - An early claim that gets no slot within `SLOT_TIMEOUT` is returned, so that another node can run the task.
//! - The shortest tasks get a slot as a *sequence*: the executor starts each when the one before has ended, and reports
//!   them together. Otherwise the node would spend more time between two such tasks than they run.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::id::{AttemptKey, Dot, NodeId, ObjectId};
use flockwork_model::job::{Job, Submission, Version};
use flockwork_model::spec::{Driver, Spec};
use flockwork_model::time::Moment;

/// The longest run time of a short task. Longer tasks gain little.
const MAX_SHORT_RUN_TIME: Duration = Duration::from_millis(750);
/// How many short tasks in a row allow one more early claim. So arrays with many long tasks get few early claims.
const SHORT_TASKS_PER_CLAIM: usize = 8;
/// For how long the early claims of an executor keep it busy. A job with a higher priority waits until they have started.
const LOOKAHEAD: Duration = Duration::from_millis(600);
/// The next batch is due when the early claims that are left last for only this long. It must be stored by then.
const BATCH_LEAD: Duration = Duration::from_millis(100);
/// The maximum number of early claims for each slot: one sequence runs, the next one is ready, and a third is stored.
const MAX_CLAIMS_PER_SLOT: usize = 3 * MAX_SEQUENCE_PODS;
/// The longest run time of a task after which the next tasks start as a sequence.
const MAX_SEQUENCE_RUN_TIME: Duration = Duration::from_millis(5);
/// The maximum number of pods in a sequence.
pub const MAX_SEQUENCE_PODS: usize = 24;
/// The number of groups of single jobs that an owner observes.
const MAX_GROUPS_OF_SINGLE_JOBS: usize = 16;
/// How long an early claim may wait for a slot.
const SLOT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the array of a task that may be claimed early.
///
/// An early claim counts as a running attempt. Therefore tasks are left out if that would take a place in a queue, delay
/// an exclusive job, or fail the job when the node dies. Input files and containers take time that the run time does not
/// show. A service needs a free port, and not only a slot.
pub fn array_of_eligible(task: &Job) -> Option<ObjectId> {
    task.submission.task_of.and(group_of_eligible(task))
}

/// Like [`array_of_eligible`], but a single job may be claimed early too. Returns its [group](group_of).
pub fn group_of_eligible(task: &Job) -> Option<ObjectId> {
    let spec = task.spec();
    let is_eligible = !task.is_hook()
        && spec.lost_limit > 0
        && spec.driver != Driver::Container
        && spec.first_set(|field| !field.allows_early_claim).is_none();
    is_eligible.then(|| group_of(task))
}

/// Returns the array of a task. For a single job, returns an id that it shares with the similar jobs of its submit.
pub fn group_of(job: &Job) -> ObjectId {
    let Submission { spec, submitted_at, coordinator, task_of, .. } = &*job.submission;
    let of_submit = || {
        let program = (spec.command.first(), &spec.handler, &spec.user);
        let similar = rmp_serde::to_vec(&(submitted_at, coordinator, program, spec.need())).unwrap_or_default();
        ObjectId(Version::of(&similar).0)
    };
    task_of.map_or_else(of_submit, |task| task.array)
}

/// Whether the pod of a task with this spec can be part of a sequence: it is a process that needs no input from the node,
/// and whose end needs no search for the processes of another user.
pub fn fits_into_sequence(spec: &Spec) -> bool {
    spec.first_set(|field| !field.allows_sequence).is_none()
}

/// Returns for how long the pod of an ended attempt ran. `None` if it never started.
pub fn run_time(attempt: &Attempt) -> Option<Duration> {
    attempt.started_at.map(|started_at| attempt.outcome.at.since(started_at))
}

/// How fast each executor ends the tasks of the arrays that this node owns.
#[derive(Debug, Default)]
pub struct TaskRates {
    groups: BTreeMap<ObjectId, ArrayRates>,
    /// The groups of single jobs among them, the oldest first.
    of_single_jobs: VecDeque<ObjectId>,
}

#[derive(Debug, Default)]
struct ArrayRates {
    short_in_a_row: usize,
    executors: BTreeMap<NodeId, ExecutorRate>,
}

#[derive(Debug, Default)]
struct ExecutorRate {
    /// When the latest tasks ended, oldest first.
    ends: VecDeque<Moment>,
    /// The estimated number of early claims without a slot. Each end gives a slot to one of them.
    waiting: usize,
    has_returned_task: bool,
}

impl ExecutorRate {
    fn recent_ends(&self, now: Moment) -> usize {
        self.ends.len() - self.ends.partition_point(|at| now.since(*at) > LOOKAHEAD)
    }
}

impl ArrayRates {
    fn allowed_claims(&self, now: Moment, rate: &ExecutorRate, slots: u32) -> usize {
        let most = if rate.has_returned_task { 0 } else { slots as usize * MAX_CLAIMS_PER_SLOT };
        rate.recent_ends(now).min(self.short_in_a_row / SHORT_TASKS_PER_CLAIM).min(most)
    }
}

impl TaskRates {
    /// Begins to observe an array that this node owns. Does nothing for a known array.
    pub fn add_array(&mut self, array: ObjectId) {
        self.groups.entry(array).or_default();
    }

    /// Begins to observe a group of single jobs that wait on this node. No event ends such a group, so the oldest is forgotten.
    pub fn add_single_jobs(&mut self, group: ObjectId) {
        if self.groups.contains_key(&group) {
            return;
        }
        self.add_array(group);
        self.of_single_jobs.push_back(group);
        if self.of_single_jobs.len() > MAX_GROUPS_OF_SINGLE_JOBS
            && let Some(oldest) = self.of_single_jobs.pop_front()
        {
            self.remove_array(oldest);
        }
    }

    /// Forgets an array. Its early claims still start.
    pub fn remove_array(&mut self, array: ObjectId) {
        self.groups.remove(&array);
    }

    /// Handles the end of an attempt of a task. Returns whether an early claim gets its capacity.
    pub fn handle_end(&mut self, now: Moment, array: ObjectId, attempt: &Attempt) -> bool {
        let Some(rates) = self.groups.get_mut(&array) else { return false };
        let is_short = run_time(attempt).is_some_and(|time| time <= MAX_SHORT_RUN_TIME);
        rates.short_in_a_row = if is_short { rates.short_in_a_row + 1 } else { 0 };
        let rate = rates.executors.entry(attempt.claim.executor.node).or_default();
        rate.has_returned_task |= attempt.outcome.phase == Phase::Returned;
        rate.ends.drain(..rate.ends.len() - rate.recent_ends(now));
        rate.ends.push_back(now);
        let has_successor = rate.waiting > 0;
        rate.waiting -= usize::from(has_successor);
        has_successor
    }

    /// Notes that `executor` has got an early claim.
    pub fn handle_claim(&mut self, array: ObjectId, executor: NodeId) {
        if let Some(rates) = self.groups.get_mut(&array) {
            rates.executors.entry(executor).or_default().waiting += 1;
        }
    }

    fn with_short_tasks(&self, array: ObjectId) -> Option<&ArrayRates> {
        self.groups.get(&array).filter(|rates| rates.short_in_a_row >= SHORT_TASKS_PER_CLAIM)
    }

    /// Returns the executors whose next batch is due, with its size. `slots_of` returns the slots of a node.
    pub fn due_batches(&self, now: Moment, array: ObjectId, slots_of: impl Fn(NodeId) -> u32) -> Vec<(NodeId, usize)> {
        let Some(rates) = self.with_short_tasks(array) else { return Vec::new() };
        let batch = |(node, rate): (&NodeId, &ExecutorRate)| {
            let allowed = rates.allowed_claims(now, rate, slots_of(*node));
            let lead = (rate.recent_ends(now) as f64 * BATCH_LEAD.div_duration_f64(LOOKAHEAD)) as usize;
            (allowed > 0 && rate.waiting <= lead.min(allowed * 2 / 3)).then(|| (*node, allowed - rate.waiting))
        };
        rates.executors.iter().filter_map(batch).collect()
    }

    /// Returns how many early claims of the array all executors together may have.
    pub fn allowed_claims(&self, now: Moment, array: ObjectId, slots_of: impl Fn(NodeId) -> u32) -> usize {
        let Some(rates) = self.with_short_tasks(array) else { return 0 };
        rates.executors.iter().map(|(node, rate)| rates.allowed_claims(now, rate, slots_of(*node))).sum()
    }
}

/// The claims that wait for a slot of this node.
#[derive(Debug, Default)]
pub struct EarlyClaims {
    /// The claims by their deadlines. They get slots in this order.
    waiting: BTreeMap<(Moment, Dot), EarlyClaim>,
    deadlines: BTreeMap<Dot, Moment>,
    /// The array of the task that ended last, if that task was short enough for a sequence.
    fast_array: Option<ObjectId>,
}

#[derive(Debug)]
struct EarlyClaim {
    job: ObjectId,
    array: ObjectId,
    /// Whether enough nodes have stored the claim.
    is_confirmed: bool,
}

impl EarlyClaims {
    /// Handles the end of a task that ran on this node.
    pub fn handle_run_time(&mut self, array: ObjectId, run_time: Duration) {
        self.fast_array = (run_time <= MAX_SEQUENCE_RUN_TIME).then_some(array);
    }

    /// Adds a new claim behind the others.
    pub fn insert(&mut self, now: Moment, key: AttemptKey, array: ObjectId) {
        self.insert_until(now + SLOT_TIMEOUT, key.claim, EarlyClaim { job: key.job, array, is_confirmed: false });
    }

    /// Adds the claim of a postponed pod before the younger ones.
    pub fn put_back(&mut self, now: Moment, key: AttemptKey, array: ObjectId) {
        let until = self.poll_timeout().unwrap_or(now + SLOT_TIMEOUT);
        self.insert_until(until, key.claim, EarlyClaim { job: key.job, array, is_confirmed: true });
    }

    fn insert_until(&mut self, until: Moment, claim: Dot, early: EarlyClaim) {
        let until = *self.deadlines.entry(claim).or_insert(until);
        self.waiting.insert((until, claim), early);
    }

    /// Whether this claim waits for a slot.
    pub fn contains(&self, claim: Dot) -> bool {
        self.deadlines.contains_key(&claim)
    }

    /// Whether the first claim belongs to the same array as this job.
    pub fn is_busy_with(&self, job: &Job) -> bool {
        self.waiting.values().next().is_some_and(|early| early.array == group_of(job))
    }

    /// Notes that enough nodes have stored the claim. Returns `false` if the claim does not wait for a slot.
    pub fn confirm(&mut self, claim: Dot) -> bool {
        let early = self.deadlines.get(&claim).and_then(|until| self.waiting.get_mut(&(*until, claim)));
        early.map(|early| early.is_confirmed = true).is_some()
    }

    /// Returns the claim that gets the next slot.
    pub fn first(&self) -> Option<AttemptKey> {
        self.waiting.first_key_value().map(|((_, claim), early)| AttemptKey { job: early.job, claim: *claim })
    }

    /// Returns the first claim, if its pod may follow another task of `array` in a sequence.
    pub fn next_in_sequence(&self, array: ObjectId) -> Option<AttemptKey> {
        let early = self.waiting.values().next()?;
        self.first().filter(|_| self.fast_array == Some(array) && early.array == array && early.is_confirmed)
    }

    /// Removes a claim that got a slot, or needs none any more. Returns whether enough nodes have stored the claim.
    pub fn remove(&mut self, claim: Dot) -> bool {
        let early = self.deadlines.remove(&claim).and_then(|until| self.waiting.remove(&(until, claim)));
        early.is_some_and(|early| early.is_confirmed)
    }

    /// Returns when the next claim is overdue.
    pub fn poll_timeout(&self) -> Option<Moment> {
        self.waiting.keys().next().map(|(until, _)| *until)
    }

    /// Removes a claim that got no slot in time. The caller returns its attempt.
    pub fn take_overdue(&mut self, now: Moment) -> Option<AttemptKey> {
        let key = self.first().filter(|_| self.poll_timeout() <= Some(now))?;
        self.remove(key.claim);
        Some(key)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use flockwork_model::id::{Actor, Generation};
    use flockwork_model::job::Submission;
    use flockwork_model::time::Timestamp;

    const NOW: Moment = Moment::START;
    const ARRAY: ObjectId = ObjectId(7);
    const NODE: NodeId = NodeId(1);

    fn key(number: u32) -> AttemptKey {
        let actor = Actor { node: NODE, generation: Generation(1) };
        AttemptKey { job: ARRAY.of_task(number), claim: Dot { actor, counter: number.into() } }
    }

    fn ended(phase: Phase, run_time: Duration) -> Attempt {
        let (AttemptKey { job, claim }, at) = (key(1), Timestamp(0));
        let mut task = Job::new(job, Arc::new(Submission::new(Spec::default(), at, NODE, Vec::new())), claim);
        task.claim(claim, claim.actor, at);
        let mut attempt = *task.attempts.remove(&claim).unwrap();
        (attempt.started_at, attempt.outcome.phase, attempt.outcome.at) = (Some(at), phase, at + run_time);
        attempt
    }

    /// Returns how many of the ends give their capacity to an early claim.
    fn end_short_tasks(rates: &mut TaskRates, now: Moment, count: usize) -> usize {
        rates.add_array(ARRAY);
        let short = ended(Phase::Succeeded, MAX_SHORT_RUN_TIME);
        (0..count).filter(|_| rates.handle_end(now, ARRAY, &short)).count()
    }

    #[test]
    fn batches_grow_with_short_tasks_and_end_with_a_long_one() {
        let mut rates = TaskRates::default();
        end_short_tasks(&mut rates, NOW, SHORT_TASKS_PER_CLAIM - 1);
        assert_eq!(rates.due_batches(NOW, ARRAY, |_| 2), []);
        end_short_tasks(&mut rates, NOW, 2_000);
        assert_eq!(rates.due_batches(NOW, ARRAY, |_| 2), [(NODE, 2 * MAX_CLAIMS_PER_SLOT)]);
        rates.handle_end(NOW, ARRAY, &ended(Phase::Succeeded, MAX_SHORT_RUN_TIME * 2));
        assert_eq!(rates.due_batches(NOW, ARRAY, |_| 2), []);
    }

    #[test]
    fn slow_executor_gets_a_small_batch_when_its_last_claim_has_started() {
        let (mut rates, later) = (TaskRates::default(), NOW + LOOKAHEAD * 2);
        end_short_tasks(&mut rates, NOW, 100);
        (0..3).for_each(|_| rates.handle_claim(ARRAY, NODE));
        assert_eq!(end_short_tasks(&mut rates, later, 2), 2);
        assert_eq!(rates.due_batches(later, ARRAY, |_| 64), []);
        assert_eq!(end_short_tasks(&mut rates, later, 2), 1);
        assert_eq!(rates.due_batches(later, ARRAY, |_| 64), [(NODE, 4)]);
    }

    #[test]
    fn executor_that_returned_a_task_gets_no_more_early_claims() {
        let mut rates = TaskRates::default();
        rates.add_array(ARRAY);
        rates.handle_end(NOW, ARRAY, &ended(Phase::Returned, Duration::ZERO));
        end_short_tasks(&mut rates, NOW, 100);
        assert_eq!(rates.allowed_claims(NOW, ARRAY, |_| 2), 0);
    }

    #[test]
    fn postponed_claim_comes_first_and_waits_no_longer_than_the_others() {
        let (mut claims, deadline) = (EarlyClaims::default(), NOW + SLOT_TIMEOUT);
        claims.insert(NOW, key(2), ARRAY);
        claims.put_back(NOW + LOOKAHEAD, key(1), ARRAY);
        assert_eq!((claims.take_overdue(NOW), claims.poll_timeout()), (None, Some(deadline)));
        assert_eq!([(); 3].map(|()| claims.take_overdue(deadline)), [Some(key(1)), Some(key(2)), None]);
    }

    #[test]
    fn sequence_needs_a_stored_claim_and_a_very_short_task() {
        let mut claims = EarlyClaims::default();
        claims.handle_run_time(ARRAY, MAX_SEQUENCE_RUN_TIME);
        claims.insert(NOW, key(1), ARRAY);
        assert_eq!(claims.next_in_sequence(ARRAY), None);
        claims.confirm(key(1).claim);
        assert_eq!(claims.next_in_sequence(ARRAY), Some(key(1)));
        claims.handle_run_time(ARRAY, MAX_SEQUENCE_RUN_TIME * 2);
        assert_eq!(claims.next_in_sequence(ARRAY), None);
    }
}
