//! Chooses nodes for the due jobs of the partitions that this node owns.
//!
//! - Jobs with equal requirements form one [`JobClass`]. If the first job of a class fits nowhere, its whole class is
//!   skipped. So jobs that do not fit never block other jobs, and the cost of a pass depends on the number of classes,
//!   not of jobs.
//! - One pass tries a limited number of classes. Further passes follow in the next steps, until all classes were tried.
//! - A class whose queue already runs as many jobs as it may is skipped until a place in the queue becomes free.
//! - The owner runs a job itself if it has free capacity. Otherwise it walks the ring from the job's position and
//!   offers the job to the first node that fits and has at most (1+ε) of the mean load (Mirrokni, Thorup and
//!   Zadimoghaddam, "Consistent Hashing with Bounded Loads", SODA 2018). The other node accepts or declines.
//! - A retry avoids the nodes on which the job has failed, or that could not start it, for at most [`PATIENCE`].
//! - A job that has been due for [`PATIENCE`] gets a *growing reservation* on one node, so that a stream of small jobs
//!   cannot starve a large one. See [`Scheduler::poll_reservation`].

mod hooks;
mod lanes;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{Job, Version};
use flockwork_model::member::{ClusterView, Member};
use flockwork_model::queue::Queue;
use flockwork_model::resources::Resources;
use flockwork_model::shape::Shape;
use flockwork_model::sharing::Lane;
use flockwork_model::time::{CoarseMoment, Moment, Now, Timestamp};

use self::lanes::{Heads, hash_of};
use super::autoscale::WaitingJobs;
use crate::sabotage::{Bug, Sabotage};

/// ε: how far above the mean load a node may be after it accepts another offer, in percent.
const EPSILON_PERCENT: u64 = 25;
/// How long an offer may go unanswered.
pub(super) const OFFER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a node that declined an offer gets no other one.
const DECLINED_DELAY: Duration = Duration::from_millis(300);
/// How many classes one pass tries. The next pass continues behind them.
const MAX_CLASSES_PER_PASS: usize = 256;
/// How many jobs a node gets offered at once when it asks for work.
const MAX_JOBS_PER_REQUEST: usize = 256;
/// How long a due job waits before its owner asks for a growing reservation, or lets it run on a node where it has
/// failed before. Lower values make other jobs wait more often.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// How often an owner repeats its request for a growing reservation, and so learns whether the job fits.
pub(super) const RESERVATION_INTERVAL: Duration = Duration::from_secs(1);
/// How long one growing reservation may last, and how long its owner then waits before it asks for another. This bounds
/// the resources that stay idle beside a long job.
pub(super) const MAX_RESERVATION: Duration = Duration::from_secs(600);

/// By how much each step of priority moves a job ahead, as if it had waited for so much longer. So a low priority
/// delays a job, but never starves it.
pub(super) const PRIORITY_STEP: Duration = Duration::from_secs(60);

/// The position of a job among all waiting jobs. A job that has waited longer comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    /// Since when the job has waited, minus one [`PRIORITY_STEP`] for each step of its priority, in milliseconds since
    /// 1970.
    rank: i64,
    job: ObjectId,
    /// The hash of the job's lane.
    lane: u32,
}

impl Position {
    fn new(record: &Job, lane: &Lane, waiting_since: Timestamp) -> Self {
        let lead = i64::from(record.priority()) * PRIORITY_STEP.as_millis() as i64;
        Self { rank: (waiting_since.0 as i64).saturating_sub(lead), job: record.id, lane: hash_of(lane) }
    }
}

/// The properties of jobs that can start on the same nodes and under the same conditions.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobClass {
    /// A hash of the names in `shape`, or 0 without any. It is compared first, because shapes can have many equal labels.
    names_hash: u128,
    /// The requirements of the jobs on a node.
    pub shape: Shape,
    /// The nodes that the jobs avoid. See [`Job::unsuitable_nodes`].
    pub unsuitable: BTreeSet<NodeId>,
    /// The queue that limits how many of the jobs run at once.
    pub queue: Option<Queue>,
    /// The lane in which the jobs wait.
    pub lane: Lane,
}

impl JobClass {
    /// Whether the jobs are hooks. Each other job takes at least one slot.
    fn is_of_hooks(&self) -> bool {
        self.shape.need.slots == 0
    }
}

/// A job that waits, or that is offered to a node.
#[derive(Debug)]
struct WaitingJob {
    position: Position,
    due_since: CoarseMoment,
    class: Arc<JobClass>,
}

/// Classes that are not tried until a condition changes.
#[derive(Debug, Default)]
struct ParkedClasses {
    /// The first job of each class.
    heads: Heads,
    /// The number of all jobs of these classes.
    jobs: usize,
}

