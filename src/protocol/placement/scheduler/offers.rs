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

use crate::placement::scheduler::{JobClass, Scheduler};

/// ε: how far above the mean load a node may be after it accepts another offer, in percent.
const EPSILON_PERCENT: u64 = 25;
/// How long an offer may go unanswered.
const OFFER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a node that declined an offer gets no other one.
const DECLINED_DELAY: Duration = Duration::from_millis(300);

#[derive(Debug)]
pub(super) struct Offer {
    /// The nodes, in the order of their ranks.
    pub(super) to: Vec<NodeId>,
    awaited: Vec<NodeId>,
    class: Arc<JobClass>,
    until: Moment,
}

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
        self.offers.insert(job, Offer { awaited: to.clone(), to, class, until });
    }

    /// Handles the answer of `from` to an offer.
    pub fn handle_answer(&mut self, now: Moment, job: ObjectId, from: NodeId, accepted: bool) -> Answer {
        let Some(offer) = self.offers.get_mut(&job).filter(|offer| offer.to.contains(&from)) else {
            return Answer::Unexpected;
        };
        if !accepted {
            self.declined.insert(from, now + DECLINED_DELAY);
            return Answer::Declined(self.remove(job).into_iter().filter(|node| *node != from).collect());
        }
        offer.awaited.retain(|node| *node != from);
        if offer.awaited.is_empty() { Answer::Accepted(offer.to.clone()) } else { Answer::Incomplete }
    }

    pub(crate) fn has_declined(&self, node: NodeId) -> bool {
        self.declined.contains_key(&node)
    }

    /// Ends all offers to a node that is down or has left. Returns their jobs.
    pub fn handle_node_down(&mut self, node: NodeId) -> Vec<ObjectId> {
        self.offers.extract_if(.., |_, offer| offer.to.contains(&node)).map(|(job, _)| job).collect()
    }

    /// Ends the offers that were not answered in time, as if they had been declined. Returns their jobs and nodes.
    pub fn handle_timeout(&mut self, now: Moment) -> Vec<(ObjectId, NodeId)> {
        self.is_due |= self.declined.extract_if(.., |_, until| *until <= now).count() > 0;
        let mut overdue = Vec::new();
        for (job, offer) in self.offers.extract_if(.., |_, offer| offer.until <= now) {
            self.declined.extend(offer.awaited.into_iter().map(|node| (node, now + DECLINED_DELAY)));
            overdue.extend(offer.to.into_iter().map(|node| (job, node)));
        }
        overdue
    }

    /// The number of jobs of a queue that are offered to nodes.
    pub fn offered_of_queue(&self, name: &str) -> usize {
        let queues = self.offers.values().filter_map(|offer| offer.class.queue.as_ref());
        queues.filter(|queue| queue.name == name).count()
    }

    /// When the next offer is overdue, or a node that declined may get another offer.
    pub fn poll_timeout(&self) -> Option<Moment> {
        let overdue = self.offers.values().map(|offer| offer.until).min();
        let again =
            self.declined.values().min().copied().filter(|_| !self.heads.is_empty() || !self.hook_heads.is_empty());
        [overdue, again].into_iter().flatten().min()
    }

    /// Returns the first node of `walk`, without this node, that may run the job, has free capacity and is below its fair share.
    pub fn choose_among(
        &self,
        now: Moment,
        job: ObjectId,
        walk: impl Iterator<Item = NodeId>,
        me: NodeId,
        view: &ClusterView,
    ) -> Option<NodeId> {
        let need = self.need_of(job)?;
        let bound = FairShare::of(view, need.slots);
        walk.filter(|node| *node != me && !self.declined.contains_key(node)).find(|node| {
            let Some(member) = view.get(node).filter(|member| has_free_slot(member)) else {
                return false;
            };
            let free = self.free_on(member);
            let used_slots = member.info.capacity.slots - free.slots;
            free.fits(&need) && bound.allows(member, used_slots + need.slots) && self.may_run_on(now, job, *node, view)
        })
    }

    /// Whether any other live node seems to have a free slot. If none has, a pass over the classes is useless.
    pub fn others_have_free_slots(&self, me: NodeId, view: &ClusterView) -> bool {
        view.values().any(|member| {
            let node = member.info.node;
            node != me
                && has_free_slot(member)
                && member.takes_work()
                && !self.declined.contains_key(&node)
                && self.free_on(member).slots > 0
        })
    }

    /// The resources that a node reports as free, without those of offers that it may not have counted yet.
    pub fn free_on(&self, member: &Member) -> Resources {
        let offered = self.offers.values().filter(|offer| offer.awaited.contains(&member.info.node));
        offered.fold(member.info.free(), |free, offer| free.minus(&free.choose(&offer.class.shape.need)))
    }
}

/// Whether a member reports a free slot. This is much quicker than [`Scheduler::free_on`].
fn has_free_slot(member: &Member) -> bool {
    member.info.load.used.slots < member.info.capacity.slots
}

/// The bound of consistent hashing with bounded loads, in slots.
struct FairShare {
    used: u64,
    capacity: u64,
}

impl FairShare {
    /// Computes the bound for placing `more` slots in addition to those that all nodes use now.
    fn of(view: &ClusterView, more: u32) -> Self {
        let workers = || view.values().filter(|member| member.takes_work());
        let used: u64 = workers().map(|member| u64::from(member.info.load.used.slots)).sum();
        let capacity = workers().map(|member| u64::from(member.info.capacity.slots)).sum();
        Self { used: used + u64::from(more), capacity }
    }

    /// Whether `member` may use `slots`: at most its part of (1+ε) of all load, rounded up.
    fn allows(&self, member: &Member, slots: u32) -> bool {
        let factor = (100 + EPSILON_PERCENT).saturating_mul(member.info.capacity.slots.into());
        u64::from(slots) <= self.used.saturating_mul(factor).div_ceil(self.capacity.max(1).saturating_mul(100))
    }
}
