//! Gathers the nodes for the due jobs of this owner that run on several nodes.
//!
//! - The owner offers one job at a time to all its nodes. If one declines, it takes back the other offers. So a job holds
//!   no capacity while it waits.
//! - A job that has been due for [`PATIENCE`] asks its nodes to *keep* the capacity that becomes free. So small jobs cannot
//!   starve it.
//! - A node keeps capacity for one job, and a job with a better rank takes that place (wound-wait). So two jobs never
//!   each keep a part of what both need.
//! - A job that never ends can block a node. So keeping has a time limit, which doubles after each pause.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::scheduler::{MAX_RESERVATION, OFFER_TIMEOUT, PATIENCE, PRIORITY_STEP, RESERVATION_INTERVAL};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::{ClusterView, Member};
use flockwork_model::part_time::PART_TIME_WEIGHT;
use flockwork_model::queue::Queue;
use flockwork_model::resources::Resources;
use flockwork_model::shape::Shape;
use flockwork_model::sharing::{Lane, Ticket};
use flockwork_model::time::{Moment, Timestamp};

/// How many classes of jobs one pass tries.
const MAX_CLASSES_PER_PASS: usize = 64;

/// Jobs that can start on the same nodes and under the same conditions. Only the best job of a class is tried.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    nodes: usize,
    shape: Shape,
    queue: Option<Queue>,
    lane: Lane,
}

#[derive(Debug)]
struct WaitingJob {
    class: Arc<Class>,
    /// As in a [`Ticket`], but in milliseconds.
    rank: i64,
    due_since: Moment,
    /// The nodes on which the job has failed.
    unsuitable: BTreeSet<NodeId>,
    /// When each node last declined the job. Other nodes are tried first.
    declined: BTreeMap<NodeId, Moment>,
    /// The earliest time of the next offer.
    retry_at: Moment,
    /// How long the job may keep capacity the next time.
    keep_for: Duration,
}

/// A request to the nodes of one job, in the order of their ranks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    pub job: ObjectId,
    pub nodes: Vec<NodeId>,
    pub need: Resources,
    pub ticket: Ticket,
}

#[derive(Debug)]
struct OpenOffer {
    job: ObjectId,
    nodes: Vec<NodeId>,
    awaited: BTreeSet<NodeId>,
    until: Moment,
}

#[derive(Debug)]
struct Keeping {
    job: ObjectId,
    nodes: Vec<NodeId>,
    renew_at: Moment,
    ends_at: Moment,
}

/// The state of an offer after an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The node has no open offer of this job.
    Unexpected,
    /// Other nodes have yet to answer.
    Incomplete,
    /// All these nodes have accepted.
    Accepted(Vec<NodeId>),
    /// The offer has failed, and these nodes must release their reservations.
    Declined(Vec<NodeId>),
}

/// The waiting jobs that run on several nodes, the open offer, and the job for which nodes keep capacity.
#[derive(Debug, Default)]
pub struct Gathering {
    /// Whether a waiting job may fit now.
    pub is_due: bool,
    waiting: BTreeMap<ObjectId, WaitingJob>,
    classes: BTreeMap<Arc<Class>, BTreeSet<(i64, ObjectId)>>,
    offer: Option<OpenOffer>,
    keeping: Option<Keeping>,
    no_keeping_until: Option<Moment>,
}

impl Gathering {
    /// Adds a job that has been due since `due_since`, or updates its place.
    pub fn enqueue(&mut self, record: &Job, waiting_since: Timestamp, due_since: Moment) {
        let (job, spec) = (record.id, record.spec());
        let nodes = spec.nodes.unwrap_or(1) as usize;
        let class = Class { nodes, shape: Shape::of_job(record), queue: spec.queue.clone(), lane: record.lane() };
        let class = self.classes.get_key_value(&class).map_or_else(|| Arc::new(class), |(known, _)| Arc::clone(known));
        let lead = i64::from(record.priority()) * PRIORITY_STEP.as_millis() as i64;
        let rank = (waiting_since.0 as i64).saturating_sub(lead);
        let (declined, retry_at, keep_for) = match self.dequeue(job) {
            Some(known) => (known.declined, known.retry_at, known.keep_for),
            None => (BTreeMap::new(), due_since, MAX_RESERVATION),
        };
        self.classes.entry(Arc::clone(&class)).or_default().insert((rank, job));
        let unsuitable = record.unsuitable_nodes();
        self.waiting.insert(job, WaitingJob { class, rank, due_since, unsuitable, declined, retry_at, keep_for });
        self.is_due = true;
    }

