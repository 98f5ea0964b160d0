//! `Peer` begins the runs of the schedules that it owns.
//!
//! Each planned time is handled exactly once, even if the owner crashes at any moment. The owner reads the handled
//! times from two places:
//!
//! - the existing runs
//! - `handled_until` in the record of the schedule, for times without a run and for ended runs, whose records may
//!   expire

use std::sync::Arc;

use crate::model::array::{ArrayProgress, TaskOf};
use crate::model::id::ObjectId;
use crate::model::job::{Job, StopKind, Submission};
use crate::model::request::{ErrorCode, RequestError, Response};
use crate::model::schedule::{Overlap, run_spec};
use crate::model::time::{Now, Timestamp};

use super::super::arrays::TasksToStop;
use super::super::sabotage::Bug;
use super::super::schedules::{DueRuns, due_runs};
use super::{MAX_WORK_PER_STEP, Peer};

impl Peer {
    /// Sets by how much the clock of this node is ahead of the median clock of the members, in milliseconds. Schedules
    /// follow the median, so that one wrong clock cannot begin a run early.
    pub fn set_clock_lead(&mut self, ms: i64) {
        self.clock_lead_ms = ms;
    }

    /// Pauses or resumes a schedule, and returns the answer for the client.
    pub(super) fn pause_schedule(&mut self, now: Now, job: ObjectId, is_paused: bool) -> Response {
        let is_schedule = self.records.get(job).is_some_and(|held| held.record().spec().schedule.is_some());
        if !is_schedule {
            let refusal = RequestError::new(ErrorCode::Conflict, format!("job {job} is no schedule"));
            return Response::Refused(refusal.with_hint("only a job with `--cron` or `--every` can be paused"));
        }
        let at = self.schedule_time(now);
        self.write(now, job, |record, dot| record.set_paused(dot, is_paused, at));
        self.job_answer(now, job)
    }

    /// The time of the members' median clock, which schedules follow.
    fn schedule_time(&self, now: Now) -> Timestamp {
        Timestamp(now.wall.0.saturating_add_signed(-self.clock_lead_ms))
    }

    /// Begins the runs of a schedule that are due, and plans the next review.
    pub(super) fn run_schedule(&mut self, now: Now, record: &Job) {
        let (id, spec) = (record.id, record.spec());
        let start = record.submission.submitted_at;
        let Some((schedule, times)) =
            spec.schedule.as_ref().and_then(|schedule| Some((schedule, schedule.times(start).ok()?)))
        else {
            return;
        };
        let runs = self.records.task_counts(id);
        let stop_runs = |reason| TasksToStop { kind: StopKind::Cancelled, reason, running: true };
        if record.stop.is_some() {
            if runs.unfinished() > 0 {
                self.stop_tasks(now, id, &stop_runs("its schedule was cancelled"));
            }
            return self.save_schedule(now, record, None);
        }
        if record.is_paused() {
            return self.save_schedule(now, record, None);
        }
        if let Some(delay) = self.delay_of_new_tasks(id) {
            self.records.schedule_review(id, Some(now.moment + delay));
            return self.save_schedule(now, record, None);
        }
        let wall = self.schedule_time(now);
        let newest = self.records.newest_task(id).map(|(number, state)| (Timestamp::from_secs(number.into()), state));
        let handled = record.handled_until.unwrap_or(start).max(newest.map_or(start, |(time, _)| time));
        let DueRuns { begin, last } = due_runs(schedule, &times, handled, wall, runs.unfinished() > 0);
        if schedule.overlap == Overlap::Replace && !begin.is_empty() && runs.unfinished() > 0 {
            self.stop_tasks(now, id, &stop_runs("the next run of its schedule began"));
        }
        for time in &begin {
            let number = time.to_secs();
            let Submission { coordinator, preference_list, .. } = &*record.submission;
            let submission = Submission {
                task_of: Some(TaskOf { array: id, number }),
                ..Submission::new(run_spec(spec, *time), *time, *coordinator, preference_list.clone())
            };
            let dot = self.next_dot();
            let run = Job::new(id.of_task(number), Arc::new(submission), dot);
            if self.sabotage.has(Bug::MarkHandledTooEarly) {
                self.save_record(now, Arc::new(run));
            } else {
                self.save_and_push(now, run);
            }
            self.count_work(id.of_task(number));
            if self.work >= MAX_WORK_PER_STEP {
                // The new run causes another call, which begins the others.
                break;
            }
        }
        let without_run = last.filter(|_| begin.is_empty() || self.sabotage.has(Bug::MarkHandledTooEarly));
        let ended = newest.filter(|(_, state)| state.is_terminal()).map(|(time, _)| time);
        self.save_schedule(now, record, without_run.max(ended));
        if let Some(next) = times.next_after(last.unwrap_or(handled).max(wall)) {
            self.records.schedule_review(id, Some(now.moment + next.since(wall)));
        }
    }

    /// Stores the states of the runs and the last handled time, if they have changed.
    fn save_schedule(&mut self, now: Now, record: &Job, handled_until: Option<Timestamp>) {
        let tasks = self.records.task_counts(record.id);
        let stored = record.tasks.as_ref().map(|stored| ***stored);
        if stored.is_some_and(|stored| stored.tasks == tasks) && handled_until <= record.handled_until {
            return;
        }
        let progress = ArrayProgress {
            revision: stored.map_or(1, |stored| stored.revision.saturating_add(1)),
            at: now.wall,
            started_at: stored.map_or(now.wall, |stored| stored.started_at),
            is_halted: false,
            tasks,
        };
        self.write(now, record.id, |record, dot| {
            record.count_tasks(dot, progress);
            record.handle_until(dot, handled_until);
        });
    }
}
