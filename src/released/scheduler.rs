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
use flockwork_protocol::census::Census;
use flockwork_protocol::placement::scheduler::Answer;

use flockwork_protocol::placement::scheduler;
pub use flockwork_protocol::placement::scheduler::{JobClass, PATIENCE};

/// How often a growing reservation is requested.
const RESERVATION_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time of one growing reservation, and the pause after it.
const MAX_RESERVATION: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub struct Scheduler {
    inner: scheduler::Scheduler,
    reservation: Option<Reservation>,
    no_reservation_until: Option<Moment>,
}

#[derive(Debug)]
struct Reservation {
    job: ObjectId,
    on: NodeId,
    ends_at: Moment,
    renew_at: Moment,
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
        self.inner.choose_among(now, job, walk.iter().copied(), me, view, &Census::of(view))
    }

    pub fn others_have_free_slots(&self, me: NodeId, view: &ClusterView) -> bool {
        self.inner.others_have_free_slots(me, &Census::of(view))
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

    /// Returns a job that has been due for [`PATIENCE`] once a second, with the node that lacked the least for it.
    pub fn poll_reservation(&mut self, now: Moment, view: &ClusterView) -> Option<(ObjectId, NodeId)> {
        let (queue, renew_at) = (&self.inner, now + RESERVATION_INTERVAL);
        if let Some(open) = &mut self.reservation {
            let is_offered = queue.contains(open.job) && queue.need_of(open.job).is_none();
            if open.renew_at > now || is_offered {
                return None;
            }
            open.renew_at = renew_at;
            if open.ends_at > now && queue.may_run_on(now, open.job, open.on, view) {
                return Some((open.job, open.on));
            }
            self.no_reservation_until = (open.ends_at <= now).then_some(now + MAX_RESERVATION);
            self.reservation = None;
        }
        if self.no_reservation_until > Some(now) {
            return None;
        }
        let (job, on) = queue.firsts().filter(|job| queue.has_waited(now, *job, PATIENCE)).find_map(|job| {
            let need = queue.need_of(job)?;
            let fitting = view.iter().filter(|(node, _)| queue.may_run_on(now, job, **node, view));
            Some((job, *fitting.min_by_key(|(_, it)| queue.free_on(it).missing_permille(&need, &it.info.capacity))?.0))
        })?;
        self.reservation = Some(Reservation { job, on, ends_at: now + MAX_RESERVATION, renew_at });
        Some((job, on))
    }
}

#[cfg(test)]
mod tests {
    use flockwork_model::id::{Actor, Dot, Generation};
    use flockwork_model::job::Submission;
    use flockwork_model::member::{Member, MemberState, NodeInfo};
    use flockwork_model::spec::{Driver, Spec};

    use super::*;

    const NOW: Moment = Moment::START;

    fn member(node: u32, used: u32) -> (NodeId, Member) {
        let mut info = NodeInfo { drivers: [Driver::Process].into(), ..NodeInfo::sample(node) };
        (info.capacity.slots, info.load.used.slots) = (4, used);
        (info.node, Member { info, state: MemberState::Alive, since: NOW })
    }

    #[test]
    fn starved_job_gets_a_growing_reservation_on_the_node_that_lacks_least() {
        let (mut scheduler, view) = (Scheduler::default(), ClusterView::from([member(1, 4), member(2, 3)]));
        let submission = Submission::new(Spec { slots: 3, ..Spec::default() }, Timestamp(1), NodeId(1), Vec::new());
        let dot = Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter: 1 };
        scheduler.enqueue(&Job::new(ObjectId(1), submission.into(), dot), Timestamp(1), NOW);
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
}
