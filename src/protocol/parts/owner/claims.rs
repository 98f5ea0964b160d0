//! `Owner` writes the claims that the dispatcher has decided, and tells each executor when its claim has enough copies.

use std::net::Ipv4Addr;
use std::sync::Arc;

use flockwork_model::id::{Actor, AttemptKey, Dot, NodeId, ObjectId};
use flockwork_model::job::{Job, KEPT_ATTEMPTS};
use flockwork_model::member::NodeInfo;
use flockwork_model::reach::node_of_alias;
use flockwork_model::round::Rank;
use flockwork_model::spec::OnPartition;
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::Message;

use super::{Owner, owner_context, sabotaged};
use crate::lifecycle::{OwnerAction, owner_decides};
use crate::parts::agenda::Action;
use crate::parts::base::Base;
use crate::parts::replica::receipts::CopyWaiter;
use crate::pods::Pods;
use crate::sabotage::Bug;

/// A claim that must be stored on enough nodes before its executor starts the pod.
#[derive(Debug)]
pub(super) struct PendingClaim {
    claim: Dot,
    /// `None` while the owner waits for copies. Then the time at which the executor is told again, if it has not
    /// started.
    tell_again_at: Option<Moment>,
}

impl Owner {
    /// Makes sure that enough nodes have stored the claim, then tells its executor to start.
    pub(super) fn confirm(&mut self, base: &mut Base, now: Now, job: ObjectId, claim: Dot) {
        match self.pending_claims.get(&job) {
            Some(PendingClaim { claim: under_way, tell_again_at }) if *under_way == claim => match *tell_again_at {
                // The claim does not have enough copies yet.
                None => return,
                Some(at) if at > now.moment => return base.replica.schedule_review(job, Some(at)),
                Some(_) => return self.tell_executor(base, now, job, claim),
            },
            Some(_) | None => {}
        }
        let wanted = base.cluster.ring().copies_for_safety(base.replica.records().partition_of(job));
        let written = base.replica.ensure_pushed(&base.cluster, now, job, wanted, true);
        self.pending_claims.insert(job, PendingClaim { claim, tell_again_at: None });
        if base.cluster.has_bug(Bug::StartBeforeReplicated) {
            return self.tell_executor(base, now, job, claim);
        }
        let deadline = now.moment + base.cluster.config().timing.resend_after * 2;
        base.replica.wait_for_copies(&base.cluster, &written, deadline, CopyWaiter::Claim(claim));
        base.replica.check_copies(&base.cluster, now, job);
    }

    /// Tells the executor to start, or begins to wait again if the claim has too few copies.
    pub(crate) fn handle_copied_claim(
        &mut self,
        base: &mut Base,
        now: Now,
        AttemptKey { job, claim }: AttemptKey,
        has_enough: bool,
    ) {
        if self.pending_claims.get(&job).is_none_or(|waiting| waiting.claim != claim) {
            return;
        }
        if has_enough {
            self.tell_executor(base, now, job, claim);
        } else {
            self.pending_claims.remove(&job);
            base.agenda.reconsider(job);
        }
    }

    fn tell_executor(&mut self, base: &mut Base, now: Now, job: ObjectId, claim: Dot) {
        let Some(held) = base.replica.records().get(job) else {
            return;
        };
        let record = held.record();
        let Some(executor) = record.attempts.get(&claim).map(|attempt| attempt.claim.executor) else {
            return;
        };
        let tell_again_at = now.moment + base.cluster.config().timing.resend_after * 2;
        self.pending_claims.insert(job, PendingClaim { claim, tell_again_at: Some(tell_again_at) });
        base.replica.schedule_review(job, Some(tell_again_at));
        if executor.node == base.cluster.id() {
            base.agenda.defer(Action::StartPod(AttemptKey { job, claim }));
        } else {
            base.replica.send(&base.cluster, executor.node, Message::Start { record, claim });
        }
    }
}

