//! `Owner` creates, stops and counts the tasks of the arrays that it owns.
//!
//! [`Arrays`](crate::arrays::Arrays) decides, and this file carries it out. It runs again when the record of
//! the array or one of its tasks has changed.

use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::{Changes, Job, JobState};
use flockwork_model::time::Now;

use super::Owner;
use super::cached_jobs::task_origins;
use crate::arrays::{ArrayContext, ArraySteps, MEMORY_CHECK_INTERVAL, TasksToStop};
use crate::parts::agenda::MAX_WORK_PER_STEP;
use crate::parts::base::Base;
use crate::pods::Pods;

/// While more changed records wait for the disk, the replicas or a decision, no new tasks are created. For heavy tasks, this
/// number is divided by their weight.
const MAX_BACKLOG: usize = 1_024;

/// A backlog of this length holds no array, however heavy its tasks are.
const MIN_BACKLOG: usize = 16;

/// The time until the backlog is checked again.
const BACKLOG_DELAY: Duration = Duration::from_millis(100);

impl Owner {
    /// Runs an array whose first task is due.
    pub(super) fn run_array(&mut self, base: &mut Base, pods: &Pods, now: Now, array: ObjectId) {
        let records = base.replica.records();
        if !self.arrays.catch_up_on_notes(array, records.task_counts(array), |first| records.ended_tasks(array, first))
        {
            base.replica.schedule_review(array, Some(now.moment));
            return;
        }
        let early_claims = self.task_rates.allowed_claims(now.moment, array, |node| base.cluster.slots_of(node));
        let context = ArrayContext {
            slots: u32::try_from(base.cluster.census().slots().all + early_claims as u64).unwrap_or(u32::MAX),
            has_majority: base.cluster.ring().majority_since().is_some(),
            hold_for: delay_of_new_tasks(base, array),
        };
        let unfinished = base.replica.records().open_tasks(array);
        self.arrays.update_windows(
            now.moment,
            array,
            base.cluster.view(),
            base.cluster.census().slots().all,
            unfinished,
        );
        let (tasks, exists) =
            (base.replica.records().task_counts(array), |task| base.replica.records().get(task).is_some());
        let ArraySteps { create, stop, count, again_at } = self.arrays.next_steps(now, array, tasks, context, exists);
        for (id, submission) in create {
            let dot = base.replica.next_dot();
            let changes = self.arrays.changes_for_tasks(array).map(Box::new);
            base.replica.save_and_push(
                &base.cluster,
                now,
                Job { changes, kept_until: self.arrays.kept_until(array), ..Job::new(id, Arc::new(submission), dot) },
            );
            // This node may have run the task for an earlier owner, whose records are out of reach.
            base.replica.repeat_reported_outcomes(&base.cluster, now, id);
            base.count_work(id);
        }
        let uncreated = self.arrays.uncreated_ready_tasks(array, base.replica.records().task_counts(array));
        base.dispatcher.expect_tasks(array, uncreated);
        self.hold_surplus_tasks(base, array);
        if let Some(stop) = stop {
            stop_tasks(base, now, array, &stop);
        }
        if let Some(progress) = count {
            let origins = task_origins(base, array, progress.tasks);
            let notes = self.arrays.notes(array);
            // A command that waits must get the last notes together with the end.
            let is_last = progress.tasks.unfinished() == 0;
            let last_notes =
                is_last.then(|| base.dispatcher.placement_notes(&base.placement_context(pods, now), array));
            base.replica.write(&base.cluster, now, array, |record, dot| {
                let before = record.clock.clone();
                record.count_tasks_with_notes(dot, progress, notes);
                if let Some(last_notes) = last_notes.filter(|_| record.clock != before) {
                    record.set_placement_notes(dot, last_notes);
                }
                if origins.is_some() && record.clock != before && record.task_origins.is_none() {
                    record.task_origins = origins;
                }
            });
        }
        if let Some(at) = again_at {
            let review = base.replica.records().review_at(array);
            base.replica.schedule_review(array, Some(review.map_or(at, |review| review.min(at))));
        } else {
            self.arrays.remove_if_ended(array);
        }
    }

