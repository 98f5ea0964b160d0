//! `Replica` stores the records of files, and adds uses to them.

use std::sync::Arc;

use flockwork_model::blob::Blob;
use flockwork_model::id::{Clock, ObjectId};
use flockwork_model::job::{Job, Submission};
use flockwork_model::request::SubmitOutcome;
use flockwork_model::spec::Durability;
use flockwork_model::stored::FileRequest;
use flockwork_model::time::Now;

use super::Replica;
use super::receipts::WrittenRecord;
use crate::parts::cluster::Cluster;
use crate::unknown_job::unknown_job;

impl Replica {
    /// Stores the record of a file, with the bytes of a piece. If the file exists, keeps it for longer.
    pub(crate) fn store_file(
        &mut self,
        cluster: &Cluster,
        now: Now,
        id: ObjectId,
        submission: Arc<Submission>,
        blob: Option<Blob>,
        usage: &FileRequest,
    ) -> WrittenRecord {
        let has_new_bytes = blob.is_some();
        let came = blob.map(|blob| self.blobs.add_own_content(blob)).unwrap_or_default();
        self.save_received_blobs(cluster, now, &came);
        let existed = self.records.get(id).is_some();
        if !usage.is_repeated || !self.has_file(id) {
            self.write_use(cluster, now, id, submission, usage);
        }
        self.blobs.drop_unreferenced_content();
        let partition = self.records.partition_of(id);
        // The receipt lists this node also if it has only the record of the piece.
        let lacks_bytes = self.records.get(id).is_some_and(|held| held.lacks_blobs);
        let wanted = cluster.copies_wanted(Durability::Majority, partition) + u32::from(lacks_bytes);
        if has_new_bytes || self.piece_repair.complete_copies(cluster.ring(), partition) + 1 < wanted as usize {
            self.replication.set_awaited(id);
        }
        // Each piece of a large file would wait for a replica that is off.
        self.ensure_pushed(cluster, now, id, wanted.min(self.targets(cluster, id).len() as u32 + 1), existed)
    }

    fn write_use(
        &mut self,
        cluster: &Cluster,
        now: Now,
        id: ObjectId,
        submission: Arc<Submission>,
        usage: &FileRequest,
    ) {
        let (known, dot) = (self.records.get(id).map(|held| Arc::unwrap_or_clone(held.record())), self.next_dot());
        let retention = cluster.config().file_retention;
        let mut record = known.unwrap_or_else(|| Job { clock: Clock::new(), ..Job::new(id, submission, dot) });
        record.add_use(dot, cluster.clock().latest(now), retention, usage);
        self.save_and_push(cluster, now, record);
    }

    /// Adds a use to a file that this node has.
    pub(crate) fn use_file(
        &mut self,
        cluster: &Cluster,
        now: Now,
        id: ObjectId,
        usage: &FileRequest,
    ) -> Result<WrittenRecord, SubmitOutcome> {
        let Some(record) = self.records.get(id).filter(|_| self.has_file(id)).map(|held| held.record()) else {
            return Err(SubmitOutcome::Refused(unknown_job(id.into(), cluster.view())));
        };
        Ok(self.store_file(cluster, now, id, Arc::clone(&record.submission), None, usage))
    }

    /// Whether this node has the record of a file that is not freed.
    pub(crate) fn has_file(&self, id: ObjectId) -> bool {
        self.records.get(id).is_some_and(|held| held.summary.is_file() && !held.record().is_freed())
    }
}
