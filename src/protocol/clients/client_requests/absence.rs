//! Decides when an owner's "no such job" means that the job was deleted.
//!
//! An owner answers from its own view. Just after a network partition it may not have noticed the others yet, and while
//! all replicas of a job are down, it has had nobody to compare with. So one answer proves nothing:
//!
//! | requester | it would | it gets "no such job" |
//! |---|---|---|
//! | the owner of a waiting job, a flow or a hook | start or skip work for good | when each member has said that it has no copy, and the owner then says so again |
//! | a client, or a lookup in the cache | report an error, or run a job again | when no member has returned for [`REJOIN_DELAY`] |
//!
//! A full-time member that is down may have accepted any job on its side of a network partition. So the first kind of
//! request stays open until that member returns or is forgotten. This is rare, because jobs do not expire while others
//! wait for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::{Generation, JobIdPrefix, NodeId};
use flockwork_model::job::Job;
use flockwork_model::member::{ClusterView, MemberState};
use flockwork_model::part_time::full_time_members;
use flockwork_model::request::{JobSnapshot, Request, Response};
use flockwork_model::time::Moment;
use flockwork_model::timeouts::REQUEST_TIMEOUT;

use super::calls::{Call, CallState, EarlierCalls};
use super::{ClientRequests, Part, Requester, Routing};
use crate::sabotage::Bug;

/// The time in which a member that was cut off learns of this node's side, and stops deciding until it has compared.
const REJOIN_DELAY: Duration = Duration::from_secs(5);

/// The time between two questions to the owner, while members have yet to say that they lack the job.
const ASK_AGAIN_DELAY: Duration = Duration::from_secs(1);

/// Notices members that return from a network partition.
#[derive(Debug, Default)]
pub(super) struct Rejoins {
    /// The members that are down, with their starts.
    silent: BTreeMap<NodeId, Generation>,
    /// Until when a member that was silent may miss jobs.
    until: Option<Moment>,
}

impl Rejoins {
    pub(super) fn handle_view_change(&mut self, now: Moment, view: &ClusterView) {
        // A restarted node compares before it decides.
        let mut live = view.values().filter(|member| member.is_live());
        if live.any(|member| self.silent.get(&member.info.node) == Some(&member.info.generation)) {
            self.until = Some(now + REJOIN_DELAY);
        }
        let down = view.values().filter(|member| member.state == MemberState::Down);
        self.silent = down.map(|member| (member.info.node, member.info.generation)).collect();
    }
}

impl ClientRequests {
    /// Handles an owner's "no such job". Returns `true` if it does not count yet. The owner is then asked again.
    pub(super) fn doubt_absence(
        &mut self,
        now: Moment,
        requester: Requester,
        part: &Part,
        routing: Routing<'_>,
    ) -> bool {
        let Some(open) = self.open.get_mut(&requester) else { return false };
        let decides_for_good = match requester {
            Requester::Dependency(_) | Requester::Flow(..) | Requester::Hook(_) => true,
            Requester::Client(_) | Requester::Cache(_) | Requester::EventFollower(_) | Requester::ReplacedPart(_) => {
                false
            }
        };
        if !decides_for_good {
            let has_time = |until: Moment| now < until && until + self.resend_after < open.deadline;
            let is_doubted = self.rejoins.until.is_some_and(has_time);
            if is_doubted {
                self.wait_for_owner(now, requester, part.clone(), routing);
            }
            return is_doubted;
        }
        let Some(job) = named_job(&open.request) else { return false };
        let unheard = possible_holders(routing.view).filter(|node| !open.without_copy.contains(node));
        let unheard: BTreeSet<NodeId> = unheard.collect();
        if unheard.is_empty() && !routing.awaits_stopped_members || self.sabotage.has(Bug::TrustFirstAbsence) {
            return false;
        }
        self.deadlines.remove(&(open.deadline, requester));
        open.deadline = now + ASK_AGAIN_DELAY + open.request.patience() + REQUEST_TIMEOUT;
        self.deadlines.insert((open.deadline, requester));
        // The members that still owe an answer get a new question.
        self.calls.remove_all_of(requester);
        let call = |part, asked, state| Call { requester, part, asked, earlier: EarlierCalls::default(), state };
        for node in unheard.into_iter().filter(|node| routing.is_live(*node)) {
            let number = self.calls.add(call(Part::Copy, node, CallState::Overdue));
            self.to_send.push_back((node, number, Request::Copy(job)));
        }
        self.calls.add(call(part.clone(), routing.me, CallState::Postponed(now + ASK_AGAIN_DELAY)));
        true
    }

    /// Handles a member's answer to the question whether it has a copy of the job.
    pub(super) fn handle_copy(&mut self, requester: Requester, from: NodeId, response: Response) {
        let (Some(open), Response::Copy(copy)) = (self.open.get_mut(&requester), response) else { return };
        let Some(record) = copy else {
            open.without_copy.insert(from);
            return;
        };
        // The copy is on its way to the owner, and may pass members that have answered already.
        open.without_copy.clear();
        if let Some(answer) = sealed_answer(record, from) {
            self.reply(requester, answer);
        }
    }
}

/// Returns the members that are live, and the full-time members that are down.
fn possible_holders(view: &ClusterView) -> impl Iterator<Item = NodeId> {
    let down = full_time_members(view).filter(|member| member.state == MemberState::Down);
    view.values().filter(|member| member.is_live()).chain(down).map(|member| member.info.node)
}

fn named_job(request: &Request) -> Option<JobIdPrefix> {
    if let Request::Watch { job, .. } = request {
        return Some((*job).into());
    }
    if let Request::Job(job) | Request::JobToRead(job) | Request::Cancel { job, .. } = request {
        Some(*job)
    } else {
        None
    }
}

/// A sealed copy is as good as the owner's, who may have let the job expire by a clock that is ahead.
fn sealed_answer(record: Arc<Job>, by: NodeId) -> Option<Response> {
    let as_of = record.seal.as_ref()?.at;
    let version = record.version();
    Some(Response::Job(JobSnapshot { record, version, by, by_owner: true, as_of, replicas: Vec::new() }))
}
