//! `Peer` gives its free capacity to the best waiting job of the cluster, and gossips what other nodes need for that.
//!
//! - [`order`] compares the jobs, and [`shares`](crate::shares) the people.
//! - While all known jobs are in one lane and about equally old, no order is computed and no owner is asked.
//! - The use of a node is gossiped when its load changes anyway. It causes gossip of its own only while several people
//!   wait, and once a minute while jobs run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::order::{self, Candidate, Source, TOLERANCE};
use crate::sabotage::Bug;
use crate::shares::{score, sum_of_members};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::{Load, Member, MemberState, NodeInfo};
use flockwork_model::resources::Resources;
use flockwork_model::shape::{Shape, has_label};
use flockwork_model::sharing::{Head, Lane, MAX_HEADS, PersonUse, Sharing, Ticket, weight_of};
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::Message;

use super::Peer;

/// The shortest time between two changes of the gossiped use or ranks, in a small cluster.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time for which the use of running jobs is not gossiped, in a small cluster.
const MAX_USE_AGE: Duration = Duration::from_secs(60);
/// How many classes of one lane a node names.
const MAX_HEADS_PER_LANE: usize = 4;
/// How many other lanes an explanation names.
const MAX_EXPLAINED_LANES: usize = 3;
/// The weight of a job that takes no more than one slot's part of any resource.
const ONE_SLOT: u64 = 1_000;

/// This node's latest report of its waiting jobs, and the times at which it gossiped them and its use.
#[derive(Debug, Default)]
pub(super) struct SharingReport {
    revision: u64,
    heads: Vec<Head>,
    heads_at: Option<Moment>,
    use_at: Option<Moment>,
    reclaimable_at: Option<Moment>,
}

/// The job that is next for the capacity of this node.
enum Turn {
    Own(ObjectId),
    /// A job of this owner, and the number of jobs to ask for.
    Owner(NodeId, Box<Head>, u32),
}

impl Peer {
    /// Reads what a member has gossiped about its waiting and its preemptible jobs.
    pub(super) fn read_sharing_of(&mut self, node: NodeId) {
        let member = self.membership.view().get(&node).filter(|member| member.is_live() && node != self.me.node);
        let Some(info) = member.map(|member| &member.info) else { return };
        let sharing = info.load.sharing.as_deref();
        match sharing.and_then(|sharing| sharing.reclaimable.clone()) {
            Some(reclaimable) => self.preemption_requests.executors.insert(node, reclaimable),
            None => self.preemption_requests.executors.remove(&node),
        };
        let (revision, heads) = sharing.map_or((0, &[][..]), |sharing| (sharing.revision, &sharing.heads));
        if !self.sabotage.has(Bug::IgnoreOtherOwners) {
            self.other_owners.handle_heads(node, (info.generation, revision), heads);
        }
    }

    /// Counts the capacity that a job has got on this node.
    pub(super) fn count_use(&mut self, now: Now, job: ObjectId, person: &str, need: &Resources) {
        self.shares.begin(now.moment, job, person, weight_of(need, &self.config.capacity));
        self.promises.remove(job);
    }

    /// Whether jobs of this lane may start here now.
    pub(super) fn takes_lane(&self, lane: &Lane) -> bool {
        !lane.preemptible || self.promises.is_empty()
    }

    /// Whether jobs of several lanes wait, or another owner has a job that is clearly better than one of this node.
    pub(super) fn is_contested(&self) -> bool {
        let own = self.scheduler.first_of_each_lane().map(|(_, lane, _)| lane);
        let mut lanes = self.other_owners.lanes().map(|(lane, _)| lane).chain(own);
        let best_of_others = self.other_owners.lanes().next().map(|(_, rank)| rank.saturating_add(TOLERANCE));
        lanes.next().is_some_and(|first| lanes.any(|lane| lane != first))
            || best_of_others.zip(self.scheduler.last_rank()).is_some_and(|(others, own)| others < own)
    }

    fn refresh_shares(&mut self, now: Now) {
        let interval = self.membership.scale().pace(self.config.timing.gossip_interval);
        self.shares
            .refresh(now.moment, interval, || sum_of_members(self.membership.view(), now.wall, Some(self.me.node)));
    }

    fn score_of(&self, now: Now, person: &str) -> u64 {
        if self.sabotage.has(Bug::IgnoreShares) { 0 } else { self.shares.score_of(now.moment, person) }
    }

