//! Compresses the job records that a node holds but seldom reads, to about 150 bytes each.
//!
//! - The unpacked record equals the original in every field.
//! - Packed bytes never leave the process. Neither the compression nor its dictionary is part of any format.
//!
//! **Why.** Most jobs that a node knows have ended, or wait for a time that is far away. Such a record takes kilobytes
//! in memory, because its maps and lists have spare capacity. Unpacking takes microseconds.
//!
//! **Summary.** Queries over many records need only a few values, such as the state and the time of expiry. These are
//! stored uncompressed in a [`Summary`], so a query over a million records unpacks none.
//!
//! **Compression.** Records are encoded with the names of their fields, as on the disk and on the wire. LZ4 then
//! compresses each one with the same dictionary: the bytes of a few typical records. Text that a record shares with the
//! dictionary takes three bytes.

use std::cell::RefCell;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use super::attempt::{Attempt, AttemptOutcome, Exit, Phase, Usage};
use super::job::{Job, JobState, Seal, StopKind, StopRequest, Submission, Version};
use super::spec::{Driver, Spec};
use crate::encoding::memory_for;
use crate::id::{Actor, Dot, Generation, NodeId, ObjectId};
use crate::request::JobFilter;
use crate::time::Timestamp;

/// The values of a record that can be read without unpacking it. A summary takes six bytes, because there may be
/// millions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    /// The state of the job.
    pub state: JobState,
    flags: SummaryFlags,
    /// The number of attempts, at most [`MANY_ATTEMPTS`]. An array has none, and has the value [`ARRAY`] instead.
    /// A job that others may reuse has the value [`REUSABLE`].
    attempts: u8,
    /// The hour after which the record may be deleted, as three little-endian bytes: enough for 1900 years from 1970.
    /// [`NEVER`] or [`OWES_HOOKS`] if the record is not sealed.
    expires_hour: [u8; 3],
}

/// The value of `expires_hour` for a record that is not sealed.
const NEVER: u32 = (1 << 24) - 1;

/// The value of `expires_hour` for a record that is not sealed, and [owes hooks](Job::owes_hooks).
const OWES_HOOKS: u32 = NEVER - 1;

/// The value of `attempts` for this and all higher numbers.
const MANY_ATTEMPTS: u8 = 253;

/// The value of `attempts` for a job with `cache` that has succeeded.
const REUSABLE: u8 = 254;

/// The value of `attempts` for an array. All bits of the flags are in use.
const ARRAY: u8 = 255;

/// The boolean values in a [`Summary`], with one bit for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct SummaryFlags(u8);

impl SummaryFlags {
    const NAMES_BLOBS: u8 = 1;
    const HAS_UNREPORTED_ATTEMPTS: u8 = 2;
    const HAS_OVERLAPS: u8 = 4;
    const IS_TASK: u8 = 8;
    const IS_IN_QUEUE: u8 = 16;
    const IS_FILE: u8 = 32;
    const NAMES_FILES: u8 = 64;
    const IS_DEPENDENT: u8 = 128;
}

impl Summary {
    /// Computes the summary of a record.
    pub fn of(record: &Job) -> Self {
        let flag_if = |holds: bool, bit: u8| if holds { bit } else { 0 };
        let has_overlaps = record.attempts.len() > 1 && !record.overlaps().is_empty();
        // The flag is also the index of all retries. Lists for clients leave out those that are not dependent.
        let is_retry = record.submission.retry_of.is_some();
        let flags = flag_if(record.names_blobs(), SummaryFlags::NAMES_BLOBS)
            | flag_if(record.unreported_attempts().next().is_some(), SummaryFlags::HAS_UNREPORTED_ATTEMPTS)
            | flag_if(has_overlaps, SummaryFlags::HAS_OVERLAPS)
            | flag_if(record.submission.task_of.is_some(), SummaryFlags::IS_TASK)
            | flag_if(record.spec().queue.is_some(), SummaryFlags::IS_IN_QUEUE)
            | flag_if(record.is_dependent() || is_retry, SummaryFlags::IS_DEPENDENT)
            | flag_if(record.is_file(), SummaryFlags::IS_FILE)
            | flag_if(record.files().next().is_some() || record.is_removed(), SummaryFlags::NAMES_FILES);
        let unsealed = if record.owes_hooks() { OWES_HOOKS } else { NEVER };
        let hour = record.expires_hour().map_or(unsealed, |hour| hour.min(OWES_HOOKS - 1)).to_le_bytes();
        Self {
            state: record.state(),
            flags: SummaryFlags(flags),
            attempts: match record.attempts.len() {
                0 if record.has_tasks() && record.spec().schedule.is_none() => ARRAY,
                _ if record.is_reusable() => REUSABLE,
                attempts => attempts.min(MANY_ATTEMPTS.into()) as u8,
            },
            expires_hour: [hour[0], hour[1], hour[2]],
        }
    }

