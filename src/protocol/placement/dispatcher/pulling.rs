//! Gives the idle capacity of this node to the best waiting job of the cluster, and asks its owner for it.
//!
//! While all known jobs are in one lane and about equally old, no [`order`] is computed, and any owner with jobs is asked.

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::member::{MemberState, NodeInfo};
use flockwork_model::resources::Resources;
use flockwork_model::shape::has_label;
use flockwork_model::sharing::{Head, Lane, Ticket, weight_of};
use flockwork_model::time::Moment;
use flockwork_model::wire::Message;

use crate::placement::dispatcher::{Context, Dispatcher};
use crate::placement::order::{Candidate, Source, TOLERANCE};
use crate::placement::shares::sum_of_members;
use crate::sabotage::Bug;

use rand::Rng;

use super::reporting::{MAX_HEADS_PER_LANE, Report, UPDATE_INTERVAL};
use crate::placement::order;

/// Which waiting jobs compete for this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fit {
    /// Those that could start here at once, without other nodes.
    Now,
    /// Those that could start here when jobs have ended.
    Later,
}

/// The job that is next for the capacity of this node.
enum Turn {
    Own(ObjectId),
    /// A job of this owner, and the number of jobs to ask for.
    Owner(NodeId, Box<Head>, u32),
}

impl Dispatcher {
    /// The difference of two ranks that counts as none, in seconds.
    pub(super) fn tolerance(&self) -> i64 {
        if self.haste.is_on() { TOLERANCE } else { 0 }
    }

    /// Whether jobs of several lanes wait, or another owner has a job that is clearly better than one of this node.
    pub(super) fn is_contested(&self) -> bool {
        let own = self.scheduler.first_of_each_lane().map(|(_, lane, _)| lane);
        let mut lanes = self.other_owners.lanes().map(|(lane, _)| lane).chain(own);
        let best_of_others =
            self.other_owners.lanes().next().map(|(_, rank)| rank.saturating_add(self.tolerance() * 1_000));
        lanes.next().is_some_and(|first| lanes.any(|lane| lane != first))
            || best_of_others.zip(self.scheduler.last_rank()).is_some_and(|(others, own)| others < own)
    }

    pub(super) fn refresh_shares(&mut self, cx: &Context<'_>) {
        let interval = cx.scale.pace(cx.gossip_interval);
        self.shares.refresh(cx.now.moment, interval, || sum_of_members(cx.view, cx.now.wall, Some(cx.me.node)));
    }

    pub(super) fn score_of(&self, cx: &Context<'_>, person: &str) -> u64 {
        if self.sabotage.has(Bug::IgnoreShares) { 0 } else { self.shares.score_of(cx.now.moment, person) }
    }