    /// Runs the arrays whose tasks have changed. Returns whether there were any.
    pub(crate) fn run_changed_arrays(&mut self, base: &mut Base, pods: &Pods, now: Now) -> bool {
        let mut has_run = false;
        while let Some(array) = self.arrays.poll_changed() {
            has_run = true;
            if !base.agenda.is_exhausted() {
                self.run_array(base, pods, now, array);
            } else {
                base.agenda.reconsider(array);
            }
        }
        has_run
    }

    /// Notes that a task of an array has changed, if this node owns the array.
    pub(crate) fn handle_task_change(&mut self, base: &mut Base, task: &Job) {
        let Some(task_of) = task.submission.task_of else { return };
        let state = task.state();
        self.arrays.handle_task_state(task_of, state.is_terminal());
        if state.is_terminal() {
            self.arrays.handle_task_end(task_of.array, task);
        }
        if !self.arrays.handle_task_change(task_of.array)
            && base.cluster.decides_for(base.replica.records().partition_of(task.id))
        {
            base.agenda.reconsider(task_of.array);
        }
    }

    /// Handles the present record of an array that this node owns.
    pub(super) fn update_array(&mut self, base: &mut Base, now: Now, record: &Job) {
        let before = self.arrays.changes_for_tasks(record.id);
        self.arrays.update(now.moment, record);
        if self.arrays.changes_for_tasks(record.id) != before {
            base.agenda.reconsider_all(base.replica.records().open_tasks(record.id));
        }
    }

    /// Returns the changes of its array, if this is a task that lacks some of them and has not ended.
    pub(super) fn changes_to_inherit(&self, task: &Job) -> Option<Changes> {
        let changes = self.arrays.changes_for_tasks(task.submission.task_of?.array)?;
        (task.lacks_changes(&changes) && !task.state().is_terminal()).then_some(changes)
    }

    /// Lets only as many waiting tasks start as a lowered `parallel` allows.
    fn hold_surplus_tasks(&mut self, base: &mut Base, array: ObjectId) {
        let records = base.replica.records();
        let waits = |task: &ObjectId| records.get(*task).is_some_and(|held| held.state() == JobState::Pending);
        let changed =
            self.arrays.update_surplus(array, records.task_counts(array), records.open_tasks(array).filter(waits));
        base.agenda.reconsider_all(changed);
    }
}

/// Returns for how long an array or a schedule must create no tasks. `None` if it may create some now.
///
/// Tasks can end without running, for example by their `queue_timeout`. Their owner would then create them faster than the
/// disks store them, and the records of other jobs would wait behind them.
pub(super) fn delay_of_new_tasks(base: &Base, array: ObjectId) -> Option<Duration> {
    // The fastest replica counts, so that one which does not answer stops no array.
    let replicas = base.cluster.ring().other_replicas(base.replica.records().partition_of(array));
    let unsent = replicas.map(|node| base.replica.replication().unsent_to(node)).min().unwrap_or_default();
    let backlog = unsent.max(base.replica.storage_queue().uncommitted()).max(base.agenda.jobs_to_reconcile().len());
    let weight = base.replica.newest_task(array).map_or(1, |task| task.weight());
    if backlog > (MAX_BACKLOG / weight).max(MIN_BACKLOG) {
        return Some(BACKLOG_DELAY);
    }
    base.replica.reason_to_hold_tasks(&base.cluster, array).map(|_| MEMORY_CHECK_INTERVAL)
}

/// Stops as many waiting tasks as one step allows. Their changes cause another call. The running tasks are stopped
/// last, so that no waiting task gets their slots.
pub(super) fn stop_tasks(base: &mut Base, now: Now, array: ObjectId, stop: &TasksToStop) {
    let is_waiting =
        |task: &ObjectId| base.replica.records().get(*task).is_some_and(|held| held.state() == JobState::Pending);
    let (waiting, running): (Vec<_>, Vec<_>) = base.replica.records().open_tasks(array).partition(is_waiting);
    let most_work = base.agenda.work() + MAX_WORK_PER_STEP;
    for task in waiting {
        if base.agenda.work() >= most_work {
            return;
        }
        base.count_work(task);
        base.replica.stop_job(&base.cluster, now, task, stop.kind, stop.reason.to_owned(), false);
    }
    for task in running.into_iter().filter(|_| stop.running) {
        base.replica.stop_job(&base.cluster, now, task, stop.kind, stop.reason.to_owned(), false);
    }
}
