//! `Quarantine` stops this node from acting on invalid records, and lists them for people.
//!
//! - An invalid record from a peer is rejected: see [`Job::validate`](flockwork_model::job::Job::validate).
//! - A valid record can still cause endless decisions, because of a fault in this version or another one. After
//!   [`MAX_DECISIONS`] decisions in one step this node keeps the record and makes no further decision about it.
//! - The store quarantines records that were invalid on disk, and lists them in the same place.

use std::collections::BTreeMap;

use flockwork_model::id::ObjectId;

use crate::snapshot::QuarantinedRecord;

/// Maximum number of decisions about one record in one step, that is, until nothing is left to do after an input. Jobs
/// need fewer than ten.
const MAX_DECISIONS: u32 = 100;
/// Maximum number of records that are listed. Of the rejected ones, the oldest are left out first.
const MAX_NAMED: usize = 100;

/// The records on which this node does not act, and those that it rejected.
#[derive(Debug, Default)]
pub(crate) struct Quarantine {
    /// The number of decisions about each record in this step.
    decisions: BTreeMap<ObjectId, u32>,
    /// Records that this node holds and does not act on.
    kept: BTreeMap<ObjectId, QuarantinedRecord>,
    /// Invalid records that peers sent, the latest last.
    refused: Vec<QuarantinedRecord>,
    /// Some of the jobs that this node has paused, because they come from an old disk.
    paused: Vec<ObjectId>,
}

impl Quarantine {
    /// Returns whether this node must not act on the record.
    pub(crate) fn holds(&self, job: ObjectId) -> bool {
        self.kept.contains_key(&job)
    }

    /// Counts a decision. Returns `true` if it was one too many: the record is quarantined from now on.
    pub(crate) fn count_decision(&mut self, job: ObjectId) -> bool {
        let count = self.decisions.entry(job).or_default();
        *count += 1;
        if *count <= MAX_DECISIONS || self.kept.contains_key(&job) {
            return false;
        }
        let reason = format!("ignored after {MAX_DECISIONS} decisions in one step, which is an internal error");
        self.kept.insert(job, QuarantinedRecord { job: Some(job), reason });
        true
    }

    /// Ends the step: nothing is left to do until the next input.
    pub(crate) fn end_step(&mut self) {
        self.decisions.clear();
    }

    /// Lists an invalid record that was rejected.
    pub(crate) fn note_refused(&mut self, job: ObjectId, reason: String) {
        self.refused.retain(|refused| refused.job != Some(job));
        self.refused.push(QuarantinedRecord { job: Some(job), reason });
        if self.refused.len() > MAX_NAMED {
            self.refused.remove(0);
        }
    }

    pub(crate) fn note_paused(&mut self, job: ObjectId) {
        if self.paused.len() < MAX_NAMED {
            self.paused.push(job);
        }
    }

    pub(crate) fn paused(&self) -> impl Iterator<Item = ObjectId> {
        self.paused.iter().copied()
    }

    pub(crate) fn forget(&mut self, job: ObjectId) {
        self.kept.remove(&job);
    }

    /// Returns the quarantined and the rejected records, for the API.
    pub(crate) fn named(&self) -> Vec<QuarantinedRecord> {
        self.kept.values().take(MAX_NAMED).chain(&self.refused).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_quarantined_after_too_many_decisions_in_one_step() {
        let (mut quarantine, busy, calm) = (Quarantine::default(), ObjectId(1), ObjectId(2));
        for _ in 0..10 {
            assert!((0..MAX_DECISIONS).all(|_| !quarantine.count_decision(calm)));
            quarantine.end_step();
        }
        assert!((0..MAX_DECISIONS).all(|_| !quarantine.count_decision(busy)));
        assert!(quarantine.count_decision(busy));
        assert!(!quarantine.count_decision(busy), "it is reported once");
        assert!(quarantine.holds(busy) && !quarantine.holds(calm));
        quarantine.forget(busy);
        assert!(!quarantine.holds(busy));
    }

    #[test]
    fn the_latest_refused_records_are_named_once_each() {
        let mut quarantine = Quarantine::default();
        for job in 0..300 {
            quarantine.note_refused(ObjectId(job % 150), job.to_string());
        }
        let named = quarantine.named();
        assert_eq!((named.len(), named[0].job, &*named[99].reason), (MAX_NAMED, Some(ObjectId(50)), "299"));
    }
}