    fn dequeue(&mut self, job: ObjectId) -> Option<WaitingJob> {
        let waiting = self.waiting.remove(&job)?;
        if let Some(jobs) = self.classes.get_mut(&waiting.class) {
            jobs.remove(&(waiting.rank, job));
            if jobs.is_empty() {
                self.classes.remove(&waiting.class);
            }
        }
        Some(waiting)
    }

    /// Removes a job that no longer waits. Returns the nodes to which it is offered.
    pub fn remove(&mut self, job: ObjectId) -> Vec<NodeId> {
        self.is_due |= self.dequeue(job).is_some();
        self.keeping.take_if(|keeping| keeping.job == job);
        self.offer.take_if(|offer| offer.job == job).map(|offer| offer.nodes).unwrap_or_default()
    }

    /// The number of jobs that wait.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The nodes that are asked to keep their capacity for this job.
    pub fn keeping_for(&self, job: ObjectId) -> &[NodeId] {
        self.keeping.as_ref().filter(|keeping| keeping.job == job).map_or(&[], |keeping| &keeping.nodes)
    }

    /// The best job of each class whose queue has a place, the best first.
    fn heads(&self, has_place: &dyn Fn(&Queue) -> bool) -> Vec<ObjectId> {
        let open = self.classes.iter().filter(|(class, _)| class.queue.as_ref().is_none_or(has_place));
        let heads: BTreeSet<(i64, ObjectId)> = open.filter_map(|(_, jobs)| jobs.first().copied()).collect();
        heads.into_iter().map(|(_, job)| job).collect()
    }

    fn call(&self, job: ObjectId, nodes: Vec<NodeId>) -> Call {
        let WaitingJob { class, rank, .. } = &self.waiting[&job];
        let ticket = Ticket { lane: class.lane.clone(), rank: rank.div_euclid(1_000) };
        Call { job, nodes, need: class.shape.need.clone(), ticket }
    }

    /// Returns the next job with the nodes to which it is to be offered. `free` returns the free resources of a member.
    pub fn choose(
        &self,
        now: Moment,
        view: &ClusterView,
        free: &dyn Fn(&Member) -> Resources,
        has_place: &dyn Fn(&Queue) -> bool,
    ) -> Option<Call> {
        let heads = self.offer.is_none().then(|| self.heads(has_place))?;
        let fits_cluster = |job: &ObjectId| {
            let class = &self.waiting[job].class;
            view.values().filter(|member| class.shape.fits_rank(class.nodes, member)).count() >= class.nodes
        };
        heads.into_iter().filter(fits_cluster).take(MAX_CLASSES_PER_PASS).find_map(|job| {
            let waiting = Some(&self.waiting[&job]).filter(|waiting| waiting.retry_at <= now)?;
            // Kept capacity counts as used in the load of a node.
            let is_kept = |member: &Member| self.keeping_for(job).contains(&member.info.node);
            let may_accept = |member: &Member| is_kept(member) || free(member).fits(&waiting.class.shape.need);
            let order = |member: &Member| (waiting.declined.get(&member.info.node).copied(), !is_kept(member));
            Some(self.call(job, best_nodes(job, waiting, view, may_accept, order)?))
        })
    }

    /// Notes that a job is offered. After a failure, its next offer follows at `retry_at`.
    pub fn begin_offer(&mut self, now: Moment, call: &Call, retry_at: Moment) {
        let (job, nodes, until) = (call.job, call.nodes.clone(), now + OFFER_TIMEOUT);
        self.waiting.entry(job).and_modify(|waiting| waiting.retry_at = retry_at);
        self.offer = Some(OpenOffer { job, awaited: nodes.iter().copied().collect(), nodes, until });
    }