    /// The hour after which the record may be deleted, counted from 1970. `None` if it is a job that is not sealed.
    pub fn expires_hour(&self) -> Option<u32> {
        let [a, b, c] = self.expires_hour;
        Some(u32::from_le_bytes([a, b, c, 0])).filter(|hour| *hour < OWES_HOOKS)
    }

    /// See [`Job::owes_hooks`].
    pub fn owes_hooks(&self) -> bool {
        self.expires_hour == OWES_HOOKS.to_le_bytes()[..3]
    }

    /// Whether the job has any attempt.
    pub fn has_attempts(&self) -> bool {
        self.attempts > 0 && !self.is_array()
    }

    /// Whether the job is an array. This is false for a job of an array that runs several tasks itself.
    pub fn is_array(&self) -> bool {
        self.attempts == ARRAY
    }

    /// Whether equal jobs may reuse the attempt of this job.
    pub fn is_reusable(&self) -> bool {
        self.attempts == REUSABLE
    }

    /// Whether both records have the same number of attempts. Always `false` from 253 attempts on, and for reusable jobs,
    /// because these attempts are not counted.
    pub fn has_as_many_attempts(&self, other: &Self) -> bool {
        self.attempts == other.attempts && ![MANY_ATTEMPTS, REUSABLE].contains(&self.attempts)
    }

    /// Whether the record refers to any blob.
    pub fn names_blobs(&self) -> bool {
        self.has(SummaryFlags::NAMES_BLOBS)
    }

    /// Whether an attempt exists whose own executor has not reported how it ended.
    pub fn has_unreported_attempts(&self) -> bool {
        self.has(SummaryFlags::HAS_UNREPORTED_ATTEMPTS)
    }

    /// Whether attempts of the job ran, or may have run, at the same time.
    pub fn has_overlaps(&self) -> bool {
        self.has(SummaryFlags::HAS_OVERLAPS)
    }

    /// Whether the job is a task of an array.
    pub fn is_task(&self) -> bool {
        self.has(SummaryFlags::IS_TASK)
    }

    /// Whether the job is in a queue.
    pub fn is_in_queue(&self) -> bool {
        self.has(SummaryFlags::IS_IN_QUEUE)
    }

    /// Whether the job starts only after other jobs, or retries a job as a step of a flow.
    pub fn is_dependent(&self) -> bool {
        self.has(SummaryFlags::IS_DEPENDENT)
    }

    /// Whether this is the record of a stored file.
    pub fn is_file(&self) -> bool {
        self.has(SummaryFlags::IS_FILE)
    }

    /// Whether the record refers to any stored file, or its files were removed.
    pub fn names_files(&self) -> bool {
        self.has(SummaryFlags::NAMES_FILES)
    }

    fn has(&self, one: u8) -> bool {
        self.flags.0 & one != 0
    }
}

/// An unfinished array or schedule counts as this many jobs, because it creates jobs without further requests.
pub const JOBS_PER_ARRAY: usize = 100;

/// This many entries of `after` count as one further job, because the owner checks them one after the other.
const DEPENDENCIES_PER_JOB: usize = 10;

/// The person with the role `submit` for whose quota a job counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Submitter {
    /// The CRC-32 of the name. Administrators choose the names, so equal values occur only by chance.
    pub name_hash: u32,
    /// As how many jobs the job counts while it is unfinished. This is at least 1.
    pub jobs: u16,
    /// The size of the checkpoint, the results and the log tails of the job.
    pub blob_bytes: u64,
}

impl Submitter {
    /// Returns `None` for the jobs of administrators.
    pub fn of(record: &Job) -> Option<Self> {
        let name_hash = Self::name_hash_of(record.spec())?;
        let jobs =
            if record.has_tasks() { JOBS_PER_ARRAY } else { 1 } + record.spec().after.len() / DEPENDENCIES_PER_JOB;
        let blob_bytes = record.blobs().iter().map(|blob| blob.size).sum();
        Some(Self { name_hash, jobs: u16::try_from(jobs).unwrap_or(u16::MAX), blob_bytes })
    }

