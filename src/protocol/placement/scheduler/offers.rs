//! Tracks the open offers of a [`Scheduler`], and what they leave of the free capacity of other nodes.
//!
//! A node is below its *fair share* if it has at most (1+ε) of the mean load (Mirrokni, Thorup and Zadimoghaddam, "Consistent
//! Hashing with Bounded Loads", SODA 2018).

use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::member::{ClusterView, Member};
use flockwork_model::resources::Resources;
use flockwork_model::time::Moment;

use crate::census::{Census, Slots};
use crate::placement::scheduler::Scheduler;

/// ε: how far above the mean load a node may be after it accepts another offer, in percent.
const EPSILON_PERCENT: u64 = 25;
/// How long an offer may go unanswered.
const OFFER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a node that declined an offer gets no other one.
const DECLINED_DELAY: Duration = Duration::from_millis(300);

/// The state of an offer after an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The node has no open offer of this job.
    Unexpected,
    /// Other nodes have yet to answer.
    Incomplete,
    /// All these nodes have accepted. The offer counts until its job is removed.
    Accepted(Vec<NodeId>),
    /// The offer has ended, and these other nodes must release their reservations.
    Declined(Vec<NodeId>),
}

impl Scheduler {
    /// Notes that the job is offered to these nodes. The job does not wait until the offer has ended.
    pub fn offer(&mut self, now: Moment, job: ObjectId, to: Vec<NodeId>) {
        let Some(waiting) = self.waiting.get(&job) else { return };
        let (class, until) = (Arc::clone(&waiting.class), now + OFFER_TIMEOUT);
        to.iter().for_each(|node| self.failing.handle_offer(waiting.group, *node, until));
        self.dequeue(job);
        self.offers.insert(job, to, class, until);
    }

    /// Handles the answer of `from` to an offer.
    pub fn handle_answer(&mut self, now: Moment, job: ObjectId, from: NodeId, accepted: bool) -> Answer {
        let Some(offer) = self.offers.get(job).filter(|offer| offer.to.contains(&from)) else {
            return Answer::Unexpected;
        };
        if !accepted {
            self.declined.insert(from, now + DECLINED_DELAY);
            return Answer::Declined(self.remove(job).into_iter().filter(|node| *node != from).collect());
        }
        let is_last = offer.awaited.iter().all(|node| *node == from);
        let answer = if is_last { Answer::Accepted(offer.to.clone()) } else { Answer::Incomplete };
        self.offers.handle_answer(job, from);
        answer
    }

    pub(crate) fn awaits_answer_of(&self, node: NodeId) -> bool {
        self.offers.slots_unanswered_by(node) > 0
    }

    pub(crate) fn has_declined(&self, node: NodeId) -> bool {
        self.declined.contains_key(&node)
    }

    /// Ends all offers to a node that is down or has left. Returns their jobs.
    pub fn handle_node_down(&mut self, node: NodeId) -> Vec<ObjectId> {
        let jobs =
            Vec::from_iter(self.offers.iter().filter(|(_, offer)| offer.to.contains(&node)).map(|(job, _)| *job));
        for job in &jobs {
            self.offers.remove(*job);
        }
        jobs
    }

    /// Gives the answers to all offers this much more time.
    pub(crate) fn set_lag(&mut self, lag: Duration) {
        self.lag = lag;
    }

    /// Ends the offers that were not answered in time, as if they had been declined. Returns their jobs and nodes.
    pub fn handle_timeout(&mut self, now: Moment) -> Vec<(ObjectId, NodeId)> {
        self.is_due |= self.declined.extract_if(.., |_, until| *until <= now).count() > 0;
        let mut overdue = Vec::new();
        while let Some((job, offer)) = self.offers.take_overdue(now - self.lag) {
            self.declined.extend(offer.awaited.into_iter().map(|node| (node, now + DECLINED_DELAY)));
            overdue.extend(offer.to.into_iter().map(|node| (job, node)));
        }
        overdue
    }

    /// The number of jobs of a queue that are offered to nodes.
    pub fn offered_of_queue(&self, name: &str) -> usize {
        let queues = self.offers.iter().filter_map(|(_, offer)| offer.class.queue.as_ref());
        queues.filter(|queue| queue.name == name).count()
    }

    /// When the next offer is overdue, or a node that declined may get another offer.
    pub fn poll_timeout(&self) -> Option<Moment> {
        let overdue = self.offers.poll_timeout().map(|at| at + self.lag);
        let again =
            self.declined.values().min().copied().filter(|_| !self.heads.is_empty() || !self.hook_heads.is_empty());
        [overdue, again].into_iter().flatten().min()
    }

    /// Returns the first node of `walk`, without this node, that may run the job, has free capacity and is below its fair share.
    pub fn choose_among(
        &self,
        now: Moment,
        job: ObjectId,
        mut walk: impl Iterator<Item = NodeId>,
        me: NodeId,
        view: &ClusterView,
        census: &Census,
    ) -> Option<NodeId> {
        let need = &self.class_of(job)?.shape.need;
        let (cluster, more) = (census.slots(), u64::from(need.slots));
        let load = cluster.used + self.offers.unanswered_slots() + more;
        walk.find(|node| {
            let Some(Slots { used, all }) = self.open_slots(*node, me, census) else { return false };
            // Its part of (1+ε) of all load, rounded up.
            let share = load.saturating_mul((100 + EPSILON_PERCENT) * all).div_ceil(cluster.all.max(1) * 100);
            used + more <= share
                && view.get(node).is_some_and(|member| self.free_on(member).fits(need))
                && self.may_run_on(now, job, *node, view)
        })
    }

    /// Whether any other live node seems to have a free slot. If none has, a pass over the classes is useless.
    pub fn others_have_free_slots(&self, me: NodeId, census: &Census) -> bool {
        census.with_free_slot(me).any(|node| self.open_slots(node, me, census).is_some())
    }

    /// Returns the slots of another node with those of its offers, if it may get a further offer.
    fn open_slots(&self, node: NodeId, me: NodeId, census: &Census) -> Option<Slots> {
        let mut slots = Some(census.slots_of(node)).filter(|slots| slots.used < slots.all)?;
        slots.used += self.offers.slots_unanswered_by(node);
        (slots.used < slots.all && node != me && !self.has_declined(node)).then_some(slots)
    }

    /// The resources that a node reports as free, without those of offers that it may not have counted yet.
    pub fn free_on(&self, member: &Member) -> Resources {
        let offered = self.offers.unanswered_by(member.info.node);
        offered.fold(member.info.free(), |free, class| free.minus(&free.choose(&class.shape.need)))
    }
}