/// Claims a job for the nodes that have reserved capacity, if it is still due and they still take jobs.
pub(crate) fn claim_job(base: &mut Base, pods: &Pods, now: Now, job: ObjectId, nodes: &[NodeId]) {
    let info_of = |node: &NodeId| base.cluster.view().get(node).filter(|member| member.takes_work()).map(|it| &it.info);
    let (Some(record), Some(infos)) =
        (record_if_due(base, now, job), nodes.iter().map(info_of).collect::<Option<Vec<_>>>())
    else {
        unqueue(base, pods, now, job);
        base.agenda.reconsider(job);
        return;
    };
    let actor_of = |info: &NodeInfo| Actor { node: info.node, generation: info.generation };
    let rank_on = |info: &&NodeInfo| {
        // A node that cannot be dialled gets only rounds with one rank.
        let present = base.cluster.present_address(info);
        let address = node_of_alias(present).map_or(present.ip(), |_| Ipv4Addr::LOCALHOST.into());
        Rank::new(actor_of(info), address.to_string())
    };
    let ranks = infos.iter().filter(|_| record.spec().nodes.is_some()).map(rank_on).collect();
    write_claim(base, pods, now, &record, actor_of(infos[0]), ranks);
}

/// Writes the claim of the job's next attempt, and returns its ID. The attempt is a round unless `ranks` is empty.
pub(super) fn write_claim(
    base: &mut Base,
    pods: &Pods,
    now: Now,
    record: &Job,
    executor: Actor,
    ranks: Vec<Rank>,
) -> Dot {
    let majority = majority_for_claim(base, record);
    let queue_fence =
        record.spec().queue.as_ref().map(|queue| {
            base.replica.records().queues().next_fence(&queue.name, base.cluster.clock().corrected(now).wall)
        });
    let shares_cpus = base.dispatcher.should_share_cpus(&base.placement_context(pods, now), record);
    let flow =
        record.submission.task_of.and_then(|task| base.replica.records().get(task.array)?.record().submission.flow);
    base.dispatch(pods, now, |dispatcher, cx| dispatcher.handle_claim(cx, record, executor.node));
    base.counters.claimed += 1;
    let is_cut_off =
        base.replica.is_from_before_cut(&base.cluster, record.id) && !base.cluster.has_bug(Bug::TrustMinority);
    let kept_attempts = if record.spec().restart { attempts_to_keep(base) } else { u32::MAX };
    base.replica.write(&base.cluster, now, record.id, |record, dot| {
        record.claim_with_majority(dot, executor, now.wall, queue_fence, majority);
        record.drop_old_attempts(kept_attempts);
        if !ranks.is_empty() {
            record.set_ranks(dot, ranks);
        }
        if shares_cpus {
            record.update_attempt(dot, dot, |attempt| attempt.shares_cpus = true);
        }
        if flow.is_some() {
            record.update_attempt(dot, dot, |attempt| attempt.flow = flow);
        }
        if is_cut_off {
            record.note_cut_off(dot, dot);
        }
    })
}

/// Returns how many attempts the record of a job with `restart` keeps.
fn attempts_to_keep(base: &Base) -> u32 {
    if base.cluster.absences().has_majority() {
        KEPT_ATTEMPTS
    } else {
        // An early attempt may still run well on the other side of a network partition, and ends if it is dropped.
        KEPT_ATTEMPTS * 10
    }
}

/// Returns [`Claim::majority`](flockwork_model::attempt::Claim::majority) for the next attempt of the job.
fn majority_for_claim(base: &Base, record: &Job) -> Option<bool> {
    let spec = record.spec();
    let is_protected = spec.on_partition == OnPartition::Run && spec.lost_after.is_none_or(|wait| !wait.is_zero());
    let has_majority = base.cluster.absences().has_majority() && !record.has_provisional_loss();
    is_protected.then_some(has_majority || base.cluster.has_bug(Bug::TrustMinority))
}

pub(super) fn unqueue(base: &mut Base, pods: &Pods, now: Now, job: ObjectId) {
    base.dispatch(pods, now, |dispatcher, cx| dispatcher.remove(cx, job));
}

/// Returns the record of a job for which this node would still look for an executor.
fn record_if_due(base: &Base, now: Now, job: ObjectId) -> Option<Arc<Job>> {
    let held = base
        .replica
        .records()
        .get(job)
        .filter(|_| base.cluster.decides_for(base.replica.records().partition_of(job)))?;
    Some(held.record()).filter(|record| {
        sabotaged(base, now, record, owner_decides(now.moment, record, &owner_context(base, now.moment, &held)))
            == OwnerAction::Place
    })
}
