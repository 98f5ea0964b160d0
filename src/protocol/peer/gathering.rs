//! `Peer` offers a job to several nodes at once, and claims its round when all have accepted.
//!
//! [`Gathering`](crate::gathering::Gathering) chooses the jobs and the nodes. The owner treats its own node like
//! any other.

use std::net::Ipv4Addr;
use std::time::Duration;

use crate::gathering::{Answer, Call};
use flockwork_model::id::{Actor, NodeId, ObjectId};
use flockwork_model::member::Member;
use flockwork_model::queue::Queue;
use flockwork_model::reach::node_of_alias;
use flockwork_model::resources::Resources;
use flockwork_model::round::Rank;
use flockwork_model::sharing::Ticket;
use flockwork_model::time::Now;
use flockwork_model::wire::Message;

use super::Peer;

/// The mean time between two offers of one job. It varies, so that the offers of two owners do not collide again.
const RETRY_DELAY: Duration = Duration::from_millis(400);

impl Peer {
    /// Offers the next job for which enough nodes seem to be free. Returns whether there was one.
    pub(super) fn gather(&mut self, now: Now) -> bool {
        if !std::mem::take(&mut self.gathering.is_due) || self.gathering.waiting() == 0 {
            return false;
        }
        let me = self.me.node;
        let free = |member: &Member| if member.info.node == me { self.reservations.free() } else { member.info.free() };
        let has_place = |queue: &Queue| self.free_places(now, queue) > 0;
        let Some(call) = self.gathering.choose(now.moment, self.membership.view(), &free, &has_place) else {
            return false;
        };
        let retry_at = now.moment + self.jittered(RETRY_DELAY);
        self.gathering.begin_offer(now.moment, &call, retry_at);
        let Call { job, nodes, need, ticket } = call;
        for node in nodes.iter().filter(|node| **node != me) {
            self.send(*node, Message::Offer { job, need: need.clone(), grow: false, ticket: Some(ticket.clone()) });
        }
        if nodes.contains(&me) {
            let accepted = self.reserve_for_offer(now, me, job, need, false, Some(&ticket));
            self.handle_rank_answer(now, me, job, accepted);
        }
        true
    }

    /// Handles the answer to an offer. Returns `false` if no round waits for it.
    pub(super) fn handle_rank_answer(&mut self, now: Now, from: NodeId, job: ObjectId, accepted: bool) -> bool {
        match self.gathering.handle_answer(now.moment, job, from, accepted) {
            Answer::Unexpected => return false,
            Answer::Incomplete => {}
            Answer::Declined(nodes) => self.cancel_offers(job, &nodes),
            Answer::Accepted(nodes) => self.claim_round(now, job, &nodes),
        }
        true
    }

    pub(super) fn cancel_offers(&mut self, job: ObjectId, nodes: &[NodeId]) {
        for node in nodes {
            if *node == self.me.node {
                self.reservations.cancel(job);
                self.scheduler.is_due = true;
            } else {
                self.send(*node, Message::CancelOffer { job });
            }
        }
    }

    fn claim_round(&mut self, now: Now, job: ObjectId, nodes: &[NodeId]) {
        let rank_on = |node: &NodeId| {
            let info = &self.membership.view().get(node).filter(|member| member.takes_work())?.info;
            // A node that cannot be dialled gets only rounds with one rank.
            let address =
                node_of_alias(info.cluster_addr).map_or(info.cluster_addr.ip(), |_| Ipv4Addr::LOCALHOST.into());
            Some(Rank::new(Actor { node: *node, generation: info.generation }, address.to_string()))
        };
        let record = self.records.get(job).map(|held| held.record());
        let queue = record.as_ref().and_then(|record| record.spec().queue.as_ref());
        let may_start = self.is_still_due(now, job) && queue.is_none_or(|queue| self.free_places(now, queue) > 0);
        match nodes.iter().map(rank_on).collect::<Option<Vec<Rank>>>().filter(|_| may_start) {
            Some(ranks) => {
                self.gathering.remove(job);
                self.write_claim_of_ranks(now, job, ranks[0].executor, ranks);
            }
            None => self.cancel_offers(job, nodes),
        }
    }

    /// Asks nodes to keep their capacity for a job that has waited for long.
    pub(super) fn keep_capacity_for_starved_round(&mut self, now: Now) {
        if self.gathering.waiting() == 0 {
            return;
        }
        let mut gathering = std::mem::take(&mut self.gathering);
        let call = gathering.poll_keeping(now.moment, self.membership.view(), &|it| self.free_places(now, it) > 0);
        self.gathering = gathering;
        self.gathering.is_due = true;
        let Some(Call { job, nodes, need, ticket }) = call else { return };
        for node in nodes {
            if node == self.me.node {
                self.keep_capacity(now, node, job, need.clone(), &ticket);
            } else {
                self.send(node, Message::KeepCapacity { job, need: need.clone(), ticket: ticket.clone() });
            }
        }
    }

    /// Returns a sentence that names the nodes which keep their capacity for a job.
    pub(super) fn explain_keeping(&self, job: ObjectId) -> Option<String> {
        let members = self.gathering.keeping_for(job).iter().filter_map(|node| self.membership.view().get(node));
        let names: Vec<&str> = members.map(|member| member.info.name.as_str()).collect();
        (!names.is_empty()).then(|| format!("capacity that becomes free is kept for it on {}", names.join(", ")))
    }

    /// Keeps the capacity that becomes free for a rank of `job`, and stops preemptible jobs for it.
    pub(super) fn keep_capacity(&mut self, now: Now, owner: NodeId, job: ObjectId, need: Resources, ticket: &Ticket) {
        let capacity = self.config.capacity.clone();
        // Once a round has its turn here, only the ranks of the rounds decide. All nodes agree on these.
        let has_turn = self.reservations.grows_for_round() || !self.knows_better_job(now, owner, ticket, &capacity);
        if !self.takes_jobs() || !has_turn || self.reservations.holds_any_of(job) {
            return;
        }
        self.reservations.grow_for_round(now.moment, job, need.clone(), ticket.rank);
        if self.reservations.has_growing(job)
            && !ticket.lane.preemptible
            && !self.reservations.free_for(job).fits(&need)
        {
            self.make_room(now, job, need);
        }
    }
}
