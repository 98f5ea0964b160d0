//! `Peer` claims short tasks before a slot is free. [`early_claims`](crate::early_claims) decides how many.

use flockwork_model::id::{Actor, Dot, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::{Member, MemberState};
use flockwork_model::time::{Moment, Now};

use crate::early_claims::{group_of, group_of_eligible};
use crate::peer::Peer;

impl Peer {
    /// Claims batches of tasks that no node has a slot for. Returns whether any task was claimed.
    pub(crate) fn claim_early(&mut self, now: Now) -> bool {
        let Some((job, array)) = self.next_early_task(now) else { return false };
        if self.base.replica.records().get(job).is_some_and(|held| !held.summary.is_task()) {
            self.task_rates.add_single_jobs(array);
        }
        // Early claims would take every slot that becomes free, and leave none for the jobs of other owners.
        let has_backlog = |member: &Member| member.is_live() && member.info.load.backlog > 0;
        let me = self.base.cluster.id();
        let others_wait = self.base.cluster.view().iter().any(|(node, member)| *node != me && has_backlog(member));
        let mut progress = false;
        for (node, size) in self.task_rates.due_batches(now.moment, array, |node| self.base.cluster.slots_of(node)) {
            if node == me || !others_wait {
                progress |= (0..size).map_while(|_| self.claim_next_task(now, array, node)).count() > 0;
            }
        }
        progress
    }

    /// Claims the first waiting job early, if it is a task of `array` that `node` can run.
    fn claim_next_task(&mut self, now: Now, array: ObjectId, node: NodeId) -> Option<Dot> {
        let view = self.base.cluster.view();
        let member = view.get(&node).filter(|member| member.state == MemberState::Alive)?;
        let (job, _) = self.next_early_task(now).filter(|(job, of)| {
            *of == array
                && self.base.dispatcher.may_claim_early(
                    &self.base.placement_context(self.runner.pods(), now),
                    *job,
                    node,
                )
        })?;
        let executor = Actor { node, generation: member.info.generation };
        self.task_rates.handle_claim(array, node);
        Some(self.write_claim(now, &self.base.replica.records().get(job)?.record(), executor, Vec::new()))
    }

    /// Returns the first waiting job and its array, if the job may be claimed early. So no task overtakes another job.
    fn next_early_task(&self, now: Now) -> Option<(ObjectId, ObjectId)> {
        let job = self
            .base
            .dispatcher
            .own_next_in_order(&self.base.placement_context(self.runner.pods(), now))
            .filter(|job| !self.base.agenda.jobs_to_reconcile().contains(job))?;
        let held = self.base.replica.records().get(job).filter(|held| !held.summary.has_attempts())?;
        Some((job, group_of_eligible(&held.record())?))
    }

    /// Handles the end of an attempt that this node ran.
    pub(crate) fn handle_own_end(&mut self, now: Moment, record: &Job, claim: Dot) {
        if let Some(attempt) = record.attempts.get(&claim) {
            self.task_rates.handle_end(now, group_of(record), attempt);
        }
    }

    /// Handles new ends of attempts that node `from` ran: it has free capacity again, unless an early claim takes it.
    /// Gossip would bring this later.
    pub(crate) fn handle_ends_on(&mut self, now: Now, from: NodeId, before: &Job, after: &Job) {
        let was_live = |claim: &Dot| before.attempts.get(claim).is_some_and(|attempt| attempt.is_live());
        let ended = after
            .attempts
            .iter()
            .filter(|(claim, attempt)| attempt.claim.executor.node == from && !attempt.is_live() && was_live(claim));
        let mut freed = 0;
        for (_, attempt) in ended {
            let has_successor = self.task_rates.handle_end(now.moment, group_of(after), attempt);
            freed += usize::from(!has_successor);
            self.base.dispatcher.wake();
        }
        if freed > 0
            && let Some(member) = self.base.cluster.view().get(&from)
        {
            let (mut load, need) = (member.info.load.clone(), after.need());
            load.used = (0..freed).fold(load.used, |used, _| used.minus(&used.choose(&need)));
            self.base.cluster.update_load(from, load);
        }
    }
}
