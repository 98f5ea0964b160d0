//! `OpenOffers` finds the offers of a [`Scheduler`](super::Scheduler) by job, by node and by deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::load::Amounts;
use flockwork_model::time::Moment;

use super::JobClass;

#[derive(Debug)]
pub(super) struct Offer {
    /// The nodes, in the order of their ranks.
    pub(super) to: Vec<NodeId>,
    pub(super) awaited: Vec<NodeId>,
    pub(super) class: Arc<JobClass>,
    /// The jobs that were withdrawn from the node while this offer was on its way. Its answer still counts them.
    pub(super) withdrawn: Vec<Arc<JobClass>>,
    pub(super) sent_at: Moment,
    until: Moment,
}

#[derive(Debug, Default)]
pub(super) struct OpenOffers {
    by_job: BTreeMap<ObjectId, Offer>,
    deadlines: BTreeSet<(Moment, ObjectId)>,
    unanswered: BTreeMap<NodeId, Unanswered>,
    unanswered_slots: u64,
}

/// The offers to one node, which its load may not count yet.
#[derive(Debug, Default)]
struct Unanswered {
    jobs: BTreeMap<ObjectId, Arc<JobClass>>,
    sum: Amounts,
}

impl OpenOffers {
    pub(super) fn insert(
        &mut self,
        job: ObjectId,
        to: Vec<NodeId>,
        class: Arc<JobClass>,
        sent_at: Moment,
        until: Moment,
    ) {
        for node in &to {
            let unanswered = self.unanswered.entry(*node).or_default();
            unanswered.jobs.insert(job, Arc::clone(&class));
            unanswered.sum = unanswered.sum + (&class.shape.need).into();
            self.unanswered_slots += u64::from(class.shape.need.slots);
        }
        self.deadlines.insert((until, job));
        self.by_job.insert(job, Offer { awaited: to.clone(), to, class, withdrawn: Vec::new(), sent_at, until });
    }

    pub(super) fn handle_answer(&mut self, job: ObjectId, from: NodeId) {
        if let Some(offer) = self.by_job.get_mut(&job) {
            offer.awaited.retain(|node| *node != from);
        }
        let Some(unanswered) = self.unanswered.get_mut(&from) else { return };
        let need = unanswered.jobs.remove(&job).map_or(Amounts::default(), |class| (&class.shape.need).into());
        unanswered.sum = unanswered.sum - need;
        self.unanswered_slots -= need.slots;
        if unanswered.jobs.is_empty() {
            self.unanswered.remove(&from);
        }
    }

    pub(super) fn remove(&mut self, job: ObjectId) -> Option<Offer> {
        let offer = self.by_job.remove(&job)?;
        self.deadlines.remove(&(offer.until, job));
        for node in &offer.awaited {
            self.handle_answer(job, *node);
        }
        Some(offer)
    }

    /// Removes an offer that `node` has accepted.
    pub(super) fn withdraw(&mut self, job: ObjectId, node: NodeId) -> Option<Arc<JobClass>> {
        let class = self.remove(job)?.class;
        for later in self.unanswered.get(&node).into_iter().flat_map(|unanswered| unanswered.jobs.keys()) {
            if let Some(offer) = self.by_job.get_mut(later).filter(|offer| offer.to == [node]) {
                offer.withdrawn.push(Arc::clone(&class));
            }
        }
        Some(class)
    }

    pub(super) fn take_overdue(&mut self, now: Moment) -> Option<(ObjectId, Offer)> {
        let &(_, job) = self.deadlines.first().filter(|(until, _)| *until <= now)?;
        Some((job, self.remove(job)?))
    }

    pub(super) fn poll_timeout(&self) -> Option<Moment> {
        self.deadlines.first().map(|(until, _)| *until)
    }

    pub(super) fn get(&self, job: ObjectId) -> Option<&Offer> {
        self.by_job.get(&job)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&ObjectId, &Offer)> {
        self.by_job.iter()
    }

    pub(super) fn unanswered_by(&self, node: NodeId) -> impl Iterator<Item = &Arc<JobClass>> {
        self.unanswered.get(&node).into_iter().flat_map(|unanswered| unanswered.jobs.values())
    }

    pub(super) fn sum_unanswered_by(&self, node: NodeId) -> Amounts {
        self.unanswered.get(&node).map(|unanswered| unanswered.sum).unwrap_or_default()
    }

    pub(super) fn unanswered_slots(&self) -> u64 {
        self.unanswered_slots
    }
}
