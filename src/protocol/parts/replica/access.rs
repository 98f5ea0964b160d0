//! `Replica` lets other parts read its state machines, and give them these inputs only.
//!
//! The method that each input calls has its documentation.

use flockwork_model::blob::BlobId;
use flockwork_model::id::{AttemptKey, NodeId, ObjectId, Partition};
use flockwork_model::job::Version;
use flockwork_model::time::Moment;

use super::equal_copies::InSyncReplicas;
use super::full_disk::FullDisk;
use super::receipts::CopyWaiter;
use super::{Replica, ReplicaEvent};
use crate::blobs::Blobs;
use crate::copies::merge_log::MergeLog;
use crate::counters::RecordCounters;
use crate::job_statistics::JobStatistics;
use crate::records::{Held, Records};
use crate::replication::Replication;
use crate::reported_outcomes::ReportedOutcomes;
use crate::storage_queue::{Outgoing, StorageQueue};
use crate::unlisted_holders::UnlistedHolders;

impl Replica {
    pub(crate) fn records(&self) -> &Records {
        &self.records
    }

    pub(crate) fn merge_log(&self) -> &MergeLog {
        &self.merge_log
    }

    pub(crate) fn blobs(&self) -> &Blobs {
        &self.blobs
    }

    pub(crate) fn reported_outcomes(&self) -> &ReportedOutcomes {
        &self.reported_outcomes
    }

    pub(crate) fn storage_queue(&self) -> &StorageQueue {
        &self.storage_queue
    }

    pub(crate) fn full_disk(&self) -> &FullDisk {
        &self.full_disk
    }

    pub(crate) fn replication(&self) -> &Replication<CopyWaiter> {
        &self.replication
    }

    pub(crate) fn in_sync_replicas(&self) -> &InSyncReplicas {
        &self.in_sync_replicas
    }

    pub(crate) fn unlisted_holders(&self) -> &UnlistedHolders {
        &self.unlisted_holders
    }

    pub(crate) fn counters(&self) -> RecordCounters {
        self.counters
    }

    pub(crate) fn statistics(&self) -> &JobStatistics {
        &self.statistics
    }

    pub(crate) fn poll_event(&mut self) -> Option<ReplicaEvent> {
        self.events.pop_front()
    }

    pub(crate) fn waiting_events(&self) -> usize {
        self.events.len()
    }

    pub(crate) fn emit(&mut self, outgoing: impl Into<Outgoing>) {
        self.storage_queue.send(outgoing);
    }

    pub(crate) fn emit_when_stored(&mut self, outgoing: impl Into<Outgoing>) {
        self.storage_queue.send_when_stored(outgoing);
    }

    pub(crate) fn poll_outgoing(&mut self) -> Option<Outgoing> {
        self.storage_queue.poll()
    }

    pub(crate) fn schedule_review(&mut self, job: ObjectId, at: Option<Moment>) {
        self.records.schedule_review(job, at);
    }

    pub(crate) fn take_due_review(&mut self, now: Moment) -> Option<ObjectId> {
        self.records.take_due_review(now)
    }

    pub(crate) fn unpack_cached(&mut self, job: ObjectId) -> Option<Held<'_>> {
        self.records.unpack_cached(job)
    }

    pub(crate) fn evict_idle(&mut self, slots_of_cluster: usize) {
        self.records.size_cache(slots_of_cluster);
        self.records.evict_idle();
    }

    pub(crate) fn push_once(&mut self, job: ObjectId, to: NodeId) {
        self.replication.push_once(job, to);
    }

    pub(crate) fn stop_pushing(&mut self, job: ObjectId) {
        self.replication.forget(job);
    }

    pub(crate) fn handle_node_down(&mut self, node: NodeId) {
        self.replication.handle_node_down(node);
    }

    pub(crate) fn handle_node_returned(&mut self, node: NodeId) {
        self.blobs.handle_node_returned(node);
    }

    pub(crate) fn note_likely_holder(&mut self, id: BlobId, from: NodeId) {
        self.blobs.note_likely_holder(id, from);
    }

    pub(crate) fn drop_unreferenced_blobs(&mut self) {
        self.blobs.drop_unreferenced_content();
    }

    pub(crate) fn note_comparison(&mut self, partition: Partition, peer: NodeId, agreed: Option<Version>) -> bool {
        self.in_sync_replicas.note(partition, peer, agreed)
    }

    pub(crate) fn retain_comparisons(&mut self, partition: Partition, peers: &[NodeId]) {
        self.in_sync_replicas.retain(partition, peers);
    }

    pub(crate) fn take_waiting_starts(&mut self) -> Vec<AttemptKey> {
        self.storage_queue.take_waiting_starts()
    }
}
