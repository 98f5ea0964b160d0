//! Stores this node's records in memory, with indexes that answer most questions without unpacking a record.
//!
//! - All changes go through [`Records::put`] and [`Records::remove`], which keep the indexes up to date.
//! - The digest of a partition is the XOR of its records' versions. It does not depend on the order of the changes, and
//!   each change costs one operation.
//! - Sealed records and stored files have a separate digest for each hour of expiry. Two nodes whose clocks differ can
//!   thus agree to ignore the same expired records.
//!
//! A node may store millions of jobs but works on few of them at a time. Therefore most records are packed
//! (`Packed`), each with a small [`Summary`] beside it. Records in use are kept unpacked in a cache:
//!
//! - [`Held::record`] reads a record. If the record is packed, the caller gets an unpacked copy, and the cache does not
//!   change.
//! - [`Records::unpack_cached`] puts the record into the cache. Call it before changing a record.
//! - The cache has room for the open tasks of an array. [`Records::evict_idle`] packs the other records that were
//!   not used since its last call.
//! - *Heavy* records are always packed. [`HeavyRecords`] keeps copies of a few.

mod entry;
mod invariants;
mod lists;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use self::entry::{Body, ChangeNumber, MAX_UNPACKED_RECORD_BYTES, is_heavy};
pub use self::entry::{Entry, Held, MAX_LIGHT_WEIGHT};
use self::lists::{IdHalves, ListPosition, Lists, join_id, split_id};
use crate::chunked_sorted_set::ChunkedSortedSet;
use crate::heavy_records::HeavyRecords;
use crate::queues::Queues;
use crate::quotas::Quotas;
use crate::sabotage::{Bug, Sabotage};
use crate::storage::file_index::FileIndex;
use flockwork_model::array::TaskCounts;
use flockwork_model::encoding;
use flockwork_model::id::{JobIdPrefix, ObjectId, Partition};
use flockwork_model::job::{CacheKey, Job, JobState, Submission, Version};
use flockwork_model::member::PartitionSet;
use flockwork_model::packed::{PackedRecord, Packer, Summary, weight_of};
use flockwork_model::request::ListCursor;
use flockwork_model::time::{CoarseMoment, Moment, Timestamp};

/// The maximum number of unpacked records in the cache, and the same in the largest clusters. Each takes about 2 KiB of memory.
const MAX_UNPACKED_RECORDS: usize = 8_192;
const MAX_UNPACKED_IN_LARGE_CLUSTER: usize = 65_536;
/// For each slot, one task of an array runs, one waits, and one has just ended.
const UNPACKED_PER_SLOT: usize = 3;
/// The number of records that stay unpacked even if they are idle. They take about half a megabyte. A node that stores
/// few jobs thus never packs or unpacks.
const MIN_UNPACKED_RECORDS: usize = 256;
/// So many records with one cache key are compared. Each repeated sweep adds one.
const MAX_EQUAL_RECORDS: usize = 64;
/// The review time of jobs that need no review until an event happens.
const NEVER: CoarseMoment = CoarseMoment::LAST;

/// All records that this node holds, with their indexes.
#[derive(Debug)]
pub struct Records {
    held: BTreeMap<ObjectId, Entry>,
    open: BTreeSet<ObjectId>,
    /// Ended jobs that are not sealed yet.
    to_seal: BTreeSet<ObjectId>,
    lists: Lists,
    /// The tasks of each array that this node holds, by the part of their IDs that they share.
    tasks: BTreeMap<u128, TaskCounts>,
    /// The arrays that this node holds, by the same part of the IDs of their tasks.
    arrays: BTreeMap<u128, ObjectId>,
    /// The jobs in queues.
    queues: Queues,
    files: FileIndex,
    /// The jobs that equal ones may reuse, with their keys.
    reusable: BTreeSet<(CacheKey, ObjectId)>,
    /// The times of all reviews, in order. Each is also in the job's entry.
    reviews: ChunkedSortedSet<(CoarseMoment, IdHalves)>,
    digests: Vec<Digest>,
    /// The partitions of which this node holds any record.
    non_empty: PartitionSet,
    next_revision: u64,
    /// The cached records in the order of their last check. Some of them may have been deleted or packed since.
    cached: VecDeque<ObjectId>,
    max_cached: usize,
    /// See [`Records::large_bytes`].
    large_bytes: u64,
    quotas: Quotas,
    heavy: HeavyRecords,
    packer: Packer,
    pub(crate) sabotage: Sabotage,
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Digest {
    /// The XOR of the versions of all unsealed records.
    unsealed: u128,
    /// The XOR of the versions of sealed records, by the hour after which they may be deleted.
    by_hour: BTreeMap<u32, u128>,
    count: u32,
    /// The number of jobs that have not ended.
    open: u32,
}

impl Digest {
    fn add(&mut self, entry: &Entry) {
        self.toggle(entry.summary.expires_hour(), entry.compared());
        self.count += 1;
        self.open += u32::from(!entry.state().is_terminal());
    }