    /// Returns the known jobs that fit into `room` on this node, the best first. `offer` is a job of that owner.
    fn candidates<'a>(
        &'a self,
        now: Now,
        room: &'a Resources,
        offer: Option<(NodeId, &'a Ticket)>,
    ) -> Vec<Candidate<'a>> {
        let (view, me) = (self.membership.view(), self.membership.me());
        // An owner offers the jobs of one lane in their order, so its gossip about that lane is older than its offer.
        let is_replaced =
            |owner: NodeId, lane: &Lane| offer.is_some_and(|(from, it)| from == owner && it.lane == *lane);
        let fits = |owner: NodeId, head: &Head| {
            room.fits(&head.need)
                && suits(me, head)
                && view.get(&owner).is_some_and(|member| member.state == MemberState::Alive)
                && !is_replaced(owner, &head.ticket.lane)
        };
        let offered =
            offer.map(|(_, ticket)| Candidate { source: Source::Offer, lane: &ticket.lane, rank: ticket.rank });
        let own = self.scheduler.best_of_each_lane(now.moment, me.node, room, view);
        let own = own.map(|(job, lane, rank)| Candidate { source: Source::Own(job), lane, rank });
        let all = offered.into_iter().chain(own).chain(self.other_owners.candidates(now.moment, fits));
        let mut candidates: Vec<_> = all.filter(|candidate| self.takes_lane(candidate.lane)).collect();
        order::sort(&mut candidates, |person| self.score_of(now, person));
        candidates
    }

    fn next_turn(&self, now: Now, room: &Resources) -> Option<Turn> {
        let candidates = self.candidates(now, room, None);
        match candidates.first()?.source {
            Source::Own(job) => Some(Turn::Own(job)),
            Source::Owner(owner, head) => {
                let weight = weight_of(&head.need, &self.config.capacity);
                let jobs = order::length_of_turn(&candidates, weight, |person| self.score_of(now, person));
                Some(Turn::Owner(owner, Box::new(head.clone()), jobs))
            }
            Source::Offer => None,
        }
    }

    /// Gives free capacity to the best jobs, or asks their owner for them. Returns whether it did, and whether other jobs
    /// of this node may take the rest.
    pub(super) fn fill_in_order(&mut self, now: Now) -> (bool, bool) {
        if self.other_owners.awaited().is_some() {
            return (false, false);
        }
        let mut progress = false;
        if !std::mem::take(&mut self.has_kept_capacity) && !self.is_contested() {
            return (progress, true);
        }
        self.refresh_shares(now);
        loop {
            let free = self.reservations.free();
            match (self.takes_jobs() && free.slots > 0).then(|| self.next_turn(now, &free)).flatten() {
                None => return (progress, true),
                // The job has changed since it was queued, and may be stopped.
                Some(Turn::Own(job)) if self.jobs_to_reconcile.contains(&job) => {
                    self.has_kept_capacity = true;
                    return (progress, false);
                }
                Some(Turn::Own(job)) => {
                    if self.has_place_in_queue(now, job) {
                        self.claim(now, job, self.me);
                        progress = true;
                    }
                }
                Some(Turn::Owner(owner, head, jobs)) => {
                    let until = Ticket { rank: head.ticket.rank.saturating_add(TOLERANCE), ..head.ticket.clone() };
                    self.other_owners.ask(now.moment, owner, *head);
                    self.send(owner, Message::RequestTurn { free, until, jobs });
                    return (true, false);
                }
            }
        }
    }

    /// Returns the job of this owner that is next on this node, unless another owner has a better one.
    pub(super) fn own_next_in_order(&self, now: Now) -> Option<ObjectId> {
        if !self.is_contested() {
            return self
                .scheduler
                .first()
                .filter(|job| self.scheduler.lane_of(*job).is_some_and(|it| self.takes_lane(it)));
        }
        match self.next_turn(now, &self.config.capacity)? {
            Turn::Own(job) => Some(job),
            Turn::Owner(..) => None,
        }
    }

    /// Whether a known job that fits into `room` comes before the job that `owner` offers.
    pub(super) fn knows_better_job(&mut self, now: Now, owner: NodeId, ticket: &Ticket, room: &Resources) -> bool {
        if self.other_owners.awaited() == Some((owner, &ticket.lane)) {
            return false;
        }
        if self.other_owners.lanes().any(|(lane, _)| *lane != ticket.lane) || self.scheduler.first().is_some() {
            self.refresh_shares(now);
        }
        self.candidates(now, room, Some((owner, ticket))).first().is_some_and(|best| best.source != Source::Offer)
    }

    /// Whether capacity that becomes free may be kept for a job that has waited for long.
    ///
    /// The job must be next in the order when the reservation begins. A large job then keeps it, because the order of people
    /// changes all the time. A small job that this node knows needs none: it gets the next slot when it is its turn.
    pub(super) fn may_grow(
        &mut self,
        now: Now,
        owner: NodeId,
        job: ObjectId,
        ticket: &Ticket,
        need: &Resources,
    ) -> bool {
        let capacity = self.config.capacity.clone();
        let is_small = weight_of(need, &capacity) <= ONE_SLOT;
        let is_named = |head: &Head| head.ticket.lane == ticket.lane && head.need == *need;
        let is_known = owner == self.me.node || self.other_owners.heads_of(owner).iter().any(is_named);
        let takes_only_a_slot = *need == Resources { slots: 1, ..Resources::default() };
        if is_known && takes_only_a_slot {
            return false;
        }
        !is_small && self.reservations.has_growing(job) || !self.knows_better_job(now, owner, ticket, &capacity)
    }

    /// Offers a node the jobs that it has chosen, and tells it which jobs still wait.
    pub(super) fn handle_request_turn(&mut self, now: Now, from: NodeId, free: Resources, until: &Ticket, most: u32) {
        let mut has_offered = false;
        let jobs = self.scheduler.jobs_until(now.moment, from, free, self.membership.view(), until);
        for (job, need) in jobs.into_iter().take(most as usize) {
            if self.has_place_in_queue(now, job) {
                self.offer(now, job, from, need, false);
                has_offered = true;
            }
        }
        self.update_heads(now);
        let SharingReport { revision, heads, .. } = &self.sharing_report;
        self.send(from, Message::Heads { has_offered, revision: *revision, heads: heads.clone() });
    }

    pub(super) fn handle_heads(&mut self, now: Now, from: NodeId, has_offered: bool, revision: u64, heads: &[Head]) {
        if let Some(member) = self.membership.view().get(&from).filter(|member| member.is_live()) {
            self.other_owners.handle_heads(from, (member.info.generation, revision), heads);
        }
        let retry_at = now.moment + self.membership.scale().pace(UPDATE_INTERVAL);
        self.other_owners.handle_answer(from, has_offered, retry_at);
        (self.has_kept_capacity, self.scheduler.is_due) = (true, true);
    }

    /// Finds the best waiting jobs of this node. The first job of every lane is more important than any second one.
    fn update_heads(&mut self, now: Now) {
        let mut heads: Vec<(usize, Head)> = self.scheduler.heads(MAX_HEADS_PER_LANE).collect();
        let is_too_long = heads.len() > MAX_HEADS;
        heads.sort_by_cached_key(|(before, Head { ticket: Ticket { lane, .. }, .. })| {
            (*before, lane.preemptible, !lane.urgent, is_too_long.then(|| self.score_of(now, &lane.person)))
        });
        let heads: Vec<Head> = heads.into_iter().take(MAX_HEADS).map(|(_, head)| head).collect();
        let report = &mut self.sharing_report;
        if heads != report.heads {
            (report.heads, report.revision) = (heads, report.revision + 1);
        }
    }

    /// Returns the value to gossip with `load`.
    pub(super) fn sharing_to_gossip(&mut self, now: Now, load: &Load) -> Option<Arc<Sharing>> {
        let with_capacity: BTreeSet<ObjectId> = self.reservations.jobs().collect();
        for job in self.shares.holders().filter(|job| !with_capacity.contains(job)).collect::<Vec<_>>() {
            self.shares.end(now.moment, job);
        }
        self.update_heads(now);
        let (scale, known) = (self.membership.scale(), &self.membership.me().load);
        let is_sent_anyway = (&load.used, load.backlog) != (&known.used, known.backlog);
        let known = known.sharing.clone();
        let mut sharing = known.as_deref().cloned().unwrap_or_default();
        let is_older = |at: Option<Moment>, age| at.is_none_or(|at| now.moment.since(at) >= scale.pace(age));

        let report = &self.sharing_report;
        let is_new = |head: &Head| {
            let covers = |old: &Head| {
                old.ticket.lane == head.ticket.lane && old.ticket.rank <= head.ticket.rank.saturating_add(TOLERANCE)
            };
            !sharing.heads.iter().any(covers)
        };
        let is_news = report.heads.is_empty() || report.heads.iter().any(is_new);
        if sharing.revision != report.revision
            && (is_sent_anyway
                || is_older(
                    report.heads_at,
                    if is_news { self.config.timing.gossip_interval } else { UPDATE_INTERVAL },
                ))
        {
            (sharing.revision, sharing.heads) = (report.revision, report.heads.clone());
            self.sharing_report.heads_at = Some(now.moment);
        }

        let (use_at, is_idle) = (self.sharing_report.use_at, with_capacity.is_empty());
        let is_due = is_older(use_at, UPDATE_INTERVAL);
        let is_wanted = is_idle && is_sent_anyway || is_due && (is_idle || is_sent_anyway || self.is_contested());
        if self.shares.has_changed() && is_wanted
            || (!is_idle || self.shares.has_changed()) && is_older(use_at, MAX_USE_AGE)
        {
            (sharing.people, sharing.counted_at) = (self.shares.report(now.moment), now.wall.to_secs());
            self.sharing_report.use_at = Some(now.moment);
        }

        let reclaimable = self.reclaimable(now);
        if reclaimable != sharing.reclaimable
            && (is_sent_anyway || is_older(self.sharing_report.reclaimable_at, UPDATE_INTERVAL))
        {
            // A checkpoint alone is no reason to tell all nodes.
            let has_other_resources =
                reclaimable.as_ref().map(|it| &it.resources) != sharing.reclaimable.as_ref().map(|it| &it.resources);
            if has_other_resources || is_sent_anyway || self.sharing_report.use_at == Some(now.moment) {
                (sharing.reclaimable, self.sharing_report.reclaimable_at) = (reclaimable, Some(now.moment));
            }
        }
        if known.as_deref().map_or(sharing == Sharing::default(), |known| *known == sharing) {
            return known;
        }
        sharing.shrink();
        Some(Arc::new(sharing))
    }

    /// Returns sentences about who is ahead of a waiting job or of the next task of an array, and about its preemption.
    pub(super) fn explain_order(&self, now: Now, record: &Job) -> Vec<String> {
        let view = self.membership.view();
        let name = |node: NodeId| view.get(&node).map_or_else(|| node.to_string(), |member| member.info.name.clone());
        let mut sentences = Vec::from_iter(Self::explain_preemption(record, name));
        let tasks = record.has_tasks().then(|| self.records.open_tasks(record.id)).into_iter().flatten();
        let waiting = [record.id].into_iter().chain(tasks).find_map(|job| Some((job, self.scheduler.ticket_of(job)?)));
        let Some((job, ticket)) = waiting else { return sentences };
        if let Some((node, _)) = self.preemption_requests.open.get(&job) {
            sentences.push(format!("preemptible jobs on {} are being stopped for it", name(*node)));
        }
        // Only jobs that can run on one of the same nodes compete with this one.
        let shape = Shape::of_job(record);
        let nodes: Vec<&Member> = view.values().filter(|member| shape.fits(member)).collect();
        let own = self.scheduler.lanes_with(|other| nodes.iter().any(|member| other.fits(member)));
        let of_others = self.other_owners.lanes_with(|head| {
            nodes.iter().any(|member| member.info.capacity.fits(&head.need) && suits(&member.info, head))
        });
        let others =
            own.into_iter().chain(of_others).map(|(lane, rank)| Candidate { source: Source::Own(job), lane, rank });
        let it = Candidate { source: Source::Offer, lane: &ticket.lane, rank: ticket.rank };
        let mut candidates: Vec<_> = [it].into_iter().chain(others).collect();
        let sums = sum_of_members(view, now.wall, None);
        order::sort(&mut candidates, |person| sums.get(person).map_or(0, score));
        let mut named = BTreeSet::new();
        let ahead =
            candidates.iter().take_while(|other| other.source != Source::Offer).filter(|it| named.insert(it.lane));
        let reason = |other: &Candidate<'_>| reason_to_be_ahead(other.lane, &ticket.lane, |person| sums.get(person));
        sentences.extend(ahead.take(MAX_EXPLAINED_LANES).map(reason));
        sentences
    }
}

