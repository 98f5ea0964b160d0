//! `Clients` answers requests about tasks that have no record of their own.
//!
//! - An uncreated task is read from the [plan](crate::task_plan) of its array. Reading stores nothing, so the
//!   order of the tasks and the limit `parallel` are not affected.
//! - A cancel creates the task with its stop request. Every later owner finds this record, and leaves the task out.
//! - If each job of the array runs several tasks, the number of a task names its job.

use std::sync::Arc;

use flockwork_model::array::TaskOf;
use flockwork_model::id::{JobIdPrefix, ObjectId};
use flockwork_model::job::{Job, JobState, StopKind, StopRequest};
use flockwork_model::request::{ErrorCode, Explanation, JobSnapshot, Request, RequestError, Response};
use flockwork_model::time::Now;

use super::explaining::explain;
use super::jobs::{find, job_answer};
use super::{Caller, Clients};
use crate::arrays::have_expired;
use crate::long_polls::Topic;
use crate::parts::base::Base;
use crate::parts::owner::Owner;
use crate::pending_reason::pending_reason;
use crate::pods::Pods;
use crate::unknown_job::unknown_job;

impl Clients {
    /// Returns the answer to a request about such a task, or `None` if the request waits for news.
    pub(super) fn serve_task_without_record(
        &mut self,
        base: &mut Base,
        owner: &mut Owner,
        pods: &Pods,
        now: Now,
        (caller, request): (Caller, Request),
        task: TaskOf,
    ) -> Option<Response> {
        let record = match job_of_task(base, owner, task) {
            Ok(record) => record,
            Err(error) => return Some(Response::Refused(error)),
        };
        if let Request::Watch { job, known, patience } = request {
            if job != record.id {
                return Some(Response::Refused(unknown_job(job.into(), base.cluster.view())));
            }
            if known == Some(record.version()) && !self.long_polls.refuses(patience) {
                self.long_polls.insert(now.moment, Topic::Job(job), caller, request);
                return None;
            }
        }
        if matches!(request, Request::Explain(_)) {
            return Some(explain_task(base, pods, now, task.array, &record));
        }
        if let Request::Cancel { reason, .. } = request
            && record.stop.is_none()
            && !record.state().is_terminal()
        {
            return Some(cancel_uncreated_task(base, now, task, &record, reason).unwrap_or_else(Response::Refused));
        }
        Some(task_answer(base, now, task.array, record))
    }

    /// Serves the requests again that wait for uncreated tasks, if the array has stopped creating tasks.
    pub(super) fn wake_watchers_of_uncreated_tasks(&mut self, base: &Base, now: Now, array: ObjectId) {
        let Some(held) = base.replica.records().get(array).filter(|held| held.summary.is_array()) else { return };
        let record = held.record();
        if record.stop.is_some() || record.tasks.as_ref().is_some_and(|tasks| tasks.is_halted) {
            for task in self.long_polls.watched_jobs(array.of_task(0), array.of_task(u32::MAX)) {
                if base.replica.records().get(task).is_none() {
                    self.wake(now.moment, Topic::Job(task));
                }
            }
        }
    }
}

/// Returns the task that a request names, if this node owns its array and has no record with its number.
pub(super) fn task_without_record(base: &Base, request: &Request) -> Option<TaskOf> {
    let prefix = match request {
        Request::Job(job) | Request::JobToRead(job) | Request::Cancel { job, .. } | Request::Explain(job) => *job,
        Request::Watch { job, .. } => JobIdPrefix::from(*job),
        Request::Pause { .. }
        | Request::Schedule { .. }
        | Request::Update { .. }
        | Request::Submit { .. }
        | Request::StoreFile { .. }
        | Request::UseFile { .. }
        | Request::Keep { .. }
        | Request::Remove { .. }
        | Request::Collect { .. }
        | Request::MarkReplacedPart { .. }
        | Request::List { .. }
        | Request::Queues { .. }
        | Request::Drain(_)
        | Request::EqualJobs { .. }
        | Request::Copy(_)
        | Request::NodeImpact(_)
        | Request::Events { .. } => return None,
    };
    let (id, number) = match prefix.task {
        Some(number) => (find(base, JobIdPrefix { task: None, ..prefix }).ok()?.of_task(number), number),
        None if prefix.low == prefix.high => (prefix.low, prefix.low.task_number()),
        None => return None,
    };
    let array = base.replica.records().array_of_task(id).filter(|_| base.replica.records().get(id).is_none())?;
    base.cluster.decides_for(base.replica.records().partition_of(array)).then_some(TaskOf { array, number })
}

