//! Proposes for a job the node that has its large inputs in the cache: their producer, or the node that the ring names.
//!
//! - A job never waits for room on that node.
//! - The larger the inputs are, the busier their producer may be than the other nodes.
//! - The preference is only in the memory of the owner, and is no part of the job's class.

use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::load::{Amounts, Share};
use flockwork_model::member::MemberState;
use flockwork_model::time::Moment;

use super::{Context, Dispatcher};
use crate::placement::choices::{Choice, Reason};

/// Jobs with an input of this size begin their walk at the input. It takes longer to fetch than an offer does.
const LARGE_INPUT_BYTES: u64 = 16 << 20;
/// To fetch this many bytes counts as much as a full node.
const FULL_FETCH_BYTES: u64 = 256 << 20;

/// For how long after its release a job is offered to a producer that seems full. The gossiped load may still include the
/// step that has just ended. A full node declines, which costs one round trip.
const STALE_LOAD_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
pub(super) struct Producer {
    node: NodeId,
    bytes: u64,
    trusts_load_from: Moment,
}

impl Dispatcher {
    /// Notes the producer of a job whose dependencies have just been found to hold.
    pub(crate) fn prefer_producer(&mut self, now: Moment, record: &Job, node: NodeId, bytes: u64) {
        // An array releases tasks all the time, and a full producer would have to decline them all the time.
        let trusts_load_from = if record.submission.task_of.is_some() { now } else { now + STALE_LOAD_TIME };
        self.producers.insert(record.id, Producer { node, bytes, trusts_load_from });
    }

    pub(crate) fn forget_producer(&mut self, job: ObjectId) {
        self.producers.remove(&job);
    }

    pub(super) fn producer_of(&self, job: ObjectId) -> Option<NodeId> {
        self.producers.get(&job).map(|producer| producer.node)
    }

    /// Returns the load that a start beside the producer is worth, in whole jobs of the size `step`.
    pub(super) fn cost_of_fetch(&self, job: ObjectId, step: Share) -> Share {
        let cost = Share::of(self.producers.get(&job).map_or(0, |producer| producer.bytes), FULL_FETCH_BYTES);
        Share(cost.0 - cost.0 % step.0)
    }

    /// Proposes the producer of a waiting job, with its load less the cost of a fetch.
    pub(super) fn producer_choice(
        &self,
        cx: &Context<'_>,
        job: ObjectId,
        need: Amounts,
        may_run_here: bool,
    ) -> Option<Choice> {
        let node = self.producer_with_room(cx, job, may_run_here)?;
        let mut candidate = self.candidate(cx, node, need)?;
        let is_stale = node != cx.me.node && cx.now.moment < self.producers.get(&job)?.trusts_load_from;
        if is_stale && self.choices.withdrawals_of(job) == 0 {
            // The answer to the offer tells the true load.
            (candidate.load, candidate.lacks_memory) = (Share::ZERO, false);
        }
        candidate.load = candidate.load - self.cost_of_fetch(job, candidate.step);
        Some(Choice { candidate, reason: Reason::Producer })
    }

    /// Returns the node that all owners propose first for single jobs with the same large input.
    pub(super) fn node_of_large_input(&self, cx: &Context<'_>, job: ObjectId) -> Option<NodeId> {
        let record = cx.records.get(job).filter(|held| !held.summary.is_task())?.record();
        let (name, input) = record.spec().files_in.iter().max_by_key(|(_, file)| file.size)?;
        // After a withdrawal, other owners probably propose that node at the same time.
        if input.size < LARGE_INPUT_BYTES || self.choices.withdrawals_of(job) > 0 {
            return None;
        }
        // Each edit gives a project a new id, but the node with its last version has nearly all its files.
        let key = if name == "./" { ObjectId(input.size.ilog2().into()) } else { input.id };
        cx.ring.walk_lazily(key).next()
    }

    /// Returns the producer of a waiting job, if the job can probably start there now.
    pub(super) fn producer_with_room(&self, cx: &Context<'_>, job: ObjectId, may_run_here: bool) -> Option<NodeId> {
        let Producer { node, trusts_load_from, .. } = *self.producers.get(&job)?;
        if cx.view.get(&node)?.state != MemberState::Alive
            || self.scheduler.class_of(job)?.evidence.against.contains_key(&node)
        {
            return None;
        }
        let has_room = if node == cx.me.node {
            may_run_here && self.room_on(cx, job, node).is_some()
        } else if cx.now.moment < trusts_load_from && !self.scheduler.awaits_answer_of(node) {
            !self.scheduler.has_declined(node) && self.may_run_on(cx, job, node)
        } else {
            self.room_on(cx, job, node).is_some()
        };
        has_room.then_some(node)
    }
}
