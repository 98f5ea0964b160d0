//! Tells a client why no node in reach has a job.

use flockwork_model::id::{JobIdPrefix, NodeId};
use flockwork_model::member::{ClusterView, MemberState};
use flockwork_model::part_time::full_time_members;
use flockwork_model::request::RequestError;

use crate::state_reason::Names;

/// Returns the error for a job that was not found.
pub fn unknown_job(prefix: JobIdPrefix, view: &ClusterView) -> RequestError {
    with_absent_holders(RequestError::no_such_job(prefix), view)
}

/// Replaces the hint if members are absent. Behind a network partition, each of them can store any job.
pub(crate) fn with_absent_holders(error: RequestError, view: &ClusterView) -> RequestError {
    let absent = full_time_members(view).filter(|member| member.state != MemberState::Alive);
    let absent: Vec<NodeId> = absent.map(|member| member.info.node).collect();
    if absent.is_empty() {
        return error;
    }
    let absent = Names(view).with_verb(&absent, "is", "are");
    error.with_hint(format!("{absent} out of reach, and may have the job; `flockwork ps` lists the jobs in reach"))
}
