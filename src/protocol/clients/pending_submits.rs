//! Collects the outcomes of the jobs of each submit, until the submit can be answered.

use std::collections::BTreeMap;

use flockwork_model::request::SubmitOutcome;

/// The submits that this node serves and has not answered yet. `C` identifies the sender of a submit.
#[derive(Debug)]
pub struct PendingSubmits<C> {
    open: BTreeMap<u64, PendingSubmit<C>>,
    next: u64,
}

#[derive(Debug)]
struct PendingSubmit<C> {
    caller: C,
    outcomes: Vec<Option<SubmitOutcome>>,
    /// The number of jobs without an outcome.
    missing: usize,
}

impl<C> Default for PendingSubmits<C> {
    fn default() -> Self {
        Self { open: BTreeMap::new(), next: 0 }
    }
}

impl<C> PendingSubmits<C> {
    /// Adds a submit of this many jobs, and returns its number. There must be at least one job.
    pub fn insert(&mut self, caller: C, jobs: usize) -> u64 {
        self.next += 1;
        self.open.insert(self.next, PendingSubmit { caller, outcomes: vec![None; jobs], missing: jobs });
        self.next
    }

    /// Notes the outcome of the job at position `at`. Returns the sender and all outcomes if this was the last one.
    pub fn add_outcome(&mut self, submit: u64, at: usize, outcome: SubmitOutcome) -> Option<(C, Vec<SubmitOutcome>)> {
        let pending = self.open.get_mut(&submit)?;
        pending.missing -= usize::from(pending.outcomes[at].replace(outcome).is_none());
        if pending.missing > 0 {
            return None;
        }
        let PendingSubmit { caller, outcomes, .. } = self.open.remove(&submit)?;
        Some((caller, outcomes.into_iter().flatten().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn submit_is_complete_after_its_last_job() {
        let mut submits = PendingSubmits::default();
        let (first, second) = (submits.insert("first", 2), submits.insert("second", 1));
        assert_eq!(submits.add_outcome(first, 1, SubmitOutcome::NotOwner), None);
        assert_eq!(
            submits.add_outcome(second, 0, SubmitOutcome::NotOwner),
            Some(("second", vec![SubmitOutcome::NotOwner]))
        );
        let outcomes = submits.add_outcome(first, 0, SubmitOutcome::NotOwner).map(|(_, outcomes)| outcomes.len());
        assert_eq!((outcomes, submits.add_outcome(first, 0, SubmitOutcome::NotOwner)), (Some(2), None));
    }
}
