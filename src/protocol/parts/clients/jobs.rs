//! `Clients` finds the job that a request names, changes it, and answers with its record.

use std::sync::Arc;

use flockwork_model::id::{JobIdPrefix, NodeId, ObjectId};
use flockwork_model::job::{Job, StopKind, Update};
use flockwork_model::kind::Kind;
use flockwork_model::request::{ErrorCause, ErrorCode, JobSnapshot, RequestError, Response};
use flockwork_model::schedule::ScheduleAction;
use flockwork_model::time::Now;

use crate::parts::base::Base;
use crate::parts::owner::schedules::trigger;
use crate::records::Held;
use crate::unknown_job::{unknown_job, with_absent_holders};

/// Maximum number of job IDs that an error names if an ID prefix matches several jobs.
const MAX_IDS_IN_HINT: usize = 4;

/// Returns the only job whose ID begins with the prefix, or the response to send if there is not exactly one.
pub(super) fn find(base: &Base, prefix: JobIdPrefix) -> Result<ObjectId, Response> {
    // The ids of tasks begin with the first digits of their arrays, so only their full ids count.
    let is_full = prefix.low == prefix.high;
    let is_job = |held: &Held<'_>| !held.summary.is_task() && !held.summary.is_file();
    let found = base.replica.records().with_prefix(prefix).filter(|(_, held)| is_full || is_job(held));
    let mut found = found.map(|(job, _)| job);
    match (found.next(), found.next()) {
        (Some(job), None) => match prefix.task {
            Some(number) => find_task(base, job, number),
            None => Ok(job),
        },
        (Some(first), Some(second)) => {
            let named: Vec<String> =
                [first, second].into_iter().chain(found).take(MAX_IDS_IN_HINT).map(|job| job.to_string()).collect();
            let refusal =
                RequestError::new(ErrorCode::Conflict, format!("several jobs have ids that begin with {prefix}"))
                    .with_hint(format!("give more characters of the ID, for example {}", named.join(" or ")));
            Err(Response::Refused(refusal))
        }
        (None, _) => {
            let partition = base.cluster.ring().partition_of(prefix.low);
            let decides = base.cluster.decides_for(partition);
            let is_stored_here =
                base.cluster.ring().preference_list(partition).iter().any(|it| base.cluster.is_live(*it));
            if decides && !is_stored_here && base.cluster.absences().may_have_other_side() {
                let message = format!("no node that would store the job {prefix} is in reach");
                let error = RequestError::new(ErrorCode::Unavailable, message).with_cause(ErrorCause::NoReplica);
                return Err(Response::Refused(with_absent_holders(error, base.cluster.view())));
            }
            Err(if decides { Response::Refused(unknown_job(prefix, base.cluster.view())) } else { Response::NotOwner })
        }
    }
}

fn find_task(base: &Base, array: ObjectId, number: u32) -> Result<ObjectId, Response> {
    let task = array.of_task(number);
    if base.replica.records().get(task).is_some() {
        return Ok(task);
    }
    if !base.cluster.decides_for(base.replica.records().partition_of(array)) {
        return Err(Response::NotOwner);
    }
    Err(Response::Refused(RequestError::new(ErrorCode::NotFound, format!("job {array} has no task {number}"))))
}

pub(super) fn job_answer(base: &Base, now: Now, job: ObjectId) -> Response {
    let Some(held) = base.replica.records().get(job) else {
        return Response::NotOwner;
    };
    let partition = base.replica.records().partition_of(job);
    let known_copies = base.replica.replication().known_copies(job, held.version);
    let agrees = |node: NodeId| match &known_copies {
        Some(copies) => copies.contains(&node),
        None => {
            base.replica.in_sync_replicas().agrees(partition, node)
                || !base.replica.replication().is_spreading(job)
                    && !base.cluster.ring().is_temporary_replica(node, partition)
        }
    };
    let me = base.cluster.id();
    let active = base.cluster.ring().active_replicas(partition);
    Response::Job(JobSnapshot {
        record: held.record(),
        version: held.version,
        by: me,
        by_owner: base.cluster.decides_for(partition),
        as_of: now.wall,
        replicas: active.iter().map(|node| (*node, *node == me || agrees(*node))).collect(),
    })
}

/// Changes a job, and returns the answer for the client.
pub(super) fn update_job(base: &mut Base, now: Now, job: ObjectId, update: &Update) -> Response {
    let Some(record) = base.replica.records().get(job).map(|held| held.record()) else { return Response::NotOwner };
    if let Err(refusal) = record.check_update(update) {
        return Response::Refused(refusal);
    }
    base.replica.write(&base.cluster, now, job, |record, dot| record.update(dot, now.wall, update));
    job_answer(base, now, job)
}

/// Pauses or resumes a schedule, and returns the answer for the client.
pub(super) fn pause_schedule(base: &mut Base, now: Now, job: ObjectId, is_paused: bool) -> Response {
    if let Err(refusal) = schedule_record(base, job) {
        return Response::Refused(refusal);
    }
    let at = base.cluster.clock().agreed(now);
    base.replica.write(&base.cluster, now, job, |record, dot| record.set_paused(dot, is_paused, at));
    job_answer(base, now, job)
}

/// Triggers or retires a schedule, and returns the answer for the client.
pub(super) fn act_on_schedule(base: &mut Base, now: Now, job: ObjectId, action: ScheduleAction) -> Response {
    let answered = schedule_record(base, job).and_then(|record| match action {
        ScheduleAction::Trigger { at } => trigger(base, now, &record, at),
        ScheduleAction::Retire { reason } => {
            base.replica.stop_job(&base.cluster, now, job, StopKind::TimedOut, reason, false);
            Ok(job)
        }
    });
    answered.map_or_else(Response::Refused, |job| job_answer(base, now, job))
}

fn schedule_record(base: &Base, job: ObjectId) -> Result<Arc<Job>, RequestError> {
    base.replica
        .records()
        .get(job)
        .map(|held| held.record())
        .filter(|record| record.kind() == Kind::Schedule)
        .ok_or_else(|| {
            RequestError::new(ErrorCode::Conflict, format!("job {job} is no schedule"))
                .with_hint("a schedule is a job with `--cron` or `--every`")
        })
}