    /// Returns the known jobs that fit on this node, the best first. `offer` is a job of that owner.
    fn candidates<'a>(&'a self, cx: &Context<'_>, fit: Fit, offer: Option<(NodeId, &'a Ticket)>) -> Vec<Candidate<'a>> {
        let has_room = |job, need: &Resources, ticket: &Ticket| match fit {
            Fit::Now => ticket.other_nodes == 0 && self.room(cx, job, Some(ticket)).fits(need),
            Fit::Later => self.fits_later(cx, need, ticket),
        };
        // An owner offers the jobs of one lane in their order, so its gossip about that lane is older than its offer.
        let is_replaced =
            |owner: NodeId, lane: &Lane| offer.is_some_and(|(from, it)| from == owner && it.lane == *lane);
        let head_fits = |owner: NodeId, head: &Head| {
            has_room(None, &head.need, &head.ticket)
                && suits(cx.me, head)
                && cx.view.get(&owner).is_some_and(|member| member.state == MemberState::Alive)
                && !is_replaced(owner, &head.ticket.lane)
        };
        let own_fits = |job| {
            let waiting = self.scheduler.class_of(job).zip(self.scheduler.ticket_of(job));
            waiting.is_some_and(|(class, ticket)| has_room(Some(job), &class.shape.need, &ticket))
                && match fit {
                    Fit::Now => self.may_run_on(cx, job, cx.me.node),
                    Fit::Later => self.may_run_later_on(cx, job, cx.me.node),
                }
        };
        let offered =
            offer.map(|(_, ticket)| Candidate { source: Source::Offer, lane: &ticket.lane, rank: ticket.rank_ms() });
        let own = self.scheduler.best_of_each_lane(own_fits).map(|(job, lane, rank)| Candidate {
            source: Source::Own(job),
            lane,
            rank,
        });
        let mut all: Vec<_> =
            offered.into_iter().chain(own).chain(self.other_owners.candidates(cx.now.moment, head_fits)).collect();
        order::sort(&mut all, self.tolerance(), |person| self.score_of(cx, person));
        all
    }

    fn next_turn(&self, cx: &Context<'_>, fit: Fit) -> Option<Turn> {
        let candidates = self.candidates(cx, fit, None);
        match candidates.first()?.source {
            Source::Own(job) => Some(Turn::Own(job)),
            Source::Owner(owner, head) => {
                let weight = weight_of(&head.need, &cx.me.capacity);
                let jobs = order::length_of_turn(&candidates, weight, |person| self.score_of(cx, person));
                Some(Turn::Owner(owner, Box::new(head.clone()), jobs))
            }
            Source::Offer => None,
        }
    }

    /// Whether a known job that fits comes before the job that `owner` offers.
    pub(super) fn knows_better_job(&mut self, cx: &Context<'_>, owner: NodeId, ticket: &Ticket, fit: Fit) -> bool {
        if self.other_owners.awaited() == Some((owner, &ticket.lane)) {
            return false;
        }
        if self.other_owners.lanes().any(|(lane, _)| *lane != ticket.lane) || self.scheduler.first().is_some() {
            self.refresh_shares(cx);
        }
        self.candidates(cx, fit, Some((owner, ticket))).first().is_some_and(|best| best.source != Source::Offer)
    }

    /// Gives idle capacity to the best jobs, or asks their owner for them. Returns whether other jobs of this node may take the rest.
    pub(super) fn fill_in_order(&mut self, cx: &Context<'_>) -> bool {
        if self.other_owners.awaited().is_some() {
            return false;
        }
        // Other owners see held capacity as used, so they offer nothing for it by themselves.
        if !std::mem::take(&mut self.has_yielded) && !self.is_contested() && self.holds.is_empty() {
            return true;
        }
        self.refresh_shares(cx);
        while cx.takes_jobs && self.reservations.used().slots < cx.me.capacity.slots {
            match self.next_turn(cx, Fit::Now) {
                None => break,
                Some(Turn::Own(job)) if cx.changed.contains(&job) => {
                    self.has_yielded = true;
                    return false;
                }
                Some(Turn::Own(job)) => _ = self.offer_on_request(cx, job, cx.me.node, &self.idle()),
                Some(Turn::Owner(owner, head, jobs)) => {
                    let free = self.room(cx, None, Some(&head.ticket));
                    // Held capacity is only for jobs that are no worse than this one.
                    let mut until = head.ticket.clone();
                    if self.holds.first().is_none() {
                        (until.rank, until.seconds, until.submitters) =
                            (until.rank.saturating_add(self.tolerance()), None, Vec::new());
                    }
                    self.other_owners.ask(cx.now.moment, owner, *head);
                    self.send(cx, owner, Message::RequestTurn { free, until, jobs });
                    return false;
                }
            }
        }
        true
    }

    /// Returns the job of this owner that is next on this node, unless another owner has a better one.
    pub(crate) fn own_next_in_order(&self, cx: &Context<'_>) -> Option<ObjectId> {
        let job = if self.is_contested() {
            let Turn::Own(job) = self.next_turn(cx, Fit::Later)? else { return None };
            job
        } else {
            self.scheduler.first()?
        };
        (self.holds.is_empty() || !self.scheduler.class_of(job)?.ticket.lane.preemptible).then_some(job)
    }

    /// Asks an owner whose offer it has declined, or else a random one with waiting jobs, because gossip names only the
    /// best ones. In a large cluster a request that brought nothing is repeated less often, because all idle nodes may ask one owner.
    pub(super) fn ask_for_work(&mut self, cx: &Context<'_>) {
        let (now, idle) = (cx.now.moment, self.idle());
        self.asked_for_work
            .take_if(|(at, slots)| *slots != idle.slots || now >= *at + cx.scale.pace(cx.gossip_interval));
        if !cx.takes_jobs || idle.slots == 0 {
            return;
        }
        let free = self.room(cx, None, None);
        if free.slots > 0
            && let Some(owner) = self.declined_owners.poll_owner()
        {
            return self.send(cx, owner, Message::RequestWork { free });
        }
        if self.asked_for_work.is_some() && !cx.scale.is_small() {
            return;
        }
        if self.is_contested() {
            self.asked_for_work = Some((now, idle.slots));
            self.wake();
        }
        let busy: Vec<NodeId> = cx.census.with_backlog().filter(|node| *node != cx.me.node).collect();
        let Some(&owner) = busy.get(self.rng.next_u32() as usize % busy.len().max(1)) else { return };
        self.asked_for_work = Some((now, idle.slots));
        if let Some(until) = self.unnamed_backfill(now, owner).filter(|_| free != idle) {
            self.send(cx, owner, Message::RequestTurn { free: idle, until, jobs: 1 });
        }
        if free.slots > 0 {
            self.send(cx, owner, Message::RequestWork { free });
        }
    }

    /// Describes jobs for the held capacity, in a lane in which `owner` may have more classes than it names.
    fn unnamed_backfill(&mut self, now: Moment, owner: NodeId) -> Option<Ticket> {
        let (.., place) = self.holds.first()?;
        let seconds = u32::try_from(place.backfill_until?.since(now).as_secs()).ok();
        let lanes = || self.other_owners.heads_of(owner).iter().map(|head| &head.ticket.lane);
        let lane = lanes().find(|lane| lanes().filter(|other| other == lane).count() == MAX_HEADS_PER_LANE)?;
        // Every second request is for the submits of a job in the way, whatever their time limits are.
        let submitter =
            place.submitters.get(self.rng.next_u32() as usize % (2 * place.submitters.len()).max(1)).copied();
        let seconds = seconds.filter(|_| submitter.is_none());
        Some(Ticket {
            lane: lane.clone(),
            rank: i64::MAX,
            seconds,
            submitters: Vec::from_iter(submitter),
            ..Ticket::default()
        })
    }

    /// Offers a node the jobs that it has chosen, and tells it which jobs still wait.
    pub(super) fn handle_request_turn(
        &mut self,
        cx: &Context<'_>,
        from: NodeId,
        free: Resources,
        until: &Ticket,
        most: u32,
    ) {
        if most == 0 {
            return self.handle_fit(from, until);
        }
        let has_offered = self.offer_work(cx, from, free, Some(until), most);
        self.update_heads(cx);
        let Report { revision, heads, .. } = &self.report;
        self.send(cx, from, Message::Heads { has_offered, revision: *revision, heads: heads.clone() });
    }

    pub(super) fn handle_heads(
        &mut self,
        cx: &Context<'_>,
        from: NodeId,
        has_offered: bool,
        revision: u64,
        heads: &[Head],
    ) {
        if let Some(member) = cx.view.get(&from).filter(|member| member.is_live()) {
            self.other_owners.handle_heads(from, (member.info.generation, revision), heads);
        }
        let retry_at = cx.now.moment + cx.scale.pace(UPDATE_INTERVAL);
        self.other_owners.handle_answer(from, has_offered, retry_at);
        (self.has_yielded, self.scheduler.is_due) = (true, true);
    }
}

/// Whether the node has the driver and the labels that a job needs, and the job does not avoid it.
pub(super) fn suits(node: &NodeInfo, head: &Head) -> bool {
    node.drivers.iter().any(|driver| head.needs(*driver))
        && head.require.iter().all(|(label, value)| has_label(node, label, value))
        && !head.avoids.contains(&node.node)
        && (head.ticket.other_nodes == 0 || node.can_be_dialled())
}