    /// Returns the [`name_hash`](Self::name_hash) for a job with this spec.
    pub fn name_hash_of(spec: &Spec) -> Option<u32> {
        spec.token_id.and(spec.submitted_by.as_ref()).map(|name| crc32fast::hash(name.as_bytes()))
    }

    /// Appends the value to the head of a packed record. `None` takes one byte.
    fn write(submitter: Option<Self>, packed: &mut Vec<u8>) {
        let Some(Self { name_hash, jobs, blob_bytes }) = submitter else { return packed.push(0) };
        // This number is never 0.
        packed.extend(written_size(u64::from(name_hash) << 16 | u64::from(jobs), &mut [0; 10]));
        packed.extend(written_size(blob_bytes, &mut [0; 10]));
    }

    /// Reads what [`write`](Self::write) has appended. Also returns the bytes behind it.
    fn read(bytes: &[u8]) -> (Option<Self>, &[u8]) {
        let (number, rest) = read_size(bytes);
        if number == 0 {
            return (None, rest);
        }
        let (blob_bytes, rest) = read_size(rest);
        (Some(Self { name_hash: (number >> 16) as u32, jobs: number as u16, blob_bytes: blob_bytes as u64 }), rest)
    }
}

/// The bytes of a packed record, without the job's id. The id is the key under which the bytes are kept.
#[derive(Clone, PartialEq, Eq)]
pub struct Packed(Box<[u8]>);

/// A packed record with the fields that are needed to index it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackedRecord {
    /// The id of the job.
    pub id: ObjectId,
    /// The time of the submit.
    pub submitted_at: Timestamp,
    /// The version of the record.
    pub version: Version,
    /// The summary of the record.
    pub summary: Summary,
    /// The packed bytes.
    pub body: Packed,
}

/// Packs records one after the other and reuses its buffers.
#[derive(Debug, Default)]
pub struct Packer {
    encoded: Vec<u8>,
    compressed: Vec<u8>,
}

/// The bytes before the job's id in an encoded record. The id follows the map's header and the key, as 16 bytes after a
/// header of two bytes.
const ID_PREFIX: &[u8] = b"\xa2id\xc4\x10";
const ID_AT: usize = 1 + ID_PREFIX.len();
const ID_BYTES: usize = 16;

/// Larger records are unpacked through a buffer of their own.
const MAX_REUSED_BYTES: usize = 16 << 10;

