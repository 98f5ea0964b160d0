//! Asks nodes to hold capacity for the jobs of this owner that are first in the order, and fit nowhere.
//!
//! - Nodes [bid](flockwork_model::bid) for their first job. Its owner asks those on which it fits soonest.
//! - The job then keeps its nodes, whatever becomes of the order. It moves only where time limits promise an earlier start,
//!   also to a node that a later job of its lane has got, for example after a restart of that node.
//! - Behind a job without a time limit, a hold lapses. The next one follows after a pause, and lasts twice as long.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::bid::{Bid, Outlook};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::member::Member;
use flockwork_model::resources::Resources;
use flockwork_model::sharing::Ticket;
use flockwork_model::time::{Moment, Timestamp};
use flockwork_model::wire::Message;

use crate::placement::dispatcher::{Context, Dispatcher};
use crate::placement::preemption::REQUEST_INTERVAL;
use crate::placement::scheduler::JobClass;

/// How often a lease is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// The time in which the bids of all nodes arrive, in a small cluster. Until then a job also moves for a mere estimate.
const BIDDING_TIME: Duration = Duration::from_secs(4);
/// How much sooner a job must fit on another node to move there. This covers clocks that differ.
const MOVE_MARGIN: Duration = Duration::from_secs(15);
/// How long the first hold behind a job without a time limit lasts.
const FIRST_TERM: Duration = Duration::from_secs(6 * 3_600);

/// The holds of one waiting job.
#[derive(Debug)]
pub(super) struct HoldRequest {
    /// The nodes that are asked, and whether the job fits on each. Empty between two holds.
    nodes: BTreeMap<NodeId, bool>,
    /// When the hold began, or when the next one may begin.
    since: Moment,
    /// When time limits last promised a start.
    promised_at: Moment,
    term: Duration,
    renew_at: Moment,
    preempts: bool,
}

impl HoldRequest {
    pub(super) fn is_active(&self) -> bool {
        !self.nodes.is_empty()
    }

    pub(super) fn is_pausing(&self, now: Moment) -> bool {
        now < self.since
    }

    pub(super) fn preempts(&self) -> bool {
        self.preempts
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied()
    }

    pub(super) fn fits_on(&self, node: NodeId) -> bool {
        self.nodes.get(&node) == Some(&true)
    }

    /// After an offer, a node must say again that the job fits. Returns whether it holds capacity.
    pub(super) fn handle_offer(&mut self, node: NodeId) -> bool {
        self.nodes.get_mut(&node).map(std::mem::take).is_some()
    }
}

/// How good a node is for a hold. The best comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rating {
    FitsIn(Duration),
    /// It has no bid for the job, and lacks so many thousandths of its capacity.
    Lacks(u64),
    HoldsOtherJob,
}

impl Dispatcher {
    /// Begins, moves, renews and ends holds. `heads` are the jobs that other nodes know.
    pub(super) fn request_holds(&mut self, cx: &Context<'_>, heads: &[ObjectId]) {
        let now = cx.now.moment;
        for job in heads {
            let is_free = self.hold_requests.get(job).is_none_or(|it| !it.is_active() && !it.is_pausing(now));
            if is_free && self.is_first_somewhere(cx, *job) {
                let term = self.hold_requests.get(job).map_or(FIRST_TERM, |earlier| earlier.term);
                self.hold_requests.insert(
                    *job,
                    HoldRequest {
                        nodes: BTreeMap::new(),
                        since: now,
                        promised_at: now,
                        term,
                        renew_at: now,
                        preempts: false,
                    },
                );
                self.renew_hold(cx, *job);
            }
        }
        let due = self.hold_requests.iter().filter(|(_, request)| request.is_active() && request.renew_at <= now);
        for job in due.map(|(job, _)| *job).collect::<Vec<_>>() {
            self.renew_hold(cx, job);
        }
    }

    fn bid_of(&self, cx: &Context<'_>, member: &Member) -> Option<Bid> {
        if member.info.node == cx.me.node { self.bid } else { Bid::of(member) }
    }

    fn key_of(&self, job: ObjectId) -> Option<u32> {
        Some(Bid::key_of(&self.scheduler.ticket_of(job)?, &self.scheduler.class_of(job)?.shape.need))
    }

    fn outlook_on(&self, cx: &Context<'_>, job: ObjectId, member: &Member) -> Option<Outlook> {
        let is_for_job =
            |bid: &Bid| bid.holder.map_or_else(|| Some(bid.key) == self.key_of(job), |holder| holder == job);
        self.bid_of(cx, member).filter(is_for_job).map(|bid| bid.outlook)
    }

    /// The outlook of a holder that would give its place to `job`, and needs at least as much.
    fn outlook_of_later_holder(&self, cx: &Context<'_>, job: ObjectId, member: &Member) -> Option<Outlook> {
        let own = |job| Some((self.scheduler.ticket_of(job)?, &self.scheduler.class_of(job)?.shape.need));
        let (bid, (ticket, need)) = (self.bid_of(cx, member)?, own(job)?);
        let mut heads = cx.view.values().filter_map(|it| it.info.load.sharing.as_deref()).flat_map(|it| &it.heads);
        let (other, other_need) = own(bid.holder?).or_else(|| {
            heads.find(|it| Bid::key_of(&it.ticket, &it.need) == bid.key).map(|it| (it.ticket.clone(), &it.need))
        })?;
        (other.lane == ticket.lane && other.rank_ms() > ticket.rank_ms() && other_need.fits(need))
            .then_some(bid.outlook)
    }

