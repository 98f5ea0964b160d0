//! `Replica` says whether the memory and the disk of this node have room for more records and blobs of a person.

use flockwork_model::id::ObjectId;
use flockwork_model::job::Submission;
use flockwork_model::packed::Submitter;

use super::Replica;
use crate::parts::cluster::Cluster;
use crate::quotas::{Exceeded, QuotaHolder};
use crate::records::{Held, Records};

/// A node accepts jobs with much input until they use the memory that it offers to jobs, divided by this number.
const INPUT_MEMORY_DIVISOR: u64 = 4;

/// A node takes copies of a person's blobs up to this multiple of the quota. Several nodes can accept blobs at the same time.
const COPY_QUOTA_FACTOR: u64 = 4;

impl Replica {
    /// Whether a new job or directory has much input, and such records already use their share of this node's memory.
    pub(crate) fn has_no_memory_for(&self, cluster: &Cluster, submission: &Submission) -> bool {
        // Zero means that the memory of the machine is not known.
        let limit = cluster.config().capacity.memory.bytes / INPUT_MEMORY_DIVISOR;
        let used_by = |holder| self.records.quotas().usage(holder).large_bytes;
        let of_jobs = self.records.large_bytes() - used_by(QuotaHolder::Files);
        let is_used_up = match Submitter::name_hash_of(&submission.spec) {
            _ if submission.file.is_some() => used_by(QuotaHolder::Files) >= limit / 4,
            // One person leaves something for the others, and all of them leave half for administrators.
            Some(person) => used_by(QuotaHolder::Person(person)) >= limit / 4 || of_jobs >= limit / 2,
            None => of_jobs >= limit,
        };
        limit > 0 && is_used_up && Records::is_large(submission)
    }

    /// Returns the limit that forbids a further record of the holder.
    pub(crate) fn exceeded_quota(&self, cluster: &Cluster, holder: QuotaHolder, is_task: bool) -> Option<Exceeded> {
        let exceeded = self.records.quotas().exceeded(holder, is_task, cluster.config().capacity.memory.bytes);
        exceeded.or_else(|| (!self.has_disk_for(holder, 0, 1)).then_some(Exceeded::Disk))
    }

    /// Whether `factor` times the quota of a person allows `bytes` more on this node's disk. Files have
    /// [a rule of their own](Self::refuse_pieces).
    fn has_disk_for(&self, holder: QuotaHolder, bytes: u64, factor: u64) -> bool {
        let (QuotaHolder::Person(_), Some(free)) = (holder, self.full_disk.free_bytes_for_people) else { return true };
        // The database writes new bytes twice, first to its log.
        let unwritten = 2 * (bytes + self.blobs.bytes_in_transit());
        self.records.quotas().usage(holder).disk_bytes / factor + unwritten < free
    }

    /// Whether this node may store a blob of `bytes` bytes for the job.
    pub(crate) fn may_store_blob(&self, job: ObjectId, bytes: u64) -> bool {
        let holder = self.records.get(job).and_then(|held| held.quota_holder());
        holder.is_none_or(|holder| self.has_disk_for(holder, bytes, 1))
    }

    /// Whether this node may copy a blob of the job from another node.
    pub(super) fn may_copy_blob(&self, job: ObjectId) -> bool {
        let holder = self.records.get(job).and_then(|held| held.quota_holder());
        holder.is_none_or(|holder| self.has_disk_for(holder, 0, COPY_QUOTA_FACTOR))
    }

    /// Whether a new job would take the space that reading and removing need. Beside other replicas, a node may become read-only.
    pub(crate) fn must_spare_reserve(&self, cluster: &Cluster, job: ObjectId) -> bool {
        self.full_disk.has_low_reserve && cluster.ring().other_replicas(self.records.partition_of(job)).next().is_none()
    }

    /// Returns why an array or a schedule must wait with further tasks, as a text for users.
    pub(crate) fn reason_to_hold_tasks(&self, cluster: &Cluster, array: ObjectId) -> Option<&'static str> {
        if self.must_spare_reserve(cluster, array) {
            return Some("the disk of its owner is full: it continues when there is space");
        }
        if self.has_no_memory_for_tasks(cluster, array) {
            return Some("its owner has no memory for more large tasks: give their input as a file, with `--in FILE`");
        }
        let holder = self.records.get(array)?.quota_holder()?;
        Some(match self.exceeded_quota(cluster, holder, true)? {
            Exceeded::Memory => "the jobs of its submitter use all their memory: it continues when some are deleted",
            Exceeded::Disk => "the disk of its owner is too full for its submitter: it continues when there is space",
            Exceeded::Unfinished => "its submitter has too many unfinished jobs: it continues when some have ended",
        })
    }

    /// Whether the tasks of a person with a token are large, and this node has no memory for them.
    fn has_no_memory_for_tasks(&self, cluster: &Cluster, array: ObjectId) -> bool {
        let newest = self.newest_task(array).filter(Held::is_heavy).map(|held| held.record());
        newest
            .is_some_and(|task| task.spec().submitted_by.is_some() && self.has_no_memory_for(cluster, &task.submission))
    }
}