    fn subtract(&mut self, entry: &Entry) {
        self.toggle(entry.summary.expires_hour(), entry.compared());
        self.count -= 1;
        self.open -= u32::from(!entry.state().is_terminal());
    }

    /// Adds a version, or removes it if it was added before.
    fn toggle(&mut self, expires_hour: Option<u32>, version: Version) {
        match expires_hour {
            None => self.unsealed ^= version.0,
            Some(hour) => {
                let sum = self.by_hour.entry(hour).or_default();
                *sum ^= version.0;
                if *sum == 0 {
                    self.by_hour.remove(&hour);
                }
            }
        }
    }
}

impl Records {
    /// Creates an empty table for a cluster with this many partitions.
    pub fn new(partitions: u32) -> Self {
        Self::load(partitions, Vec::new(), Moment::START, |_, _| Moment::START)
    }

    /// Creates the table from stored records. `known_since` returns since when this node has known a job, given its ID
    /// and the time of its submit. The end times of the last attempts are not stored, so the pauses after them start
    /// again at `now`.
    pub fn load(
        partitions: u32,
        stored: Vec<PackedRecord>,
        now: Moment,
        known_since: impl Fn(ObjectId, Timestamp) -> Moment,
    ) -> Self {
        // The maps are built from complete lists, because a map that grows step by step leaves half of its memory
        // unused.
        let mut next_revision = 1;
        let mut entry = |stored: PackedRecord| {
            let PackedRecord { id, submitted_at, version, summary, body } = stored;
            let (since, revision) = (known_since(id, submitted_at).to_coarse(), ChangeNumber::of(next_revision));
            next_revision += 1;
            let entry = Entry {
                body: Body::Packed(body),
                version,
                revision,
                known_since: since,
                idle_since: now.to_coarse(),
                review_at: NEVER,
                summary,
                lacks_blobs: false,
                was_used: false,
            };
            (id, entry)
        };
        let mut positions: Vec<(ListPosition, Summary)> =
            stored.iter().map(|stored| (ListPosition::of(stored.id, stored.submitted_at), stored.summary)).collect();
        positions.sort_unstable_by_key(|(position, _)| *position);
        let mut lists = Lists::default();
        for (position, summary) in positions {
            lists.of(summary).for_each(|list| list.insert(position));
        }
        let held: BTreeMap<ObjectId, Entry> = stored.into_iter().map(&mut entry).collect();
        let mut digests = vec![Digest::default(); partitions as usize];
        let mut non_empty = PartitionSet::default();
        for (job, entry) in &held {
            let partition = job.partition(partitions);
            digests[usize::from(partition.0)].add(entry);
            non_empty.insert(partition);
        }
        let those = |holds: fn(&Entry) -> bool| {
            held.iter().filter(|(_, entry)| holds(entry)).map(|(job, _)| *job).collect::<BTreeSet<_>>()
        };
        let (open, to_seal) = (those(|entry| !entry.state().is_terminal()), those(Entry::needs_seal));
        let mut tasks: BTreeMap<u128, TaskCounts> = BTreeMap::new();
        for (job, entry) in held.iter().filter(|(_, entry)| entry.summary.is_task()) {
            *tasks.entry(job.without_task_number()).or_default().of(entry.state()) += 1;
        }
        let arrays = held.iter().filter(|(_, entry)| entry.summary.is_array());
        let arrays = arrays.map(|(array, _)| (array.of_task(0).without_task_number(), *array)).collect();
        let mut queues = Queues::default();
        for (job, entry) in held.iter().filter(|(_, entry)| entry.summary.is_in_queue()) {
            queues.insert(&entry.body.record(*job));
        }
        let reusable = held.iter().filter(|(_, entry)| entry.summary.is_reusable());
        let reusable = reusable.filter_map(|(job, entry)| Some((entry.body.record(*job).cache_key()?, *job))).collect();
        let mut files = FileIndex::default();
        for (job, entry) in held.iter().filter(|(_, entry)| FileIndex::concerns(entry.summary)) {
            files.insert(&entry.body.record(*job));
        }
        let large_bytes = held.values().map(Entry::large_bytes).sum();
        let mut quotas = Quotas::default();
        held.values().for_each(|entry| entry.add_to(&mut quotas));
        Self {
            held,
            open,
            to_seal,
            lists,
            tasks,
            arrays,
            queues,
            files,
            reusable,
            reviews: ChunkedSortedSet::default(),
            digests,
            non_empty,
            next_revision,
            cached: VecDeque::new(),
            max_cached: MAX_UNPACKED_RECORDS,
            large_bytes,
            quotas,
            heavy: HeavyRecords::default(),
            packer: Packer::default(),
            sabotage: Sabotage::default(),
        }
    }

    /// Returns the record of `job`, if this node holds it.
    pub fn get(&self, job: ObjectId) -> Option<Held<'_>> {
        self.held.get(&job).map(|entry| Held::new(job, entry, &self.heavy))
    }

