//! `MemoryWaits` decides whether a task with `--mem` waits, or starts on a node whose free memory seems too small for it.
//!
//! Free memory is only an estimate, because the kernel may be able to free more than it reports. So a task waits only while
//! other tasks of its array run, whose ends make room for it. Those tasks may in turn wait for this one, so the wait has an end.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::time::Moment;

use super::avoidance::Deadline;

/// For how long tasks that are nearly idle let the next one wait.
const IDLE_MEMORY_WAIT: Duration = Duration::from_secs(10);
/// For how long busy tasks without a time limit do so.
const MAX_MEMORY_WAIT: Duration = Duration::from_hours(1);

/// The tasks of one array.
#[derive(Debug, Default)]
pub(super) struct MemoryWaits {
    /// The nodes of the tasks that were offered or have started. Some of them have ended.
    placed: BTreeMap<ObjectId, NodeId>,
    last_start: Moment,
    /// The last start that had its memory, or else the first start.
    waiting_since: Moment,
}

impl MemoryWaits {
    /// Handles the offer or the early claim of a task.
    pub(super) fn handle_offer(&mut self, now: Moment, task: ObjectId, node: NodeId, has_memory: bool) {
        if has_memory || self.placed.is_empty() {
            self.waiting_since = now;
        }
        self.last_start = now;
        self.placed.insert(task, node);
    }

    /// Returns until when a task waits at most. `is_placed` tells whether a task is offered or runs, and `is_idle` whether the
    /// jobs of a node are nearly idle.
    pub(super) fn deadline(
        &self,
        task: &Job,
        due_since: Moment,
        is_placed: impl Fn(ObjectId) -> bool,
        is_idle: impl Fn(NodeId) -> bool,
    ) -> Option<Deadline> {
        let mut nodes = self.placed.iter().rev().filter(|(sibling, _)| is_placed(**sibling)).peekable();
        if nodes.peek().is_none() || task.spec().is_service() {
            return None;
        }
        let if_idle = nodes.all(|(_, node)| is_idle(*node)).then(|| self.last_start + IDLE_MEMORY_WAIT);
        let if_endless = task.timeout().is_none().then(|| self.waiting_since + MAX_MEMORY_WAIT);
        let limits = [task.spec().queue_timeout, task.total_timeout()].into_iter().flatten();
        let first = limits.map(|limit| due_since + limit / 2).chain(if_idle).chain(if_endless).min();
        Some(first.map_or(Deadline::EndOfJob, Deadline::At))
    }

    /// Forgets the tasks that have ended. Returns whether any task may have waited.
    pub(super) fn review(&mut self, is_placed: impl Fn(ObjectId) -> bool) -> bool {
        let had_tasks = !self.placed.is_empty();
        self.placed.retain(|task, _| is_placed(*task));
        had_tasks
    }
}