/// The classes that wait for a place in one queue.
#[derive(Debug)]
struct FullQueue {
    /// The queue as the class with the highest limit names it. That class is the first that gets a place.
    widest: Queue,
    classes: ParkedClasses,
}

/// The waiting jobs and the open offers.
#[derive(Debug, Default)]
pub struct Scheduler {
    /// Whether a waiting job may fit on a node now, so that a new pass is useful.
    pub is_due: bool,
    classes: BTreeMap<Arc<JobClass>, BTreeSet<Position>>,
    waiting: BTreeMap<ObjectId, WaitingJob>,
    /// The first job of each class that may start.
    heads: Heads,
    /// The first job of each class of hooks. These classes are never in `heads`.
    hook_heads: Heads,
    /// The hash of the lane whose hook was placed last.
    last_hook_lane: u32,
    /// The classes whose jobs fit on no live node. They return to `heads` when the members change.
    unplaceable: ParkedClasses,
    /// The classes whose queue is full, by the name of the queue. They return to `heads` when a place becomes free.
    in_full_queues: BTreeMap<String, FullQueue>,
    /// The last job that was tried in the present or the last pass.
    tried_until: Option<Position>,
    /// How many more classes this pass may skip.
    tries_left: usize,
    /// How many more classes must be skipped until each was tried since `is_due` was last set.
    untried: usize,
    /// Whether the present step continues the pass of the last one.
    resumes: bool,
    /// Whether the pass began after the first class. It then continues with the first class when it reaches the end.
    wraps: bool,
    offers: BTreeMap<ObjectId, Offer>,
    declined: BTreeMap<NodeId, Moment>,
    reservation: Option<Reservation>,
    no_reservation_until: Option<Moment>,
    sabotage: Sabotage,
}

#[derive(Debug)]
struct Offer {
    to: NodeId,
    class: Arc<JobClass>,
    until: Moment,
}

/// The growing reservation that this owner has asked for.
#[derive(Debug)]
struct Reservation {
    job: ObjectId,
    on: NodeId,
    ends_at: Moment,
    renew_at: Moment,
}

impl Scheduler {
    /// Plants a bug, see [`crate::sabotage`].
    #[cfg(feature = "sabotage")]
    pub fn plant(&mut self, sabotage: Sabotage) {
        self.sabotage = sabotage;
    }

    /// Adds a job that has been due since `due_since`, unless an open offer exists for it. Of two jobs with the same
    /// priority, the one with the earlier `waiting_since` starts first. The position of a known job may have changed:
    /// if a key was submitted twice, the earlier submission counts.
    pub fn enqueue(&mut self, record: &Job, waiting_since: Timestamp, due_since: Moment) {
        let job = record.id;
        self.is_due = true;
        if self.offers.contains_key(&job) {
            return;
        }
        let shape = Shape::of_job(record);
        let has_names = !shape.require.is_empty() || !shape.need.named.is_empty();
        let names = has_names.then(|| rmp_serde::to_vec(&(&shape.require, &shape.need.named)).unwrap_or_default());
        let class = JobClass {
            names_hash: names.map_or(0, |names| Version::of(&names).0),
            shape,
            unsuitable: record.unsuitable_nodes(),
            queue: record.spec().queue.clone(),
            lane: record.lane(),
        };
        let position = Position::new(record, &class.lane, waiting_since);
        if let Some(known) = self.waiting.get(&job) {
            if known.position == position && *known.class == class {
                return;
            }
            self.dequeue(job);
        }
        let class = match self.classes.get_key_value(&class) {
            Some((class, _)) => Arc::clone(class),
            None => Arc::new(class),
        };
        let positions = self.classes.entry(Arc::clone(&class)).or_default();
        let head = positions.first().copied();
        positions.insert(position);
        let new_head = positions.first().copied();
        self.handle_class_change(&class, head, new_head, 1);
        self.waiting.insert(job, WaitingJob { position, due_since: due_since.to_coarse(), class });
    }

    fn dequeue(&mut self, job: ObjectId) {
        let Some(WaitingJob { position, class, .. }) = self.waiting.remove(&job) else {
            return;
        };
        let Some(positions) = self.classes.get_mut(&class) else {
            return;
        };
        let head = positions.first().copied();
        positions.remove(&position);
        let next = positions.first().copied();
        if next.is_none() {
            self.classes.remove(&class);
        }
        self.handle_class_change(&class, head, next, -1);
    }

