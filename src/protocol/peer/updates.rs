//! `Peer` changes jobs after their submit, and passes the changes of an array on to its tasks.

use flockwork_model::features::require_changes;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Changes, Job, JobState, Update};
use flockwork_model::request::Response;
use flockwork_model::time::Now;

use super::Peer;

impl Peer {
    /// Changes a job, and returns the answer for the client.
    pub(super) fn update_job(&mut self, now: Now, job: ObjectId, update: &Update) -> Response {
        let Some(record) = self.records.get(job).map(|held| held.record()) else { return Response::NotOwner };
        if let Err(refusal) = record.check_update(update).and_then(|()| require_changes(self.membership.view())) {
            return Response::Refused(refusal);
        }
        self.write(now, job, |record, dot| record.update(dot, now.wall, update));
        self.job_answer(now, job)
    }

    /// Handles the present record of an array that this node owns.
    pub(super) fn update_array(&mut self, now: Now, record: &Job) {
        let before = self.arrays.changes_for_tasks(record.id);
        self.arrays.update(now.moment, record);
        if self.arrays.changes_for_tasks(record.id) != before {
            self.jobs_to_reconcile.extend(self.records.open_tasks(record.id));
        }
    }

    /// Returns the changes of its array, if this is a task that lacks some of them and has not ended.
    pub(super) fn changes_to_inherit(&self, task: &Job) -> Option<Changes> {
        let changes = self.arrays.changes_for_tasks(task.submission.task_of?.array)?;
        (task.lacks_changes(&changes) && !task.state().is_terminal()).then_some(changes)
    }

    /// Lets only as many waiting tasks start as a lowered `parallel` allows.
    pub(super) fn hold_surplus_tasks(&mut self, array: ObjectId) {
        let records = &self.records;
        let waits = |task: &ObjectId| records.get(*task).is_some_and(|held| held.state() == JobState::Pending);
        let changed =
            self.arrays.update_surplus(array, records.task_counts(array), records.open_tasks(array).filter(waits));
        self.jobs_to_reconcile.extend(changed);
    }
}
