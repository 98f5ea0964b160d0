//! `Agenda` lists what a node has left to do, and limits the work of one step.
//!
//! A *step* is all that a `Peer` does between two inputs. Work beyond the limit continues in the next step.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use flockwork_model::id::{AttemptKey, Dot, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::DrainOrder;
use flockwork_model::time::Moment;
use flockwork_model::wire::Message;

use crate::parts::clients::Caller;
use crate::parts::quarantine::Quarantine;
use crate::records::Records;
use crate::review_batch::ReviewBatch;

/// How much a node works before it handles new inputs, as the total weight of the records. A node that becomes the owner of
/// a million jobs stays responsive.
pub(crate) const MAX_WORK_PER_STEP: usize = 512;

/// Work for another part, which `Peer` passes on before the next decision.
#[derive(Debug)]
pub(crate) enum Action {
    /// Handle a message that this node has sent to itself.
    Deliver(Box<Message>),
    /// Start the pod of a claim that has enough copies.
    StartPod(AttemptKey),
    /// Count an attempt that has ended on this node.
    CountEnd { record: Arc<Job>, claim: Dot },
    /// Forget a job whose record is quarantined.
    StopDeciding(ObjectId),
    /// Keep the jobs for which this job waits.
    KeepDependenciesOf(ObjectId),
    /// Free the files of this removed job, unless they are needed.
    FreeFilesOf(ObjectId),
    /// Carry out an order to drain, and answer with the progress.
    Drain { caller: Caller, order: Option<DrainOrder> },
}

/// The jobs and actions that wait for their turn.
#[derive(Debug)]
pub(crate) struct Agenda {
    /// Jobs whose next action must be computed again.
    jobs_to_reconcile: BTreeSet<ObjectId>,
    /// The ID at which the next step continues with `jobs_to_reconcile`. So busy jobs with low IDs starve no others.
    reconcile_from: ObjectId,
    actions: VecDeque<Action>,
    review_batch: ReviewBatch,
    /// The work since the last step ended. See [`MAX_WORK_PER_STEP`].
    work: usize,
    /// When to continue, if a step ended with work left.
    continue_at: Option<Moment>,
    quarantine: Quarantine,
}

impl Agenda {
    pub(crate) fn new(records: &Records) -> Self {
        // An ended job is reconciled now only if an executor has not reported its outcome. Open jobs are reconciled
        // when the ring is known.
        let unreported = records.iter().filter(|(_, held)| held.summary.has_unreported_attempts());
        let jobs_to_reconcile = unreported.map(|(job, _)| job).collect();
        Self {
            jobs_to_reconcile,
            reconcile_from: ObjectId(0),
            actions: VecDeque::new(),
            review_batch: ReviewBatch::default(),
            work: 0,
            continue_at: None,
            quarantine: Quarantine::default(),
        }
    }

    pub(crate) fn take_job_to_reconcile(&mut self) -> Option<ObjectId> {
        let jobs = &mut self.jobs_to_reconcile;
        let job = *jobs.range(self.reconcile_from..).next().or_else(|| jobs.first())?;
        jobs.remove(&job);
        self.reconcile_from = if jobs.is_empty() { ObjectId(0) } else { job };
        Some(job)
    }

    pub(crate) fn add_work(&mut self, weight: usize) {
        self.work += weight;
    }

    /// Whether this step has reached its limit.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.work >= MAX_WORK_PER_STEP
    }

    /// Plans another step at once, if jobs are left or `has_other_work` is true.
    pub(crate) fn end_step(&mut self, now: Moment, has_other_work: bool) {
        self.work = 0;
        self.quarantine.end_step();
        self.continue_at = (has_other_work || !self.jobs_to_reconcile.is_empty()).then_some(now);
    }

    pub(crate) fn jobs_to_reconcile(&self) -> &BTreeSet<ObjectId> {
        &self.jobs_to_reconcile
    }

    pub(crate) fn review_batch(&self) -> &ReviewBatch {
        &self.review_batch
    }

    pub(crate) fn work(&self) -> usize {
        self.work
    }

    pub(crate) fn continue_at(&self) -> Option<Moment> {
        self.continue_at
    }

    pub(crate) fn quarantine(&self) -> &Quarantine {
        &self.quarantine
    }

    pub(crate) fn reconsider(&mut self, job: ObjectId) {
        self.jobs_to_reconcile.insert(job);
    }

    pub(crate) fn reconsider_all(&mut self, jobs: impl IntoIterator<Item = ObjectId>) {
        self.jobs_to_reconcile.extend(jobs);
    }

    pub(crate) fn defer(&mut self, action: Action) {
        self.actions.push_back(action);
    }

    pub(crate) fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    pub(crate) fn waiting_actions(&self) -> usize {
        self.actions.len()
    }

    pub(crate) fn update_review_batch(&mut self, is_settled: impl Fn(ObjectId) -> bool) {
        self.review_batch.update(|job| !self.jobs_to_reconcile.contains(&job) && is_settled(job));
    }

    pub(crate) fn begin_review_batch(&mut self, now: Moment, jobs: Vec<ObjectId>) {
        self.review_batch.handle_full(now, jobs);
    }

    pub(crate) fn count_decision(&mut self, job: ObjectId) -> bool {
        self.quarantine.count_decision(job)
    }

    pub(crate) fn note_refused(&mut self, job: ObjectId, reason: String) {
        self.quarantine.note_refused(job, reason);
    }

    pub(crate) fn note_paused(&mut self, job: ObjectId) {
        self.quarantine.note_paused(job);
    }

    pub(crate) fn end_quarantine(&mut self, job: ObjectId) {
        self.quarantine.forget(job);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agenda() -> Agenda {
        Agenda::new(&Records::load(4, Vec::new(), Moment::START, |_, _| Moment::START))
    }

    #[test]
    fn a_busy_job_with_a_low_id_starves_no_other() {
        let mut agenda = agenda();
        agenda.reconsider_all([2, 3].map(ObjectId));
        assert_eq!(agenda.take_job_to_reconcile(), Some(ObjectId(2)));
        agenda.reconsider(ObjectId(1));
        assert_eq!(agenda.take_job_to_reconcile(), Some(ObjectId(3)));
        assert_eq!(agenda.take_job_to_reconcile(), Some(ObjectId(1)));
        assert_eq!(agenda.take_job_to_reconcile(), None);
    }

    #[test]
    fn work_beyond_the_limit_continues_in_the_next_step() {
        let mut agenda = agenda();
        agenda.reconsider(ObjectId(1));
        agenda.add_work(MAX_WORK_PER_STEP);
        assert!(agenda.is_exhausted());
        agenda.end_step(Moment::START, false);
        assert_eq!((agenda.is_exhausted(), agenda.continue_at()), (false, Some(Moment::START)));
        agenda.take_job_to_reconcile();
        agenda.end_step(Moment::START, false);
        assert_eq!(agenda.continue_at(), None);
    }
}
