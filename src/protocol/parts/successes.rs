//! `Successes` writes the flags that keep a job's result stable when a second attempt may succeed.
//!
//! [`Job::counted_success`] reads these flags. A job without a fault needs none, so they are written only when a success is
//! *contested*: another attempt may have succeeded, or a member is down that may not know of the success and run the job itself.
//!
//! - An owner with a majority **accepts** a contested success, before it answers the clients that wait for it.
//! - Any other node **marks it as read** if it has named the files to a reader. The read may come before the node notices the
//!   fault, so the node remembers the reads of unsealed jobs. A crash in between loses that memory.
//! - If files were read that do not count, the owner **reports** that to the job's array or flow, and seals the job only then.
//!   So an ended flow need not read its steps again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::features::all_have_level;
use flockwork_model::id::{Dot, ObjectId};
use flockwork_model::job::{ACCEPTED_SUCCESS_LEVEL, Job, JobState};
use flockwork_model::request::{ErrorCode, Request, Response, SubmitOutcome};
use flockwork_model::spec::Durability;
use flockwork_model::time::Now;

use crate::absences::Evidence;
use crate::client_requests::Requester;
use crate::parts::base::Base;
use crate::parts::replica::receipts::WrittenRecord;
use crate::records::{Held, Records};
use crate::sabotage::Bug;

/// A replica that falls silent this long after a success has stored it. Without a limit, the death of one node would
/// rewrite all ended tasks of a running array.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(30);

/// What this node remembers about unsealed jobs that have ended.
#[derive(Debug, Default)]
pub(crate) struct Successes {
    /// The jobs whose files this node has named to a reader. An array stands for all its tasks.
    read: BTreeSet<ObjectId>,
    /// The jobs whose replaced results this node reports to their arrays or flows.
    reports: BTreeMap<ObjectId, Report>,
}

#[derive(Debug, PartialEq, Eq)]
enum Report {
    Sent,
    Stored,
}

impl Successes {
    /// Forgets the jobs that are sealed or gone.
    pub(crate) fn forget_sealed(&mut self, records: &Records) {
        self.read.retain(|job| records.to_seal().contains(job));
        self.reports.retain(|job, report| *report == Report::Sent || records.to_seal().contains(job));
    }
}

/// Whether the job has succeeded, is unsealed, and may have a second success on a member that is down.
pub(crate) fn is_missed_by_a_member(base: &Base, held: &Held<'_>) -> bool {
    let is_open_success = held.state() == JobState::Succeeded && !held.is_final();
    is_open_success
        && base.cluster.absences().down().iter().any(|(node, absence)| {
            // A part-time member starts no attempt by itself.
            !base.cluster.ring().is_part_time(*node) && absence.since.moment < held.idle_since + SPREAD_TIMEOUT
        })
}

/// Notes that a reader gets the files of this job, or of its tasks.
pub(crate) fn handle_read(base: &mut Base, now: Now, job: ObjectId) {
    let to_seal = base.replica.records().to_seal();
    if !to_seal.contains(&job) || base.cluster.has_bug(Bug::ForgetReads) || !base.successes.read.insert(job) {
        return;
    }
    if base.replica.records().get(job).is_some_and(|held| held.summary.is_array()) {
        base.agenda.reconsider_all(to_seal.range(job.of_task(0)..=job.of_task(u32::MAX)).copied());
    }
    review(base, now, job);
}

/// Handles a changed record. If a second success has arrived, clients have seen the one that counted `before`.
pub(crate) fn handle_change(base: &mut Base, now: Now, before: Option<&Job>, after: &Job) {
    if let Some((shown, _)) = before.and_then(Job::counted_success).or_else(|| after.counted_success()) {
        write_flag(base, now, after.id, shown);
    }
}

/// Writes the flag and sends the report that an ended job needs now.
pub(crate) fn review(base: &mut Base, now: Now, job: ObjectId) {
    let is_open_end = |held: &Held<'_>| held.state().is_terminal() && !held.is_final();
    if let Some(record) = base.replica.records().get(job).filter(is_open_end).map(|held| held.record()) {
        handle_change(base, now, None, &record);
        report_replaced_result(base, now, &record);
    }
}

