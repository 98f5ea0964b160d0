//! Offers the waiting jobs of this owner to nodes, and has them claimed when all their nodes have accepted.
//!
//! - `choosing` says which nodes a job gets. A job that has waited takes the first node that asks for work.
//! - If one node of a job declines, the other offers are taken back.

use crate::early_claims::group_of;
use flockwork_model::bid::Bid;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::MemberState;
use flockwork_model::queue::Queue;
use flockwork_model::resources::Resources;
use flockwork_model::sharing::Ticket;
use flockwork_model::time::{Moment, Timestamp};
use flockwork_model::wire::Message;

use crate::placement::choices::{Choice, Reason};
use crate::placement::dispatcher::choosing::Chosen;
use crate::placement::dispatcher::{Action, Context, Dispatcher};
use crate::placement::scheduler::{Answer, Scheduler};
use crate::records::Records;

impl Dispatcher {
    /// See [`Scheduler::enqueue`](crate::placement::scheduler::Scheduler::enqueue).
    pub(crate) fn enqueue(&mut self, record: &Job, waiting_since: Timestamp, due_since: Moment) {
        self.restarts.handle_due(record);
        self.scheduler.enqueue(record, waiting_since, due_since);
    }

    /// Removes a job that no longer waits, and frees the capacity that nodes have for it.
    pub(crate) fn remove(&mut self, cx: &Context<'_>, job: ObjectId) {
        self.restarts.remove(job);
        for node in self.scheduler.remove(job) {
            self.send(cx, node, Message::CancelOffer { job });
        }
        self.end_hold_request(cx, job);
    }

    /// Removes a job that this node no longer owns. Its leases stay, so that the next owner can renew them.
    pub(crate) fn forget(&mut self, me: NodeId, job: ObjectId) {
        self.hold_requests.remove(&job);
        self.restarts.remove(job);
        self.forget_producer(job);
        self.arrays.remove(&super::arrays::key_of(job));
        for node in self.scheduler.remove(job) {
            if node == me {
                self.reservations.cancel(job);
                self.wake();
            } else {
                self.actions.push_back(Action::Send(node, Box::new(Message::CancelOffer { job })));
            }
        }
    }

    /// Removes a job that is claimed for `node`.
    pub(crate) fn handle_claim(&mut self, cx: &Context<'_>, record: &Job, node: NodeId) {
        // Only an early claim is for a job that still waits.
        if let Some(need) = self.scheduler.need_of(record.id)
            && let Some(candidate) = self.candidate(cx, node, (&need).into())
        {
            self.note_choice(cx, record.id, &need, Choice { candidate, reason: Reason::EarlyClaim });
        } else if let Some(array) = self.arrays.get_mut(&record.id.without_task_number()) {
            array.times.handle_claim(cx.now.moment, record.id, node);
        }
        self.restarts.remove(record.id);
        self.choices.handle_claim(record.id);
        self.scheduler.handle_claim(cx.now.moment, record, node);
        self.end_hold_request(cx, record.id);
    }

    /// Handles the end of a job on another node, as a request of that node for work.
    pub(crate) fn handle_freed_capacity(&mut self, node: NodeId) {
        self.scheduler.handle_freed_capacity(node);
        self.wake();
    }

    /// Handles a changed record. Returns the jobs to enqueue again.
    pub(crate) fn handle_change(
        &mut self,
        now: Moment,
        before: Option<&Job>,
        record: &Job,
        records: &Records,
    ) -> Vec<ObjectId> {
        self.scheduler.handle_change(now, before, record, records);
        if record.attempts.values().any(|attempt| attempt.is_live()) {
            return Vec::new();
        }
        record.spec().queue.iter().for_each(|queue| self.scheduler.handle_free_place(&queue.name));
        self.handle_task_end(now, record);
        self.scheduler.handle_end(now, record.id, record.last_attempt())
    }

    /// Offers hooks while a node has its slot for hooks free.
    pub(super) fn offer_hooks(&mut self, cx: &Context<'_>) {
        while let Some((hook, nodes)) =
            self.scheduler.next_hooks().find_map(|hook| Some((hook, self.choose_nodes(cx, hook, true)?)))
        {
            self.scheduler.end_turn_of(hook);
            if !self.offer(cx, hook, nodes) {
                break;
            }
        }
    }

