//! Counts the tasks in the record of an array, and derives its state from the count.

use crdts::CmRDT;

use super::{Job, JobState, StopKind};
use crate::array::{ArrayProgress, Halt};
use crate::id::Dot;

impl Job {
    /// Whether the job is an array or a schedule: its owner creates a job for each of its tasks. This is false for a job
    /// of an array that runs several tasks itself.
    pub fn has_tasks(&self) -> bool {
        self.spec().schedule.is_some() || self.spec().array.is_some() && self.submission.task_of.is_none()
    }

    /// The tasks of an array or the runs of a schedule, as its owner last counted them. `None` before the first count.
    pub fn counts_text(&self) -> Option<String> {
        let tasks = &self.tasks.as_ref().filter(|_| !self.is_flow())?.tasks;
        let spec = self.spec();
        Some(match spec.array.as_ref().map(|array| array.tasks_per_job()) {
            _ if spec.schedule.is_some() => tasks.text("runs"),
            Some(tasks_per_job @ 2..) => format!("{} ({tasks_per_job} tasks in each job)", tasks.text("jobs")),
            Some(_) | None => tasks.text("tasks"),
        })
    }

    pub(super) fn state_of_array(&self) -> JobState {
        let Some(progress) = &self.tasks else {
            return JobState::Pending;
        };
        let tasks = &progress.tasks;
        let is_success = || self.halt().is_some_and(|halt| halt.is_success(tasks));
        match &self.stop {
            _ if tasks.unfinished() > 0 => JobState::Running,
            _ if tasks.succeeded == tasks.total() || is_success() => JobState::Succeeded,
            Some(stop) if stop.kind != StopKind::TimedOut => JobState::Cancelled,
            _ => JobState::Failed,
        }
    }

    /// The rule that ends the array early, if it has one.
    pub fn halt(&self) -> Option<Halt> {
        self.spec().halt.as_ref()?.parse().ok()
    }

    /// Records a count of an array's tasks. Does nothing if a later count is known.
    pub fn count_tasks(&mut self, dot: Dot, progress: ArrayProgress) {
        if !self.is_final() && self.tasks.as_ref().is_none_or(|known| progress > ***known) {
            self.tasks = Some(Box::new(progress.into()));
            self.clock.apply(dot.into());
        }
    }
}