/// Accepts the success with the claim `shown` or marks it as read, if it is contested.
fn write_flag(base: &mut Base, now: Now, job: ObjectId, shown: Dot) {
    let Some(held) = base.replica.records().get(job).filter(|held| !held.is_final()) else { return };
    let record = held.record();
    let is_contested = record.may_have_two_successes() || is_missed_by_a_member(base, &held);
    if !is_contested || !all_have_level(base.cluster.view(), ACCEPTED_SUCCESS_LEVEL) {
        return;
    }
    let has_accepted = record.attempts.values().any(|attempt| attempt.is_accepted);
    let accepts = !has_accepted && speaks_for_majority(base, job) && !base.cluster.has_bug(Bug::AcceptNoSuccess);
    let array = record.submission.task_of.map(|task| task.array);
    let was_read =
        base.successes.read.contains(&job) || array.is_some_and(|array| base.successes.read.contains(&array));
    base.replica.write(&base.cluster, now, job, |record, dot| {
        record.update_attempt(dot, shown, |attempt| {
            attempt.is_accepted |= accepts;
            attempt.was_read |= was_read && !attempt.is_accepted;
        });
    });
}

/// Whether this node owns the job and has a majority. A node that is cut off finds the others down one by one, so a
/// majority must miss each of the absent members too.
fn speaks_for_majority(base: &Base, job: ObjectId) -> bool {
    let absences = base.cluster.absences();
    base.cluster.decides_for(base.replica.records().partition_of(job))
        && absences.has_majority()
        && absences.down().values().all(|absence| absence.evidence != Evidence::OwnSide)
}

/// Lets the owner report a replaced result to the job's array or flow. Returns whether nothing is left to report.
pub(crate) fn report_replaced_result(base: &mut Base, now: Now, record: &Job) -> bool {
    let Some(parent) = record.parent().filter(|_| record.has_replaced_result()) else { return true };
    if let Some(report) = base.successes.reports.get(&record.id) {
        return *report == Report::Stored;
    }
    if base.cluster.decides_for(base.replica.records().partition_of(record.id)) {
        base.successes.reports.insert(record.id, Report::Sent);
        let request = Request::MarkReplacedPart { jobs: vec![parent] };
        base.request(now.moment, Requester::ReplacedPart(record.id), request, None);
    }
    false
}

/// Handles the answer to the report about `job`. After an error, the owner sends the report again.
pub(crate) fn handle_answer(base: &mut Base, now: Now, job: ObjectId, response: &Response) {
    let outcome = if let Response::Submitted(outcomes) = response { outcomes.first() } else { None };
    let is_done = match outcome {
        Some(SubmitOutcome::Written(_)) => true,
        // The array or the flow has expired.
        Some(SubmitOutcome::Refused(error)) => error.code == ErrorCode::NotFound,
        Some(SubmitOutcome::NotOwner) | None => false,
    };
    if is_done {
        base.successes.reports.insert(job, Report::Stored);
    } else {
        base.successes.reports.remove(&job);
        base.replica.schedule_review(job, Some(now.moment + base.cluster.config().timing.compare_interval));
    }
}

/// Marks an array or a flow as incomplete. A schedule stays as it is, because each of its runs is a work of its own.
pub(crate) fn mark_replaced_part(base: &mut Base, now: Now, job: ObjectId) -> Result<WrittenRecord, SubmitOutcome> {
    let record = base.replica.owned_job(&base.cluster, job)?;
    if !record.has_replaced_part && record.spec().schedule.is_none() {
        base.replica.save_and_push(&base.cluster, now, Job { has_replaced_part: true, ..Arc::unwrap_or_clone(record) });
    }
    let copies = base.cluster.copies_wanted(Durability::Majority, base.replica.records().partition_of(job));
    Ok(base.replica.ensure_pushed(&base.cluster, now, job, copies, true))
}