thread_local! {
    /// The encoded bytes of the record that this thread unpacks.
    static ENCODED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The size of the hints in front of the compressed bytes, see [`Packed::may_match`].
const HINT_BYTES: usize = 4;

/// Records up to this length have the weight 1, in bytes. An ended task from a shell has about 830.
const MAX_UNWEIGHED_BYTES: usize = 896;

/// The memory of a typical unpacked record as [`memory_for`] estimates it, in bytes.
pub const BYTES_PER_WEIGHT: usize = 4 << 10;

/// Returns the *weight* of an encoded record: how many typical records take as long to decode, compare or encode. The length
/// does not show this, because many short texts take far longer than one long text.
pub fn weight_of(encoded: &[u8]) -> usize {
    if encoded.len() <= MAX_UNWEIGHED_BYTES { 1 } else { (memory_for(encoded) / BYTES_PER_WEIGHT).max(1) }
}

impl Packer {
    /// Encodes the record and returns its canonical bytes. They are valid until the next call.
    pub fn encode(&mut self, record: &Job) -> &[u8] {
        record.encode(&mut self.encoded);
        &self.encoded
    }

    /// Packs a record.
    pub fn pack(&mut self, record: &Job) -> Packed {
        record.encode(&mut self.encoded);
        self.pack_encoded(record)
    }

    /// Packs the record of the last call of [`encode`](Self::encode).
    pub fn pack_encoded(&mut self, record: &Job) -> Packed {
        // A random id does not compress, and `unpack` gets the id as an argument. Zeros are in the dictionary.
        if self.encoded.get(1..ID_AT) == Some(ID_PREFIX)
            && let Some(id) = self.encoded.get_mut(ID_AT..ID_AT + ID_BYTES)
        {
            id.fill(0);
        }
        let packed = &mut self.compressed;
        packed.clear();
        packed.extend(name_hint(record.spec().name.as_deref()).to_le_bytes());
        packed.extend(nodes_hint(record).to_le_bytes());
        packed.extend(written_size(self.encoded.len() as u64, &mut [0; 10]));
        packed.extend(written_size(weight_of(&self.encoded) as u64, &mut [0; 10]));
        Submitter::write(Submitter::of(record), packed);
        let head = packed.len();
        packed.resize(head + lz4_flex::block::get_maximum_output_size(self.encoded.len()), 0);
        let length =
            lz4_flex::block::compress_into_with_dict(&self.encoded, &mut packed[head..], &COMPRESSION_DICTIONARY)
                .expect("the output has room for the worst case");
        Packed(Box::from(&self.compressed[..head + length]))
    }

    /// Packs a record together with its id, version and summary.
    pub fn pack_with_label(&mut self, record: &Job) -> PackedRecord {
        PackedRecord {
            id: record.id,
            submitted_at: record.submission.submitted_at,
            version: Version::of(self.encode(record)),
            summary: Summary::of(record),
            body: self.pack_encoded(record),
        }
    }
}

impl From<&Job> for PackedRecord {
    fn from(record: &Job) -> Self {
        Packer::default().pack_with_label(record)
    }
}

impl PackedRecord {
    /// Unpacks the record.
    pub fn unpack(&self) -> Job {
        self.body.unpack(self.id)
    }
}

impl Packed {
    /// Unpacks the record. `id` must be the id of the job that was packed.
    pub fn unpack(&self, id: ObjectId) -> Job {
        let size = self.unpacked_len();
        let unpack_into = |buffer: &mut [u8]| {
            self.decompress_into(buffer);
            let mut record: Job = rmp_serde::from_slice(buffer).expect("these bytes were encoded in this process");
            record.id = id;
            record
        };
        if size > MAX_REUSED_BYTES {
            return unpack_into(&mut vec![0; size]);
        }
        ENCODED.with_borrow_mut(|buffer| {
            buffer.resize(size.max(buffer.len()), 0);
            unpack_into(&mut buffer[..size])
        })
    }

    /// Returns the record as MessagePack, with zeros in place of its id.
    pub fn decompress(&self) -> Vec<u8> {
        let mut encoded = vec![0; self.unpacked_len()];
        self.decompress_into(&mut encoded);
        encoded
    }

    fn decompress_into(&self, buffer: &mut [u8]) {
        let (_, compressed) = Submitter::read(self.weight_and_rest().1);
        lz4_flex::block::decompress_into_with_dict(compressed, buffer, &COMPRESSION_DICTIONARY)
            .expect("these bytes were compressed in this process and never left it");
    }

    /// Whether the record may match the name and the node of the filter. The answer is sometimes `true` for a record
    /// that does not match, but never `false` for one that matches.
    pub fn may_match(&self, filter: &JobFilter) -> bool {
        let hint = |at: usize| u16::from_le_bytes([self.0[at], self.0[at + 1]]);
        let needs_slash = filter.name.as_ref().is_some_and(|pattern| pattern.contains('/'));
        filter.exact_name().is_none_or(|name| hint(0) == name_hint(Some(name)))
            && (!needs_slash || hint(0) & HAS_SLASH != 0)
            && filter.node.is_none_or(|node| [node_hint(node), ANY_NODE].contains(&hint(2)))
    }

    /// The size of the encoded record before compression, in bytes.
    pub fn unpacked_len(&self) -> usize {
        read_size(&self.0[HINT_BYTES..]).0
    }

    /// See [`weight_of`].
    pub fn weight(&self) -> usize {
        self.weight_and_rest().0
    }

    /// See [`Submitter::of`].
    pub fn submitter(&self) -> Option<Submitter> {
        Submitter::read(self.weight_and_rest().1).0
    }

    fn weight_and_rest(&self) -> (usize, &[u8]) {
        read_size(read_size(&self.0[HINT_BYTES..]).1)
    }

    /// The size of the packed record, in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the packed record has no bytes. Always `false`: clippy wants this function beside `len`.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl std::fmt::Debug for Packed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Packed({} bytes)", self.0.len())
    }
}

