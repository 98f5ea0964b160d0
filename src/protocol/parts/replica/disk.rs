//! `Replica` commits its changes, and makes the node read-only while the disk is full or stalled.

use flockwork_model::file::PIECE_BYTES;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::member::{PartitionSet, Status};
use flockwork_model::restart::RestartStage;
use flockwork_model::stored::Disk;
use flockwork_model::sync_report::{Defects, DiskPace};
use flockwork_model::time::Now;

use super::Replica;
use super::full_disk::FullDiskStep;
use crate::effect::Commit;
use crate::parts::cluster::Cluster;
use crate::sabotage::Bug;

impl Replica {
    /// Call this only when no other work is left, so that the commit has as many changes as possible.
    pub(crate) fn poll_commit(&mut self, cluster: &Cluster, now: Now) -> Option<Commit> {
        if cluster.is_leaving() || cluster.intake().stage() == Some(RestartStage::Announced) {
            self.storage_queue.end_delay();
        }
        self.storage_queue.poll_commit(cluster.clock().corrected(now), &self.records, &self.blobs)
    }

    /// Handles the success of commit `number`: its contents are on disk.
    pub(crate) fn handle_committed(&mut self, cluster: &Cluster, now: Now, number: u64) {
        let durable = self.storage_queue.handle_committed(number);
        for found in self.blobs.handle_stored(&durable.blobs) {
            self.continue_after_blob(cluster, now, found);
        }
        for (job, revision) in durable.records {
            self.replication.handle_stored_here(job, revision);
            self.check_copies(cluster, now, job);
        }
        self.full_disk.handle_success(now.moment);
    }

    /// Handles the failure of commit `number` because the disk is full.
    pub(crate) fn handle_commit_failed(&mut self, cluster: &mut Cluster, now: Now, number: u64) {
        self.storage_queue.handle_commit_failed(number);
        self.full_disk.handle_failure(now.moment);
        cluster.set_read_only(now, true);
    }

    /// Writes or serves again, when the pause after a full disk is over.
    pub(crate) fn retry_full_disk(&mut self, cluster: &mut Cluster, now: Now) {
        match self.full_disk.handle_timeout(now.moment) {
            Some(FullDiskStep::Retry) => self.storage_queue.resume(),
            Some(FullDiskStep::Recovery) => cluster.set_read_only(now, self.disk_pace() == DiskPace::Stalled),
            None => {}
        }
    }

    /// Compares the pace of the disk with those in the `reports` of the other nodes.
    pub(crate) fn time_disk<'a>(
        &mut self,
        cluster: &mut Cluster,
        now: Now,
        reports: impl Iterator<Item = (NodeId, &'a Defects)>,
    ) {
        let others = reports.filter_map(|(node, defects)| {
            let member = cluster.view().get(&node).filter(|member| member.is_live())?;
            let is_replica = member.info.status == Status::Serving || defects.disk == DiskPace::Stalled;
            (is_replica && !cluster.ring().is_part_time(node)).then_some(defects.disk)
        });
        let was_stalled = self.disk_pace() == DiskPace::Stalled;
        let commit = self.storage_queue.is_committing().then(|| self.storage_queue.commits() + 1);
        self.slow_disk.update(now.moment, commit, others);
        let is_stalled = self.disk_pace() == DiskPace::Stalled;
        if is_stalled != was_stalled && !cluster.has_bug(Bug::ServeWithStalledDisk) {
            cluster.set_read_only(now, is_stalled || self.full_disk.is_full());
        }
        if self.slow_disk.take_due_trial(now.moment) {
            self.save_clock(cluster);
        }
    }

    pub(crate) fn disk_pace(&self) -> DiskPace {
        self.slow_disk.pace()
    }

    pub(crate) fn has_slow_writes(&self) -> bool {
        self.slow_disk.has_slow_writes()
    }

    /// Gives up the pieces in commit `number`, because they would fill the disk.
    pub(crate) fn refuse_pieces(&mut self, cluster: &Cluster, now: Now, number: u64) {
        self.storage_queue.handle_commit_failed(number);
        self.storage_queue.resume();
        self.full_disk.handle_nearly_full(now.moment);
        // The requests that wait for copies of these pieces get their answers at once.
        let deadline = Now { moment: now.moment + cluster.config().timing.acknowledge_within, ..now };
        let pieces: Vec<ObjectId> = self.storage_queue.unsaved().filter(|file| self.is_unstored_piece(*file)).collect();
        for file in pieces {
            self.check_copies(cluster, deadline, file);
            self.drop_record(file);
        }
    }

    /// Whether this is a piece of a file whose bytes are not on disk yet.
    fn is_unstored_piece(&self, file: ObjectId) -> bool {
        let held = self.records.get(file).filter(|held| held.summary.is_file() && held.summary.names_blobs());
        held.is_some_and(|held| held.record().blobs().iter().any(|blob| self.blobs.unstored(blob.id).is_some()))
    }

    /// Takes new files again, if this measurement shows enough space.
    pub(crate) fn handle_disk(&mut self, disk: &Disk) {
        if disk.free > 2 * disk.reserved + PIECE_BYTES as u64 {
            self.full_disk.handle_space();
        }
    }

    /// For a while, this node takes no new files.
    pub(crate) fn note_nearly_full_disk(&mut self, now: Now) {
        self.full_disk.handle_nearly_full(now.moment);
    }

    pub(crate) fn set_low_reserve(&mut self, is_low: bool) {
        self.full_disk.has_low_reserve = is_low;
    }

    /// Handles a measurement of the disk: people with the role `submit` share `bytes` free bytes.
    pub(crate) fn handle_free_disk(&mut self, bytes: u64) {
        self.full_disk.free_bytes_for_people = Some(bytes);
    }

    /// Returns the partitions of which this node holds records, or may hold some after a restart. On a full disk,
    /// dropped records stay until the disk accepts writes again.
    pub(crate) fn held_or_on_disk(&self) -> PartitionSet {
        let mut held = self.records.partitions_held().clone();
        self.storage_queue.unsaved().for_each(|job| held.insert(self.records.partition_of(job)));
        held
    }
}
