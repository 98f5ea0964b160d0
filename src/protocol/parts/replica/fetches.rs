//! `Replica` fetches missing blobs: first those for which work waits, and large pieces when their repair is due.

use std::collections::BTreeSet;

use flockwork_model::blob::{BlobId, BlobRef};
use flockwork_model::id::{NodeId, ObjectId, Partition};
use flockwork_model::job::Job;
use flockwork_model::stored::{MAX_SMALL_BLOB_BYTES, RepairBacklog, RepairPace};
use flockwork_model::sync_report::SyncReport;
use flockwork_model::time::{Moment, Now};

use super::Replica;
use crate::blobs::Blobs;
use crate::copies::fetch_queue::FetchClass;
use crate::copies::piece_repair::{DifferenceCause, SAFE_COPIES, Surroundings, deferral};
use crate::effect::{BlobFetchResult, Effect};
use crate::parts::cluster::Cluster;
use crate::records::Records;

impl Replica {
    /// Fetches missing blobs from other nodes. Returns whether there was anything to do.
    pub(crate) fn fetch_blobs(&mut self, cluster: &Cluster, now: Now) -> bool {
        let mut progress = false;
        let mut nowhere = Vec::new();
        while let Some((from, blob, repair)) = self.next_fetch(cluster, now.moment, &mut nowhere) {
            progress = true;
            let jobs = self.blobs.jobs_of(blob.id);
            let has_ended = |job: &ObjectId| self.records.get(*job).is_some_and(|held| held.state().is_terminal());
            let outcome = if repair.is_some() && !cluster.is_live(from) {
                // Each piece that this node has once offered would wait for a timeout.
                BlobFetchResult::Failed
            } else if jobs.iter().any(|job| self.may_copy_blob(*job)) {
                self.storage_queue.send(Effect::FetchBlob { from, blob, repair });
                continue;
            } else if jobs.iter().all(has_ended) {
                // The search continues later. An ended job must be sealed meanwhile, or it would never free its space.
                BlobFetchResult::Absent
            } else {
                BlobFetchResult::Failed
            };
            self.handle_blob(cluster, now, from, blob.id, outcome);
        }
        for id in nowhere {
            progress = true;
            self.continue_after_blob(cluster, now, id);
        }
        progress
    }

    fn next_fetch(
        &mut self,
        cluster: &Cluster,
        now: Moment,
        nowhere: &mut Vec<BlobId>,
    ) -> Option<(NodeId, BlobRef, Option<RepairPace>)> {
        let holders = |job| possible_holders(&self.records, cluster, job);
        if let Some((from, blob)) = self.blobs.poll_fetch(now, holders, nowhere) {
            return Some((from, blob, None));
        }
        let paused = self.blobs.paused_count();
        let next = self.piece_repair.poll_fetch(|partition| self.blobs.poll_repair(now, partition, holders, nowhere));
        if self.blobs.paused_count() > paused {
            self.piece_repair.handle_failed_search();
        }
        next.map(|(from, piece, pace)| (from, piece, Some(pace)))
    }

    /// Handles the result of an [`Effect::FetchBlob`].
    pub(crate) fn handle_blob(
        &mut self,
        cluster: &Cluster,
        now: Now,
        from: NodeId,
        id: BlobId,
        fetched: BlobFetchResult,
    ) {
        self.piece_repair.handle_fetched(id, &fetched);
        if self.blobs.handle_fetched(from, id, fetched) {
            self.save_received_blobs(cluster, now, &[id]);
        }
    }

    /// Notes that `from` has pushed a record, and has its blobs.
    pub(super) fn note_offered_blobs(&mut self, cluster: &Cluster, from: NodeId, record: &Job, is_awaited: bool) {
        let partition = self.records.partition_of(record.id);
        for blob in record.blobs() {
            self.blobs.note_holder(blob.id, from);
            if is_awaited {
                self.blobs.classify(blob, FetchClass::Awaited);
            } else if self.blobs.awaits_repair(blob.id) && !cluster.ring().active_replicas(partition).contains(&from) {
                self.piece_repair.handle_handoff(from, partition);
            }
        }
    }

    /// Decides which pieces are copied next, with the `reports` of the other members. Returns this node's backlog.
    pub(crate) fn review_repair<'a>(
        &mut self,
        cluster: &Cluster,
        now: Moment,
        reports: impl Iterator<Item = (NodeId, &'a SyncReport)>,
    ) -> RepairBacklog {
        let deferral = deferral(&cluster.config().timing);
        let around = Surroundings { now, ring: cluster.ring(), view: cluster.view(), deferral };
        self.piece_repair.handle_reports(reports);
        self.piece_repair.review(around, self.blobs.repair_bytes())
    }

    /// Whether `node`, which may be this one, has only the records of some pieces in the partition.
    pub(crate) fn lacks_pieces(&self, cluster: &Cluster, node: NodeId, partition: Partition) -> bool {
        if node == cluster.id() {
            self.blobs.repair_bytes().contains_key(&partition)
        } else {
            self.piece_repair.is_incomplete(node, partition)
        }
    }

    pub(crate) fn cause_of_missing_pieces(&self, cluster: &Cluster, partition: Partition) -> DifferenceCause {
        self.piece_repair.cause_of_missing_pieces(cluster.ring(), partition)
    }

    /// Whether a node that stops has to wait for no further copy. A replica may put off the third copy of a piece.
    pub(crate) fn is_safely_replicated(&self) -> bool {
        let is_safe_piece = |job: ObjectId| {
            let piece = self.records.get(job).filter(|held| held.is_piece());
            let copies = piece.and_then(|held| self.replication.known_copies(job, held.version));
            copies.is_some_and(|nodes| nodes.len() >= SAFE_COPIES)
        };
        self.storage_queue.is_settled() && self.replication.spreading().all(|(job, _)| is_safe_piece(job))
    }
}

/// Gives the missing blobs of a record their place in the queue.
pub(super) fn classify_blobs(blobs: &mut Blobs, records: &Records, job: ObjectId) {
    let Some(held) = records.get(job) else { return };
    for blob in held.record().blobs() {
        let class = if held.is_piece() && blob.size > MAX_SMALL_BLOB_BYTES {
            FetchClass::Repair(records.partition_of(job))
        } else if held.is_piece() || held.state().is_terminal() {
            FetchClass::Usual
        } else {
            FetchClass::Awaited
        };
        blobs.classify(blob, class);
    }
}

/// Returns the other live nodes that may have the blobs of a record.
fn possible_holders(records: &Records, cluster: &Cluster, job: ObjectId) -> BTreeSet<NodeId> {
    let record = records.get(job).map(|held| held.record());
    let attempts = record.iter().flat_map(|record| record.attempts.values());
    let executors = attempts.flat_map(|attempt| attempt.nodes());
    let source = record.as_ref().and_then(|record| Some(record.reused.as_ref()?.source));
    let reported = record.as_ref().and_then(|record| Some(record.submission.hook_of.as_ref()?.source));
    let jobs = [job].into_iter().chain(source).chain(reported);
    let nodes = jobs.flat_map(|job| cluster.ring().all_replicas(records.partition_of(job))).chain(executors);
    nodes.filter(|node| *node != cluster.id() && cluster.membership().is_live(*node)).collect()
}