/// The hint of an attempt that runs on several nodes.
const ANY_NODE: u16 = u16::MAX;

fn nodes_hint(record: &Job) -> u16 {
    let of = |attempt: &Attempt| attempt.round.as_ref().map_or(node_hint(attempt.claim.executor.node), |_| ANY_NODE);
    record.representative_attempt().map_or(0, of)
}

/// The bit of a name's hint that marks a slash. Each search for a name also asks for the steps of a flow, `NAME/*`.
const HAS_SLASH: u16 = 1;

fn name_hint(name: Option<&str>) -> u16 {
    name.map_or(0, |name| (crc32fast::hash(name.as_bytes()) as u16 & !HAS_SLASH) | u16::from(name.contains('/')))
}

fn node_hint(node: NodeId) -> u16 {
    (node.0 ^ (node.0 >> 16)) as u16
}

/// Writes a size as a LEB128 number: seven bits in each byte, the lowest first.
fn written_size(mut size: u64, buffer: &mut [u8; 10]) -> &[u8] {
    let mut at = 0;
    while size >= 0x80 {
        buffer[at] = size as u8 | 0x80;
        size >>= 7;
        at += 1;
    }
    buffer[at] = size as u8;
    &buffer[..=at]
}

fn read_size(bytes: &[u8]) -> (usize, &[u8]) {
    let mut size = 0;
    for (at, byte) in bytes.iter().enumerate() {
        size |= usize::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            return (size, &bytes[at + 1..]);
        }
    }
    unreachable!("a size was written in front of every packed record")
}

/// The dictionary for the compression: a few typical records, encoded. Only the size of packed records depends on it.
static COMPRESSION_DICTIONARY: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut text = Vec::new();
    let mut encoded = Vec::new();
    for record in typical_records() {
        record.encode(&mut encoded);
        text.extend_from_slice(&encoded);
    }
    text
});

