//! `MemoryWaits` decides whether a task waits for memory, or starts on a node where other programs have taken it.
//!
//! A task waits only for tasks of its own array that run with their memory, because the end of each makes room for it.
//! Any other job starts: the kernel may be able to free more memory than it reports, and a running job may wait for this one.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::time::Moment;

/// For how long a task without a time limit lets others wait. It may never end, or wait for them.
const MAX_MEMORY_WAIT: Duration = Duration::from_hours(1);

#[derive(Debug, Default)]
pub(crate) struct MemoryWaits {
    /// The tasks that were offered to a node with their memory, and when. Some have ended.
    with_memory: BTreeMap<ObjectId, Moment>,
}

impl MemoryWaits {
    /// Handles the offer or the early claim of a task that reserves memory.
    pub(crate) fn handle_offer(&mut self, now: Moment, task: ObjectId, has_memory: bool) {
        if has_memory {
            self.with_memory.insert(task, now);
        } else {
            self.with_memory.remove(&task);
        }
    }

    /// `has_waited` tells whether the task has been due for a time, and `is_placed` whether a task is offered or runs.
    pub(crate) fn must_wait(
        &self,
        now: Moment,
        task: &Job,
        has_waited: impl Fn(Duration) -> bool,
        is_placed: impl Fn(ObjectId) -> bool,
    ) -> bool {
        let Some(task_of) = task.submission.task_of else { return false };
        let deadlines = [task.spec().queue_timeout, task.total_timeout()];
        if !task.spec().serve.is_empty() || deadlines.into_iter().flatten().any(|limit| has_waited(limit / 2)) {
            return false;
        }
        let will_end = task.timeout().is_some();
        let siblings = self.with_memory.range(task_of.array.of_task(0)..=task_of.array.of_task(u32::MAX));
        siblings.rev().any(|(sibling, at)| (will_end || now.since(*at) < MAX_MEMORY_WAIT) && is_placed(*sibling))
    }

    /// Forgets the tasks that have ended. Returns whether any task may have waited.
    pub(crate) fn review(&mut self, is_placed: impl Fn(ObjectId) -> bool) -> bool {
        let had_tasks = !self.with_memory.is_empty();
        self.with_memory.retain(|task, _| is_placed(*task));
        had_tasks
    }
}
