//! Derives the jobs of the steps and the state from the record of a flow.

use std::collections::BTreeMap;

use super::{Job, JobState, StopKind};
use crate::id::ObjectId;
use crate::request::JobDraft;

impl Job {
    /// Whether the job is a flow. A schedule with steps is none, but its runs are.
    pub fn is_flow(&self) -> bool {
        !self.spec().steps.is_empty() && self.spec().schedule.is_none()
    }

    /// Whether the job is a flow whose steps are all stored, so that they may start.
    pub fn has_stored_steps(&self) -> bool {
        self.is_flow() && self.tasks.is_some()
    }

    /// Returns the job of each step with its id, in the order of the steps. Empty if the job is no flow.
    pub fn steps(&self) -> Vec<(ObjectId, JobDraft)> {
        let (flow, mut ids) = (self.spec(), BTreeMap::new());
        let steps = if self.is_flow() { flow.steps.as_slice() } else { &[] };
        let mut jobs = Vec::with_capacity(steps.len());
        for (position, step) in steps.iter().enumerate() {
            let mut spec = step.spec_after(&ids);
            for (name, value) in &flow.env {
                spec.env.entry(name.clone()).or_insert_with(|| value.clone());
            }
            if let Some(user) = &flow.submitter_os_user {
                spec.submitter_os_user = Some(user.clone());
            }
            if flow.submitted_from.is_some() {
                spec.submitted_from.clone_from(&flow.submitted_from);
            }
            let key = spec.key.get_or_insert_with(|| format!("{}/{position}", self.id)).clone();
            let id = spec.in_its_queue(spec.id_with_key(&key));
            ids.insert(&*step.name, id);
            jobs.push((id, JobDraft { spec, retry_of: step.retry_of }));
        }
        jobs
    }

    /// Returns the state of a flow whose steps were never stored, or `None` if they are.
    pub(super) fn state_before_steps(&self) -> Option<JobState> {
        self.tasks.is_none().then(|| match self.stop.as_ref().map(|stop| stop.kind) {
            None => JobState::Pending,
            Some(StopKind::Cancelled) => JobState::Cancelled,
            Some(StopKind::TimedOut) => JobState::Failed,
        })
    }

    /// Describes the state of a flow for users. Returns `None` if the job is no flow, or is pending.
    pub fn flow_text(&self) -> Option<String> {
        let steps = match self.tasks.as_ref().map(|progress| progress.tasks) {
            _ if !self.is_flow() => return None,
            Some(steps) if steps.unfinished() > 0 => Some(format!("not all of its {} steps have ended", steps.total())),
            Some(steps) => Some(match self.spec().steps.len().saturating_sub(steps.total() as usize) {
                0 => steps.text("steps"),
                skipped => format!("{}; {skipped} more skipped", steps.text("steps")),
            }),
            None => None,
        };
        let stop = self.stop.as_ref().map(|stop| match stop.kind {
            StopKind::TimedOut => stop.reason.clone(),
            StopKind::Cancelled => format!("{}: {}", if stop.skipped { "skipped" } else { "cancelled" }, stop.reason),
        });
        [steps, stop].into_iter().flatten().reduce(|steps, stop| format!("{steps}; {stop}"))
    }
}