    /// Notes that a class has `added` more jobs, and that its first job is `new` instead of `old`. The new one is tried under
    /// the same condition as the old one.
    fn handle_class_change(&mut self, class: &JobClass, old: Option<Position>, new: Option<Position>, added: isize) {
        let full_queue = class.queue.as_ref().and_then(|queue| self.in_full_queues.get_mut(&queue.name));
        let mut parked = [&mut self.unplaceable].into_iter().chain(full_queue.map(|full| &mut full.classes));
        let heads = match parked.find(|parked| old.is_some_and(|old| parked.heads.contains(&old))) {
            Some(parked) => {
                parked.jobs = parked.jobs.saturating_add_signed(added);
                &mut parked.heads
            }
            None if class.is_of_hooks() => &mut self.hook_heads,
            None => &mut self.heads,
        };
        if old != new {
            if let Some(old) = old {
                heads.remove(&old);
            }
            heads.extend(new);
        }
    }

    /// Removes a job that no longer waits. Returns the node to which the job was offered.
    pub fn remove(&mut self, job: ObjectId) -> Option<NodeId> {
        self.dequeue(job);
        self.offers.remove(&job).map(|offer| offer.to)
    }

    /// Returns the job that starts next if a node has capacity for it.
    pub fn first(&self) -> Option<ObjectId> {
        self.heads.first().map(|position| position.job)
    }

    /// Whether a pass should begin now.
    pub fn wants_pass(&self) -> bool {
        self.is_due || self.resumes
    }

    /// Ends the step. Returns whether the next step must continue with classes that were not tried yet.
    pub fn end_step(&mut self) -> bool {
        self.resumes = self.has_untried_classes() && self.untried > 0;
        self.resumes
    }

    /// Begins a pass over the classes. It starts with the best job. If the last pass left classes untried, it starts
    /// with those instead.
    pub fn begin_pass(&mut self) {
        if std::mem::take(&mut self.is_due) {
            self.untried = self.heads.len();
        }
        self.resumes = false;
        self.wraps = self.has_untried_classes();
        if !self.wraps {
            self.tried_until = None;
        }
        self.tries_left = MAX_CLASSES_PER_PASS;
    }

    /// Returns the next job to place in this pass, the best first: the first job of each class, and the next one of the
    /// class when that has been placed. The caller places the job, or skips its class by [`skip`](Self::skip) or
    /// [`wait_for_queue`](Self::wait_for_queue).
    pub fn poll_candidate(&mut self) -> Option<ObjectId> {
        if self.tries_left == 0 {
            return None;
        }
        let after = self.tried_until.map_or(Unbounded, Excluded);
        let mut next = self.heads.range((after, Unbounded)).next();
        if next.is_none() && std::mem::take(&mut self.wraps) {
            next = self.heads.first();
        }
        self.tried_until = next.copied();
        self.tried_until.map(|position| position.job)
    }

    /// Skips the job's class until the next pass, because no node can take the job now. If no live node could ever run
    /// the job, its class waits until the members change.
    pub fn skip(&mut self, job: ObjectId, view: &ClusterView) {
        if self.sabotage.has(Bug::StopAtFirstMisfit) {
            (self.tries_left, self.tried_until) = (0, None);
            return;
        }
        self.tries_left -= 1;
        self.untried = self.untried.saturating_sub(1);
        let Some(waiting) = self.waiting.get(&job) else {
            return;
        };
        if !view.values().any(|member| waiting.class.shape.fits(member)) {
            let position = waiting.position;
            if self.heads.remove(&position) {
                self.unplaceable.heads.insert(position);
                self.unplaceable.jobs += self.classes.get(&waiting.class).map_or(0, BTreeSet::len);
            }
        }
    }

    /// Skips the job's class until a place in its queue becomes free, see
    /// [`handle_free_place`](Self::handle_free_place).
    pub fn wait_for_queue(&mut self, job: ObjectId) {
        let Some(WaitingJob { position, class, .. }) = self.waiting.get(&job) else {
            return;
        };
        if let Some(queue) = &class.queue
            && self.heads.remove(position)
        {
            let new = || FullQueue { widest: queue.clone(), classes: ParkedClasses::default() };
            let full = self.in_full_queues.entry(queue.name.clone()).or_insert_with(new);
            if queue.limit > full.widest.limit {
                full.widest = queue.clone();
            }
            full.classes.heads.insert(*position);
            full.classes.jobs += self.classes.get(class).map_or(0, BTreeSet::len);
        }
    }

    /// Handles the end of a job in a queue: the next one may start.
    pub fn handle_free_place(&mut self, queue: &str) {
        self.is_due = true;
        if let Some(full) = self.in_full_queues.remove(queue) {
            self.heads.extend(full.classes.heads.iter().copied());
        }
    }

    /// Returns the queues for whose places jobs wait.
    pub fn full_queues(&self) -> impl Iterator<Item = &Queue> {
        self.in_full_queues.values().map(|full| &full.widest)
    }

    pub fn queue_of(&self, job: ObjectId) -> Option<&Queue> {
        self.waiting.get(&job)?.class.queue.as_ref()
    }

