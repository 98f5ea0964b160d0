//! Lets the owner of an array claim short tasks for itself before a slot is free.
//!
//! A pod starts only when its claim is on disk, and this takes longer than a very short task runs. An *early claim* is
//! stored while other tasks still use the slots. So the next task starts as soon as one ends.
//!
//! - An early claim has no capacity until its pod starts. The node never runs more pods than it has slots.
//! - Only arrays whose latest tasks were all short get early claims.
//! - An early claim that gets no slot within `SLOT_TIMEOUT` is returned, so that another node can run the task. Its array
//!   then gets no further early claims.
//! - Early claims are made in batches, so that many claims and outcomes share one commit.
//! - The shortest tasks get a slot as a *sequence*: the executor starts each when the one before has ended, and reports
//!   them together. Otherwise the node would spend more time between two such tasks than they run.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::id::{AttemptKey, Dot, ObjectId};
use crate::model::job::Job;
use crate::model::spec::{Driver, OnPartition, Spec};
use crate::model::time::Moment;

/// The longest run time of a short task. Longer tasks gain little, because a commit takes about a millisecond.
const MAX_SHORT_RUN_TIME: Duration = Duration::from_millis(30);
/// How many short tasks in a row allow one more early claim. So arrays with many long tasks get few early claims.
const SHORT_TASKS_PER_CLAIM: usize = 8;
/// The maximum number of early claims for each slot. A job with a higher priority waits until they have started.
const MAX_CLAIMS_PER_SLOT: usize = 32;
/// The longest run time of a task after which the next tasks start as a sequence.
const MAX_SEQUENCE_RUN_TIME: Duration = Duration::from_millis(4);
/// The maximum number of pods in a sequence. The other early claims of the slot are stored meanwhile.
pub const MAX_SEQUENCE_PODS: usize = MAX_CLAIMS_PER_SLOT / 2;
/// How long an early claim may wait for a slot.
const SLOT_TIMEOUT: Duration = Duration::from_secs(2);

/// The early claims of this node, and the run times that allow them.
#[derive(Debug)]
pub struct EarlyClaims {
    slots: usize,
    run_times: BTreeMap<ObjectId, RunTimes>,
    /// The claims without a slot. Their order is the order in which they were made.
    waiting: BTreeMap<Dot, EarlyClaim>,
}

/// The run times of an array's tasks on this node.
#[derive(Debug, Clone, Copy)]
enum RunTimes {
    /// The last `count` tasks were short. The last task ran for `latest`.
    Short { count: usize, latest: Duration },
    /// An early claim of the array got no slot in time.
    Unpredictable,
}

#[derive(Debug)]
struct EarlyClaim {
    job: ObjectId,
    array: ObjectId,
    until: Moment,
    /// Whether enough nodes have stored the claim.
    is_confirmed: bool,
}

/// Returns the array of a task that may be claimed early.
///
/// An early claim counts as a running attempt. Therefore tasks are left out if that would take a place in a queue, delay
/// an exclusive job, or fail the job when the node dies.
pub fn array_of_eligible(task: &Job) -> Option<ObjectId> {
    let spec = task.spec();
    let is_eligible = task.attempts.is_empty()
        && spec.queue.is_none()
        && spec.on_partition == OnPartition::Run
        && spec.lost_limit > 0;
    task.submission.task_of.filter(|_| is_eligible).map(|task| task.array)
}

/// Whether the pod of a task with this spec can be part of a sequence: it is a process that needs no input from the node,
/// and whose end needs no search for the processes of another user.
pub fn fits_into_sequence(spec: &Spec) -> bool {
    spec.driver == Driver::Process && spec.user.is_none() && spec.stdin.is_none() && !spec.has_input_files()
}

impl EarlyClaims {
    /// Creates the state of a node with this number of slots.
    pub fn new(slots: u32) -> Self {
        Self { slots: slots as usize, run_times: BTreeMap::new(), waiting: BTreeMap::new() }
    }

    /// Begins to observe the run times of an array that this node owns. Does nothing for a known array.
    pub fn add_array(&mut self, array: ObjectId) {
        self.run_times.entry(array).or_insert(RunTimes::Short { count: 0, latest: Duration::MAX });
    }

    /// Forgets the run times of an array. Its claims still start.
    pub fn remove_array(&mut self, array: ObjectId) {
        self.run_times.remove(&array);
    }

    /// Handles the end of a task that ran on this node.
    pub fn handle_run_time(&mut self, array: ObjectId, run_time: Duration) {
        if let Some(RunTimes::Short { count, latest }) = self.run_times.get_mut(&array) {
            *latest = run_time;
            *count = if run_time <= MAX_SHORT_RUN_TIME { *count + 1 } else { 0 };
        }
    }

    /// Returns how many tasks of the array to claim now. This is 0 until half of the allowed claims have started.
    pub fn batch_size(&self, array: ObjectId) -> usize {
        let Some(RunTimes::Short { count, .. }) = self.run_times.get(&array) else { return 0 };
        let allowed = (count / SHORT_TASKS_PER_CLAIM).min(self.slots * MAX_CLAIMS_PER_SLOT);
        if self.waiting.len() <= allowed / 2 { allowed - self.waiting.len() } else { 0 }
    }

    /// Adds a claim that this node has just written, or whose pod was postponed.
    pub fn insert(&mut self, now: Moment, key: AttemptKey, array: ObjectId) {
        let claim = EarlyClaim { job: key.job, array, until: now + SLOT_TIMEOUT, is_confirmed: false };
        self.waiting.insert(key.claim, claim);
    }

