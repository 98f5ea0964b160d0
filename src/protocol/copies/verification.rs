//! `Verification` lets a draining node drop its blobs only after the other replicas have read theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::time::Moment;
use flockwork_model::wire::Message;

/// The blobs about which one question asks. Each record counts with [`MIN_BYTES`] at least.
const MAX_ASKED_BYTES: u64 = 64 << 20;
const MIN_BYTES: u64 = 64 << 10;
const RESEND_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Verification {
    replicas: BTreeMap<NodeId, Replica>,
    /// The questions of draining nodes, and whether their blobs are being read.
    questions: BTreeMap<NodeId, (Vec<ObjectId>, bool)>,
}

#[derive(Debug, Default)]
struct Replica {
    /// Records, with the size of their blobs.
    unverified: BTreeMap<ObjectId, u64>,
    verified: BTreeSet<ObjectId>,
    ask_at: Moment,
}

impl Verification {
    /// Returns whether `node` has verified its copy. If not, it will be asked.
    pub(crate) fn require(&mut self, node: NodeId, job: ObjectId, bytes: u64) -> bool {
        let replica = self.replicas.entry(node).or_default();
        let is_verified = replica.verified.contains(&job);
        replica.unverified.extend((!is_verified).then_some((job, bytes.max(MIN_BYTES))));
        is_verified
    }

    /// Forgets the replicas on which this node no longer counts. Returns the records that waited for them.
    pub(crate) fn forget(&mut self, is_gone: impl Fn(NodeId) -> bool) -> Vec<ObjectId> {
        self.replicas.extract_if(.., |node, _| is_gone(*node)).flat_map(|(_, it)| it.unverified.into_keys()).collect()
    }

    pub(crate) fn poll_question(&mut self, now: Moment) -> Option<(NodeId, Message)> {
        let (node, replica) = self.replicas.iter_mut().find(|(_, it)| it.ask_at <= now && !it.unverified.is_empty())?;
        replica.ask_at = now + RESEND_DELAY;
        let jobs = replica
            .unverified
            .iter()
            .scan(0, |sum, (job, bytes)| (std::mem::replace(sum, *sum + bytes) < MAX_ASKED_BYTES).then_some(*job));
        Some((*node, Message::Verify { jobs: jobs.collect() }))
    }

    pub(crate) fn handle_answer(&mut self, now: Moment, from: NodeId, jobs: &[ObjectId]) {
        let Some(replica) = self.replicas.get_mut(&from) else { return };
        for job in jobs.iter().filter(|job| replica.unverified.remove(job).is_some()) {
            replica.verified.insert(*job);
            replica.ask_at = now;
        }
    }

    pub(crate) fn handle_question(&mut self, from: NodeId, jobs: Vec<ObjectId>) {
        self.questions.entry(from).or_insert((jobs, false));
    }

    /// Returns a question whose blobs must be read now.
    pub(crate) fn poll_read(&mut self) -> Option<(NodeId, &[ObjectId])> {
        let (node, (jobs, is_read)) = self.questions.iter_mut().find(|(_, (_, is_read))| !is_read)?;
        *is_read = true;
        Some((*node, jobs))
    }

    pub(crate) fn take_question(&mut self, from: NodeId) -> Vec<ObjectId> {
        self.questions.remove(&from).unwrap_or_default().0
    }
}