    /// Handles the answer of `from` to the offer of a job.
    pub fn handle_answer(&mut self, now: Moment, job: ObjectId, from: NodeId, accepted: bool) -> Answer {
        let Some(offer) = self.offer.as_mut().filter(|offer| offer.job == job && offer.nodes.contains(&from)) else {
            return Answer::Unexpected;
        };
        offer.awaited.remove(&from);
        if let Some(waiting) = self.waiting.get_mut(&job) {
            if accepted {
                waiting.declined.remove(&from)
            } else {
                waiting.declined.insert(from, now)
            };
        }
        let Some(offer) = self.offer.take_if(|offer| !accepted || offer.awaited.is_empty()) else {
            return Answer::Incomplete;
        };
        self.is_due = true;
        if accepted { Answer::Accepted(offer.nodes) } else { Answer::Declined(offer.nodes) }
    }

    /// When the open offer is overdue.
    pub fn poll_timeout(&self) -> Option<Moment> {
        self.offer.as_ref().map(|offer| offer.until)
    }

    /// Ends an offer that not all nodes have answered in time. Returns its job and its nodes.
    pub fn handle_timeout(&mut self, now: Moment) -> Option<(ObjectId, Vec<NodeId>)> {
        let OpenOffer { job, nodes, awaited, .. } = self.offer.take_if(|offer| offer.until <= now)?;
        self.waiting.entry(job).and_modify(|it| it.declined.extend(awaited.into_iter().map(|node| (node, now))));
        self.is_due = true;
        Some((job, nodes))
    }

    /// Returns the job for which nodes are to be asked now to keep their capacity.
    pub fn poll_keeping(
        &mut self,
        now: Moment,
        view: &ClusterView,
        has_place: &dyn Fn(&Queue) -> bool,
    ) -> Option<Call> {
        if self.keeping.as_ref().is_some_and(|keeping| keeping.renew_at > now) {
            return None;
        }
        let before = self.keeping.take();
        if let Some(over) = before.as_ref().filter(|keeping| keeping.ends_at <= now) {
            self.waiting.entry(over.job).and_modify(|waiting| waiting.keep_for = waiting.keep_for.saturating_mul(2));
            self.no_keeping_until = Some(now + MAX_RESERVATION);
        }
        if self.no_keeping_until.is_some_and(|until| until > now) {
            return None;
        }
        let keeping = self.heads(has_place).into_iter().find_map(|job| {
            let waiting = Some(&self.waiting[&job]).filter(|waiting| now.since(waiting.due_since) >= PATIENCE)?;
            let (before, need) = (before.as_ref().filter(|keeping| keeping.job == job), &waiting.class.shape.need);
            let order = |member: &Member| {
                let is_kept = before.is_some_and(|keeping| keeping.nodes.contains(&member.info.node));
                (!is_kept, member.info.free().missing_permille(need, &member.info.capacity))
            };
            let nodes = best_nodes(job, waiting, view, |_| true, order)?;
            let ends_at = before.map_or(now + waiting.keep_for, |keeping| keeping.ends_at);
            Some(Keeping { job, nodes, renew_at: now + RESERVATION_INTERVAL, ends_at })
        })?;
        let call = self.call(keeping.job, keeping.nodes.clone());
        self.keeping = Some(keeping);
        Some(call)
    }
}

/// Returns as many fitting nodes as the job needs, or `None` if too few are `wanted`.
///
/// After `order`, it prefers nodes on which the job has not failed, full-time nodes, and nodes with little load.
fn best_nodes<K: Ord>(
    job: ObjectId,
    waiting: &WaitingJob,
    view: &ClusterView,
    wanted: impl Fn(&Member) -> bool,
    order: impl Fn(&Member) -> K,
) -> Option<Vec<NodeId>> {
    let Class { nodes, shape, .. } = &*waiting.class;
    let mut members: Vec<&Member> =
        view.values().filter(|member| shape.fits_rank(*nodes, member) && wanted(member)).collect();
    members.sort_by_cached_key(|member| {
        let info = &member.info;
        let load = info.load.used.permille_of(&info.capacity);
        let is_unsuitable = waiting.unsuitable.contains(&info.node);
        (order(member), is_unsuitable, info.weight == PART_TIME_WEIGHT, load, info.node.0 ^ (job.0 >> 32) as u32)
    });
    Some(members.get(..*nodes)?.iter().map(|member| member.info.node).collect())
}
