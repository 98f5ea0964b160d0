//! Decides which changes of a task wait for other ones, so that they share pushes and commits.
//!
//! Such a change goes at once to one other replica, usually the owner. So it outlasts the loss of any one node.

use std::time::Duration;

use crate::early_claims::run_time;
use flockwork_model::attempt::{Attempt, Phase};
use flockwork_model::job::Job;
use flockwork_model::spec::OnPartition;

/// For how long a task is young. If it ends by then, its start travels with its outcome.
pub(crate) const YOUTH: Duration = Duration::from_secs(10);

/// Whether the change only says that a task has started. A replica that lacks it still knows the claim.
pub(crate) fn is_start(before: &Job, after: &Job) -> bool {
    let has_started = |attempt: &Attempt| attempt.phase() == Phase::Running && attempt.result.is_none();
    plain_attempt(before).is_some_and(|attempt| attempt.phase() == Phase::Claimed)
        && plain_attempt(after).is_some_and(has_started)
}

/// Whether this is a task that has succeeded young.
pub(crate) fn has_succeeded(task: &Job) -> bool {
    plain_attempt(task)
        .filter(|attempt| attempt.phase() == Phase::Succeeded)
        .and_then(run_time)
        .is_some_and(|time| time < YOUTH)
}

/// The only attempt of a task, if no deadline, lease, rank or stop depends on its state.
fn plain_attempt(task: &Job) -> Option<&Attempt> {
    let spec = task.spec();
    // The run of a schedule has its time as its number. It has no other tasks to share a push with.
    let is_of_array = task.submission.task_of.is_some_and(|of| of.number != task.submission.submitted_at.to_secs());
    let is_plain = is_of_array
        && task.attempts.len() == 1
        && task.stop.is_none()
        && task.checkpoint.is_none()
        && spec.lost_limit > 0
        && spec.nodes.is_none()
        && spec.queue_timeout.is_none()
        && spec.on_partition == OnPartition::Run;
    task.attempts.values().next().filter(|_| is_plain).map(|attempt| -> &Attempt { attempt })
}
