//! `Entry` stores one record in memory, and `Held` reads it, packed or not.

use std::sync::Arc;

use crate::heavy_records::HeavyRecords;
use crate::quotas::{QuotaHolder, QuotaUsage, Quotas};
use flockwork_model::id::{Actor, ObjectId};
use flockwork_model::job::{Job, JobState, Version};
use flockwork_model::member::NodeInfo;
use flockwork_model::packed::{Packed, Submitter, Summary};
use flockwork_model::request::JobFilter;
use flockwork_model::time::{CoarseMoment, Moment};
use flockwork_model::wire::TYPICAL_RECORD_BYTES;

/// Records with a longer encoding count as [`Records::large_bytes`](super::Records::large_bytes), and are heavy. In bytes.
pub(super) const MAX_UNPACKED_RECORD_BYTES: usize = 4 << 10;
/// Records with a higher [weight](flockwork_model::packed::weight_of) are heavy.
pub const MAX_LIGHT_WEIGHT: usize = 3;

pub(super) fn is_heavy(bytes: usize, weight: usize) -> bool {
    bytes > MAX_UNPACKED_RECORD_BYTES || weight > MAX_LIGHT_WEIGHT
}

/// The memory for a record in all indexes of a node, besides its packed bytes.
const INDEX_BYTES: usize = 150;

/// A record that this node holds, with what the node knows about it.
#[derive(Debug, Clone, Copy)]
pub struct Held<'a> {
    job: ObjectId,
    /// The number of the latest change of this copy. A copy that was sent or stored at one revision includes all
    /// earlier changes.
    pub revision: u64,
    /// When this node first knew of the job. The job's delay and time limits count from here.
    pub known_since: Moment,
    /// When this node saw the job's last attempt end.
    pub idle_since: Moment,
    pub(super) entry: &'a Entry,
    heavy: &'a HeavyRecords,
}

/// The stored form of a record. Read it through [`Held`].
#[derive(Debug)]
pub struct Entry {
    pub(super) body: Body,
    /// The version of the record.
    pub version: Version,
    pub(super) revision: ChangeNumber,
    pub(super) known_since: CoarseMoment,
    pub(super) idle_since: CoarseMoment,
    /// When the job is due for a review, or [`NEVER`](super::NEVER).
    pub(super) review_at: CoarseMoment,
    /// The values that are needed without unpacking the record.
    pub summary: Summary,
    /// True if blobs to which the record refers are missing on this node.
    pub lacks_blobs: bool,
    /// True if the record was used for a change since the cache last checked it.
    pub(super) was_used: bool,
}

/// There is one entry for each stored job, so each further byte costs megabytes on a large node.
const _: () = assert!(size_of::<Entry>() == 64);

/// The number of a change in six bytes. This is enough for a million changes a second over nine years.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChangeNumber([u8; 6]);

impl ChangeNumber {
    pub(super) fn of(number: u64) -> Self {
        let [_, _, a, b, c, d, e, f] = number.to_be_bytes();
        Self([a, b, c, d, e, f])
    }

    fn number(self) -> u64 {
        let [a, b, c, d, e, f] = self.0;
        u64::from_be_bytes([0, 0, a, b, c, d, e, f])
    }
}

#[derive(Debug)]
pub(super) enum Body {
    /// In the cache.
    Unpacked(Arc<Job>),
    Packed(Packed),
}

impl Body {
    pub(super) fn record(&self, job: ObjectId) -> Arc<Job> {
        match self {
            Self::Unpacked(record) => Arc::clone(record),
            Self::Packed(packed) => Arc::new(packed.unpack(job)),
        }
    }
}

impl std::ops::Deref for Held<'_> {
    type Target = Entry;

    fn deref(&self) -> &Entry {
        self.entry
    }
}

impl<'a> Held<'a> {
    pub(super) fn new(job: ObjectId, entry: &'a Entry, heavy: &'a HeavyRecords) -> Self {
        let (revision, known_since) = (entry.revision.number(), entry.known_since.moment());
        Self { job, revision, known_since, idle_since: entry.idle_since.moment(), entry, heavy }
    }
}

