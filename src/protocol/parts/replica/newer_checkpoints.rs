//! `Replica` replaces a checkpoint only when it has the content of the newer one.
//!
//! A pushed record can refer to a checkpoint whose content is still on the executor only. If this node merged the
//! record as it is, it would delete the earlier checkpoint. If the executor then failed, both checkpoints would be
//! lost.
//!
//! So this node keeps its checkpoint and merges the rest of the record. It fetches the new content, and then takes the
//! new checkpoint over. Until then it does not acknowledge the push, and as owner it does not place the job.

use std::sync::Arc;

use flockwork_model::blob::BlobId;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::report::Checkpoint;
use flockwork_model::time::{Moment, Now};
use flockwork_model::unknown::Extended;

use super::{Replica, ReplicaEvent};
use crate::parts::cluster::Cluster;
use crate::pods::CHECKPOINT_FETCH_TIMEOUT;

/// The newest checkpoint of a job, whose content this node is fetching.
#[derive(Debug)]
pub(super) struct NewerCheckpoint {
    pub(super) checkpoint: Box<Extended<Checkpoint>>,
    /// Until when the owner waits for it before it places the job.
    pub(super) until: Moment,
}

impl Replica {
    /// Returns the pushed record, with this node's checkpoint instead of a newer one whose content is missing.
    ///
    /// The caller does this only if the sender has the content. If no node has it, the record is merged as it is, or
    /// the replicas would never become equal.
    pub(super) fn keep_checkpoint_until_fetched(&mut self, now: Now, from: NodeId, record: Arc<Job>) -> Arc<Job> {
        let job = record.id;
        let Some(newer) = record.checkpoint.as_ref().filter(|newer| !self.blobs.is_here(newer.blob.id)) else {
            return record;
        };
        let known = self.records.get(job).filter(|held| !held.is_final());
        let known = known.and_then(|held| held.record().checkpoint.clone());
        let Some(known) = known.filter(|known| known < newer && self.blobs.is_here(known.blob.id)) else {
            return record;
        };
        if record.is_final() || record.validate().is_err() {
            return record;
        }
        let awaited = self.newer_checkpoints.get(&job);
        if awaited.is_none_or(|awaited| awaited.checkpoint < *newer) {
            let until = awaited.map_or(now.moment + CHECKPOINT_FETCH_TIMEOUT, |awaited| awaited.until);
            let awaited = NewerCheckpoint { checkpoint: newer.clone(), until };
            self.change_blob_references(job, |replica| _ = replica.newer_checkpoints.insert(job, awaited));
        }
        self.blobs.note_likely_holder(newer.blob.id, from);
        let mut record = Arc::unwrap_or_clone(record);
        // A copy that lacks the attempt of this node's checkpoint would not be valid with it.
        record.checkpoint = Some(known).filter(|known| record.attempts.contains_key(&known.claim));
        Arc::new(record)
    }

    /// Takes over an awaited checkpoint whose content has arrived, or forgets it if no live node has the content.
    pub(super) fn resolve_newer_checkpoint(&mut self, cluster: &Cluster, now: Now, job: ObjectId, id: BlobId) {
        let Some(awaited) = self.newer_checkpoints.get(&job).filter(|awaited| awaited.checkpoint.blob.id == id) else {
            return;
        };
        let newer = awaited.checkpoint.clone();
        if self.blobs.is_here(id)
            && let Some(held) = self.records.get(job).filter(|held| !held.is_final())
            && held.record().checkpoint.as_ref().is_none_or(|known| *known < newer)
        {
            let mut record = Job::clone(&held.record());
            record.checkpoint = Some(newer);
            self.save_record(cluster, now, Arc::new(record));
        }
        self.change_blob_references(job, |replica| _ = replica.newer_checkpoints.remove(&job));
        self.events.push_back(ReplicaEvent::Reconsider(job));
    }

    /// Until when this node, as owner, must not place the job, because a newer checkpoint is on its way.
    pub(crate) fn expects_checkpoint_until(&self, now: Moment, job: ObjectId) -> Option<Moment> {
        self.newer_checkpoints.get(&job).map(|awaited| awaited.until).filter(|until| *until > now)
    }

    pub(crate) fn awaited_checkpoint(&self, job: ObjectId) -> Option<&Checkpoint> {
        self.newer_checkpoints.get(&job).map(|awaited| &**awaited.checkpoint)
    }
}
