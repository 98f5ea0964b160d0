//! `TaskPlan` derives the jobs of an array from its spec, also for tasks that the owner has not created yet.
//!
//! - All nodes derive equal submissions, so a task that two owners have created is one job.
//! - A request about an uncreated task is answered with a record that is not stored. Its clock is empty.
//! - An uncreated task of a stopped or halted array is cancelled, as in the counts of the array.

use std::sync::Arc;

use flockwork_model::array::{ArrayJobs, TaskOf, template};
use flockwork_model::id::{Actor, Clock, Dot, Generation, ObjectId};
use flockwork_model::job::{Job, StopKind, StopRequest, Submission};
use flockwork_model::spec::Spec;

/// The reason of a task whose array was cancelled, or reached its time limit.
pub const ARRAY_STOPPED: &str = "its array was stopped";
/// The reason of a task whose array was ended by its rule in `halt`.
pub const ARRAY_HALTED: &str = "its array was ended by --halt";

/// The jobs that an array consists of. Reading them takes milliseconds for a large array.
#[derive(Debug)]
pub struct TaskPlan {
    /// The id of the array.
    pub array: ObjectId,
    /// The submission of the array.
    pub submission: Arc<Submission>,
    pub template: Spec,
    pub jobs: ArrayJobs,
}

impl TaskPlan {
    pub fn of(array: &Job) -> Self {
        let jobs = array.spec().array.as_ref().and_then(|array| array.jobs().ok()).unwrap_or_default();
        Self { array: array.id, submission: Arc::clone(&array.submission), template: template(array.spec()), jobs }
    }

    /// Returns the id of the job at this position of the numbers.
    pub fn id_at(&self, at: usize) -> ObjectId {
        self.array.of_task(self.jobs.numbers[at])
    }

    /// Returns the submission of the job at this position of the numbers.
    pub fn submission_at(&self, at: usize) -> Submission {
        let Submission { submitted_at, coordinator, preference_list, .. } = &*self.submission;
        let spec = match &self.submission.spec.array {
            Some(array) => self.jobs.spec(array, &self.template, at),
            None => self.template.clone(),
        };
        let task_of = Some(TaskOf { array: self.array, number: self.jobs.numbers[at] });
        Submission { task_of, ..Submission::new(spec, *submitted_at, *coordinator, preference_list.clone()) }
    }

    /// Returns the record that stands for the uncreated job at this position. `array` is the present record of the array.
    pub fn uncreated_job(&self, array: &Job, at: usize) -> Job {
        let dot = Dot { actor: Actor { node: self.submission.coordinator, generation: Generation(0) }, counter: 0 };
        let mut job = Job::new(self.id_at(at), Arc::new(self.submission_at(at)), dot);
        let stopped = array.stop.as_ref().map(|stop| (stop.at, ARRAY_STOPPED));
        let halted = array.tasks.as_ref().filter(|tasks| tasks.is_halted).map(|tasks| (tasks.at, ARRAY_HALTED));
        if let Some((at, reason)) = stopped.or(halted) {
            job.request_stop(StopRequest { kind: StopKind::Cancelled, dot, at, reason: reason.into(), skipped: false });
        }
        let changes = array.changes.as_ref().and_then(|changes| changes.for_tasks()).map(Box::new);
        Job { clock: Clock::new(), changes, ..job }
    }
}
