//! The `Scheduler` of version 0.2.0, which offers each job to one node and asks for growing reservations by itself.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::ClusterView;
use flockwork_model::queue::Queue;
use flockwork_model::resources::Resources;
use flockwork_model::time::{Moment, Now, Timestamp};

use flockwork_protocol::autoscale::WaitingJobs;
use flockwork_protocol::placement::scheduler::Answer;

use flockwork_protocol::placement::scheduler;
pub use flockwork_protocol::placement::scheduler::{JobClass, PATIENCE};

/// How often a growing reservation is requested.
const RESERVATION_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Scheduler {
    inner: scheduler::Scheduler,
    /// The last request for a growing reservation.
    requested: Option<(ObjectId, NodeId, Moment)>,
}

/// For the field `is_due`.
impl Deref for Scheduler {
    type Target = scheduler::Scheduler;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for Scheduler {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
}

impl Scheduler {
    delegate! {
        fn ahead_of(self: &Self, job: ObjectId) -> Option<u32>;
        fn backlog(self: &Self) -> usize;
        fn begin_pass(self: &mut Self);
        fn end_step(self: &mut Self) -> bool;
        fn enqueue(self: &mut Self, record: &Job, waiting_since: Timestamp, due_since: Moment);
        fn first(self: &Self) -> Option<ObjectId>;
        fn full_queues(self: &Self) -> impl Iterator<Item = &Queue>;
        fn handle_free_place(self: &mut Self, queue: &str);
        fn handle_node_down(self: &mut Self, node: NodeId) -> Vec<ObjectId>;
        fn handle_timeout(self: &mut Self, now: Moment) -> Vec<(ObjectId, NodeId)>;
        fn handle_view_change(self: &mut Self);
        fn may_run_on(self: &Self, now: Moment, job: ObjectId, node: NodeId, view: &ClusterView) -> bool;
        fn need_of(self: &Self, job: ObjectId) -> Option<Resources>;
        fn offered_of_queue(self: &Self, name: &str) -> usize;
        fn others_have_free_slots(self: &Self, me: NodeId, view: &ClusterView) -> bool;
        fn poll_candidate(self: &mut Self) -> Option<ObjectId>;
        fn poll_timeout(self: &Self) -> Option<Moment>;
        fn queue_of(self: &Self, job: ObjectId) -> Option<&Queue>;
        fn skip(self: &mut Self, job: ObjectId, view: &ClusterView);
        fn unplaceable(self: &Self) -> usize;
        fn wait_for_queue(self: &mut Self, job: ObjectId);
        fn waiting_jobs(self: &Self, now: Now) -> impl Iterator<Item = WaitingJobs<'_>>;
        fn wants_pass(self: &Self) -> bool;
    }

    pub fn jobs_for(
        &self,
        now: Moment,
        node: NodeId,
        free: Resources,
        view: &ClusterView,
    ) -> Vec<(ObjectId, Resources)> {
        self.inner.jobs_for(now, node, free, view, None)
    }

    pub fn choose(
        &self,
        now: Moment,
        job: ObjectId,
        walk: &[NodeId],
        me: NodeId,
        view: &ClusterView,
    ) -> Option<NodeId> {
        self.inner.choose_among(now, job, walk.iter().copied(), me, view)
    }

    pub fn offer(&mut self, now: Moment, job: ObjectId, to: NodeId) {
        self.inner.offer(now, job, vec![to]);
    }

    pub fn remove(&mut self, job: ObjectId) -> Option<NodeId> {
        self.inner.remove(job).pop()
    }

    pub fn handle_answer(&mut self, now: Moment, job: ObjectId, from: NodeId, accepted: bool) -> bool {
        let is_expected = self.inner.handle_answer(now, job, from, accepted) != Answer::Unexpected;
        if is_expected {
            self.inner.remove(job);
        }
        is_expected
    }

    /// Returns the first job once a second if it has been due for [`PATIENCE`], with the node that lacks the least for it.
    pub fn poll_reservation(&mut self, now: Moment, view: &ClusterView) -> Option<(ObjectId, NodeId)> {
        let is_time = self.requested.is_none_or(|(.., at)| now.since(at) >= RESERVATION_INTERVAL);
        let job = self.first().filter(|job| is_time && self.inner.has_waited(now, *job, PATIENCE))?;
        let (need, before) = (self.need_of(job)?, self.requested.map(|(job, node, _)| (job, node)));
        let fitting =
            view.values().map(|member| &member.info).filter(|info| self.may_run_on(now, job, info.node, view));
        let best = fitting.min_by_key(|info| {
            (before != Some((job, info.node)), info.free().missing_permille(&need, &info.capacity))
        })?;
        self.requested = Some((job, best.node, now));
        Some((job, best.node))
    }
}
