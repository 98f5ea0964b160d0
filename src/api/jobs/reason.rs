//! Describes why a job is in its state, including the nodes for which it waits.

use flockwork_model::job::Job;
use flockwork_model::time::Timestamp;
use flockwork_protocol::pending_reason::{PendingReason, wait_for_nodes};
use flockwork_protocol::snapshot::Snapshot;
use flockwork_protocol::state_reason;

pub(crate) use flockwork_protocol::state_reason::{Names, with_outcome};

/// Returns the reason for the state that the job has at `now`. `pending` says why the job is pending, if it is.
pub(crate) fn of(record: &Job, pending: Option<&PendingReason>, snapshot: &Snapshot, now: Timestamp) -> String {
    let Snapshot { view, absences, hold_back, .. } = snapshot;
    let reason = wait_for_nodes(record, view, snapshot.now, absences, hold_back.as_ref())
        .unwrap_or_else(|| state_reason::of(record, pending, view, now));
    match record.attempts.values().filter(|attempt| attempt.is_live()).find_map(|attempt| attempt.transfer?.value) {
        Some(transfer) => format!("{reason}; the node {transfer}"),
        None => reason,
    }
}