    /// The number of jobs of a queue that are offered to nodes.
    pub fn offered_of_queue(&self, name: &str) -> usize {
        let queues = self.offers.values().filter_map(|offer| offer.class.queue.as_ref());
        queues.filter(|queue| queue.name == name).count()
    }

    /// Whether the last pass ended before it had tried every class.
    fn has_untried_classes(&self) -> bool {
        self.tries_left == 0 && self.tried_until.is_some()
    }

    /// Handles a change of the members or of what they can run: classes that fitted on no node are tried again.
    pub fn handle_view_change(&mut self) {
        self.is_due = true;
        self.heads.extend(std::mem::take(&mut self.unplaceable).heads.iter().copied());
    }

    /// The waiting jobs that `node` could run together in its `free` resources, best first.
    pub fn jobs_for(
        &self,
        now: Moment,
        node: NodeId,
        free: Resources,
        view: &ClusterView,
    ) -> Vec<(ObjectId, Resources)> {
        self.jobs_from(self.heads.iter().take(MAX_CLASSES_PER_PASS).copied().collect(), now, node, free, view)
    }

    /// Like [`jobs_for`](Self::jobs_for), for the classes whose first jobs are in `next`.
    fn jobs_from(
        &self,
        mut next: BTreeSet<Position>,
        now: Moment,
        node: NodeId,
        mut free: Resources,
        view: &ClusterView,
    ) -> Vec<(ObjectId, Resources)> {
        let mut jobs = Vec::new();
        while let Some(position) = next.pop_first().filter(|_| free.slots > 0 && jobs.len() < MAX_JOBS_PER_REQUEST) {
            let job = position.job;
            let Some(WaitingJob { class, .. }) = self.waiting.get(&job) else {
                continue;
            };
            let need = &class.shape.need;
            if free.fits(need) && self.may_run_on(now, job, node, view) {
                free = free.minus(&free.choose(need));
                jobs.push((job, need.clone()));
                let behind =
                    self.classes.get(class).and_then(|jobs| jobs.range((Excluded(position), Unbounded)).next());
                next.extend(behind);
            } else if self.sabotage.has(Bug::StopAtFirstMisfit) {
                break;
            }
        }
        jobs
    }

    /// The number of jobs that wait for a node: without those that are offered to one, or that wait for a place in
    /// their queue.
    pub fn backlog(&self) -> usize {
        self.waiting.len() - self.in_full_queues.values().map(|full| full.classes.jobs).sum::<usize>()
    }

    /// The number of jobs that no live node can run.
    pub fn unplaceable(&self) -> usize {
        self.unplaceable.jobs
    }

