//! `Replica` keeps the blobs that its job records refer to, and notes those that are missing.
//!
//! - A blob (checkpoint, result or log tail) is kept while a record or a starting pod refers to it. It is deleted with
//!   the last reference.
//! - This node acknowledges a pushed record only when it has all blobs of the record, or no live node has them.
//! - An attempt waits for its checkpoint before it starts.
//!
//! [`Blobs`](crate::blobs::Blobs) counts the references and chooses which node to ask. This file connects it
//! with the records.

use std::collections::BTreeSet;

use flockwork_model::blob::{Blob, BlobId, BlobRef};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::time::Now;

use super::fetches::classify_blobs;
use super::{Replica, ReplicaEvent};
use crate::parts::cluster::Cluster;

impl Replica {
    /// Updates the references to blobs before `record` replaces the record that is held.
    pub(super) fn update_blob_references(&mut self, job: ObjectId, record: &Job) {
        let before = self.blobs_of(job);
        let after = record.blobs().into_iter().chain(self.other_checkpoints(job)).collect();
        for id in self.blobs.update_references(job, &before, &after) {
            self.storage_queue.save_blob(id);
        }
    }

    pub(super) fn remove_blob_references(&mut self, job: ObjectId) {
        let before = self.blobs_of(job);
        self.newer_checkpoints.remove(&job);
        let after = self.other_checkpoints(job).collect();
        for id in self.blobs.update_references(job, &before, &after) {
            self.storage_queue.save_blob(id);
        }
        self.unacknowledged_pushes.remove(&job);
    }

    /// Sets the checkpoints that the starting pods of a job have yet to read. They stay, also if the record gets a newer one.
    pub(crate) fn keep_for_pods(&mut self, job: ObjectId, checkpoints: Vec<BlobRef>) {
        self.change_blob_references(job, |replica| {
            if checkpoints.is_empty() {
                replica.unread_checkpoints.remove(&job);
            } else {
                replica.unread_checkpoints.insert(job, checkpoints);
            }
        });
    }

    /// Runs `change`, which adds or removes references to blobs outside of the job's record.
    pub(super) fn change_blob_references(&mut self, job: ObjectId, change: impl FnOnce(&mut Self)) {
        let before = self.blobs_of(job);
        change(self);
        let after = self.blobs_of(job);
        for id in self.blobs.update_references(job, &before, &after) {
            self.storage_queue.save_blob(id);
        }
    }

    /// The checkpoints of the job that are needed although its record may not refer to them.
    fn other_checkpoints(&self, job: ObjectId) -> impl Iterator<Item = BlobRef> {
        let newer = self.newer_checkpoints.get(&job).map(|newer| newer.checkpoint.blob);
        newer.into_iter().chain(self.unread_checkpoints.get(&job).into_iter().flatten().copied())
    }

    fn blobs_of(&self, job: ObjectId) -> BTreeSet<BlobRef> {
        let held = self.records.get(job).filter(|held| held.summary.names_blobs());
        let named = held.map(|held| held.record().blobs()).unwrap_or_default();
        named.into_iter().chain(self.other_checkpoints(job)).collect()
    }

    pub(super) fn update_missing_blobs(&mut self, cluster: &Cluster, job: ObjectId) {
        let lacking = self.blobs_of(job).iter().any(|name| self.blobs.is_missing(name.id));
        self.records.set_lacks_blobs(job, lacking);
        if lacking {
            classify_blobs(&mut self.blobs, &self.records, job);
        }
        if !lacking && self.unacknowledged_pushes.contains_key(&job) && self.keeps_record(cluster, job) {
            // The record with missing blobs was replaced by one without.
            self.request_push(cluster, job);
        }
    }

    pub(crate) fn expects_blobs(&self, job: ObjectId) -> bool {
        self.blobs.missing_count() > 0 && self.blobs_of(job).iter().any(|name| self.blobs.may_arrive(name.id))
    }

    /// Asks `node` first for the missing blobs of these records.
    pub(crate) fn expect_blobs_from(&mut self, node: NodeId, jobs: &[ObjectId]) {
        for held in jobs.iter().filter_map(|job| self.records.get(*job)).filter(|held| held.lacks_blobs) {
            for blob in held.record().blobs() {
                self.blobs.note_likely_holder(blob.id, node);
            }
        }
    }

    /// Whether a record of this node lacks the blob, and may get it.
    pub(crate) fn misses_blob(&self, id: BlobId) -> bool {
        self.blobs.is_missing(id) && self.blobs.jobs_of(id).into_iter().any(|job| self.may_copy_blob(job))
    }

    /// Takes a blob that this node has fetched for a client, so that it need not be fetched again.
    pub(crate) fn handle_read_blob(&mut self, cluster: &Cluster, now: Now, blob: Blob) {
        let came = self.blobs.add_content([blob]);
        self.blobs.drop_unreferenced_content();
        self.save_received_blobs(cluster, now, &came);
    }

    /// Handles a blob that was damaged on disk and deleted.
    pub(crate) fn handle_blob_damaged(&mut self, cluster: &Cluster, id: BlobId) {
        self.blobs.handle_damaged(id);
        for job in self.blobs.jobs_of(id) {
            self.update_missing_blobs(cluster, job);
        }
    }

    /// Keeps blobs of a pod of this node. The next change of its record must refer to them.
    pub(crate) fn keep_own_blobs(&mut self, cluster: &Cluster, now: Now, blobs: impl IntoIterator<Item = Blob>) {
        for blob in blobs {
            let came = self.blobs.add_own_content(blob);
            self.save_received_blobs(cluster, now, &came);
        }
    }

    /// Saves blobs that were missing, and continues what waited for them.
    pub(super) fn save_received_blobs(&mut self, cluster: &Cluster, now: Now, came: &[BlobId]) {
        for id in came {
            self.storage_queue.save_blob(*id);
            // A record counts as stored only when its blobs are, so it is saved again in the same commit.
            for job in self.blobs.jobs_of(*id) {
                self.storage_queue.save(job);
            }
            self.continue_after_blob(cluster, now, *id);
        }
    }

    /// Continues what waited for a blob. The blob has arrived, or no live node has it.
    pub(super) fn continue_after_blob(&mut self, cluster: &Cluster, now: Now, id: BlobId) {
        for job in self.blobs.jobs_of(id) {
            self.resolve_newer_checkpoint(cluster, now, job, id);
            self.update_missing_blobs(cluster, job);
            if !self.expects_blobs(job) {
                self.request_push(cluster, job);
            }
            self.events.push_back(ReplicaEvent::BlobSettled(job));
        }
    }
}