    /// Whether this claim waits for a slot.
    pub fn contains(&self, claim: Dot) -> bool {
        self.waiting.contains_key(&claim)
    }

    /// Notes that enough nodes have stored the claim. Returns `false` if the claim does not wait for a slot.
    pub fn confirm(&mut self, claim: Dot) -> bool {
        self.waiting.get_mut(&claim).map(|early| early.is_confirmed = true).is_some()
    }

    /// Returns the claim that gets the next slot.
    pub fn first(&self) -> Option<AttemptKey> {
        self.waiting.first_key_value().map(|(claim, early)| AttemptKey { job: early.job, claim: *claim })
    }

    /// Returns the first claim, if its pod may follow another task of `array` in a sequence.
    pub fn next_in_sequence(&self, array: ObjectId) -> Option<AttemptKey> {
        let RunTimes::Short { latest, .. } = self.run_times.get(&array)? else { return None };
        let early = self.waiting.values().next()?;
        self.first().filter(|_| *latest <= MAX_SEQUENCE_RUN_TIME && early.array == array && early.is_confirmed)
    }

    /// Removes a claim that got a slot, or needs none any more. Returns whether enough nodes have stored the claim.
    pub fn remove(&mut self, claim: Dot) -> bool {
        self.waiting.remove(&claim).is_some_and(|early| early.is_confirmed)
    }

    /// Returns when the next claim is overdue.
    pub fn poll_timeout(&self) -> Option<Moment> {
        self.waiting.values().next().map(|early| early.until)
    }

    /// Removes the claims that got no slot in time. The caller returns their attempts.
    pub fn handle_timeout(&mut self, now: Moment) -> Vec<AttemptKey> {
        let mut overdue = Vec::new();
        while let Some(first) = self.waiting.first_entry().filter(|first| first.get().until <= now) {
            let (claim, EarlyClaim { job, array, .. }) = first.remove_entry();
            self.run_times.entry(array).and_modify(|run_times| *run_times = RunTimes::Unpredictable);
            overdue.push(AttemptKey { job, claim });
        }
        overdue
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::id::{Actor, Generation, NodeId};

    const NOW: Moment = Moment::START;
    const ARRAY: ObjectId = ObjectId(7);

    fn key(number: u32) -> AttemptKey {
        let actor = Actor { node: NodeId(1), generation: Generation(1) };
        AttemptKey { job: ARRAY.of_task(number), claim: Dot { actor, counter: number.into() } }
    }

    fn end_short_tasks(claims: &mut EarlyClaims, count: usize) {
        claims.add_array(ARRAY);
        (0..count).for_each(|_| claims.handle_run_time(ARRAY, MAX_SHORT_RUN_TIME));
    }

    #[test]
    fn batches_grow_with_short_tasks_and_end_with_a_long_one() {
        let mut claims = EarlyClaims::new(2);
        end_short_tasks(&mut claims, SHORT_TASKS_PER_CLAIM - 1);
        assert_eq!(claims.batch_size(ARRAY), 0);
        end_short_tasks(&mut claims, 1_000);
        assert_eq!((claims.batch_size(ARRAY), claims.batch_size(ObjectId(8))), (2 * MAX_CLAIMS_PER_SLOT, 0));
        claims.handle_run_time(ARRAY, MAX_SHORT_RUN_TIME * 2);
        assert_eq!(claims.batch_size(ARRAY), 0);
    }

    #[test]
    fn next_batch_is_due_when_half_of_the_claims_have_started() {
        let mut claims = EarlyClaims::new(1);
        end_short_tasks(&mut claims, 4 * SHORT_TASKS_PER_CLAIM);
        (1..=4).for_each(|number| claims.insert(NOW, key(number), ARRAY));
        assert!(claims.confirm(key(1).claim) && claims.remove(key(1).claim));
        assert_eq!((claims.first(), claims.batch_size(ARRAY)), (Some(key(2)), 0));
        assert!(!claims.remove(key(2).claim), "this claim is not stored yet");
        assert_eq!(claims.batch_size(ARRAY), 2);
    }

    #[test]
    fn claim_without_a_slot_ends_the_early_claims_of_its_array() {
        let mut claims = EarlyClaims::new(1);
        end_short_tasks(&mut claims, 100);
        claims.insert(NOW, key(1), ARRAY);
        assert_eq!((claims.handle_timeout(NOW), claims.poll_timeout()), (Vec::new(), Some(NOW + SLOT_TIMEOUT)));
        assert_eq!(claims.handle_timeout(NOW + SLOT_TIMEOUT), [key(1)]);
        end_short_tasks(&mut claims, 100);
        assert_eq!((claims.batch_size(ARRAY), claims.poll_timeout()), (0, None));
    }

    #[test]
    fn sequence_needs_a_stored_claim_and_a_very_short_task() {
        let mut claims = EarlyClaims::new(1);
        claims.add_array(ARRAY);
        claims.handle_run_time(ARRAY, MAX_SEQUENCE_RUN_TIME);
        claims.insert(NOW, key(1), ARRAY);
        assert_eq!(claims.next_in_sequence(ARRAY), None);
        claims.confirm(key(1).claim);
        assert_eq!(claims.next_in_sequence(ARRAY), Some(key(1)));
        claims.handle_run_time(ARRAY, MAX_SEQUENCE_RUN_TIME * 2);
        assert_eq!(claims.next_in_sequence(ARRAY), None);
    }
}
