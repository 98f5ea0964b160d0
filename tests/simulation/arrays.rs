//! Checks that arrays and their tasks agree at the end of a run.

use std::sync::Arc;

use flockwork_model::array::TaskCounts;
use flockwork_model::job::{Job, Submission};

use crate::network::short;
use crate::world::World;

impl World {
    /// Notes the arrays that a node is about to store as ended.
    pub fn note_ended_arrays(&mut self, records: &[Arc<Job>]) {
        let ended = records.iter().filter(|record| record.spec().array.is_some() && record.state().is_terminal());
        self.ended_arrays.extend(ended.map(|record| record.id));
    }

    /// Checks before a pod starts that the array of its task has not ended. On the other side of a network partition it
    /// may still run.
    pub fn check_array_has_not_ended(&mut self, node: usize, submission: &Submission) {
        const CHECKER: &str = "an ended array starts no task";
        let Some(task) = submission.task_of else {
            return;
        };
        let has_ended = self.ended_arrays.contains(&task.array);
        let text = || format!("n{node} starts task {} of {}", task.number, short(task.array.0));
        if has_ended && self.has_recent_fault() {
            self.record_exception(CHECKER, text());
        } else {
            self.check(CHECKER, !has_ended, text);
        }
    }

    /// Checks that an array has ended with one job for each task, and that its record has their states.
    pub fn judge_array(&mut self, array: &Job) {
        const CHECKER: &str = "an array has the states of its tasks";
        let (Some(progress), Some(tasks)) = (&array.tasks, &array.spec().array) else {
            return;
        };
        let numbers = tasks.numbers().expect("the spec is valid");
        // The tasks that were never created, or that expired a little before their array.
        let (mut counts, mut absent) = (TaskCounts::default(), 0);
        for record in numbers.iter().map(|number| self.merged(array.id.of_task(*number))) {
            match record {
                Some(record) => *counts.of(record.state()) += 1,
                // A stopped array does not create its last tasks.
                None if array.stop.is_some() || progress.is_halted || array.is_final() => absent += 1,
                None => counts.pending += 1,
            }
        }
        let told = &progress.tasks;
        let is_kept = told.succeeded >= counts.succeeded
            && told.failed >= counts.failed
            && told.cancelled >= counts.cancelled
            && told.total() == counts.total() + absent
            && counts.unfinished() == 0;
        // The tasks expire by the clock of their node, which may have been wrong.
        let lacks_tasks = numbers.iter().any(|number| self.merged(array.id.of_task(*number)).is_none());
        if !is_kept && lacks_tasks && told.unfinished() == 0 && self.faults.wrong_clocks > 0 {
            return self.record_exception(CHECKER, format!("a task of {} has expired early", short(array.id.0)));
        }
        self.check(CHECKER, is_kept, || {
            format!("{} counts {told:?}, and its tasks are {counts:?}, {absent} are absent", short(array.id.0))
        });
    }
}
