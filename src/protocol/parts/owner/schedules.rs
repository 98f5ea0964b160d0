//! `Owner` begins the runs of the schedules that it owns.
//!
//! Each planned time is handled exactly once, even if the owner crashes at any moment. The owner reads the handled
//! times from two places:
//!
//! - the existing runs
//! - `handled_until` in the record of the schedule, for times without a run and for ended runs, whose records may
//!   expire
//!
//! A schedule has no time limit of its own. So a stop request of the kind `TimedOut` marks a retired schedule, whose runs
//! continue. A later cancel is stronger, and stops them.

use std::sync::Arc;
use std::time::Duration;

use flockwork_model::array::{ArrayProgress, TaskOf};
use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, StopKind, Submission};
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::schedule::{Overlap, ids_of_retries, run_spec};
use flockwork_model::spec::Spec;
use flockwork_model::time::{Now, Timestamp};

use super::arrays::{delay_of_new_tasks, stop_tasks};
use crate::arrays::TasksToStop;
use crate::lifecycle::waits_for_jobs;
use crate::parts::base::Base;
use crate::sabotage::Bug;
use crate::schedules::{DueRuns, ScheduleStep, next_step};

/// Why a run is cancelled under [`Overlap::Replace`].
const REPLACED: &str = "the next run of its schedule is due";

/// A schedule reads the clock again after this time, because the clock may have been corrected.
const MAX_WAIT: Duration = Duration::from_mins(1);

/// The end of a retry does not wake its schedule, which therefore looks again after this time.
const RETRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Bounds the way from a retry back to its run, because imported records could form a circle.
const MAX_RETRIES_IN_A_ROW: usize = 100;

/// Begins a run for the second `at`, and returns its id.
pub(crate) fn trigger(base: &mut Base, now: Now, record: &Job, at: Timestamp) -> Result<ObjectId, RequestError> {
    let (id, wall) = (record.id, base.cluster.clock().agreed(now));
    let refuse = |why: &str| Err(RequestError::new(ErrorCode::Conflict, format!("schedule {id} {why}")));
    if record.stop.is_some() {
        return refuse("was cancelled or replaced");
    }
    if record.is_paused() {
        return refuse("is paused: resume it first");
    }
    if waits_for_jobs(record) {
        return refuse("waits for other jobs, or for the runs of the schedule that it replaces");
    }
    // A run in the future would mark the planned times before it as handled.
    let time = Timestamp::from_secs(at.min(wall).to_secs().into());
    if base.replica.records().get(id.of_task(time.to_secs())).is_some() {
        return Ok(id.of_task(time.to_secs()));
    }
    let start = record.submission.submitted_at;
    let Some(schedule) = record.spec().schedule.as_ref().filter(|_| record.submission.first_unknown().is_none()) else {
        return refuse("needs a newer node");
    };
    let earlier: Vec<ObjectId> = match schedule.overlap {
        Overlap::Allow => Vec::new(),
        Overlap::Skip | Overlap::Replace => {
            base.replica.records().open_tasks(id).chain(open_retries(base, id)).collect()
        }
    };
    if schedule.overlap == Overlap::Skip && !earlier.is_empty() {
        return refuse("has a run that has not ended, and its rule for overlaps is `skip`");
    }
    let has_due_run = schedule.times(start)?.last_until(wall) > Some(handled_until(base, record));
    if has_due_run
        || !base.cluster.decides_for(base.replica.records().partition_of(id))
        || delay_of_new_tasks(base, id).is_some()
    {
        return Err(RequestError::new(ErrorCode::Unavailable, format!("schedule {id} can begin no further run yet")));
    }
    if !earlier.is_empty() {
        replace_runs(base, now, id);
    }
    let after = earlier.into_iter().map(|job| Dependency { job, condition: Condition::Ended }).collect();
    let run = new_run(base, record, time, Spec { after, ..run_spec(record.spec(), time) });
    base.replica.save_and_push(&base.cluster, now, run);
    Ok(id.of_task(time.to_secs()))
}

fn new_run(base: &mut Base, schedule: &Job, time: Timestamp, spec: Spec) -> Job {
    let number = time.to_secs();
    let Submission { coordinator, preference_list, .. } = &*schedule.submission;
    let submission = Submission {
        task_of: Some(TaskOf { array: schedule.id, number }),
        ..Submission::new(spec, time, *coordinator, preference_list.clone())
    };
    Job::new(schedule.id.of_task(number), Arc::new(submission), base.replica.next_dot())
}

/// The time up to which no further run begins. Planned times are left out while the schedule waits for other jobs.
fn handled_until(base: &Base, schedule: &Job) -> Timestamp {
    let newest = base.replica.records().newest_task(schedule.id).map(|(number, _)| Timestamp::from_secs(number.into()));
    let handled = [schedule.handled_until, schedule.released_at, newest];
    handled.into_iter().flatten().fold(schedule.submission.submitted_at, Timestamp::max)
}