fn typical_records() -> [Job; 3] {
    let at = Timestamp(1 << 40);
    let me = Actor { node: NodeId(0), generation: Generation(1 << 30) };
    let dot = |counter| Dot { actor: me, counter };
    let record = |spec| {
        let submission = Submission::new(spec, at, me.node, vec![me.node]);
        Job::new(ObjectId(0), Arc::new(submission), dot(1 << 16))
    };
    let ends = |record: &mut Job, phase, exit| {
        record.claim(dot(1 << 16), me, at);
        record.start(dot(1 << 16 | 1), dot(1 << 16), at);
        let outcome = AttemptOutcome {
            phase,
            reported_by_executor: true,
            dot: dot(1 << 16 | 2),
            at,
            exit,
            reason: String::new(),
        };
        record.advance(dot(1 << 16), outcome);
        let usage = Usage { cpu_ms: Some(1), peak_memory_bytes: Some(1 << 20) };
        record.record_usage(dot(1 << 16), dot(1 << 16), usage);
        record.seal(Seal { expires_hour: 1 << 19, dot: dot(1 << 16), at });
    };
    let mut failed = record(Spec {
        driver: Driver::Handler,
        handler: Some(String::new()),
        timeout: Some(Duration::from_secs(60)),
        retries: 3,
        ..Spec::default()
    });
    ends(&mut failed, Phase::Failed, Some(Exit::Code(1)));
    let mut cancelled = record(Spec { delay: Some(Duration::from_secs(3_600)), ..Spec::default() });
    let reason = "a client asked for it".to_owned();
    cancelled.request_stop(StopRequest { kind: StopKind::Cancelled, dot: dot(1 << 16), at, reason, skipped: false });
    let path = "/home/.local/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/usr/games:\
                /usr/local/games:/snap/bin";
    let mut succeeded = record(Spec {
        command: vec!["sh".into(), "-c".into()],
        cwd: Some("/home/".into()),
        cwd_optional: true,
        cwd_origin: Some(Box::default()),
        submitter_env: [("PATH".into(), path.into()), ("VIRTUAL_ENV".into(), "/venv".into())].into(),
        ..Spec::default()
    });
    ends(&mut succeeded, Phase::Succeeded, Some(Exit::Code(0)));
    [failed, cancelled, succeeded]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn unpacking_restores_the_record() {
        let mut packer = Packer::default();
        for mut record in typical_records() {
            record.id = ObjectId(0x0123_4567_89ab_cdef << 64 | 0xfedc_ba98_7654_3210);
            let packed = packer.pack_with_label(&record);
            assert_eq!(packed.unpack(), record);
            assert_eq!((packed.version, packed.summary.state), (record.version(), record.state()));
            assert_eq!(packed.summary, Summary::of(&packed.unpack()));
        }
    }

    #[test]
    fn unpacking_restores_a_large_record() {
        let [mut record, ..] = typical_records();
        let spec = Spec { command: (0..20_000).map(|n| n.to_string()).collect(), ..record.spec().clone() };
        record.submission = Arc::new(Submission { spec, ..Submission::clone(&record.submission) });
        let packed = PackedRecord::from(&record);
        assert!(packed.body.len() > 1 << 16);
        assert_eq!(packed.unpack(), record);
    }

    #[test]
    fn simple_job_takes_less_than_200_bytes() {
        let me = Actor { node: NodeId(0x8f31_c29d), generation: Generation(1_763_711_243) };
        let dot = |counter| Dot { actor: me, counter };
        let at = |ms: u64| Timestamp(1_763_711_300_123 + ms);
        let spec = Spec { command: vec!["/bin/true".into()], ..Spec::default() };
        let submission = Submission::new(spec, at(0), me.node, vec![me.node]);
        let mut record = Job::new(ObjectId(0x9d3f << 100), Arc::new(submission), dot(900_001));
        let fresh = PackedRecord::from(&record);
        record.claim(dot(900_011), me, at(7));
        record.start(dot(900_105), dot(900_011), at(13));
        let (phase, exit) = (Phase::Succeeded, Some(Exit::Code(0)));
        let (dot_of_end, reason) = (dot(900_207), String::new());
        record.advance(
            dot(900_011),
            AttemptOutcome { phase, reported_by_executor: true, dot: dot_of_end, at: at(19), exit, reason },
        );
        let ended = PackedRecord::from(&record);
        record.seal(Seal { expires_hour: 489_923, dot: dot(901_400), at: at(5_000) });
        let sealed = PackedRecord::from(&record);
        assert_eq!(sealed.unpack(), record);
        let sizes = [fresh, ended, sealed].map(|packed| packed.body.len());
        assert!(sizes[0] < 100 && sizes[1] < 200 && sizes[2] < 200, "{sizes:?}");
    }

    #[test]
    fn submitter_context_takes_less_than_60_bytes() {
        let path = "/home/ana/project/venv/bin:/home/ana/.local/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:\
                    /sbin:/bin:/usr/games:/usr/local/games:/snap/bin";
        let size = |spec: Spec| {
            let [.., mut record] = typical_records();
            record.submission = Arc::new(Submission { spec, ..Submission::clone(&record.submission) });
            let packed = PackedRecord::from(&record).body;
            (packed.len(), packed.unpacked_len())
        };
        let plain = Spec { command: vec!["python".into(), "train.py".into()], ..Spec::default() };
        let submitter_env = BTreeMap::from([
            ("PATH".to_owned(), path.to_owned()),
            ("VIRTUAL_ENV".to_owned(), "/home/ana/project/venv".to_owned()),
        ]);
        let cwd = Some("/home/ana/project".to_owned());
        let from_shell =
            Spec { cwd, cwd_optional: true, cwd_origin: Some(Box::default()), submitter_env, ..plain.clone() };
        let (without, with) = (size(plain), size(from_shell));
        assert!(with.0 - without.0 < 60, "{without:?} {with:?}");
    }

    #[test]
    fn hints_match_every_record_that_the_filter_matches() {
        let [mut record, ..] = typical_records();
        let named = |name: &str| JobFilter { name: Some(name.into()), ..JobFilter::default() };
        let spec = Spec { name: Some("nightly".into()), ..record.spec().clone() };
        record.submission = Arc::new(Submission { spec, ..Submission::clone(&record.submission) });
        let packed = PackedRecord::from(&record).body;
        assert!(packed.may_match(&JobFilter::default()) && packed.may_match(&named("nightly")));
        assert!(!packed.may_match(&named("daily")) && packed.may_match(&named("night*")));
        assert!(!packed.may_match(&named("nightly/*")));
        let on = |node| JobFilter { node: Some(NodeId(node)), ..JobFilter::default() };
        assert!(packed.may_match(&on(0)) && !packed.may_match(&on(7)));
    }
}