/// Whether the node has the driver and the labels that a job needs.
fn suits(node: &NodeInfo, head: &Head) -> bool {
    node.drivers.iter().any(|driver| head.needs(*driver))
        && head.require.iter().all(|(label, value)| has_label(node, label, value))
}

/// Says why the jobs of the lane `ahead` start before those of `own`.
fn reason_to_be_ahead<'a>(ahead: &Lane, own: &Lane, use_of: impl Fn(&str) -> Option<&'a PersonUse>) -> String {
    let name = |person: &str| if person.is_empty() { "users without a token".to_owned() } else { person.to_owned() };
    let amount =
        |person: &str| humantime::format_duration(Duration::from_secs(use_of(person).map_or(0, score) / 1_000));
    let why = if own.preemptible && !ahead.preemptible {
        "they are not preemptible".to_owned()
    } else if ahead.urgent && !own.urgent {
        "an administrator has given them a priority".to_owned()
    } else if ahead.person == own.person || ahead.urgent {
        "they have waited longer or have a higher priority".to_owned()
    } else {
        let (less, more) = (amount(&ahead.person), amount(&own.person));
        format!("that person has used less ({less} against {more}, with one further minute for each running job)")
    };
    format!("jobs of {} are ahead, because {why}", name(&ahead.person))
}
