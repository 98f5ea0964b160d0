//! `Owner` claims short tasks before a slot is free. [`early_claims`](crate::early_claims) decides how many.

use flockwork_model::id::{Actor, Dot, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::MemberState;
use flockwork_model::time::{Moment, Now};

use super::Owner;
use super::claims::write_claim;
use crate::early_claims::{group_of, group_of_eligible};
use crate::parts::base::Base;
use crate::pods::Pods;

impl Owner {
    /// Claims batches of tasks that no node has a slot for. Returns whether any task was claimed.
    pub(crate) fn claim_early(&mut self, base: &mut Base, pods: &Pods, now: Now) -> bool {
        let Some((job, array)) = next_early_task(base, pods, now) else { return false };
        if base.replica.records().get(job).is_some_and(|held| !held.summary.is_task()) {
            self.task_rates.add_single_jobs(array);
        }
        // Early claims would take every slot that becomes free, and leave none for the jobs of other owners.
        let me = base.cluster.id();
        let others_wait = base.cluster.census().with_backlog().any(|node| node != me);
        let mut progress = false;
        for (node, size) in self.task_rates.due_batches(now.moment, array, |node| base.cluster.slots_of(node)) {
            if node == me || !others_wait {
                progress |= (0..size).map_while(|_| self.claim_next_task(base, pods, now, array, node)).count() > 0;
            }
        }
        progress
    }

    /// Claims the first waiting job early, if it is a task of `array` that `node` can run.
    fn claim_next_task(
        &mut self,
        base: &mut Base,
        pods: &Pods,
        now: Now,
        array: ObjectId,
        node: NodeId,
    ) -> Option<Dot> {
        let view = base.cluster.view();
        let member = view.get(&node).filter(|member| member.state == MemberState::Alive)?;
        let (job, _) = next_early_task(base, pods, now).filter(|(job, of)| {
            *of == array && base.dispatcher.may_claim_early(&base.placement_context(pods, now), *job, node)
        })?;
        let executor = Actor { node, generation: member.info.generation };
        self.task_rates.handle_claim(array, node);
        Some(write_claim(base, pods, now, &base.replica.records().get(job)?.record(), executor, Vec::new()))
    }

    /// Handles the end of an attempt that this node ran.
    pub(crate) fn handle_own_end(&mut self, now: Moment, record: &Job, claim: Dot) {
        if let Some(attempt) = record.attempts.get(&claim) {
            self.task_rates.handle_end(now, group_of(record), attempt);
        }
    }

    /// Handles new ends of attempts that node `from` ran: it has free capacity again, unless an early claim takes it.
    /// The next pass offers that capacity, after queue limits, `halt` and a cancel have seen the end.
    pub(crate) fn handle_ends_on(&mut self, base: &mut Base, now: Now, from: NodeId, before: &Job, after: &Job) {
        let was_live = |claim: &Dot| before.attempts.get(claim).is_some_and(|attempt| attempt.is_live());
        let ended = after
            .attempts
            .iter()
            .filter(|(claim, attempt)| attempt.claim.executor.node == from && !attempt.is_live() && was_live(claim));
        for (_, attempt) in ended {
            let has_successor = self.task_rates.handle_end(now.moment, group_of(after), attempt);
            if !has_successor {
                base.cluster.handle_freed_capacity(now.moment, from, &after.need());
                base.dispatcher.handle_freed_capacity(from);
            }
            base.dispatcher.wake();
        }
    }
}

/// Returns the first waiting job and its array, if the job may be claimed early. So no task overtakes another job.
fn next_early_task(base: &Base, pods: &Pods, now: Now) -> Option<(ObjectId, ObjectId)> {
    let job = base
        .dispatcher
        .own_next_in_order(&base.placement_context(pods, now))
        .filter(|job| !base.agenda.jobs_to_reconcile().contains(job))?;
    let held = base.replica.records().get(job).filter(|held| !held.summary.has_attempts())?;
    Some((job, group_of_eligible(&held.record())?))
}
