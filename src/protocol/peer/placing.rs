//! `Peer` finds an executor for the jobs that wait on this node.
//!
//! - If this node has free capacity for a job, it claims the job for itself.
//! - Otherwise it offers the job to another node. That node reserves capacity or declines.
//! - A node with free capacity and no waiting jobs requests work from a busy node.
//!
//! [`Scheduler`](crate::scheduler::Scheduler) decides the order of the jobs, and which nodes are asked. If
//! jobs of several people or priorities wait, `sharing` first gives the capacity of this node to the best of the cluster.

use flockwork_model::id::{Actor, Dot, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::Load;
use flockwork_model::queue::Queue;
use flockwork_model::resources::Resources;
use flockwork_model::round::Rank;
use flockwork_model::sharing::Ticket;
use flockwork_model::time::Now;
use flockwork_model::wire::Message;

use super::super::early_claims::group_of;
use super::super::lifecycle::{OwnerAction, owner_decides};
use super::super::sabotage::Bug;
use super::Peer;

impl Peer {
    /// Claims or offers the waiting jobs, in the order of the scheduler. Returns whether any job was claimed or
    /// offered.
    pub(super) fn schedule(&mut self, now: Now) -> bool {
        let (mut progress, may_claim) = self.fill_in_order(now);
        self.scheduler.begin_pass();
        while let Some(job) = self.scheduler.poll_candidate() {
            let has_free_slot = may_claim && self.takes_jobs() && self.reservations.free_for(job).slots > 0;
            if !has_free_slot && !self.scheduler.others_have_free_slots(self.me.node, self.membership.view()) {
                break;
            }
            if self.place(now, job, has_free_slot) {
                progress = true;
            } else {
                self.scheduler.skip(job, self.membership.view());
            }
        }
        progress
    }

    /// Claims the job for this node, or offers it to another. Returns `false` if no node can take it now.
    fn place(&mut self, now: Now, job: ObjectId, has_free_slot: bool) -> bool {
        if self.jobs_to_reconcile.contains(&job) {
            // The job has changed since it was queued, and may be stopped.
            return false;
        }
        let Some(need) = self.scheduler.need_of(job) else {
            return true;
        };
        if !self.has_place_in_queue(now, job) {
            return false;
        }
        let (me, view) = (self.me.node, self.membership.view());
        if has_free_slot
            && self.reservations.free_for(job).fits(&need)
            && self.scheduler.lane_of(job).is_some_and(|lane| self.takes_lane(lane))
            && self.scheduler.may_run_on(now.moment, job, me, view)
        {
            self.claim(now, job, self.me);
            return true;
        }
        match self.scheduler.choose_among(now.moment, job, self.ring.walk_lazily(job), me, view) {
            Some(node) => {
                self.offer(now, job, node, need, false);
                true
            }
            None => false,
        }
    }

    /// Whether the job may start as far as its queue is concerned: fewer jobs of the queue run than its limit, and
    /// fewer have started than its rate allows. If not, the job waits for its queue.
    pub(super) fn has_place_in_queue(&mut self, now: Now, job: ObjectId) -> bool {
        let has_place = self.scheduler.queue_of(job).is_none_or(|queue| self.free_places(now, queue) > 0);
        if !has_place {
            self.scheduler.wait_for_queue(job);
        }
        has_place
    }

    /// How many more jobs of a queue may start now.
    pub(super) fn free_places(&self, now: Now, queue: &Queue) -> usize {
        let may_still_run = |lost: ObjectId| {
            let lost_at = self.records.get(lost).map(|held| held.idle_since);
            lost_at.is_some_and(|at| now.moment.since(at) < self.exclusive_start_delay())
        };
        let queues = self.records.queues();
        let (running, offered) =
            (queues.running(&queue.name, may_still_run), self.scheduler.offered_of_queue(&queue.name));
        let places = (queues.limit(queue) as usize).saturating_sub(running + offered);
        let starts = queues.starts_left(&queue.name, now.wall).map(|starts| starts.saturating_sub(offered));
        starts.map_or(places, |starts| places.min(starts))
    }

    pub(super) fn offer(&mut self, now: Now, job: ObjectId, to: NodeId, need: Resources, grow: bool) {
        let ticket = self.scheduler.ticket_of(job);
        self.scheduler.offer(now.moment, job, to);
        self.send(to, Message::Offer { job, need, grow, ticket });
    }

    /// Reserves capacity for an offered job, unless a better job is known that fits. Returns whether it did. An owner of version
    /// 0.2.0 sends no ticket.
    pub(super) fn reserve_for_offer(
        &mut self,
        now: Now,
        from: NodeId,
        job: ObjectId,
        need: Resources,
        grow: bool,
        ticket: Option<&Ticket>,
    ) -> bool {
        let free = self.reservations.free_for(job);
        let must_yield = ticket
            .filter(|_| free.fits(&need) && !self.reservations.has_growing(job))
            .is_some_and(|ticket| self.knows_better_job(now, from, ticket, &free));
        if must_yield {
            (self.has_kept_capacity, self.scheduler.is_due) = (true, true);
        }
        let is_allowed = self.takes_jobs() && !must_yield && ticket.is_none_or(|ticket| self.takes_lane(&ticket.lane));
        let accepted =
            is_allowed && (self.reservations.reserve(now.moment, job, &need) || self.sabotage.has(Bug::ExceedCapacity));
        match ticket {
            Some(ticket) if accepted => self.count_use(now, job, &ticket.lane.person, &need),
            _ if grow && !accepted && ticket.is_none_or(|ticket| self.may_grow(now, from, job, ticket, &need)) => {
                self.reservations.grow(now.moment, job, need);
            }
            Some(_) | None => {}
        }
        accepted
    }

    /// Requests a growing reservation for a job that has waited for long. Also checks full queues again: the place of a
    /// lost exclusive job becomes free after a time, and so does the next start that a rate allows.
    pub(super) fn help_starved_jobs(&mut self, now: Now) {
        self.keep_capacity_for_starved_round(now);
        self.scheduler.is_due |= self.scheduler.next_hooks().next().is_some();
        let with_place = self.scheduler.full_queues().filter(|queue| self.free_places(now, queue) > 0);
        for name in with_place.map(|queue| queue.name.clone()).collect::<Vec<_>>() {
            self.scheduler.handle_free_place(&name);
        }
        let Some((job, node)) = self.scheduler.poll_reservation(now.moment, self.membership.view()) else {
            return;
        };
        if !self.has_place_in_queue(now, job) {
            return;
        }
        let need = self.scheduler.need_of(job).unwrap_or_default();
        if node != self.me.node {
            self.offer(now, job, node, need, true);
        } else if self.scheduler.ticket_of(job).is_some_and(|ticket| self.may_grow(now, node, job, &ticket, &need)) {
            self.reservations.grow(now.moment, job, need);
            self.scheduler.is_due = true;
        }
    }

    /// Writes the claim of the job's next attempt. Returns the ID of the claim.
    pub(super) fn write_claim(&mut self, now: Now, job: ObjectId, executor: Actor) -> Dot {
        self.write_claim_of_ranks(now, job, executor, Vec::new())
    }

    /// Like [`write_claim`](Self::write_claim). The attempt is a round unless `ranks` is empty.
    pub(super) fn write_claim_of_ranks(&mut self, now: Now, job: ObjectId, executor: Actor, ranks: Vec<Rank>) -> Dot {
        let record = self.records.get(job).map(|held| held.record());
        let majority = record.as_ref().and_then(|record| self.majority_for_claim(record));
        let queue = record.as_ref().and_then(|record| record.spec().queue.as_ref());
        let queue_fence = queue.map(|queue| self.records.queues().next_fence(&queue.name, now.wall));
        self.scheduler.remove(job);
        self.counters.claimed += 1;
        let is_cut_off = self.is_from_before_cut(job) && !self.sabotage.has(Bug::TrustMinority);
        self.write(now, job, |record, dot| {
            record.claim_with_majority(dot, executor, now.wall, queue_fence, majority);
            if !ranks.is_empty() {
                record.set_ranks(dot, ranks);
            }
            if is_cut_off {
                record.note_cut_off(dot, dot);
            }
        })
    }

    /// Claims a job for an executor that has capacity for it.
    pub(super) fn claim(&mut self, now: Now, job: ObjectId, executor: Actor) {
        let dot = self.write_claim(now, job, executor);
        if executor == self.me
            && let Some(record) = self.records.get(job).map(|held| held.record())
        {
            let need = record.need();
            self.count_use(now, job, record.spec().submitted_by.as_deref().unwrap_or_default(), &need);
            let fits = self.reservations.take(job, dot, &need);
            debug_assert!(fits, "a node claims a job for itself only if it has free capacity");
        }
    }

    /// Removes a job from the queue, and cancels its offer to another node if there is one.
    pub(super) fn unqueue(&mut self, job: ObjectId) {
        if let Some(node) = self.scheduler.remove(job) {
            self.send(node, Message::CancelOffer { job });
        }
        let nodes = self.gathering.remove(job);
        self.cancel_offers(job, &nodes);
    }

    /// Whether this node would still look for an executor of a job that it has offered.
    pub(super) fn is_still_due(&self, now: Now, job: ObjectId) -> bool {
        self.ownership.is_caught_up(self.records.partition_of(job))
            && self.records.get(job).is_some_and(|held| {
                owner_decides(now.moment, &held.record(), &self.owner_context(now.moment, &held)) == OwnerAction::Place
            })
    }

    pub(super) fn handle_offer_answer(&mut self, now: Now, from: NodeId, job: ObjectId, accepted: bool, load: Load) {
        let sharing = self.membership.view().get(&from).and_then(|member| member.info.load.sharing.clone());
        self.membership.update_load(from, Load { sharing, ..load });
        if self.handle_rank_answer(now, from, job, accepted) {
            return;
        }
        let is_answer = self.scheduler.handle_answer(now.moment, job, from, accepted);
        let member = self.membership.view().get(&from).filter(|member| member.takes_work());
        let executor = member.map(|member| Actor { node: from, generation: member.info.generation });
        if let Some(executor) = executor.filter(|_| is_answer && accepted && self.is_still_due(now, job)) {
            return self.claim(now, job, executor);
        }
        if accepted {
            self.send(from, Message::CancelOffer { job });
        }
        if is_answer {
            self.jobs_to_reconcile.insert(job);
        }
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
            self.scheduler.is_due = true;
        }
        if freed > 0
            && let Some(member) = self.membership.view().get(&from)
        {
            let (mut load, need) = (member.info.load.clone(), after.need());
            load.used = (0..freed).fold(load.used, |used, _| used.minus(&used.choose(&need)));
            self.membership.update_load(from, load);
        }
    }

    /// Handles a peer's request for work: offers it the waiting jobs that fit its free capacity.
    pub(super) fn handle_request_work(&mut self, now: Now, from: NodeId, free: Resources) {
        let view = self.membership.view();
        if !view.get(&from).is_some_and(|member| member.takes_work()) {
            return;
        }
        for (job, need) in self.scheduler.jobs_for(now.moment, from, free, view) {
            if self.has_place_in_queue(now, job) {
                self.offer(now, job, from, need, false);
            }
        }
    }

    /// Requests work from a random member with waiting jobs, if this node has free capacity. In a large cluster it repeats
    /// a request that brought nothing less often, because all idle nodes may ask one owner.
    pub(super) fn ask_for_work(&mut self, now: Now) {
        let (free, scale) = (self.reservations.free(), self.membership.scale());
        self.asked_for_work.take_if(|(at, slots)| {
            *slots != free.slots || now.moment >= *at + scale.pace(self.config.timing.gossip_interval)
        });
        if !self.takes_jobs() || free.slots == 0 || self.asked_for_work.is_some() && !scale.is_small() {
            return;
        }
        if self.is_contested() {
            self.asked_for_work = Some((now.moment, free.slots));
            self.scheduler.is_due = true;
        }
        // Owners of version 0.2.0 name no jobs, and others name only their best ones.
        if let Some(busy) = self.random_member(|member| member.info.load.backlog > 0) {
            self.asked_for_work = Some((now.moment, free.slots));
            self.send(busy, Message::RequestWork { free });
        }
    }
}