/// Begins the runs of a schedule that are due, and plans the next review.
pub(super) fn run_schedule(base: &mut Base, now: Now, record: &Job) {
    let (id, spec) = (record.id, record.spec());
    let start = record.submission.submitted_at;
    let Some((schedule, times)) =
        spec.schedule.as_ref().and_then(|schedule| Some((schedule, schedule.times(start).ok()?)))
    else {
        return;
    };
    let runs = base.replica.records().task_counts(id);
    if let Some(stop) = &record.stop {
        if runs.unfinished() > 0 && stop.kind == StopKind::Cancelled {
            stop_tasks(base, now, id, &stop_runs("its schedule was cancelled"));
        }
        return save_schedule(base, now, record, None);
    }
    if record.is_paused() {
        return save_schedule(base, now, record, None);
    }
    if let Some(delay) = delay_of_new_tasks(base, id) {
        base.replica.schedule_review(id, Some(now.moment + delay));
        return save_schedule(base, now, record, None);
    }
    let wall = base.cluster.clock().agreed(now);
    let newest =
        base.replica.records().newest_task(id).map(|(number, state)| (Timestamp::from_secs(number.into()), state));
    let handled = handled_until(base, record);
    let counted_at =
        record.tasks.as_ref().map_or(start, |counts| counts.at + wall.since(now.wall) - now.wall.since(wall));
    let has_retry = schedule.overlap != Overlap::Allow && !open_retries(base, id).is_empty();
    let unfinished_since = (runs.unfinished() > 0 || has_retry).then_some(counted_at);
    // The end of a run causes another call.
    let DueRuns { begin, last } = match next_step(schedule, &times, handled, wall, unfinished_since) {
        ScheduleStep::Handle(due) => due,
        ScheduleStep::AwaitRuns => DueRuns::default(),
        ScheduleStep::StopRuns => {
            replace_runs(base, now, id);
            DueRuns::default()
        }
    };
    for time in &begin {
        let number = time.to_secs();
        let run = new_run(base, record, *time, run_spec(spec, *time));
        if base.cluster.has_bug(Bug::MarkHandledTooEarly) {
            base.replica.save_record(&base.cluster, now, Arc::new(run));
        } else {
            base.replica.save_and_push(&base.cluster, now, run);
        }
        base.count_work(id.of_task(number));
        if base.agenda.is_exhausted() {
            // The new run causes another call, which begins the others.
            break;
        }
    }
    let without_run = last.filter(|_| begin.is_empty() || base.cluster.has_bug(Bug::MarkHandledTooEarly));
    let ended = newest.filter(|(_, state)| state.is_terminal()).map(|(time, _)| time);
    save_schedule(base, now, record, without_run.max(ended));
    if let Some(next) = times.next_after(last.unwrap_or(handled).max(wall)) {
        let max_wait = if has_retry { RETRY_CHECK_INTERVAL } else { MAX_WAIT };
        base.replica.schedule_review(id, Some(now.moment + next.since(wall).min(max_wait)));
    }
}

/// Stores the states of the runs and the last handled time, if they have changed.
fn save_schedule(base: &mut Base, now: Now, record: &Job, handled_until: Option<Timestamp>) {
    let tasks = base.replica.records().task_counts(record.id);
    let stored = record.tasks.as_ref().map(|stored| ***stored);
    if stored.is_some_and(|stored| stored.tasks == tasks) && handled_until <= record.handled_until {
        return;
    }
    let progress = ArrayProgress::following(stored, now.wall, tasks);
    base.replica.write(&base.cluster, now, record.id, |record, dot| {
        record.count_tasks(dot, progress);
        record.handle_until(dot, handled_until);
    });
}

/// Returns the unfinished retries of the schedule's runs. The rule for overlaps treats them as runs.
fn open_retries(base: &Base, schedule: ObjectId) -> Vec<ObjectId> {
    let (records, runs) = (base.replica.records(), schedule.of_task(0).without_task_number());
    let source_of = |job: ObjectId| {
        let held = records.get(job).filter(|held| held.summary.is_dependent() && !held.summary.is_task())?;
        held.record().submission.retry_of
    };
    let repeats_run = |job: &ObjectId| {
        let sources = std::iter::successors(source_of(*job), |old| source_of(*old));
        sources.take(MAX_RETRIES_IN_A_ROW).any(|old| old.without_task_number() == runs)
    };
    records.open().range(ids_of_retries(schedule)).copied().filter(repeats_run).collect()
}

fn replace_runs(base: &mut Base, now: Now, schedule: ObjectId) {
    stop_tasks(base, now, schedule, &stop_runs(REPLACED));
    for retry in open_retries(base, schedule) {
        base.replica.stop_job(&base.cluster, now, retry, StopKind::Cancelled, REPLACED.to_owned(), false);
    }
}

fn stop_runs(reason: &'static str) -> TasksToStop {
    TasksToStop { kind: StopKind::Cancelled, reason, running: true }
}
