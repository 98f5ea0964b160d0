//! Prefers for a job the node that has produced its large inputs, and so has them in its cache.
//!
//! - A job never waits for room on its producer.
//! - The preference is only in the memory of the owner, and is no part of the job's class.

use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::MemberState;
use flockwork_model::time::Moment;

use super::{Context, Dispatcher};

/// For how long after its release a job is offered to a producer that seems full. The gossiped load may still include the
/// step that has just ended. A full node declines, which costs one round trip.
const STALE_LOAD_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
pub(super) struct Producer {
    node: NodeId,
    trusts_load_from: Moment,
}

impl Dispatcher {
    /// Notes the producer of a job whose dependencies have just been found to hold.
    pub(crate) fn prefer_producer(&mut self, now: Moment, record: &Job, node: NodeId) {
        // An array releases tasks all the time, and a full producer would have to decline them all the time.
        let trusts_load_from = if record.submission.task_of.is_some() { now } else { now + STALE_LOAD_TIME };
        self.producers.insert(record.id, Producer { node, trusts_load_from });
    }

    pub(crate) fn forget_producer(&mut self, job: ObjectId) {
        self.producers.remove(&job);
    }

    pub(super) fn producer_of(&self, job: ObjectId) -> Option<NodeId> {
        self.producers.get(&job).map(|producer| producer.node)
    }

    /// Returns the producer of a waiting job, if the job can probably start there now.
    pub(super) fn producer_with_room(&self, cx: &Context<'_>, job: ObjectId, may_run_here: bool) -> Option<NodeId> {
        let Producer { node, trusts_load_from } = *self.producers.get(&job)?;
        if cx.view.get(&node)?.state != MemberState::Alive || self.scheduler.class_of(job)?.unsuitable.contains(&node) {
            return None;
        }
        let has_room = if node == cx.me.node {
            may_run_here && self.room_on(cx, job, node).is_some()
        } else if cx.now.moment < trusts_load_from && !self.scheduler.awaits_answer_of(node) {
            !self.scheduler.has_declined(node) && self.scheduler.may_run_on(cx.now.moment, job, node, cx.view)
        } else {
            self.room_on(cx, job, node).is_some()
        };
        has_room.then_some(node)
    }
}
