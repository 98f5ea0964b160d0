//! Tracks the open offers of a [`Scheduler`], and what they leave of the free capacity of other nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::load::NodeLoad;
use flockwork_model::member::Member;
use flockwork_model::resources::Resources;
use flockwork_model::time::Moment;

use crate::census::{Census, Slots};
use crate::placement::scheduler::{JobClass, Scheduler};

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
        let (class, until) = (Arc::clone(&waiting.class), now + OFFER_TIMEOUT + self.late_answers.extra_time(now));
        to.iter().for_each(|node| self.failing.handle_offer(waiting.group, *node, until));
        self.dequeue(job);
        self.offers.insert(job, to, class, now, until);
    }

    /// Handles the answer of `from` to an offer.
    pub fn handle_answer(&mut self, now: Moment, job: ObjectId, from: NodeId, accepted: bool) -> Answer {
        self.late_answers.handle_answer(now, from, job);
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
        self.offers.sum_unanswered_by(node).slots > 0
    }

    /// The number of offers that a node has yet to answer.
    pub(crate) fn unanswered_by(&self, node: NodeId) -> usize {
        self.offers.unanswered_by(node).count()
    }

    pub(crate) fn class_of_offer(&self, job: ObjectId) -> Option<&JobClass> {
        self.offers.get(job).map(|offer| &*offer.class)
    }

    /// Ends an offer that `node` has accepted. Returns the resources that the node will release.
    pub(crate) fn withdraw(&mut self, job: ObjectId, node: NodeId) -> Option<Resources> {
        self.offers.withdraw(job, node).map(|class| class.shape.need.clone())
    }

    /// Corrects the `used` resources in the answer to an offer by the jobs that this node has withdrawn meanwhile.
    pub(crate) fn without_withdrawn(&self, job: ObjectId, used: Resources) -> Resources {
        let withdrawn = self.offers.get(job).into_iter().flat_map(|offer| &offer.withdrawn);
        withdrawn.fold(used, |used, class| used.minus(&used.choose(&class.shape.need)))
    }

    /// Handles the end of a job on `node`. The node gets offers again, also if it has just declined one.
    pub(crate) fn handle_freed_capacity(&mut self, node: NodeId) {
        self.declined.remove(&node);
    }

    pub(crate) fn has_declined(&self, node: NodeId) -> bool {
        self.declined.contains_key(&node)
    }

    /// Ends all offers to a node that is down or has left. Returns their jobs.
    pub fn handle_node_down(&mut self, node: NodeId) -> Vec<ObjectId> {
        self.late_answers.handle_node_down(node);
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

    /// Whether the answers to probes or to offers take longer than their usual timeouts allow.
    pub(crate) fn has_slow_answers(&self, now: Moment) -> bool {
        !(self.lag + self.late_answers.extra_time(now)).is_zero()
    }

    /// Ends the offers that were not answered in time, as if they had been declined. Returns their jobs and nodes.
    pub fn handle_timeout(&mut self, now: Moment) -> Vec<(ObjectId, NodeId)> {
        self.is_due |= self.declined.extract_if(.., |_, until| *until <= now).count() > 0;
        let mut overdue = Vec::new();
        while let Some((job, offer)) = self.offers.take_overdue(now - self.lag) {
            for node in offer.awaited {
                self.declined.insert(node, now + DECLINED_DELAY);
                self.late_answers.handle_overdue(now, node, job, offer.sent_at);
            }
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

    /// Whether any other live node seems to have a free slot. If none has, a pass over the classes is useless.
    pub fn others_have_free_slots(&self, me: NodeId, census: &Census) -> bool {
        census.least_loaded(me).any(|(_, node)| node != me && self.has_open_slot(node, census))
    }

    /// Whether another node has a slot beside those of its offers, and may get a further offer.
    pub(crate) fn has_open_slot(&self, node: NodeId, census: &Census) -> bool {
        let Slots { used, all } = census.slots_of(node);
        used < all && used + self.offers.sum_unanswered_by(node).slots < all && !self.has_declined(node)
    }

    /// The number of waiting jobs of this class.
    pub(crate) fn jobs_of(&self, class: &JobClass) -> usize {
        self.classes.get(class).map_or(0, BTreeSet::len)
    }

    /// The slots of the cluster that no job has, and for which no offer is on its way.
    pub(crate) fn open_slots(&self, census: &Census) -> u64 {
        let Slots { used, all } = census.slots();
        all.saturating_sub(used + self.offers.unanswered_slots())
    }

    /// The load that a node reports, with the offers that it may not have counted yet.
    pub(crate) fn load_on(&self, member: &Member) -> NodeLoad {
        NodeLoad::of(&member.info).with(self.offers.sum_unanswered_by(member.info.node))
    }

    /// The resources that a node reports as free, without those of offers that it may not have counted yet.
    pub fn free_on(&self, member: &Member) -> Resources {
        self.without_offers(member.info.node, member.info.free())
    }

    /// Takes the offers that a node has not answered from the resources that it has reported as `free`.
    pub(crate) fn without_offers(&self, node: NodeId, free: Resources) -> Resources {
        self.offers.unanswered_by(node).fold(free, |free, class| free.minus(&free.choose(&class.shape.need)))
    }
}
