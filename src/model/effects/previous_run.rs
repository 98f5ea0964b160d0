//! Tells a restarted node when the pods of its previous runs ended.
//!
//! A node that was killed cannot report the outcome of its pods. Its next run reports them, from the best source that
//! exists:
//!
//! 1. The time at which the guard killed that one pod (`executor/reaping/guard_report.rs`).
//! 2. The time at which all remaining pods of that run were killed, by the guard or by the next start of the node.
//! 3. The boot time of the machine, if the machine was started after that run began. No pod outlives a restart of its
//!    machine.

use std::collections::BTreeMap;

use crate::id::{AttemptKey, Generation};
use crate::time::Timestamp;

/// The known end times of pods of previous runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PreviousRunOutcomes {
    /// For each previous run, when all pods that were still running were killed.
    pub starts: BTreeMap<Generation, Timestamp>,
    /// When single pods were killed. An entry here takes precedence over `starts`.
    pub pods: BTreeMap<AttemptKey, Timestamp>,
    /// When the machine was started, if that is known.
    pub booted_at: Option<Timestamp>,
}

/// When a pod of a previous run ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreviousRunEnd {
    /// The pod was killed at this time.
    KilledAt(Timestamp),
    /// The pod ended at this time or earlier.
    EndedBefore(Timestamp),
}

impl PreviousRunOutcomes {
    /// Returns when a pod of the run `generation` ended, or `None` if no source knows the time.
    pub fn end_of(&self, generation: Generation, key: AttemptKey) -> Option<PreviousRunEnd> {
        let killed = self.pods.get(&key).or_else(|| self.starts.get(&generation));
        // A generation is the start time of the run in seconds, unless the clock was set back.
        let began = Timestamp(generation.0.saturating_mul(1_000));
        let bound = || self.booted_at.filter(|at| *at > began).map(PreviousRunEnd::EndedBefore);
        killed.copied().map(PreviousRunEnd::KilledAt).or_else(bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Actor, Dot, NodeId, ObjectId};

    #[test]
    fn most_precise_end_time_is_used() {
        let key = |counter| {
            let claim = Dot { actor: Actor { node: NodeId(1), generation: Generation(9) }, counter };
            AttemptKey { job: ObjectId(1), claim }
        };
        let mut ends = PreviousRunOutcomes::default();
        assert_eq!(ends.end_of(Generation(5), key(1)), None);
        ends.booted_at = Some(Timestamp(5_500));
        assert_eq!(ends.end_of(Generation(5), key(1)), Some(PreviousRunEnd::EndedBefore(Timestamp(5_500))));
        assert_eq!(ends.end_of(Generation(6), key(1)), None, "the machine has not been started since");
        ends.starts.insert(Generation(5), Timestamp(5_300));
        ends.pods.insert(key(2), Timestamp(5_200));
        assert_eq!(ends.end_of(Generation(5), key(1)), Some(PreviousRunEnd::KilledAt(Timestamp(5_300))));
        assert_eq!(ends.end_of(Generation(5), key(2)), Some(PreviousRunEnd::KilledAt(Timestamp(5_200))));
    }
}