    /// The jobs that wait for resources, by class. Jobs that fit on no live node are left out, and so are those that wait
    /// for a place in their queue.
    pub fn waiting_jobs(&self, now: Now) -> impl Iterator<Item = WaitingJobs<'_>> {
        self.heads.iter().take(MAX_CLASSES_PER_PASS).filter_map(move |head| {
            let WaitingJob { due_since, class, .. } = self.waiting.get(&head.job)?;
            let since = now.wall - now.moment.since(due_since.moment());
            let jobs = self.classes.get(class).map_or(0, BTreeSet::len);
            // A time in whole seconds stays the same while the job waits, so it is not gossiped again.
            let since = Timestamp::from_secs(since.to_secs().into());
            Some(WaitingJobs { shape: &class.shape, queue: class.queue.as_ref(), jobs, since })
        })
    }

    /// The number of jobs that wait with a better rank than this one, or `None` if the job does not wait.
    pub fn ahead_of(&self, job: ObjectId) -> Option<u32> {
        let WaitingJob { position, class, .. } = self.waiting.get(&job)?;
        let rivals = self.classes.iter().filter(|(other, _)| other.is_of_hooks() == class.is_of_hooks());
        let ahead: usize = rivals.map(|(_, positions)| positions.range(..position).count()).sum();
        Some(u32::try_from(ahead).unwrap_or(u32::MAX))
    }

    /// Notes that the job is offered to `to`. The job does not wait until the offer is answered.
    pub fn offer(&mut self, now: Moment, job: ObjectId, to: NodeId) {
        if let Some(class) = self.waiting.get(&job).map(|waiting| Arc::clone(&waiting.class)) {
            self.dequeue(job);
            self.offers.insert(job, Offer { to, class, until: now + OFFER_TIMEOUT });
        }
    }

    /// Handles the answer of `from` to an offer, and ends the offer. Returns whether the job was offered to that node.
    pub fn handle_answer(&mut self, now: Moment, job: ObjectId, from: NodeId, accepted: bool) -> bool {
        if self.offers.get(&job).is_none_or(|offer| offer.to != from) {
            return false;
        }
        self.offers.remove(&job);
        if !accepted {
            self.declined.insert(from, now + DECLINED_DELAY);
        }
        true
    }

    /// Ends all offers to a node that is down or has left. Returns their jobs.
    pub fn handle_node_down(&mut self, node: NodeId) -> Vec<ObjectId> {
        let jobs: Vec<ObjectId> =
            self.offers.iter().filter(|(_, offer)| offer.to == node).map(|(job, _)| *job).collect();
        for job in &jobs {
            self.offers.remove(job);
        }
        self.reservation.take_if(|reservation| reservation.on == node);
        jobs
    }

    /// When the next offer is overdue, or a node that declined may get another offer.
    pub fn poll_timeout(&self) -> Option<Moment> {
        let overdue = self.offers.values().map(|offer| offer.until).min();
        let again =
            self.declined.values().min().copied().filter(|_| !self.heads.is_empty() || !self.hook_heads.is_empty());
        [overdue, again].into_iter().flatten().min()
    }

    /// Ends the offers that were not answered in time, as if they had been declined. Returns their jobs and nodes.
    pub fn handle_timeout(&mut self, now: Moment) -> Vec<(ObjectId, NodeId)> {
        let declined = self.declined.len();
        self.declined.retain(|_, until| *until > now);
        self.is_due |= self.declined.len() < declined;
        let overdue: Vec<(ObjectId, NodeId)> =
            self.offers.iter().filter(|(_, offer)| offer.until <= now).map(|(job, offer)| (*job, offer.to)).collect();
        for (job, node) in &overdue {
            self.offers.remove(job);
            self.declined.insert(*node, now + DECLINED_DELAY);
        }
        overdue
    }

    /// The requirements of the job on a node, if the job waits.
    pub fn need_of(&self, job: ObjectId) -> Option<Resources> {
        self.waiting.get(&job).map(|waiting| waiting.class.shape.need.clone())
    }

    /// Whether the waiting job may run on `node`: the node fits, and the job does not avoid it. The second condition ends
    /// when the job avoids every node that fits, or has been due for [`PATIENCE`].
    pub fn may_run_on(&self, now: Moment, job: ObjectId, node: NodeId, view: &ClusterView) -> bool {
        let Some(WaitingJob { class, due_since, .. }) = self.waiting.get(&job) else {
            return false;
        };
        let fits = |node: &NodeId| view.get(node).is_some_and(|member| class.shape.fits(member));
        fits(&node)
            && (!class.unsuitable.contains(&node)
                || now.since(due_since.moment()) >= PATIENCE
                || !view.keys().any(|other| !class.unsuitable.contains(other) && fits(other)))
    }

    /// Returns the node to which the waiting job should be offered: the first of `walk`, without this node, that may
    /// run the job, has free capacity and is below its fair share.
    pub fn choose(
        &self,
        now: Moment,
        job: ObjectId,
        walk: &[NodeId],
        me: NodeId,
        view: &ClusterView,
    ) -> Option<NodeId> {
        self.choose_among(now, job, walk.iter().copied(), me, view)
    }

    /// Like [`choose`](Self::choose), but takes only as many nodes from `walk` as it needs.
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
    fn free_on(&self, member: &Member) -> Resources {
        let info = &member.info;
        let offered = self.offers.values().filter(|offer| offer.to == info.node);
        offered.fold(info.free(), |free, offer| free.minus(&free.choose(&offer.class.shape.need)))
    }

    /// Returns the job and the node for which a growing reservation is to be requested now, if any.
    ///
    /// A job that has been due for [`PATIENCE`] probably needs more than is ever free at once. The owner picks the node
    /// that lacks the least, and repeats its request every second. That node adds all capacity that becomes free to the
    /// reservation until the job fits. An owner has one reservation at a time, for at most 10 minutes.
    pub fn poll_reservation(&mut self, now: Moment, view: &ClusterView) -> Option<(ObjectId, NodeId)> {
        if let Some(reservation) = &mut self.reservation {
            if reservation.renew_at > now || self.offers.contains_key(&reservation.job) {
                return None;
            }
            let (job, on) = (reservation.job, reservation.on);
            reservation.renew_at = now + RESERVATION_INTERVAL;
            let is_over = reservation.ends_at <= now;
            if !is_over && self.may_run_on(now, job, on, view) {
                return Some((job, on));
            }
            self.reservation = None;
            self.no_reservation_until = is_over.then_some(now + MAX_RESERVATION);
        }
        if self.no_reservation_until.is_some_and(|until| until > now) {
            return None;
        }
        let is_starved = |position: &&Position| {
            let waiting = self.waiting.get(&position.job);
            waiting.is_some_and(|waiting| now.since(waiting.due_since.moment()) >= PATIENCE)
        };
        // A service keeps its port for long. Slots that are kept for a job which needs this port would stay idle.
        let has_ports = |job: ObjectId, member: &Member| {
            let ports = self.waiting.get(&job).map(|waiting| &waiting.class.shape.need.ports);
            ports.is_none_or(|ports| ports.is_empty() || member.info.free().ports.fits(ports))
        };
        let is_candidate = |job: ObjectId, member: &Member| {
            self.may_run_on(now, job, member.info.node, view) && has_ports(job, member)
        };
        let mut starved = self.heads.iter().take(MAX_CLASSES_PER_PASS).filter(is_starved).map(|position| position.job);
        let job = starved.find(|job| view.values().any(|member| is_candidate(*job, member)))?;
        let need = self.need_of(job)?;
        let lacking = |member: &Member| self.free_on(member).missing_permille(&need, &member.info.capacity);
        let fitting = view.values().filter(|member| is_candidate(job, member));
        let on = fitting.min_by_key(|member| (lacking(member), member.info.node))?.info.node;
        let renew_at = now + RESERVATION_INTERVAL;
        self.reservation = Some(Reservation { job, on, ends_at: now + MAX_RESERVATION, renew_at });
        Some((job, on))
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

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::attempt::{AttemptOutcome, Exit, Phase};
    use flockwork_model::gpu::GpuShares;
    use flockwork_model::id::{Actor, Dot, Generation};
    use flockwork_model::job::Submission;
    use flockwork_model::member::{Load, MemberState, NodeInfo};
    use flockwork_model::resources::Gpus;
    use flockwork_model::spec::{Driver, Spec};

    const NOW: Moment = Moment::START;

    fn slots(slots: u32) -> Resources {
        Resources { slots, ..Resources::default() }
    }

    /// A live node that uses `used` of its four slots.
    fn member(node: u32, used: u32, labels: &[(&str, &str)]) -> Member {
        let info = NodeInfo {
            capacity: slots(4),
            load: Load { used: slots(used), ..Load::default() },
            labels: labels.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
            drivers: [Driver::Process].into(),
            ..NodeInfo::sample(node)
        };
        Member { info, state: MemberState::Alive, since: NOW }
    }

    fn view(members: impl IntoIterator<Item = Member>) -> ClusterView {
        members.into_iter().map(|member| (member.info.node, member)).collect()
    }

    /// A job that is older than all jobs with a higher id.
    fn enqueue(scheduler: &mut Scheduler, record: &Job) {
        scheduler.enqueue(record, record.submission.submitted_at, NOW);
    }

    fn job(id: u128, spec: Spec) -> Job {
        let (submitted_at, coordinator) = (Timestamp(id as u64), NodeId(1));
        let submission = Submission::new(spec, submitted_at, coordinator, Vec::new());
        Job::new(ObjectId(id), Arc::new(submission), dot(1))
    }

    fn dot(counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter }
    }

    fn needs_label(label: &str) -> Spec {
        Spec { require: [(label.to_owned(), "yes".to_owned())].into(), ..Spec::default() }
    }

    /// Returns the jobs that are tried in one pass if only `placeable` can be placed.
    fn pass(scheduler: &mut Scheduler, view: &ClusterView, placeable: ObjectId) -> Vec<ObjectId> {
        let mut tried = Vec::new();
        scheduler.begin_pass();
        while let Some(job) = scheduler.poll_candidate() {
            tried.push(job);
            if job == placeable {
                scheduler.remove(job);
            } else {
                scheduler.skip(job, view);
            }
        }
        tried
    }

    #[test]
    fn job_keeps_one_position_when_its_submission_changes() {
        let mut scheduler = Scheduler::default();
        let submitted_at = |ms| {
            let record = job(1, Spec::default());
            let submission = Submission { submitted_at: Timestamp(ms), ..Submission::clone(&record.submission) };
            Job { submission: Arc::new(submission), ..record }
        };
        enqueue(&mut scheduler, &submitted_at(5));
        enqueue(&mut scheduler, &submitted_at(3));
        scheduler.begin_pass();
        assert_eq!(scheduler.poll_candidate(), Some(ObjectId(1)));
        scheduler.remove(ObjectId(1));
        assert_eq!((scheduler.backlog(), scheduler.poll_candidate()), (0, None));
    }

    #[test]
    fn jobs_of_one_shape_cost_one_try() {
        let (mut scheduler, view) = (Scheduler::default(), view([member(1, 3, &[])]));
        (0..500).for_each(|id| enqueue(&mut scheduler, &job(id, Spec { slots: 2, ..Spec::default() })));
        enqueue(&mut scheduler, &job(900, Spec::default()));
        assert_eq!(pass(&mut scheduler, &view, ObjectId(900)), [ObjectId(0), ObjectId(900)]);
    }

    #[test]
    fn impossible_jobs_are_tried_once_until_the_members_change() {
        let (mut scheduler, nodes) = (Scheduler::default(), view([member(1, 0, &[])]));
        (0..600).for_each(|id| enqueue(&mut scheduler, &job(id, needs_label(&format!("label-{id}")))));
        enqueue(&mut scheduler, &job(900, Spec::default()));
        let tried: Vec<usize> = (0..4).map(|_| pass(&mut scheduler, &nodes, ObjectId(900)).len()).collect();
        assert_eq!(tried, [256, 256, 89, 0], "each pass continues behind the last one");
        let nodes = view([member(1, 0, &[]), member(2, 0, &[("label-7", "yes")])]);
        scheduler.handle_view_change();
        assert!(pass(&mut scheduler, &nodes, ObjectId(7)).contains(&ObjectId(7)));
    }

    #[test]
    fn priority_is_worth_one_minute_of_waiting_for_each_step() {
        let (mut scheduler, view) = (Scheduler::default(), view([member(1, 0, &[])]));
        let minutes = |minutes: u64| Timestamp(minutes * 60_000);
        for (id, submitted_at, priority) in [(1, 10, 0), (2, 13, 0), (3, 16, 5), (4, 10, -7)] {
            let submission =
                Submission::new(Spec { priority, ..Spec::default() }, minutes(submitted_at), NodeId(1), Vec::new());
            let record = Job::new(ObjectId(id), Arc::new(submission), dot(1));
            scheduler.enqueue(&record, record.submission.submitted_at, NOW);
        }
        let order = scheduler.jobs_for(NOW, NodeId(1), slots(4), &view);
        assert_eq!(order.iter().map(|(job, _)| job.0).collect::<Vec<_>>(), [1, 3, 2, 4]);
    }

    #[test]
    fn full_queue_blocks_no_other_job() {
        let (mut scheduler, view) = (Scheduler::default(), view([member(1, 0, &[])]));
        let queue = Some(Queue { name: "db".into(), limit: 1, for_all: false, rate: None });
        (0..500).for_each(|id| enqueue(&mut scheduler, &job(id, Spec { queue: queue.clone(), ..Spec::default() })));
        enqueue(&mut scheduler, &job(900, Spec::default()));
        scheduler.begin_pass();
        assert_eq!(scheduler.poll_candidate(), Some(ObjectId(0)));
        scheduler.wait_for_queue(ObjectId(0));
        assert_eq!((scheduler.poll_candidate(), scheduler.backlog()), (Some(ObjectId(900)), 1));
        // The first job of a full queue can change.
        scheduler.remove(ObjectId(0));
        assert_eq!(pass(&mut scheduler, &view, ObjectId(900)), [ObjectId(900)]);
        scheduler.handle_free_place("db");
        assert_eq!(pass(&mut scheduler, &view, ObjectId(1)), [ObjectId(1), ObjectId(2)]);
    }

    #[test]
    fn retry_avoids_nodes_where_the_job_has_failed() {
        let mut record = job(1, Spec { retries: 3, ..Spec::default() });
        record.claim(dot(2), Actor { node: NodeId(1), generation: Generation(1) }, Timestamp(1));
        let exit = Some(Exit::Code(127));
        let outcome = AttemptOutcome {
            phase: Phase::Failed,
            reported_by_executor: true,
            dot: dot(3),
            at: Timestamp(2),
            exit,
            reason: String::new(),
        };
        record.advance(dot(2), outcome);
        let mut scheduler = Scheduler::default();
        enqueue(&mut scheduler, &record);
        let may_run_on = |now, node, view: &ClusterView| scheduler.may_run_on(now, ObjectId(1), NodeId(node), view);
        let both = view([member(1, 0, &[]), member(2, 4, &[])]);
        assert!(!may_run_on(NOW, 1, &both) && may_run_on(NOW, 2, &both));
        assert!(may_run_on(NOW + PATIENCE, 1, &both), "after a minute any node will do");
        assert!(may_run_on(NOW, 1, &view([member(1, 0, &[])])), "no other node can run it");
    }

    #[test]
    fn node_that_cannot_start_a_job_gets_it_only_twice() {
        let mut record = job(1, Spec::default());
        for attempt in [2, 4] {
            assert!(record.unsuitable_nodes().is_empty());
            record.claim(dot(attempt), Actor { node: NodeId(1), generation: Generation(1) }, Timestamp(attempt));
            let outcome = AttemptOutcome {
                phase: Phase::Returned,
                reported_by_executor: true,
                dot: dot(attempt + 1),
                at: Timestamp(attempt + 1),
                exit: None,
                reason: "the disk is full".into(),
            };
            record.advance(dot(attempt), outcome);
        }
        assert_eq!(record.unsuitable_nodes(), [NodeId(1)].into());
    }

    #[test]
    fn peer_that_asks_for_work_gets_the_best_jobs_that_fit_together() {
        let (mut scheduler, view) = (Scheduler::default(), view([member(2, 0, &[])]));
        enqueue(&mut scheduler, &job(1, needs_label("gpu")));
        enqueue(&mut scheduler, &job(2, Spec { slots: 3, ..Spec::default() }));
        enqueue(&mut scheduler, &job(3, Spec { slots: 3, ..Spec::default() }));
        (4..9).for_each(|id| enqueue(&mut scheduler, &job(id, Spec::default())));
        let jobs = scheduler.jobs_for(NOW, NodeId(2), slots(4), &view);
        assert_eq!(jobs, [(ObjectId(2), slots(3)), (ObjectId(4), slots(1))]);
    }

    #[test]
    fn open_offers_count_against_the_gpus_of_a_node() {
        let mut member = member(2, 0, &[]);
        member.info.capacity.gpus = GpuShares::whole(2);
        let (mut scheduler, view) = (Scheduler::default(), view([member]));
        let needs_gpu = |id| job(id, Spec { gpus: Gpus { millis: 1_000 }, ..Spec::default() });
        (1..=3).for_each(|id| enqueue(&mut scheduler, &needs_gpu(id)));
        let choose = |scheduler: &Scheduler, id| scheduler.choose(NOW, ObjectId(id), &[NodeId(2)], NodeId(1), &view);
        for id in 1..=2 {
            assert_eq!(choose(&scheduler, id), Some(NodeId(2)));
            scheduler.offer(NOW, ObjectId(id), NodeId(2));
        }
        assert_eq!(choose(&scheduler, 3), None);
        assert_eq!(scheduler.poll_reservation(NOW + PATIENCE, &view), Some((ObjectId(3), NodeId(2))));
    }

    #[test]
    fn starved_job_gets_a_growing_reservation_on_the_node_that_lacks_least() {
        let (mut scheduler, view) = (Scheduler::default(), view([member(1, 4, &[]), member(2, 3, &[])]));
        enqueue(&mut scheduler, &job(1, Spec { slots: 3, ..Spec::default() }));
        assert_eq!(scheduler.poll_reservation(NOW, &view), None, "it has not waited for long");
        let mut now = NOW + PATIENCE;
        assert_eq!(scheduler.poll_reservation(now, &view), Some((ObjectId(1), NodeId(2))));
        assert_eq!(scheduler.poll_reservation(now, &view), None, "one request a second");
        now = now + RESERVATION_INTERVAL;
        assert_eq!(scheduler.poll_reservation(now, &view), Some((ObjectId(1), NodeId(2))));
        now = now + MAX_RESERVATION;
        assert_eq!(scheduler.poll_reservation(now, &view), None, "it has ended");
        now = now + MAX_RESERVATION;
        assert!(scheduler.poll_reservation(now, &view).is_some(), "after the pause comes the next one");
    }

    #[test]
    fn passes_continue_in_the_next_steps_until_each_class_was_tried() {
        let (mut scheduler, view) = (Scheduler::default(), view([member(1, 0, &[("a", "yes")])]));
        let in_queue = |id: u128| Some(Queue { name: id.to_string(), limit: 1, for_all: false, rate: None });
        (0..600).for_each(|id| enqueue(&mut scheduler, &job(id, Spec { queue: in_queue(id), ..Spec::default() })));
        let mut tried = BTreeSet::new();
        let continues = [(); 3].map(|()| {
            assert!(scheduler.wants_pass());
            tried.extend(pass(&mut scheduler, &view, ObjectId(900)));
            assert!(!scheduler.wants_pass(), "a step has one pass");
            scheduler.end_step()
        });
        assert_eq!((continues, tried.len()), ([true, true, false], 600));
    }

    #[test]
    fn jobs_that_fit_nowhere_are_counted() {
        let (mut scheduler, view) = (Scheduler::default(), view([member(1, 0, &[])]));
        (5..8).for_each(|id| enqueue(&mut scheduler, &job(id, needs_label("gpu"))));
        pass(&mut scheduler, &view, ObjectId(900));
        [1, 9].into_iter().for_each(|id| enqueue(&mut scheduler, &job(id, needs_label("gpu"))));
        scheduler.remove(ObjectId(6));
        assert_eq!((scheduler.unplaceable(), scheduler.first()), (4, None));
        scheduler.handle_view_change();
        assert_eq!((scheduler.unplaceable(), scheduler.first()), (0, Some(ObjectId(1))));
    }
}