/// Returns the job that runs the task: its stored record, or the one that stands for it.
fn job_of_task(base: &Base, owner: &mut Owner, task: TaskOf) -> Result<Arc<Job>, RequestError> {
    let TaskOf { array: id, number } = task;
    let missing = || RequestError::new(ErrorCode::NotFound, format!("job {id} has no task {number}"));
    let array = base.replica.records().get(id).ok_or_else(missing)?.record();
    let plan = owner.plan_of(&array);
    let at = plan.jobs.position_of(number).ok_or_else(missing)?;
    if let Some(held) = base.replica.records().get(plan.id_at(at)) {
        return Ok(held.record());
    }
    let record = plan.uncreated_job(&array, at);
    let is_expired = array.tasks.as_ref().is_some_and(|stored| {
        have_expired(&stored.tasks, &base.replica.records().task_counts(id))
            || stored.tasks.unfinished() == 0 && (record.stop.is_none() || stored.tasks.cancelled == 0)
    });
    if is_expired {
        return Err(missing().with_hint("its array has ended, and the task has expired"));
    }
    Ok(Arc::new(record))
}

/// Returns the answer with the job of a task. An uncreated task has the replicas of its array.
fn task_answer(base: &Base, now: Now, array: ObjectId, record: Arc<Job>) -> Response {
    if !record.is_uncreated() {
        return job_answer(base, now, record.id);
    }
    let Response::Job(of_array) = job_answer(base, now, array) else { return Response::NotOwner };
    Response::Job(JobSnapshot { version: record.version(), record, ..of_array })
}

fn cancel_uncreated_task(
    base: &mut Base,
    now: Now,
    task: TaskOf,
    record: &Job,
    reason: String,
) -> Result<Response, RequestError> {
    record.check_own_number(task.number, "cancel")?;
    if let Some(reason) = base.replica.reason_to_hold_tasks(&base.cluster, task.array) {
        let error = RequestError::new(ErrorCode::Full, format!("task {task} cannot be stored, because {reason}"));
        return Err(error.with_hint("the whole array can be cancelled"));
    }
    let mut cancelled = Job::new(record.id, Arc::clone(&record.submission), base.replica.next_dot());
    let dot = base.replica.next_dot();
    cancelled.request_stop(StopRequest { kind: StopKind::Cancelled, dot, at: now.wall, reason, skipped: false });
    base.replica.save_and_push(&base.cluster, now, cancelled);
    Ok(job_answer(base, now, record.id))
}

fn explain_task(base: &Base, pods: &Pods, now: Now, array: ObjectId, record: &Job) -> Response {
    if !record.is_uncreated() {
        return explain(base, pods, now, record.id);
    }
    let Response::Explanation(of_array) = explain(base, pods, now, array) else { return Response::NotOwner };
    let (reason, waiting_for) = match (&record.stop, pending_reason(record, base.cluster.view(), now.wall, None)) {
        (Some(stop), _) => (format!("the job was cancelled: {}", stop.reason), None),
        (None, Some(own)) if of_array.state != JobState::Pending => (own.sentence, Some(own.waiting_for)),
        (None, _) => (format!("waits for its array: {}", of_array.reason), of_array.waiting_for),
    };
    Response::Explanation(Explanation { id: record.id, state: record.state(), reason, waiting_for, ..of_array })
}