    fn is_first_somewhere(&self, cx: &Context<'_>, job: ObjectId) -> bool {
        cx.view.values().any(|member| {
            self.outlook_on(cx, job, member).is_some() && self.may_run_later_on(cx, job, member.info.node)
        })
    }

    /// Returns the nodes that should hold capacity for a job, or none if there are too few.
    fn soonest_nodes(&self, cx: &Context<'_>, job: ObjectId, class: &JobClass, request: &HoldRequest) -> Vec<NodeId> {
        let is_bidding = cx.now.moment.since(request.since) < cx.scale.pace(BIDDING_TIME);
        let at = |seconds: u32| Timestamp::from_secs(seconds.into());
        let rated = |member: &Member| {
            let info = &member.info;
            let outlook = self.outlook_on(cx, job, member).or_else(|| self.outlook_of_later_holder(cx, job, member));
            let is_asked = request.nodes.contains_key(&info.node);
            let margin = if is_asked { Duration::ZERO } else { MOVE_MARGIN };
            let rating = match outlook {
                Some(Outlook::Now) => Rating::FitsIn(margin),
                Some(Outlook::Until(end)) => Rating::FitsIn(at(end).since(cx.now.wall) + margin),
                Some(Outlook::Since(start)) => Rating::FitsIn(cx.now.wall.since(at(start)) + margin),
                None if self.bid_of(cx, member).is_some_and(|bid| bid.holder.is_some()) => Rating::HoldsOtherJob,
                None if is_asked && is_bidding => Rating::FitsIn(margin),
                None => Rating::Lacks(if is_asked {
                    0
                } else {
                    1 + info.free().missing_permille(&class.shape.need, &info.capacity)
                }),
            };
            let is_mere_estimate = matches!(outlook, Some(Outlook::Since(_))) && !is_asked && !is_bidding;
            let has_bid = matches!(rating, Rating::FitsIn(_));
            (has_bid || is_asked || class.width() > 1).then_some((
                !has_bid,
                is_mere_estimate,
                rating,
                !is_asked,
                info.node,
            ))
        };
        let fitting = cx.view.values().filter(|member| self.may_run_later_on(cx, job, member.info.node));
        let mut nodes: Vec<_> = fitting.filter_map(rated).collect();
        nodes.sort_unstable();
        nodes.get(..class.width()).unwrap_or_default().iter().map(|(.., node)| *node).collect()
    }

    fn renew_hold(&mut self, cx: &Context<'_>, job: ObjectId) {
        // A job that is offered keeps its holds as they are.
        let Some((class, ticket)) = self.scheduler.class_of(job).cloned().zip(self.scheduler.ticket_of(job)) else {
            return;
        };
        let Some(mut request) = self.hold_requests.remove(&job) else { return };
        let now = cx.now.moment;
        let mut nodes =
            if self.has_place_in_queue(cx, job) { self.soonest_nodes(cx, job, &class, &request) } else { Vec::new() };
        let outlooks: Vec<_> = nodes.iter().map(|node| self.outlook_on(cx, job, &cx.view[node])).collect();
        if outlooks.iter().all(|outlook| matches!(outlook, Some(Outlook::Now | Outlook::Until(_)))) {
            request.promised_at = now;
        } else if now.since(request.promised_at) >= request.term {
            (request.since, request.term) = (now + request.term / 2, request.term * 2);
            nodes.clear();
        }
        // A request of `preempting` goes first, because it chooses the node with the least work to lose.
        request.preempts = !nodes.is_empty()
            && !ticket.lane.preemptible
            && now.since(request.since) >= REQUEST_INTERVAL * 2
            && !self.preemption_requests.open.contains_key(&job)
            && outlooks.iter().all(|outlook| *outlook == Some(Outlook::Now));
        for (node, _) in request.nodes.extract_if(.., |node, _| !nodes.contains(node)) {
            self.release_hold(cx, job, node);
        }
        for node in nodes {
            let need = &class.shape.need;
            request.nodes.insert(node, false);
            self.send(cx, node, Message::KeepCapacity { job, need: need.clone(), ticket: ticket.clone() });
            if request.preempts {
                self.send(cx, node, Message::Preempt { job, need: need.clone() });
            }
        }
        request.renew_at = now + RENEW_INTERVAL;
        self.hold_requests.insert(job, request);
    }

    /// Handles the news that the job with this ticket fits into the capacity that `node` holds.
    pub(super) fn handle_fit(&mut self, node: NodeId, ticket: &Ticket) {
        for (job, request) in &mut self.hold_requests {
            if self.scheduler.ticket_of(*job).as_ref() == Some(ticket) {
                request.nodes.entry(node).and_modify(|fits| *fits = true);
            }
        }
        self.wake();
    }

    pub(super) fn end_hold_request(&mut self, cx: &Context<'_>, job: ObjectId) {
        if let Some(request) = self.hold_requests.remove(&job) {
            request.nodes().for_each(|node| self.release_hold(cx, job, node));
        }
    }

    fn release_hold(&mut self, cx: &Context<'_>, job: ObjectId, node: NodeId) {
        if cx.view.contains_key(&node) {
            self.send(cx, node, Message::KeepCapacity { job, need: Resources::default(), ticket: Ticket::default() });
        }
    }
}