    /// Offers each crashed service to its node, which looks full because it keeps the service's capacity.
    pub(super) fn offer_restarts(&mut self, cx: &Context<'_>) {
        let ready_start = |scheduler: &Scheduler, job: ObjectId, node: NodeId| {
            let class = scheduler.class_of(job).filter(|_| !cx.changed.contains(&job))?;
            let member = cx.view.get(&node).filter(|member| member.state == MemberState::Alive)?;
            // A node that restarts has no driver.
            let takes_job = class.shape.fits(member) && (node != cx.me.node || cx.takes_jobs);
            takes_job.then_some(member.info.generation)
        };
        while let Some((job, node)) = self.restarts.poll_offer(|job, node| ready_start(&self.scheduler, job, node)) {
            if let Some(chosen) = self.chosen(cx, job, node, Reason::Hold) {
                self.offer(cx, job, chosen);
            }
        }
    }

    /// Offers the jobs for which nodes hold capacity, whatever their place in the order is by now.
    pub(super) fn offer_holders(&mut self, cx: &Context<'_>) {
        let holders = self.hold_requests.iter().filter(|(_, request)| request.is_active());
        for job in holders.map(|(job, _)| *job).collect::<Vec<_>>() {
            if let Some(nodes) =
                self.choose_nodes(cx, job, self.has_place(job) || self.hold_requests[&job].nodes().count() > 1)
            {
                self.offer(cx, job, nodes);
            }
        }
    }

    pub(super) fn offer_in_order(&mut self, cx: &Context<'_>, may_run_here: bool) {
        while let Some(job) = self.scheduler.poll_candidate() {
            let has_slot = may_run_here && cx.takes_jobs && self.reservations.used().slots < cx.me.capacity.slots;
            if !has_slot && !self.scheduler.others_have_free_slots(cx.me.node, cx.census) {
                break;
            }
            let nodes = self.has_place_in_queue(cx, job).then(|| self.choose_nodes(cx, job, has_slot)).flatten();
            if !nodes.is_some_and(|nodes| self.offer(cx, job, nodes)) {
                self.scheduler.skip(job, cx.view);
            }
        }
    }

    /// Offers at most `most` jobs to a node that has asked for work. Returns whether there were any.
    pub(super) fn offer_work(
        &mut self,
        cx: &Context<'_>,
        node: NodeId,
        free: Resources,
        until: Option<&Ticket>,
        most: u32,
    ) -> bool {
        let mut has_offered = false;
        let choose = |skips_preemptible: bool| {
            let is_skipped =
                |job| skips_preemptible && self.scheduler.class_of(job).is_some_and(|it| it.ticket.lane.preemptible);
            let may_run = |job| !is_skipped(job) && self.may_run_on(cx, job, node);
            self.scheduler.jobs_for(node, free.clone(), cx.view, until, may_run)
        };
        // A node that makes room refuses preemptible jobs. The older ones would fill each answer, and the room would stay empty.
        let makes_room = self.preemption_requests.open.values().any(|(asked, _)| *asked == node);
        let mut jobs = choose(makes_room);
        if makes_room && jobs.is_empty() {
            jobs = choose(false);
        }
        for (job, _) in jobs.into_iter().take(most as usize) {
            // A failing node gets one job at a time.
            has_offered |= self.may_run_on(cx, job, node) && self.offer_on_request(cx, job, node, &free);
        }
        has_offered
    }

    /// Offers a job to `node`, which has asked for work with `free` resources. The job goes elsewhere if its producer has
    /// room, if its GPUs fit on a fuller node, or if this node asks itself and another is less loaded.
    pub(super) fn offer_on_request(&mut self, cx: &Context<'_>, job: ObjectId, node: NodeId, free: &Resources) -> bool {
        let is_packed = self.scheduler.class_of(job).is_some_and(|class| !class.shape.need.gpus.is_empty());
        let is_fuller = |chosen: &Chosen| {
            self.room_on(cx, job, chosen.nodes[0]).is_some_and(|room| room.gpus.total() <= free.gpus.total())
        };
        let may_run_here = node == cx.me.node || !self.is_contested();
        let other = if is_packed {
            self.choose_nodes(cx, job, may_run_here).filter(is_fuller)
        } else if node == cx.me.node {
            self.choose_nodes(cx, job, true)
        } else {
            self.producer_with_room(cx, job, may_run_here).and_then(|node| self.chosen(cx, job, node, Reason::Producer))
        };
        let chosen = other.or_else(|| self.chosen(cx, job, node, Reason::FreeSlot));
        chosen.is_some_and(|chosen| self.offer(cx, job, chosen))
    }