    /// Returns the record and keeps it unpacked from now on. Use this for a record that will be changed or read several
    /// times.
    pub fn unpack_cached(&mut self, job: ObjectId) -> Option<Held<'_>> {
        let entry = self.held.get_mut(&job)?;
        entry.was_used = true;
        if let Body::Packed(packed) = &entry.body
            && !is_heavy(packed.unpacked_len(), packed.weight())
        {
            entry.set_body(Body::Unpacked(Arc::new(packed.unpack(job))), &mut self.quotas);
            self.cached.push_back(job);
            self.evict_excess();
        }
        self.get(job)
    }

    /// Sets since when the job has been known. Another node may have known it earlier.
    pub fn set_known_since(&mut self, job: ObjectId, moment: Moment) {
        if let Some(entry) = self.held.get_mut(&job) {
            entry.known_since = moment.to_coarse();
        }
    }

    /// Returns for how long this node has known the records that wait for a time to pass.
    pub fn known_for(&self, now: Moment, records: &[Arc<Job>]) -> Vec<(ObjectId, Duration)> {
        let timed = records.iter().filter(|record| record.waits_for_a_time());
        timed.filter_map(|record| Some((record.id, now.since(self.get(record.id)?.known_since)))).collect()
    }

    /// Returns the number of the latest change of any record.
    pub fn latest_revision(&self) -> u64 {
        self.next_revision - 1
    }

    /// Inserts or replaces a record. Returns its new revision and its version.
    pub fn put(&mut self, now: Moment, record: Arc<Job>) -> (u64, Version) {
        let id = record.id;
        let encoded = self.packer.encode(&record);
        let (version, weight) = (Version::of(encoded), weight_of(encoded));
        let is_small = !is_heavy(encoded.len(), weight);
        let summary = Summary::of(&record);
        let revision = self.next_revision;
        self.next_revision += 1;
        let position = ListPosition::from(ListCursor::of(&record));
        let before = self.unindex(id, Some(position));
        let was_unpacked = before.as_ref().is_some_and(|before| matches!(before.body, Body::Unpacked(_)));
        let known_since = before.as_ref().map_or(now.to_coarse(), |before| before.known_since);
        let review_at = before.as_ref().map_or(NEVER, |before| before.review_at);
        let lacks_blobs = before.as_ref().is_some_and(|before| before.lacks_blobs);
        // If an attempt may have ended, the pause before the next one starts again.
        let idle_since = match &before {
            Some(before) if before.state() == summary.state && before.summary.has_as_many_attempts(&summary) => {
                before.idle_since
            }
            _ => now.to_coarse(),
        };
        if summary.is_in_queue() {
            self.queues.insert(&record);
        }
        if FileIndex::concerns(summary) {
            self.files.insert(&record);
        }
        if summary.is_reusable() {
            self.reusable.extend(record.cache_key().map(|key| (key, id)));
        }
        let body = if is_small {
            Body::Unpacked(record)
        } else {
            Body::Packed(self.packer.pack_encoded(&self.heavy.get_or_insert(version, weight, || record)))
        };
        let numbered = ChangeNumber::of(revision);
        let entry = Entry {
            body,
            version,
            revision: numbered,
            known_since,
            idle_since,
            review_at,
            summary,
            lacks_blobs,
            was_used: true,
        };
        if entry.summary.is_task() {
            *self.tasks.entry(id.without_task_number()).or_default().of(entry.state()) += 1;
        }
        if entry.summary.is_array() {
            self.arrays.insert(id.of_task(0).without_task_number(), id);
        }
        self.lists.of(summary).for_each(|list| list.insert(position));
        if !entry.state().is_terminal() {
            self.open.insert(id);
        } else if entry.needs_seal() {
            self.to_seal.insert(id);
        }
        self.digest_mut(id).add(&entry);
        self.non_empty.insert(self.partition_of(id));
        self.large_bytes += entry.large_bytes();
        entry.add_to(&mut self.quotas);
        self.held.insert(id, entry);
        if is_small && !was_unpacked {
            self.cached.push_back(id);
            self.evict_excess();
        }
        (revision, version)
    }

    /// The size of all records of more than 4 KiB without compression, in bytes. Nearly all of it is input of jobs.
    pub fn large_bytes(&self) -> u64 {
        self.large_bytes
    }

    /// Returns how much of their quotas people and stored files use.
    pub fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// Whether a job with this submission gets such a large record.
    pub fn is_large(submission: &Submission) -> bool {
        encoding::submission_to_vec(submission).is_ok_and(|encoded| encoded.len() > MAX_UNPACKED_RECORD_BYTES)
    }

    /// Packs the cached records that were not used since the last call, except for `MIN_UNPACKED_RECORDS`.
    ///
    /// Open tasks stay until the cache is full. An array creates few for each slot, and each of them will change again.
    pub fn evict_idle(&mut self) {
        self.heavy.evict_older();
        for _ in MIN_UNPACKED_RECORDS..self.cached.len() {
            self.refresh_cache_entry(|summary| summary.is_task() && !summary.state.is_terminal());
        }
    }

    /// Adapts the cache to the number of slots in the cluster.
    pub(crate) fn size_cache(&mut self, slots: usize) {
        self.max_cached =
            slots.saturating_mul(UNPACKED_PER_SLOT).clamp(MAX_UNPACKED_RECORDS, MAX_UNPACKED_IN_LARGE_CLUSTER);
    }

    fn evict_excess(&mut self) {
        while self.cached.len() > self.max_cached {
            self.refresh_cache_entry(|_| false);
        }
    }

    /// Checks the cached record that was checked longest ago. Packs it if it was not used since, unless it `stays`.
    fn refresh_cache_entry(&mut self, stays: fn(Summary) -> bool) {
        let Some(job) = self.cached.pop_front() else {
            return;
        };
        let Some(entry) = self.held.get_mut(&job) else {
            return;
        };
        if let Body::Unpacked(record) = &entry.body {
            if std::mem::take(&mut entry.was_used) || stays(entry.summary) {
                self.cached.push_back(job);
            } else {
                let packed = Body::Packed(self.packer.pack(record));
                entry.set_body(packed, &mut self.quotas);
            }
        }
    }

    /// Sets whether blobs to which the record refers are missing on this node.
    pub fn set_lacks_blobs(&mut self, job: ObjectId, lacks_blobs: bool) {
        let Some(entry) = self.held.get_mut(&job).filter(|entry| entry.lacks_blobs != lacks_blobs) else {
            return;
        };
        let before = entry.compared();
        entry.lacks_blobs = lacks_blobs;
        let (after, expires_hour) = (entry.compared(), entry.summary.expires_hour());
        let digest = self.digest_mut(job);
        digest.toggle(expires_hour, before);
        digest.toggle(expires_hour, after);
    }

    /// Deletes a record.
    pub fn remove(&mut self, job: ObjectId) {
        self.schedule_review(job, None);
        self.unindex(job, None);
    }

    /// Sets when the job is due for a review, or cancels its review. Does nothing if this node does not hold the job.
    pub fn schedule_review(&mut self, job: ObjectId, at: Option<Moment>) {
        let Some(entry) = self.held.get_mut(&job) else {
            return;
        };
        // Rounds up: a job that is reviewed too early is not due, and would be reviewed again at once.
        let at = at.map_or(NEVER, |at| at.to_coarse().after());
        let before = std::mem::replace(&mut entry.review_at, at);
        if before == at {
            return;
        }
        if before != NEVER {
            self.reviews.remove((before, split_id(job)));
        }
        if at != NEVER {
            self.reviews.insert((at, split_id(job)));
        }
    }

    /// Returns when the job is due for a review.
    pub fn review_at(&self, job: ObjectId) -> Option<Moment> {
        self.held.get(&job).filter(|entry| entry.review_at != NEVER).map(|entry| entry.review_at.moment())
    }

    /// Returns when the next review is due.
    pub fn next_review_at(&self) -> Option<Moment> {
        self.reviews.first().map(|(at, _)| at.moment())
    }

    /// Returns a job whose review is due, and removes the review.
    pub fn take_due_review(&mut self, now: Moment) -> Option<ObjectId> {
        let (_, job) = self.reviews.first().filter(|(at, _)| at.moment() <= now)?;
        self.schedule_review(join_id(job), None);
        Some(join_id(job))
    }

    /// Removes a record from all indexes. `position` is where the record probably is in the lists. This avoids unpacking
    /// it.
    fn unindex(&mut self, job: ObjectId, position: Option<ListPosition>) -> Option<Entry> {
        let entry = self.held.remove(&job)?;
        if FileIndex::concerns(entry.summary) {
            self.files.remove(&Held::new(job, &entry, &self.heavy).record());
        }
        self.large_bytes -= entry.large_bytes();
        entry.subtract_from(&mut self.quotas);
        if entry.summary.is_task() {
            self.uncount_task(job, entry.state());
        }
        if entry.summary.is_array() {
            self.arrays.remove(&job.of_task(0).without_task_number());
        }
        let position_of = || ListPosition::from(ListCursor::of(&entry.body.record(job)));
        self.lists.remove(entry.summary, position, position_of);
        if entry.summary.is_in_queue() {
            self.queues.remove(&entry.body.record(job));
        }
        if entry.summary.is_reusable()
            && let Some(key) = entry.body.record(job).cache_key()
        {
            self.reusable.remove(&(key, job));
        }
        if !self.sabotage.has(Bug::KeepEndedJobsOpen) {
            self.open.remove(&job);
        }
        self.to_seal.remove(&job);
        let digest = self.digest_mut(job);
        digest.subtract(&entry);
        if digest.count == 0 {
            self.non_empty.remove(self.partition_of(job));
        }
        Some(entry)
    }

    fn uncount_task(&mut self, task: ObjectId, state: JobState) {
        let array = task.without_task_number();
        if let Some(tasks) = self.tasks.get_mut(&array) {
            *tasks.of(state) -= 1;
            if tasks.total() == 0 {
                self.tasks.remove(&array);
            }
        }
    }

    /// Returns a recent job that has succeeded with this key, and whose blobs this node has.
    pub fn reusable(&self, key: CacheKey) -> Option<Held<'_>> {
        let equal = self.reusable.range((key, ObjectId(0))..=(key, ObjectId(u128::MAX))).take(MAX_EQUAL_RECORDS);
        let complete = equal.filter_map(|(_, job)| self.get(*job)).filter(|held| !held.lacks_blobs);
        // A job that has reused an attempt can be newer than the retry that has replaced this attempt.
        complete.max_by_key(|held| (held.record().representative_attempt().map(|run| run.outcome.at), held.known_since))
    }

    pub(crate) fn files(&self) -> &FileIndex {
        &self.files
    }

    /// The jobs in queues.
    pub fn queues(&self) -> &Queues {
        &self.queues
    }

    /// Returns the states of the tasks that this node holds for an array.
    pub fn task_counts(&self, array: ObjectId) -> TaskCounts {
        self.tasks.get(&array.of_task(0).without_task_number()).copied().unwrap_or_default()
    }

    /// Returns the array from whose ID the ID `task` is derived, if this node holds it. The task need not exist.
    pub fn array_of_task(&self, task: ObjectId) -> Option<ObjectId> {
        self.arrays.get(&task.without_task_number()).copied()
    }

    /// Returns the records of all tasks of an array.
    pub(crate) fn task_records(&self, array: ObjectId) -> impl Iterator<Item = Arc<Job>> + '_ {
        self.held.range(array.of_task(0)..=array.of_task(u32::MAX)).map(|(job, entry)| entry.body.record(*job))
    }

    /// Returns the tasks of an array that have ended, from the number `first` on.
    pub(crate) fn ended_tasks(&self, array: ObjectId, first: u32) -> impl Iterator<Item = Arc<Job>> + '_ {
        let tasks = self.held.range(array.of_task(first)..=array.of_task(u32::MAX));
        tasks.filter(|(_, entry)| entry.state().is_terminal()).map(|(job, entry)| entry.body.record(*job))
    }

    /// Returns the tasks of an array that have not ended, in the order of their numbers.
    pub fn open_tasks(&self, array: ObjectId) -> impl Iterator<Item = ObjectId> + '_ {
        self.open.range(array.of_task(0)..=array.of_task(u32::MAX)).copied()
    }

    /// Returns the number and the state of the task with the highest number.
    pub fn newest_task(&self, array: ObjectId) -> Option<(u32, JobState)> {
        let (job, entry) = self.held.range(array.of_task(0)..=array.of_task(u32::MAX)).next_back()?;
        Some((job.task_number(), entry.state()))
    }

    /// Whether any task of the array is not sealed yet.
    pub fn has_unsealed_tasks(&self, array: ObjectId) -> bool {
        let tasks = array.of_task(0)..=array.of_task(u32::MAX);
        self.open.range(tasks.clone()).next().is_some() || self.to_seal.range(tasks).next().is_some()
    }

    fn digest_mut(&mut self, job: ObjectId) -> &mut Digest {
        let partition = self.partition_of(job);
        &mut self.digests[usize::from(partition.0)]
    }

    /// Returns the partition of `job`.
    pub fn partition_of(&self, job: ObjectId) -> Partition {
        job.partition(self.digests.len() as u32)
    }

    /// Returns the digest of a partition without the sealed records that expire before the hour `horizon`. The default
    /// value stands for no records.
    pub fn digest(&self, partition: Partition, horizon: u32) -> Version {
        let digest = &self.digests[usize::from(partition.0)];
        Version(digest.by_hour.range(horizon..).fold(digest.unsealed, |sum, (_, versions)| sum ^ versions))
    }

    /// Returns the records of `partition` with the versions to compare. Sealed records that expire before the hour
    /// `horizon` are left out.
    pub fn versions_in(&self, partition: Partition, horizon: u32) -> impl Iterator<Item = (ObjectId, Version)> + '_ {
        self.in_partition(partition)
            .filter(move |(_, held)| held.counts_at(horizon))
            .map(|(job, held)| (job, held.compared()))
    }

    /// Returns the number of records of `partition`.
    pub fn count_in(&self, partition: Partition) -> u32 {
        self.digests[usize::from(partition.0)].count
    }

    /// Returns the number of jobs of `partition` that have not ended.
    pub fn open_in(&self, partition: Partition) -> u32 {
        self.digests[usize::from(partition.0)].open
    }

    /// Returns the partitions of which this node holds any record.
    pub fn partitions_held(&self) -> &PartitionSet {
        &self.non_empty
    }

    /// Returns the records of `partition`, ordered by ID.
    pub fn in_partition(&self, partition: Partition) -> impl Iterator<Item = (ObjectId, Held<'_>)> + '_ {
        let bits = (self.digests.len() as u32).trailing_zeros();
        let (low, high) = match bits {
            0 => (0, u128::MAX),
            bits => {
                let low = u128::from(partition.0) << (128 - bits);
                (low, low | (u128::MAX >> bits))
            }
        };
        self.held.range(ObjectId(low)..=ObjectId(high)).map(|(id, entry)| (*id, Held::new(*id, entry, &self.heavy)))
    }

    /// Returns the records whose IDs begin with this prefix.
    pub fn with_prefix(&self, prefix: JobIdPrefix) -> impl Iterator<Item = (ObjectId, Held<'_>)> + '_ {
        // A damaged request may have its bounds in the wrong order.
        let held = (prefix.low <= prefix.high).then(|| self.held.range(prefix.low..=prefix.high));
        held.into_iter().flatten().map(|(id, entry)| (*id, Held::new(*id, entry, &self.heavy)))
    }

    /// Returns the jobs that have not ended.
    pub fn open(&self) -> &BTreeSet<ObjectId> {
        &self.open
    }

    /// Returns the jobs of people with the role `submit` that have not ended.
    pub fn open_with_token(&self) -> impl Iterator<Item = ObjectId> + '_ {
        self.open.iter().copied().filter(|job| self.held.get(job).is_some_and(|entry| entry.quota_holder().is_some()))
    }

    /// Returns the ended jobs that are not sealed yet.
    pub fn to_seal(&self) -> &BTreeSet<ObjectId> {
        &self.to_seal
    }

    /// Returns up to `most` sealed records that expire before the hour `horizon`, and stored files that do, if
    /// `with_files` is set.
    pub fn expired(&self, horizon: u32, most: usize, with_files: bool) -> Vec<ObjectId> {
        let has_any = |digest: &Digest| digest.by_hour.first_key_value().is_some_and(|(hour, _)| *hour < horizon);
        let partitions = self.digests.iter().enumerate().filter(|(_, digest)| has_any(digest));
        let records = partitions.flat_map(|(at, _)| self.in_partition(Partition(at as u16)));
        let counts = |held: &Held<'_>| held.counts_at(horizon) || held.summary.is_file() && !with_files;
        records.filter(|(_, held)| !counts(held)).map(|(job, _)| job).take(most).collect()
    }

    /// Returns the number of records.
    pub fn len(&self) -> usize {
        self.held.len()
    }

    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns all records, ordered by ID.
    pub fn iter(&self) -> impl Iterator<Item = (ObjectId, Held<'_>)> + '_ {
        self.held.iter().map(|(id, entry)| (*id, Held::new(*id, entry, &self.heavy)))
    }
}

#[cfg(test)]
mod tests {
    use super::lists::{MAX_LIST_EFFORT, UNPACKING_EFFORT};
    use super::*;
    use flockwork_model::array::TaskOf;
    use flockwork_model::id::{Actor, Dot, Generation, KeyId, NodeId};
    use flockwork_model::job::{Seal, StopKind, StopRequest, Submission};
    use flockwork_model::request::JobFilter;
    use flockwork_model::spec::Spec;

    const NOW: Moment = Moment::START;
    const ME: Actor = Actor { node: NodeId(7), generation: Generation(1) };

    fn dot(counter: u64) -> Dot {
        Dot { actor: ME, counter }
    }

    /// Returns a job. Jobs are spread over all partitions, a higher number was submitted later, and every tenth has a
    /// name.
    fn record(number: u64) -> Job {
        let id = ObjectId(u128::from(number.wrapping_mul(0x9e37_79b9_7f4a_7c15)) << 64 | u128::from(number));
        let name = number.is_multiple_of(10).then(|| "tenth".to_owned());
        let spec = Spec { command: vec!["/bin/true".into()], name, ..Spec::default() };
        let submitted_at = Timestamp(1_700_000_000_000 + number);
        let submission = Submission::new(spec, submitted_at, ME.node, vec![ME.node]);
        Job::new(id, Arc::new(submission), dot(number + 1))
    }

    #[test]
    fn prefix_with_reversed_bounds_finds_nothing() {
        let records = held([record(1)]);
        let (id, next) = (record(1).id, ObjectId(record(1).id.0 + 1));
        assert_eq!(records.with_prefix(JobIdPrefix { low: id, high: next, task: None }).count(), 1);
        assert_eq!(records.with_prefix(JobIdPrefix { low: next, high: id, task: None }).count(), 0);
    }

    fn cancelled(mut record: Job) -> Job {
        record.request_stop(StopRequest {
            kind: StopKind::Cancelled,
            dot: dot(9),
            at: Timestamp(9),
            reason: String::new(),
            skipped: false,
        });
        record
    }

    fn held(records: impl IntoIterator<Item = Job>) -> Records {
        let mut held = Records::new(64);
        for record in records {
            held.put(NOW, Arc::new(record));
        }
        held
    }

    fn is_unpacked(records: &Records, job: ObjectId) -> bool {
        matches!(records.held[&job].body, Body::Unpacked(_))
    }

    fn count_unpacked(records: &Records) -> usize {
        records.held.keys().filter(|job| is_unpacked(records, **job)).count()
    }

    #[test]
    fn records_survive_packing() {
        let count = 3 * MAX_UNPACKED_RECORDS as u64;
        let records = held((0..count).map(record));
        assert_eq!((records.len(), count_unpacked(&records)), (count as usize, MAX_UNPACKED_RECORDS));
        for number in 0..count {
            let expected = record(number);
            let found = records.get(expected.id).unwrap();
            assert_eq!((&*found.record(), found.version), (&expected, expected.version()));
        }
    }

    #[test]
    fn quota_counts_records_in_both_forms_until_they_are_removed() {
        let of_ana = |number| {
            let record = record(number);
            let spec = Spec { submitted_by: Some("ana".into()), token_id: Some(KeyId(1)), ..record.spec().clone() };
            Job { submission: Arc::new(Submission { spec, ..Submission::clone(&record.submission) }), ..record }
        };
        let jobs: Vec<Job> = (0..2 * MIN_UNPACKED_RECORDS as u64).map(of_ana).collect();
        let mut records = held(jobs.iter().cloned().chain([record(9_999)]));
        (0..3).for_each(|_| records.evict_idle());
        assert!(count_unpacked(&records) < jobs.len());
        assert_eq!(records.open_with_token().count(), jobs.len());
        for job in jobs {
            records.unpack_cached(job.id);
            records.put(NOW, Arc::new(cancelled(job.clone())));
            assert_ne!(*records.quotas(), Quotas::default());
            records.remove(job.id);
        }
        assert_eq!(*records.quotas(), Quotas::default());
    }

    #[test]
    fn cursor_does_not_lead_out_of_an_array() {
        let filter = JobFilter { array: Some(ObjectId(u128::MAX)), ..JobFilter::default() };
        let cursor = ListCursor { submitted_at: Timestamp(0), job: ObjectId(0) };
        let page = held((0..10).map(record)).list(&filter, Some(cursor), 10, &PartitionSet::default());
        assert_eq!(page.records, []);
    }

    #[test]
    fn idle_records_are_packed() {
        let count = MIN_UNPACKED_RECORDS as u64 + 100;
        let mut records = held((0..count).map(record));
        let busy = record(50).id;
        records.evict_idle();
        assert_eq!(count_unpacked(&records), MIN_UNPACKED_RECORDS + 100, "all were used just now");
        for _ in 0..10 {
            records.unpack_cached(busy).unwrap();
            records.evict_idle();
            assert!(is_unpacked(&records, busy));
        }
        assert_eq!(count_unpacked(&records), MIN_UNPACKED_RECORDS);
        let packed = (0..count).map(record).find(|record| !is_unpacked(&records, record.id)).unwrap();
        let changed = cancelled(packed);
        records.put(NOW, Arc::new(changed.clone()));
        assert!(is_unpacked(&records, changed.id));
        assert_eq!(*records.get(changed.id).unwrap().record(), changed);
    }

    #[test]
    fn open_tasks_are_packed_only_if_the_cache_is_full() {
        let task = |number: u32| {
            let mut task = record(1);
            Arc::make_mut(&mut task.submission).task_of = Some(TaskOf { array: task.id, number });
            task.id = task.id.of_task(number);
            task
        };
        let mut records = held((0..MAX_UNPACKED_RECORDS as u32 + 10).map(task));
        records.put(NOW, Arc::new(cancelled(task(100))));
        (0..3).for_each(|_| records.evict_idle());
        assert!(!is_unpacked(&records, task(100).id));
        assert_eq!(count_unpacked(&records), MAX_UNPACKED_RECORDS - 1);
    }

    #[test]
    fn large_records_are_never_cached() {
        let mut large = record(1);
        let spec = Spec { command: vec!["x".repeat(2 * MAX_UNPACKED_RECORD_BYTES)], ..large.spec().clone() };
        large.submission = Arc::new(Submission { spec, ..Submission::clone(&large.submission) });
        let mut records = held([large.clone()]);
        assert_eq!(count_unpacked(&records), 0);
        assert_eq!(*records.unpack_cached(large.id).unwrap().record(), large);
        assert_eq!(count_unpacked(&records), 0);
    }

    #[test]
    fn job_is_reviewed_once_at_the_time_set_last() {
        let mut records = held((0..3).map(record));
        let [early, late, dropped] = [0, 1, 2].map(|number| record(number).id);
        let at = |ms| NOW + std::time::Duration::from_millis(ms);
        for (job, moment) in [(early, 300), (late, 100), (dropped, 50), (early, 10), (late, 20)] {
            records.schedule_review(job, Some(at(moment)));
        }
        records.schedule_review(record(9).id, Some(at(1)));
        records.remove(dropped);
        // A change of the record does not change its review.
        records.put(at(5), Arc::new(cancelled(record(0))));
        let next = records.next_review_at().unwrap();
        assert!(next >= at(10) && next <= at(11), "{next:?}");
        assert_eq!(records.take_due_review(at(10)), None);
        assert_eq!(records.take_due_review(next), Some(early));
        assert_eq!((records.take_due_review(next), records.take_due_review(at(21))), (None, Some(late)));
        records.schedule_review(late, Some(at(30)));
        records.schedule_review(late, None);
        assert_eq!((records.take_due_review(at(1_000)), records.next_review_at()), (None, None));
    }

    #[test]
    fn load_equals_single_inserts() {
        let all = || (0..500).map(|number| if number % 3 == 0 { cancelled(record(number)) } else { record(number) });
        let one_by_one = held(all());
        let stored = all().map(|record| PackedRecord::from(&record)).collect();
        let loaded = Records::load(64, stored, NOW, |_, _| NOW);
        assert_eq!((&loaded.open, &loaded.to_seal), (&one_by_one.open, &one_by_one.to_seal));
        assert_eq!(loaded.lists, one_by_one.lists);
        for partition in (0..64).map(Partition) {
            assert_eq!(loaded.digest(partition, 0), one_by_one.digest(partition, 0));
            let counts = |records: &Records| (records.count_in(partition), records.open_in(partition));
            assert_eq!(counts(&loaded), counts(&one_by_one));
        }
    }

    #[test]
    fn lists_do_not_depend_on_packing() {
        let mut records =
            held((0..1_000).map(|number| if number % 4 == 0 { cancelled(record(number)) } else { record(number) }));
        let all = records.partitions_held().clone();
        let named = JobFilter { name: Some("tenth".into()), ..JobFilter::default() };
        let stopped = JobFilter { state: Some(JobState::Cancelled), ..named.clone() };
        let list = |records: &Records, filter: &JobFilter| {
            let page = records.list(filter, None, 75, &all);
            (page.records.iter().map(|record| record.decode().unwrap().id).collect::<Vec<_>>(), page.more)
        };
        let open = (list(&records, &named), list(&records, &stopped));
        for _ in 0..10 {
            records.evict_idle();
        }
        assert_eq!(count_unpacked(&records), MIN_UNPACKED_RECORDS);
        assert_eq!((list(&records, &named), list(&records, &stopped)), open);
        assert_eq!(open.0, ((25..100).rev().map(|tenth| record(tenth * 10).id).collect(), true));
        assert_eq!(open.1, ((0..50).rev().map(|twentieth| record(twentieth * 20).id).collect(), false));
    }

    #[test]
    fn long_searches_are_split() {
        let count = (5 * MAX_LIST_EFFORT / UNPACKING_EFFORT) as u64;
        let records = held((0..count).map(record));
        let all = records.partitions_held();
        let named = JobFilter { name: Some("tent?".into()), ..JobFilter::default() };
        let (mut listed, mut after, mut pages) = (Vec::new(), None, 0);
        loop {
            let page = records.list(&named, after, usize::MAX, all);
            listed.extend(page.records.iter().map(|record| record.decode().unwrap().id));
            (after, pages) = (page.next(), pages + 1);
            if after.is_none() {
                break;
            }
        }
        assert_eq!(listed, (0..count / 10).rev().map(|tenth| record(tenth * 10).id).collect::<Vec<_>>());
        assert!((5..=7).contains(&pages), "{pages}");
    }

    #[test]
    fn open_jobs_are_listed_in_order() {
        let records =
            held((0..400).map(|number| if number % 40 == 0 { record(number) } else { cancelled(record(number)) }));
        let all = records.partitions_held();
        let pending = JobFilter { state: Some(JobState::Pending), ..JobFilter::default() };
        let first = records.list(&pending, None, 4, all);
        let rest = records.list(&pending, first.next(), 10, all);
        assert_eq!((first.records.len(), rest.records.len(), rest.next()), (4, 6, None));
        let listed: Vec<ObjectId> =
            first.records.iter().chain(&rest.records).map(|record| record.decode().unwrap().id).collect();
        assert_eq!(listed, (0..10).rev().map(|number| record(number * 40).id).collect::<Vec<_>>());
    }

    #[test]
    fn expired_records_leave_nothing_behind() {
        let sealed = |number, expires_hour| {
            let mut record = cancelled(record(number));
            record.seal(Seal { expires_hour, dot: dot(10), at: Timestamp(10) });
            record
        };
        let (early, late) = (sealed(1, 100), sealed(2, 200));
        let mut records = held([early.clone(), late.clone(), record(3)]);
        assert!(records.expired(100, 10, true).is_empty());
        assert_eq!(records.expired(101, 10, true), [early.id]);
        assert_eq!(records.expired(u32::MAX, 1, true).len(), 1);
        records.remove(early.id);
        assert_eq!(records.expired(101, 10, true), []);
        records.remove(late.id);
        records.remove(record(3).id);
        let empty = Records::new(64);
        assert_eq!((records.len(), &records.lists), (0, &empty.lists));
        assert!((0..64).map(Partition).all(|partition| records.digest(partition, 0) == Version::default()));
    }

    #[test]
    fn record_with_many_short_texts_is_heavy_and_unpacked_once() {
        let mut heavy = record(1);
        Arc::make_mut(&mut heavy.submission).spec.command = vec!["a".to_owned(); 1_500];
        let mut records = held([heavy.clone()]);
        let read = |records: &Records| records.get(heavy.id).unwrap().record();
        let first = read(&records);
        assert!(records.get(heavy.id).unwrap().weight() > 10 && Arc::ptr_eq(&first, &read(&records)));
        records.evict_idle();
        assert!(!Arc::ptr_eq(&first, &read(&records)));
        records.put(NOW, Arc::new(cancelled(heavy.clone())));
        assert_eq!(read(&records).state(), JobState::Cancelled);
    }
}