impl Held<'_> {
    /// Returns the ID of the job.
    pub fn job(&self) -> ObjectId {
        self.job
    }

    /// Returns the record. A cached record is shared; a packed one is unpacked into a copy, which takes microseconds.
    pub fn record(&self) -> Arc<Job> {
        let unpack = || self.entry.body.record(self.job);
        if self.is_heavy() { self.heavy.get_or_insert(self.version, self.weight(), unpack) } else { unpack() }
    }

    /// Returns the [weight](flockwork_model::packed::weight_of) of the record. It is 1 for cached records.
    pub fn weight(&self) -> usize {
        match &self.entry.body {
            Body::Unpacked(_) => 1,
            Body::Packed(packed) => packed.weight(),
        }
    }

    /// Whether the record is too long or has too many values to stay unpacked.
    pub fn is_heavy(&self) -> bool {
        is_heavy(self.encoded_bytes(), self.weight())
    }

    /// Returns how many bytes of a message the record counts as: its length, or more if its weight is high.
    pub fn load_bytes(&self) -> usize {
        self.encoded_bytes().max(self.weight() * TYPICAL_RECORD_BYTES)
    }

    /// Returns the length of the encoded record in bytes: exact for packed records, a typical value for cached ones.
    pub fn encoded_bytes(&self) -> usize {
        match &self.entry.body {
            Body::Unpacked(_) => TYPICAL_RECORD_BYTES,
            Body::Packed(packed) => packed.unpacked_len(),
        }
    }

    /// Returns [`Job::live_executors`]. Unpacks the record only if it may have any.
    pub fn live_executors(&self) -> Vec<Actor> {
        if !self.summary.has_unreported_attempts() {
            return Vec::new();
        }
        self.record().live_executors().collect()
    }

    /// Whether a live attempt belongs to the present start of this node.
    pub(crate) fn runs_on(&self, node: &NodeInfo) -> bool {
        self.live_executors().iter().any(|it| it.node == node.node && node.continues(it.generation))
    }

    /// Whether the filter may accept the record, as far as this is known without unpacking it.
    pub(super) fn may_match(&self, filter: &JobFilter) -> bool {
        filter.state.is_none_or(|state| self.state() == state)
            && !(filter.unfinished && self.state().is_terminal())
            && (!filter.overlapped || self.summary.has_overlaps())
            && (filter.queue.is_none() || self.summary.is_in_queue())
            && (!filter.dependent || self.summary.is_dependent())
            && match &self.entry.body {
                Body::Unpacked(_) => true,
                Body::Packed(packed) => packed.may_match(filter),
            }
    }
}

impl Entry {
    /// Returns the state of the job.
    pub fn state(&self) -> JobState {
        self.summary.state
    }

    /// Returns the version that other nodes compare with theirs.
    ///
    /// A copy with missing blobs must not look equal to a complete one, so its version is changed. The change is a
    /// rotation, because the digest is an XOR: with a constant, two such copies would cancel each other out.
    pub fn compared(&self) -> Version {
        if self.lacks_blobs { self.compared_without_blobs() } else { self.version }
    }

    /// Returns the version that is compared if blobs of this record are missing.
    pub fn compared_without_blobs(&self) -> Version {
        Version(self.version.0.rotate_left(1))
    }

    /// Whether the record is part of a comparison that ignores sealed records which expire before the hour `horizon`.
    pub fn counts_at(&self, horizon: u32) -> bool {
        self.summary.expires_hour().is_none_or(|hour| hour >= horizon)
    }

    /// Whether the record is that of a piece which is not freed.
    pub(crate) fn is_piece(&self) -> bool {
        self.summary.is_file() && self.summary.names_blobs()
    }

    /// Whether the record is sealed, so that nothing can change it any more.
    pub fn is_final(&self) -> bool {
        self.summary.expires_hour().is_some() && !self.summary.is_file()
    }

    /// The size of this record without compression, in bytes, if it is above 4 KiB. Otherwise 0.
    pub(super) fn large_bytes(&self) -> u64 {
        match &self.body {
            Body::Packed(packed) if packed.unpacked_len() > MAX_UNPACKED_RECORD_BYTES => packed.unpacked_len() as u64,
            Body::Packed(_) | Body::Unpacked(_) => 0,
        }
    }

    /// Returns for which quota the record counts. `None` for the jobs of administrators.
    pub fn quota_holder(&self) -> Option<QuotaHolder> {
        self.usage().map(|(holder, _)| holder)
    }

    fn usage(&self) -> Option<(QuotaHolder, QuotaUsage)> {
        let (submitter, bytes, weight) = match &self.body {
            Body::Unpacked(record) => (Submitter::of(record), TYPICAL_RECORD_BYTES, 1),
            Body::Packed(packed) => (packed.submitter(), packed.len() + INDEX_BYTES, packed.weight()),
        };
        let usage = QuotaUsage { bytes: bytes as u64, large_bytes: self.large_bytes(), ..QuotaUsage::default() };
        if self.summary.is_file() {
            return Some((QuotaHolder::Files, usage));
        }
        let submitter = submitter?;
        let unfinished = if self.state().is_terminal() { 0 } else { u64::from(submitter.jobs).max(weight as u64) };
        let disk_bytes = usage.large_bytes.max(usage.bytes) + submitter.blob_bytes;
        Some((QuotaHolder::Person(submitter.name_hash), QuotaUsage { disk_bytes, unfinished, ..usage }))
    }

    pub(super) fn add_to(&self, quotas: &mut Quotas) {
        if let Some((holder, usage)) = self.usage() {
            quotas.add(holder, usage);
        }
    }

    pub(super) fn subtract_from(&self, quotas: &mut Quotas) {
        if let Some((holder, usage)) = self.usage() {
            quotas.subtract(holder, usage);
        }
    }

    /// Replaces the body by another form of the same record.
    pub(super) fn set_body(&mut self, body: Body, quotas: &mut Quotas) {
        self.subtract_from(quotas);
        self.body = body;
        self.add_to(quotas);
    }

    pub(super) fn needs_seal(&self) -> bool {
        self.state().is_terminal() && !self.is_final() && !self.summary.is_file()
    }
}