    /// Every start but an early claim passes here. Returns `false` if the job must wait for its queue.
    fn offer(&mut self, cx: &Context<'_>, job: ObjectId, Chosen { mut nodes, choice }: Chosen) -> bool {
        let Some(need) = self.scheduler.need_of(job).filter(|_| self.has_place_in_queue(cx, job)) else { return false };
        let (program, me) = (self.scheduler.program_of(job), cx.me.node);
        let ticket = self.scheduler.ticket_of(job).map(|ticket| Ticket { program, ..ticket });
        self.note_choice(cx, job, &need, choice);
        self.scheduler.offer(cx.now.moment, job, nodes.clone());
        if nodes == [me] {
            // The order was applied when this node was chosen.
            let accepted = self.reserve(cx, job, &need, ticket.as_ref());
            self.handle_answer(cx, me, job, accepted);
            return true;
        }
        // If this node declines, the other offers must be on their way before they are taken back.
        nodes.sort_by_key(|node| *node == me);
        for node in &nodes {
            let is_held = self.hold_requests.get_mut(&job).is_some_and(|request| request.handle_offer(*node));
            self.send(
                cx,
                *node,
                Message::Offer { job, need: need.clone(), grow: is_held && nodes.len() == 1, ticket: ticket.clone() },
            );
        }
        true
    }

    pub(super) fn handle_answer(&mut self, cx: &Context<'_>, from: NodeId, job: ObjectId, accepted: bool) {
        match self.scheduler.handle_answer(cx.now.moment, job, from, accepted) {
            Answer::Unexpected if accepted => self.send(cx, from, Message::CancelOffer { job }),
            Answer::Unexpected | Answer::Incomplete => {}
            Answer::Accepted(_) if self.is_mistaken(cx, job, from) => self.withdraw(cx, job, from),
            Answer::Accepted(nodes) => self.actions.push_back(Action::Claim(job, nodes)),
            Answer::Declined(nodes) => {
                nodes.into_iter().for_each(|node| self.send(cx, node, Message::CancelOffer { job }));
                self.actions.push_back(Action::Reconsider(job));
            }
        }
    }

    /// Takes back an offer that `node` has accepted, so that the job chooses again.
    fn withdraw(&mut self, cx: &Context<'_>, job: ObjectId, node: NodeId) {
        if let Some(need) = self.scheduler.withdraw(job, node) {
            self.actions.push_back(Action::Freed(node, Box::new(need)));
        }
        self.choices.handle_withdrawal(cx.now.moment, job);
        self.send(cx, node, Message::CancelOffer { job });
        self.actions.push_back(Action::Reconsider(job));
    }

    /// Whether a waiting task may be claimed for `node` before a slot is free there.
    pub(crate) fn may_claim_early(&self, cx: &Context<'_>, task: ObjectId, node: NodeId) -> bool {
        let is_open = if node == cx.me.node {
            let group = |job| cx.records.get(job).map(|held| group_of(&held.record()));
            let follows_single_job = || {
                let own = group(task);
                cx.pods.iter().any(|pod| group(pod.job) == own)
            };
            self.holds.first().is_none() && (self.reservations.passes_on_to(task) || follows_single_job())
        } else {
            cx.view.get(&node).and_then(Bid::of).is_none_or(|bid| bid.holder.is_none())
        };
        is_open && self.may_run_on(cx, task, node) && !self.scheduler.doubts(task, node)
    }

    /// Whether the job may start as far as its queue is concerned: fewer jobs of the queue run than its limit, and
    /// fewer have started than its rate allows. If not, the job waits for its queue.
    pub(super) fn has_place_in_queue(&mut self, cx: &Context<'_>, job: ObjectId) -> bool {
        let has_place = self.scheduler.queue_of(job).is_none_or(|queue| self.free_places(cx, queue) > 0);
        if !has_place {
            self.scheduler.wait_for_queue(job);
        }
        has_place
    }

    /// How many more jobs of a queue may start cx.now.
    pub(crate) fn free_places(&self, cx: &Context<'_>, queue: &Queue) -> usize {
        let may_still_run = |lost: ObjectId| {
            let lost_at = cx.records.get(lost).map(|held| held.idle_since);
            lost_at.is_some_and(|at| cx.now.moment.since(at) < cx.exclusive_start_delay)
        };
        let queues = cx.records.queues();
        let (running, offered) =
            (queues.running(&queue.name, may_still_run), self.scheduler.offered_of_queue(&queue.name));
        let places = (queues.limit(queue) as usize).saturating_sub(running + offered);
        let starts = queues.starts_left(&queue.name, cx.now.wall).map(|starts| starts.saturating_sub(offered));
        starts.map_or(places, |starts| places.min(starts))
    }

    /// The place of a lost exclusive job becomes free after a time, and so does the next start that a rate allows.
    pub(super) fn review_full_queues(&mut self, cx: &Context<'_>) {
        let with_place = self.scheduler.full_queues().filter(|queue| self.free_places(cx, queue) > 0);
        for name in with_place.map(|queue| queue.name.clone()).collect::<Vec<_>>() {
            self.scheduler.handle_free_place(&name);
        }
    }
}
