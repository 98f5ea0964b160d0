//! `Replica` stores the imported jobs of the partitions that this node owns.
//!
//! - A job that exists stays as it is. So a second import repeats no work and undoes no change.
//! - A task or a run is stored only as a part of its array or schedule. If that exists and is whole, a missing task has
//!   ended and expired.
//! - Delays and time limits count from the first submit, as after an outage.

use flockwork_model::export::records::ExportedJob;
use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::time::Now;

use super::Replica;
use super::receipts::WrittenRecord;
use crate::parts::cluster::Cluster;

impl Replica {
    /// Returns the record that makes the import of this job needless, if there is one.
    pub(crate) fn known_import(&mut self, cluster: &Cluster, now: Now, imported: &Job) -> Option<WrittenRecord> {
        let awaits_tasks = |job: ObjectId| Some(self.records.get(job)?.record().awaits_imported_tasks());
        let (id, existed) = match (awaits_tasks(imported.id), imported.submission.task_of) {
            (Some(true), _) if !imported.is_paused() => {
                self.write(cluster, now, imported.id, |record, dot| record.set_paused(dot, false, now.wall));
                (imported.id, false)
            }
            (Some(_), _) => (imported.id, true),
            (None, Some(task)) if awaits_tasks(task.array) == Some(false) => (task.array, true),
            (None, _) => return None,
        };
        let wanted = cluster.copies_wanted(imported.spec().durability, self.records.partition_of(id));
        Some(self.ensure_pushed(cluster, now, id, wanted, existed))
    }

    /// Stores a job that is new to this cluster, and returns its revision.
    pub(crate) fn store_import(&mut self, cluster: &Cluster, now: Now, imported: ExportedJob) -> u64 {
        let ExportedJob { record, blobs } = imported;
        for blob in blobs {
            let came = self.blobs.add_own_content(blob);
            self.save_received_blobs(cluster, now, &came);
        }
        // The limits of a task count from its creation, and its submit time is that of its array.
        let counts_from_submit = record.waits_for_a_time() && record.submission.task_of.is_none();
        let (id, age) = (record.id, now.wall.since(record.submission.submitted_at));
        let revision = self.save_and_push(cluster, now, record);
        self.blobs.drop_unreferenced_content();
        if counts_from_submit {
            self.records.set_known_since(id, now.moment - age);
        }
        revision
    }
}
