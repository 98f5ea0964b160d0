//! `SharedLosses` tells whether jobs were lost together twice, so that they run apart from then on.
//!
//! A job that crashes its node takes its neighbours along, and they would all move to the next node together. Nothing says
//! which of them is the cause. If they run apart, only that one reaches its `lost_limit`.
//!
//! This is a heuristic: a node can also die twice for another reason, and its jobs then wait for each other needlessly.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::attempt::Phase;
use crate::encoding::at_most;
use crate::id::Actor;
use crate::job::Job;
use crate::member::NodeInfo;

/// The number of losses that jobs must share. One is no evidence, because each crash of a node loses all its jobs.
const MIN_SHARED_LOSSES: usize = 2;
/// The number of a job's latest losses that count.
const MAX_LOSSES_OF_JOB: usize = 6;
/// The maximum number of losses that a node names for its jobs.
const MAX_GOSSIPED_LOSSES: usize = 32;

/// The starts of nodes with which a job was lost, or the jobs on one node. Each is a hash, to keep gossip short.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SharedLosses(#[serde(deserialize_with = "at_most::<_, _, MAX_GOSSIPED_LOSSES>")] Vec<u32>);

impl SharedLosses {
    /// The losses of a job. Empty if it has too few, or if it never runs apart:
    ///
    /// - A service would be down while it waits, and other jobs would wait for it for ever.
    /// - A hook has a slot of its own, and a job on several nodes can be lost with any of them.
    pub fn of(record: &Job) -> Self {
        let spec = record.spec();
        if record.attempts.len() < MIN_SHARED_LOSSES || spec.is_service() || record.is_hook() || spec.nodes.is_some() {
            return Self::default();
        }
        let mut lost = Vec::from_iter(record.attempts.values().filter(|attempt| attempt.phase() == Phase::Lost));
        if lost.len() < MIN_SHARED_LOSSES {
            return Self::default();
        }
        lost.sort_by_key(|attempt| attempt.fence());
        let hash_of = |executor: Actor| {
            let mut hash = crc32fast::Hasher::new();
            hash.update(&executor.node.0.to_le_bytes());
            hash.update(&executor.generation.0.to_le_bytes());
            // A job must not wait for its own submitter, or for a job that should give way to it.
            hash.update(&[spec.submitter_jobs.len() as u8, spec.preemptible.into()]);
            hash.finalize()
        };
        let latest = lost.iter().rev().take(MAX_LOSSES_OF_JOB);
        let hashes: BTreeSet<u32> = latest.map(|attempt| hash_of(attempt.claim.executor)).collect();
        Self(hashes.into_iter().collect())
    }

    /// The losses of several jobs together.
    pub fn union<'a>(of_jobs: impl Iterator<Item = &'a Self>) -> Self {
        let hashes: BTreeSet<u32> = of_jobs.flat_map(|losses| losses.0.iter().copied()).collect();
        Self(hashes.into_iter().collect())
    }

    /// The part that fits into gossip. A node checks each offer against all its losses.
    #[must_use]
    pub fn for_gossip(mut self) -> Self {
        self.0.truncate(MAX_GOSSIPED_LOSSES);
        self
    }

    /// Whether a job with these losses must stay away from jobs with the `other` ones.
    pub fn excludes(&self, other: &Self) -> bool {
        self.0.iter().filter(|loss| other.0.contains(loss)).count() >= MIN_SHARED_LOSSES
    }

    /// Whether a job with these losses must stay away from a node, as far as its gossip says.
    pub fn excludes_node(&self, node: &NodeInfo) -> bool {
        node.load.sharing.as_ref().is_some_and(|sharing| self.excludes(&sharing.losses))
    }

    /// Whether a job with these losses may run beside any other.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::attempt::LostMark;
    use crate::id::{Dot, Generation, NodeId, ObjectId};
    use crate::job::Submission;
    use crate::spec::Spec;
    use crate::time::Timestamp;

    fn lost_with(spec: Spec, nodes: &[u32]) -> SharedLosses {
        let actor = |node| Actor { node: NodeId(node), generation: Generation(1) };
        let dot = |counter| Dot { actor: actor(0), counter };
        let submission = Submission::new(spec, Timestamp(1), NodeId(0), Vec::new());
        let mut job = Job::new(ObjectId(1), Arc::new(submission), dot(1));
        for (counter, node) in (2..).step_by(2).zip(nodes) {
            job.claim(dot(counter), actor(*node), Timestamp(1));
            job.mark_lost(dot(counter + 1), dot(counter), LostMark::Firm, Timestamp(1), String::new());
        }
        SharedLosses::of(&job)
    }

    #[test]
    fn only_jobs_that_share_two_losses_run_apart() {
        let of = |nodes: &[u32]| lost_with(Spec::default(), nodes);
        assert!(of(&[1, 2]).excludes(&of(&[1, 2])));
        assert!(of(&[1, 2, 3, 4]).excludes(&of(&[9, 2, 3])));
        assert!(!of(&[1]).excludes(&of(&[1])));
        assert!(!of(&[1, 2]).excludes(&of(&[2, 3])));
    }

    #[test]
    fn job_waits_neither_for_a_service_nor_for_its_submitter() {
        let plain = lost_with(Spec::default(), &[1, 2]);
        assert!(lost_with(Spec { restart: true, ..Spec::default() }, &[1, 2]).is_empty());
        assert!(!lost_with(Spec { submitter_jobs: vec![ObjectId(2)], ..Spec::default() }, &[1, 2]).excludes(&plain));
    }
}
