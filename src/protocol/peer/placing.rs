//! `Peer` passes its inputs to the [`Dispatcher`], and writes the claims that it decides.

use std::net::Ipv4Addr;
use std::sync::Arc;

use flockwork_model::end_cause::EndCause;
use flockwork_model::id::{Actor, Dot, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::NodeInfo;
use flockwork_model::reach::node_of_alias;
use flockwork_model::round::Rank;
use flockwork_model::time::{Moment, Now};

use super::Peer;
use crate::early_claims::group_of;
use crate::lifecycle::{OwnerAction, owner_decides};
use crate::placement::dispatcher::{Action as Placed, Context, Dispatcher};
use crate::sabotage::Bug;

impl Peer {
    pub(super) fn placement_context(&self, now: Now) -> Context<'_> {
        Context {
            now,
            me: self.membership.me(),
            takes_jobs: self.takes_jobs(),
            view: self.membership.view(),
            ring: &self.ring,
            scale: self.membership.scale(),
            gossip_interval: self.config.timing.gossip_interval,
            exclusive_start_delay: self.exclusive_start_delay(),
            records: &self.records,
            changed: &self.jobs_to_reconcile,
            pods: &self.pods,
        }
    }

    /// Gives the dispatcher an input. `Peer` carries out its actions later in this step.
    pub(super) fn dispatch<T>(&mut self, now: Now, input: impl FnOnce(&mut Dispatcher, &Context<'_>) -> T) -> T {
        let context = Context {
            now,
            me: self.membership.me(),
            takes_jobs: self.takes_jobs(),
            view: self.membership.view(),
            ring: &self.ring,
            scale: self.membership.scale(),
            gossip_interval: self.config.timing.gossip_interval,
            exclusive_start_delay: self.exclusive_start_delay(),
            records: &self.records,
            changed: &self.jobs_to_reconcile,
            pods: &self.pods,
        };
        input(&mut self.dispatcher, &context)
    }

    /// Sets the GPUs that this node does not give out.
    pub fn withhold_gpus(&mut self, gpus: flockwork_model::gpu::WithheldGpus) {
        self.dispatcher.withhold_gpus(gpus);
    }

    /// Lets the dispatcher work. Returns whether anything followed.
    pub(super) fn place(&mut self, now: Now) -> bool {
        self.dispatch(now, Dispatcher::review);
        let mut progress = self.carry_out_placement(now);
        if self.dispatcher.wants_pass() {
            progress |= self.start_early_claims(now) | self.hand_out(now);
            self.dispatch(now, Dispatcher::pass);
            progress |= self.carry_out_placement(now);
            progress |= self.claim_early(now);
        }
        progress
    }

    pub(super) fn carry_out_placement(&mut self, now: Now) -> bool {
        let mut progress = false;
        while let Some(action) = self.dispatcher.poll_action() {
            progress = true;
            match action {
                Placed::Send(to, message) => self.send(to, *message),
                Placed::Claim(job, nodes) => self.claim_job(now, job, &nodes),
                Placed::Reconsider(job) => _ = self.jobs_to_reconcile.insert(job),
                Placed::Preempt(key) => {
                    self.counters.preempted += 1;
                    self.end_pod(now, key, EndCause::Preemption);
                }
            }
            self.hand_out(now);
        }
        progress
    }

    /// Claims a job for the nodes that have reserved capacity, if it is still due and they still take jobs.
    fn claim_job(&mut self, now: Now, job: ObjectId, nodes: &[NodeId]) {
        let info_of =
            |node: &NodeId| self.membership.view().get(node).filter(|member| member.takes_work()).map(|it| &it.info);
        let (Some(record), Some(infos)) =
            (self.record_if_due(now, job), nodes.iter().map(info_of).collect::<Option<Vec<_>>>())
        else {
            self.unqueue(now, job);
            self.jobs_to_reconcile.insert(job);
            return;
        };
        let actor_of = |info: &NodeInfo| Actor { node: info.node, generation: info.generation };
        let rank_on = |info: &&NodeInfo| {
            // A node that cannot be dialled gets only rounds with one rank.
            let address =
                node_of_alias(info.cluster_addr).map_or(info.cluster_addr.ip(), |_| Ipv4Addr::LOCALHOST.into());
            Rank::new(actor_of(info), address.to_string())
        };
        let ranks = infos.iter().filter(|_| record.spec().nodes.is_some()).map(rank_on).collect();
        self.write_claim(now, &record, actor_of(infos[0]), ranks);
    }

    /// Writes the claim of the job's next attempt, and returns its ID. The attempt is a round unless `ranks` is empty.
    pub(super) fn write_claim(&mut self, now: Now, record: &Job, executor: Actor, ranks: Vec<Rank>) -> Dot {
        let majority = self.majority_for_claim(record);
        let queue_fence = record
            .spec()
            .queue
            .as_ref()
            .map(|queue| self.records.queues().next_fence(&queue.name, self.clock.corrected(now).wall));
        self.dispatch(now, |dispatcher, cx| dispatcher.handle_claim(cx, record, executor.node));
        self.counters.claimed += 1;
        let is_cut_off = self.is_from_before_cut(record.id) && !self.sabotage.has(Bug::TrustMinority);
        self.write(now, record.id, |record, dot| {
            record.claim_with_majority(dot, executor, now.wall, queue_fence, majority);
            if !ranks.is_empty() {
                record.set_ranks(dot, ranks);
            }
            if is_cut_off {
                record.note_cut_off(dot, dot);
            }
        })
    }

    pub(super) fn unqueue(&mut self, now: Now, job: ObjectId) {
        self.dispatch(now, |dispatcher, cx| dispatcher.remove(cx, job));
    }

    /// Returns the record of a job for which this node would still look for an executor.
    fn record_if_due(&self, now: Now, job: ObjectId) -> Option<Arc<Job>> {
        let held = self.records.get(job).filter(|_| self.decides_for(self.records.partition_of(job)))?;
        Some(held.record()).filter(|record| {
            self.sabotaged(now, record, owner_decides(now.moment, record, &self.owner_context(now.moment, &held)))
                == OwnerAction::Place
        })
    }

    /// Handles new ends of attempts that node `from` ran: it has free capacity again, unless an early claim takes it.
    /// Gossip would bring this later.
    pub(super) fn handle_ends_on(&mut self, now: Now, from: NodeId, before: &Job, after: &Job) {
        let was_live = |claim: &Dot| before.attempts.get(claim).is_some_and(|attempt| attempt.is_live());
        let ended = after
            .attempts
            .iter()
            .filter(|(claim, attempt)| attempt.claim.executor.node == from && !attempt.is_live() && was_live(claim));
        let mut freed = 0;
        for (_, attempt) in ended {
            let has_successor = self.task_rates.handle_end(now.moment, group_of(after), attempt);
            freed += usize::from(!has_successor);
            self.dispatcher.wake();
        }
        if freed > 0
            && let Some(member) = self.membership.view().get(&from)
        {
            let (mut load, need) = (member.info.load.clone(), after.need());
            load.used = (0..freed).fold(load.used, |used, _| used.minus(&used.choose(&need)));
            self.membership.update_load(from, load);
        }
    }

    /// Handles the end of an attempt that this node ran.
    pub(super) fn handle_own_end(&mut self, now: Moment, record: &Job, claim: Dot) {
        if let Some(attempt) = record.attempts.get(&claim) {
            self.task_rates.handle_end(now, group_of(record), attempt);
        }
    }
}
