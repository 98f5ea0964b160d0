//! `TaskNotes` counts the notes on the successes of an array's tasks for its owner, which stores them with each count.
//!
//! - It also notices whether any task has outputs, so that the array stays until they are collected.
//! - A task counts once, however often its record changes.
//! - A new owner reads the tasks that have ended once, in steps of a bounded size.

use std::collections::BTreeSet;
use std::sync::Arc;

use flockwork_model::job::Job;
use flockwork_model::notes::Notes;

/// The number of records that one step unpacks. The owner answers no probe meanwhile.
const MAX_READ_TASKS: usize = 2_048;

#[derive(Debug, Default)]
pub(crate) struct TaskNotes {
    notes: Notes,
    /// The numbers of the tasks whose notes are counted.
    counted: BTreeSet<u32>,
    /// The number of the task with which [`catch_up`](Self::catch_up) continues.
    next_unread: u32,
    has_caught_up: bool,
}

impl TaskNotes {
    pub(crate) fn handle_task(&mut self, task: &Job) {
        self.notes.has_outputs |= task.has_outputs();
        let notes = task.notes();
        if !notes.is_empty() && self.counted.insert(task.id.task_number()) {
            for note in &notes {
                self.notes.add(note);
            }
        }
    }

    /// Reads some of the tasks that `successes_from` returns from a number on. Returns whether all are read.
    pub(crate) fn catch_up<I: Iterator<Item = Arc<Job>>>(&mut self, successes_from: impl FnOnce(u32) -> I) -> bool {
        if self.has_caught_up {
            return true;
        }
        let mut tasks = successes_from(self.next_unread);
        for task in tasks.by_ref().take(MAX_READ_TASKS) {
            self.handle_task(&task);
        }
        match tasks.next() {
            Some(task) => self.next_unread = task.id.task_number(),
            None => self.has_caught_up = true,
        }
        self.has_caught_up
    }

    /// Returns `None` while earlier successes are unread.
    pub(crate) fn notes(&self) -> Option<&Notes> {
        self.has_caught_up.then_some(&self.notes)
    }
}

#[cfg(test)]
mod tests {
    use flockwork_model::attempt::{AttemptOutcome, Exit, Phase};
    use flockwork_model::id::{Actor, Dot, Generation, NodeId, ObjectId};
    use flockwork_model::job::Submission;
    use flockwork_model::spec::Spec;
    use flockwork_model::time::Timestamp;

    use super::*;

    fn success(number: u32) -> Arc<Job> {
        let actor = Actor { node: NodeId(1), generation: Generation(1) };
        let dot = |counter| Dot { actor, counter };
        let at = Timestamp(1);
        let submission = Submission::new(Spec::default(), at, actor.node, Vec::new());
        let mut task = Job::new(ObjectId(1 << 96).of_task(number), Arc::new(submission), dot(1));
        task.claim(dot(2), actor, at);
        let exit = Some(Exit::Code(0));
        let reason = "a note".to_owned();
        task.advance(
            dot(2),
            AttemptOutcome { phase: Phase::Succeeded, reported_by_executor: true, dot: dot(3), at, exit, reason },
        );
        Arc::new(task)
    }

    #[test]
    fn new_owner_counts_each_success_once_in_bounded_steps() {
        let mut counter = TaskNotes::default();
        let successes = |first| (first..3_000).map(success);
        assert!(!counter.catch_up(successes) && counter.notes().is_none());
        for number in [7, 2_999, 3_000] {
            counter.handle_task(&success(number));
        }
        assert!(counter.catch_up(successes));
        assert_eq!(counter.notes().unwrap().as_slice()[0].count, 3_001);
    }
}
