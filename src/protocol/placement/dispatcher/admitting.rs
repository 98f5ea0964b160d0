//! Gives the capacity of this node to jobs, holds it for a waiting job, and bids for the first one.

use std::time::Duration;

use flockwork_model::attempt::Attempt;
use flockwork_model::bid::{Bid, Outlook};
use flockwork_model::crowding::Program;
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::AttemptKey;
use flockwork_model::id::{Dot, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::resources::Resources;
use flockwork_model::sharing::{Head, Ticket, weight_of};
use flockwork_model::time::Moment;
use flockwork_model::wire::Message;

use crate::early_claims::run_time;
use crate::placement::dispatcher::{Context, Dispatcher};
use crate::placement::failing_nodes::has_failed;
use crate::placement::forecast::{Forecast, Occupant, Wait};
use crate::placement::holds::SuspendedHold;
use crate::placement::order::{Candidate, Source};
use crate::placement::reservations::KeptPlace;
use crate::sabotage::Bug;

use flockwork_model::gpu::WithheldGpus;

use super::pulling::{Fit, suits};
use crate::placement::{order, restarts};

/// A job that needs no hold gets a bid when it has been first for this long, in a small cluster. Its user then learns its latest
/// start. With a lower value, all nodes would gossip for each task of an array.
const CALM_TIME: Duration = Duration::from_secs(5);

/// While the end of a wait is unknown, held capacity runs jobs up to this time: a limit of five minutes, with its grace.
const MAX_SHORT_TIME: Duration = Duration::from_mins(6);

impl Dispatcher {
    /// The capacity that no job has, and that can be given out.
    pub(super) fn idle(&self) -> Resources {
        self.without_withheld(self.reservations.idle())
    }

    pub(super) fn without_withheld(&self, all: Resources) -> Resources {
        Resources { gpus: all.gpus.only(|at| self.withheld_gpus.reason(at).is_none()), ..all }
    }

    /// The idle capacity that a job may use. Without a ticket, the capacity that is free for all.
    pub(super) fn room(&self, cx: &Context<'_>, job: Option<ObjectId>, ticket: Option<&Ticket>) -> Resources {
        if ticket.is_some_and(|ticket| {
            self.is_gated_here(cx, ticket.program) || self.is_kept_apart_here(job, &ticket.losses)
        }) {
            return Resources::default();
        }
        let room = self.holds.room(cx.now.moment, self.idle(), job, ticket);
        ticket.into_iter().fold(room, |room, ticket| ticket.usable(room, cx.me))
    }

    pub(super) fn has_place(&self, job: ObjectId) -> bool {
        self.holds.first().is_some_and(|(holder, ..)| holder == job)
    }

    /// Sets the GPUs that are not given out. The jobs that have them keep them.
    pub(crate) fn withhold_gpus(&mut self, mut gpus: WithheldGpus) {
        self.reservations.partly_used_gpus = std::mem::take(&mut gpus.partly_used);
        self.scheduler.is_due |= std::mem::replace(&mut self.withheld_gpus, gpus) != gpus;
    }

    /// Reserves capacity for an offered job, unless a better job is known that fits. Returns whether it did. A hook has no
    /// ticket.
    pub(super) fn handle_offer(
        &mut self,
        cx: &Context<'_>,
        from: NodeId,
        job: ObjectId,
        need: &Resources,
        ticket: Option<&Ticket>,
    ) -> bool {
        self.update_forecast(cx);
        let has_right = self.has_place(job) || self.reservations.is_reserved(job);
        let competes = !has_right && self.room(cx, Some(job), ticket).fits(need);
        if competes && ticket.is_some_and(|ticket| self.knows_better_job(cx, from, ticket, Fit::Now)) {
            (self.has_yielded, self.scheduler.is_due) = (true, true);
            return false;
        }
        self.reserve(cx, job, need, ticket)
    }

    pub(super) fn reserve(
        &mut self,
        cx: &Context<'_>,
        job: ObjectId,
        need: &Resources,
        ticket: Option<&Ticket>,
    ) -> bool {
        let room = self.room(cx, Some(job), ticket);
        let accepted = cx.takes_jobs
            && (self.reservations.reserve(cx.now.moment, job, need, &room) || self.sabotage.has(Bug::ExceedCapacity));
        if let Some(ticket) = ticket.filter(|_| accepted) {
            // Another node of the job may still decline.
            if ticket.other_nodes == 0 {
                self.holds.remove(job);
            }
            self.count_use(cx, job, need, ticket);
        }
        accepted
    }

    /// Gives an attempt its reservation, or else idle capacity. Returns `false` if there is neither.
    pub(crate) fn take_capacity(&mut self, cx: &Context<'_>, record: &Job, claim: Dot) -> bool {
        if self.reservations.holds(claim) {
            return true;
        }
        self.update_forecast(cx);
        let room = self.room(cx, Some(record.id), Some(&Ticket::of(record, i64::MAX)));
        let fits = self.reservations.take(record.id, claim, &record.need(), &room);
        self.scheduler.is_due |= fits && self.holds.remove(record.id);
        fits
    }

    /// See [`Reservations::share`](crate::placement::reservations::Reservations::share).
    pub(crate) fn share_capacity(&mut self, job: ObjectId, claim: Dot, holder: Dot) {
        self.reservations.share(job, claim, holder);
    }

    /// Gives a pod the capacity that it had before a restart, also if the node has less now.
    pub(crate) fn restore_capacity(&mut self, key: AttemptKey, capacity: Resources) {
        self.reservations.restore(key.job, key.claim, capacity);
    }

    pub(crate) fn release_capacity(&mut self, claim: Dot) {
        self.scheduler.is_due |= self.reservations.release(claim);
    }

    /// Keeps the released `capacity` of a service that has crashed, if it will [start again](restarts) on this node.
    pub(crate) fn keep_place(&mut self, now: Moment, me: NodeId, record: &Job, capacity: Resources) {
        if let Some((node, backoff)) = restarts::place_of(record)
            && node == me
        {
            self.reservations.keep(now, record.id, capacity, backoff);
        }
    }

    /// Takes over the places that crashed services had before a restart.
    pub(crate) fn restore_kept_places(&mut self, now: Moment, places: Vec<KeptPlace>) {
        self.reservations.restore_kept_places(now, places);
    }

    /// Handles the start of a pod.
    pub(crate) fn handle_start(&mut self, cx: &Context<'_>, record: &Job) {
        self.haste.count_start(cx.now.moment, cx.view.len());
        self.count_use(cx, record.id, &record.need(), &Ticket::of(record, 0));
    }

    /// Handles the start of a pod's program, from which its time limit counts.
    pub(crate) fn handle_program_start(&mut self, now: Moment, job: ObjectId) {
        self.occupants.entry(job).and_modify(|it| it.since = now);
    }

    /// Handles a new time limit of a running job. If it is longer, the holder waits longer.
    pub(crate) fn handle_time_limit(&mut self, record: &Job) {
        self.occupants.entry(record.id).and_modify(|occupant| occupant.time = Ticket::of(record, 0).time());
        self.wake();
    }

    fn count_use(&mut self, cx: &Context<'_>, job: ObjectId, need: &Resources, ticket: &Ticket) {
        let since = cx.now.moment;
        self.shares.begin(since, job, &ticket.lane.person, weight_of(need, &cx.me.capacity));
        let (time, is_preemptible, program) = (ticket.time(), ticket.lane.preemptible, ticket.program);
        self.occupants.insert(job, Occupant { job, since, time, is_preemptible, program });
        if !ticket.losses.is_empty() {
            self.occupant_losses.insert(job, ticket.losses.clone());
        }
        self.update_forecast(cx);
    }

    /// Handles the outcome of an attempt of this node.
    pub(crate) fn handle_outcome(&mut self, now: Moment, record: &Job, attempt: &Attempt) {
        if let Some(has_failed) = has_failed(attempt).filter(|_| record.spec().gpus.millis > 0) {
            self.gpu_failures.add(now, has_failed);
        }
        if let Some(time) = run_time(attempt) {
            self.short_jobs.handle_end(now, time);
            self.last_end = now;
            let has_gates = self.memory_gates.programs().next().is_some();
            let has_met_kill = attempt.memory_kill.is_some() || attempt.end_cause() == Some(EndCause::OutOfMemory);
            if has_gates
                && !has_met_kill
                && let Some(program) = Program::of(record)
            {
                let peak_bytes = attempt.usage.as_ref().and_then(|usage| usage.peak_memory_bytes);
                self.memory_gates.handle_end(now, program, peak_bytes.unwrap_or(0), time);
            }
        }
    }

    /// Stops counting the use by a job.
    pub(crate) fn end_use(&mut self, now: Moment, job: ObjectId) {
        self.shares.end(now, job);
        self.occupants.remove(&job);
        self.occupant_losses.remove(&job);
        if self.own_use.remove(job) {
            self.other_use.handle_excess(self.own_use.excess_cpu_permille());
        }
    }

    /// The jobs whose capacity a waiting job with this ticket can expect.
    fn occupants_for(&self, cx: &Context<'_>, ticket: &Ticket) -> Vec<(Occupant, Resources)> {
        self.all_occupants(cx, ticket).into_iter().filter(|(occupant, part)| !occupant.stays(part)).collect()
    }

    /// The jobs that have capacity, as a waiting job with this ticket sees them.
    fn all_occupants(&self, cx: &Context<'_>, ticket: &Ticket) -> Vec<(Occupant, Resources)> {
        let seen = |(job, part): (ObjectId, &Resources)| {
            let unknown = Occupant { job, since: cx.now.moment, time: None, is_preemptible: false, program: None };
            let mut occupant = self.occupants.get(&job).copied().unwrap_or(unknown);
            occupant.is_preemptible &= !ticket.lane.preemptible;
            (occupant, ticket.usable(self.without_withheld(part.clone()), cx.me))
        };
        self.reservations.parts().into_iter().filter(|(_, part)| part.slots > 0).map(seen).collect()
    }

    /// Whether waiting helps a job. A service keeps its port and its capacity, so a hold that needs them would never end.
    pub(super) fn fits_later(&self, cx: &Context<'_>, need: &Resources, ticket: &Ticket) -> bool {
        let capacity = ticket.usable(self.without_withheld(cx.me.capacity.clone()), cx.me);
        let ports = self.reservations.idle().ports;
        if ports.is_empty() {
            return capacity.fits(need);
        }
        let services = self.all_occupants(cx, ticket).into_iter().filter(|(occupant, part)| occupant.stays(part));
        ports.fits(&need.ports) && services.fold(capacity, |left, (_, part)| left.minus(&part)).fits(need)
    }

    fn forecast(&self, cx: &Context<'_>, need: &Resources, ticket: &Ticket) -> Option<Forecast> {
        let idle = (cx.takes_jobs && self.fits_later(cx, need, ticket)).then(|| ticket.usable(self.idle(), cx.me))?;
        Forecast::of(cx.now.moment, need, &idle, &self.occupants_for(cx, ticket))
    }

    /// Whether smaller jobs could keep a job from starting. If any end frees enough for it without the idle capacity, the
    /// order alone lets it start. But a job that selects its GPUs can preempt only with a hold.
    fn needs_hold(&self, cx: &Context<'_>, need: &Resources, ticket: &Ticket) -> bool {
        let idle = ticket.usable(self.idle(), cx.me);
        ticket.other_nodes > 0
            || ticket.gpu_memory.is_some() && !idle.fits(need)
            || self.occupants_for(cx, ticket).iter().any(|(_, part)| !idle.plus(part).fits(need))
            || self
                .forecast(cx, need, ticket)
                .is_some_and(|forecast| forecast.wait != Wait::None && !forecast.kept.is_zero())
    }

    /// Begins or renews a hold. A need of nothing ends it.
    pub(super) fn handle_hold(
        &mut self,
        cx: &Context<'_>,
        owner: NodeId,
        job: ObjectId,
        need: Resources,
        ticket: Ticket,
    ) {
        if need.is_zero() {
            self.scheduler.is_due |= self.holds.remove(job);
            return;
        }
        let Some(forecast) = self.forecast(cx, &need, &ticket).filter(|_| !self.reservations.holds_any_of(job)) else {
            return;
        };
        self.holds.give_place(cx.now.moment, (owner, job), need, ticket, forecast);
        self.update_forecast(cx);
        self.wake();
    }

    /// Keeps the hold of this node for the time after its restart.
    pub(crate) fn suspend_hold(&mut self) {
        self.holds.suspend();
    }

    pub(crate) fn suspended_hold(&self) -> Option<&SuspendedHold> {
        self.holds.suspended.as_ref()
    }

    pub(crate) fn restore_hold(&mut self, hold: Option<SuspendedHold>) {
        self.holds.suspended = hold;
    }

    /// Holds capacity for one lease if the first job needs several nodes, and has a hold elsewhere. A node that returns is often
    /// idle, and later jobs would fill it before its bid reaches the owner.
    fn join_hold(&mut self, cx: &Context<'_>) {
        let Some((owner, head)) = self.first_head(cx).filter(|(_, head)| head.ticket.other_nodes > 0) else { return };
        let key = Bid::key_of(&head.ticket, &head.need);
        if let Some(job) = cx.view.values().filter_map(Bid::of).filter(|bid| bid.key == key).find_map(|bid| bid.holder)
        {
            self.handle_hold(cx, owner, job, head.need.clone(), head.ticket.clone());
        }
    }

    pub(super) fn update_forecast(&mut self, cx: &Context<'_>) {
        if self.holds.handle_intake(cx.takes_jobs) {
            self.join_hold(cx);
        }
        if let Some(SuspendedHold { owner, job, need, ticket }) = self.holds.suspended.take_if(|_| cx.takes_jobs) {
            return self.handle_hold(cx, owner, job, need, ticket);
        }
        let Some((job, need, place)) = self.holds.first() else { return };
        // A holder that has its reservation needs nothing else.
        let need = if self.reservations.is_reserved(job) { &Resources::default() } else { need };
        let Some(forecast) = self.forecast(cx, need, &place.ticket) else {
            self.holds.remove(job);
            return;
        };
        let (mut submitters, soon) = (forecast.in_the_way.clone(), cx.now.moment + MAX_SHORT_TIME);
        let own_end = match forecast.wait {
            Wait::None => None,
            Wait::Until(end) => Some(end),
            Wait::Since(_) => Some(soon),
        };
        // A job for several nodes waits for the last of them. While a hold moves, it has more nodes than it needs.
        let mut ends = Vec::new();
        let others =
            cx.view.values().take_while(|_| place.ticket.other_nodes > 0).filter(|it| it.info.node != cx.me.node);
        for bid in others.filter_map(Bid::of).filter(|bid| bid.holder == Some(job)) {
            submitters.extend(bid.submitter);
            ends.push(match bid.outlook {
                Outlook::Since(_) => Some(soon),
                Outlook::Now | Outlook::Until(_) => {
                    bid.outlook.until().map(|end| cx.now.moment + end.since(cx.now.wall))
                }
            });
        }
        ends.sort_unstable();
        let backfill_until = ends.into_iter().take(place.ticket.other_nodes as usize).fold(own_end, Option::max);
        if let Some(place) = self.holds.place_mut() {
            (place.forecast, place.backfill_until, place.submitters) = (forecast, backfill_until, submitters);
        }
    }

    /// Tells the owner of the holder that its job fits.
    pub(super) fn announce_fit(&mut self, cx: &Context<'_>) {
        let Some((job, need, place)) = self.holds.first() else { return };
        let (owner, free) = (place.owner, self.room(cx, Some(job), Some(&place.ticket)));
        if !place.is_announced && free.fits(need) && cx.view.contains_key(&owner) {
            self.send(cx, owner, Message::RequestTurn { free, until: place.ticket.clone(), jobs: 0 });
            self.holds.place_mut().into_iter().for_each(|place| place.is_announced = true);
        }
    }

    /// Bids for the holder, or for the first job that could run here if that outranks it.
    pub(super) fn update_bid(&mut self, cx: &Context<'_>) {
        if self.is_contested() {
            self.refresh_shares(cx);
        }
        let submitter = self.waiting_submitter();
        let bid = |holder, need: &Resources, ticket: &Ticket, wait| {
            let outlook = match wait {
                Wait::None => Outlook::Now,
                Wait::Until(end) => Outlook::Until((cx.now.wall + end.since(cx.now.moment)).to_secs()),
                Wait::Since(start) => Outlook::Since(cx.now.wall_at(start).to_secs()),
            };
            Bid { key: Bid::key_of(ticket, need), holder, other_nodes: ticket.other_nodes, outlook, submitter }
        };
        let first = self.first_head(cx).map(|(_, head)| head.clone());
        let key = first.as_ref().map(|head| Bid::key_of(&head.ticket, &head.need));
        if key != self.first_since.0 {
            self.first_since = (key, cx.now.moment);
        }
        let is_calm = cx.now.moment.since(self.first_since.1) >= cx.scale.pace(CALM_TIME);
        let held = self.holds.first();
        let for_first = first.as_ref().and_then(|Head { need, ticket, .. }| {
            let (wait, needs_hold) = (self.forecast(cx, need, ticket)?.wait, self.needs_hold(cx, need, ticket));
            let is_held_elsewhere =
                || cx.view.values().filter_map(Bid::of).any(|bid| bid.holder.is_some() && Some(bid.key) == key);
            let is_wanted = match held {
                Some((.., place)) => needs_hold && ticket.outranks(&place.ticket) && !is_held_elsewhere(),
                None => needs_hold || matches!(wait, Wait::Until(_)) && is_calm,
            };
            is_wanted.then(|| bid(None, need, ticket, wait))
        });
        self.bid = for_first
            .or_else(|| held.map(|(job, need, place)| bid(Some(job), need, &place.ticket, place.forecast.wait)));
    }

    /// Returns a job in the way of a holder with several nodes, if that job has submitted a waiting one.
    fn waiting_submitter(&self) -> Option<ObjectId> {
        let (.., place) = self.holds.first().filter(|(.., place)| place.ticket.other_nodes > 0)?;
        let heads = self.report.heads.iter().chain(self.other_owners.all_heads());
        heads.flat_map(|head| &head.ticket.submitters).copied().find(|job| place.forecast.in_the_way.contains(job))
    }

    /// The first job of the cluster for which this node could hold capacity, with its owner.
    fn first_head(&self, cx: &Context<'_>) -> Option<(NodeId, &Head)> {
        let fits =
            |head: &Head| !head.is_passive && suits(cx.me, head) && self.fits_later(cx, &head.need, &head.ticket);
        let mut all = self.other_owners.candidates(cx.now.moment, |_, head| fits(head));
        for head in self.report.heads.iter().filter(|head| fits(head)) {
            all.push(Candidate {
                source: Source::Owner(cx.me.node, head),
                lane: &head.ticket.lane,
                rank: head.ticket.rank_ms(),
            });
        }
        order::sort(&mut all, self.tolerance(), |person| self.score_of(cx, person));
        if let Source::Owner(owner, head) = all.first()?.source { Some((owner, head)) } else { None }
    }
}
