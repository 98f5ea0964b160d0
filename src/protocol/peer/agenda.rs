//! `Peer` lists what a node has left to do, and limits the work of one step.
//!
//! A *step* is all that a `Peer` does between two inputs. Work beyond the limit continues in the next step.

use std::sync::Arc;

use flockwork_model::id::{AttemptKey, Dot, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::member::DrainOrder;
use flockwork_model::time::Moment;
use flockwork_model::wire::Message;

use super::Peer;
use super::clients::Caller;

/// How much a node works before it handles new inputs, as the total weight of the records. A node that becomes the owner of
/// a million jobs stays responsive.
pub(super) const MAX_WORK_PER_STEP: usize = 512;

/// A job for another part, which `Peer` passes on before the next decision.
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

impl Peer {
    pub(super) fn take_job_to_reconcile(&mut self) -> Option<ObjectId> {
        let jobs = &mut self.jobs_to_reconcile;
        let job = *jobs.range(self.reconcile_from..).next().or_else(|| jobs.first())?;
        jobs.remove(&job);
        self.reconcile_from = if jobs.is_empty() { ObjectId(0) } else { job };
        Some(job)
    }

    pub(super) fn add_work(&mut self, weight: usize) {
        self.work += weight;
    }

    /// Whether this step has reached its limit.
    pub(super) fn is_exhausted(&self) -> bool {
        self.work >= MAX_WORK_PER_STEP
    }

    /// Plans another step at once, if jobs are left or `has_other_work` is true.
    pub(super) fn end_agenda_step(&mut self, now: Moment, has_other_work: bool) {
        self.work = 0;
        self.quarantine.end_step();
        self.continue_at = (has_other_work || !self.jobs_to_reconcile.is_empty()).then_some(now);
    }
}
