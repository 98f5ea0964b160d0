//! `Repair` drops a misplaced copy when the replicas have confirmed theirs.
//!
//! A draining node first has the replicas read the blobs: see [`Verification`](crate::copies::verification::Verification).

use flockwork_model::blob::BlobId;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::Message;

use super::Repair;
use crate::effect::Effect;
use crate::parts::base::Base;
use crate::pods::Pods;
use crate::sabotage::Bug;

impl Repair {
    /// Ends the replication of a record when all its targets have confirmed it. Also drops this node's copy if the ring
    /// gives the record to other nodes, they have enough copies, no attempt runs here, and this node is not stopping.
    pub(crate) fn drop_if_confirmed(&mut self, base: &mut Base, pods: &Pods, now: Now, job: ObjectId) {
        if !base.replica.replication().is_spreading(job) || !base.replica.replication().is_complete(job) {
            return;
        }
        let Some(held) = base.replica.records().get(job) else {
            return;
        };
        let partition = base.replica.records().partition_of(job);
        let active = base.cluster.ring().active_replicas(partition);
        let keep = active.is_empty()
            || base.cluster.has_bug(Bug::KeepMisplacedCopies)
            || base.cluster.is_replica_after_restart(partition)
            || base.cluster.has_too_few_copies(partition)
            || pods.runs(job)
            || held.runs_on(base.cluster.info());
        if keep && !active.contains(&base.cluster.id()) {
            return;
        }
        if !keep && self.awaits_verification(base, job) {
            return;
        }
        base.replica.stop_pushing(job);
        if !keep && (!base.cluster.is_leaving() || base.cluster.has_bug(Bug::DropCopiesAtStop)) {
            self.rebalance.handle_handoff();
            base.replica.drop_handed_off_copy(&base.cluster, now, job);
        }
    }

    /// Whether this draining node must keep a copy that the other replicas have confirmed, but not read.
    fn awaits_verification(&mut self, base: &Base, job: ObjectId) -> bool {
        let held = base
            .replica
            .records()
            .get(job)
            .filter(|held| base.cluster.is_draining() && held.summary.names_blobs() && !held.lacks_blobs);
        let Some(bytes) = held.map(|held| held.record().blobs().iter().map(|blob| blob.size).sum()) else {
            return false;
        };
        let is_member = |node: &NodeId| base.cluster.view().contains_key(node);
        let replicas: Vec<NodeId> =
            base.replica.permanent_targets(&base.cluster, job).into_iter().filter(is_member).collect();
        replicas.into_iter().filter(|node| !self.verification.require(*node, job, bytes)).count() > 0
    }

    /// Returns whether any replica was asked.
    pub(super) fn ask_for_verification(&mut self, base: &mut Base, now: Moment) -> bool {
        let is_draining = base.cluster.is_draining();
        base.agenda.reconsider_all(self.verification.forget(|node| !is_draining || !base.cluster.is_live(node)));
        let mut has_asked = false;
        while let Some((to, question)) = self.verification.poll_question(now) {
            has_asked = true;
            base.replica.send(&base.cluster, to, question);
        }
        has_asked
    }

    pub(crate) fn handle_verified_copies(&mut self, base: &mut Base, now: Moment, from: NodeId, jobs: Vec<ObjectId>) {
        self.verification.handle_answer(now, from, &jobs);
        base.agenda.reconsider_all(jobs);
    }

    /// Has the blobs of these records read from the disk, for a draining node.
    pub(crate) fn begin_to_verify(&mut self, base: &mut Base, from: NodeId, jobs: Vec<ObjectId>) {
        self.verification.handle_question(from, jobs);
        while let Some((asker, jobs)) = self.verification.poll_read() {
            let records = jobs.iter().filter_map(|job| base.replica.records().get(*job));
            let blobs = records.flat_map(|held| held.record().blobs()).collect();
            base.replica.emit(Effect::VerifyBlobs { asker, blobs });
        }
    }

    /// Answers the draining node, and fetches the damaged blobs from it.
    pub(crate) fn handle_verified(&mut self, base: &mut Base, node: NodeId, damaged: &[BlobId]) {
        damaged.iter().for_each(|blob| base.replica.handle_blob_damaged(&base.cluster, *blob));
        let mut jobs = self.verification.take_question(node);
        base.replica.expect_blobs_from(node, &jobs);
        jobs.retain(|job| !base.replica.expects_blobs(*job) && base.replica.storage_queue().is_stored(*job));
        base.replica.send(&base.cluster, node, Message::Verified { jobs });
    }
}
