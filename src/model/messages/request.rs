//! Defines the requests that clients send to the cluster, and the answers.
//!
//! The coordinator forwards most requests to the owner of the job. So these types are also part of the wire format
//! between nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::de::value::StrDeserializer;
use serde::{Deserialize, Deserializer, Serialize};

use super::limits::{MAX_EVENTS, MAX_LIST_RECORDS, MAX_NODES, MAX_SUBMIT_JOBS, TYPICAL_RECORD_BYTES};
use crate::array::TaskOf;
use crate::blob::Blob;
use crate::encoding::{at_most, read_untrusted};
use crate::export::records::ExportedJob;
use crate::file::FileContent;
use crate::id::{JobIdPrefix, KeyId, NodeId, ObjectId};
use crate::job::{CacheKey, EqualJob, Job, JobState, Submission, Update, Version, WaitingFor};
use crate::member::{DrainOrder, DrainProgress};
use crate::member::{MemberState, PartitionSet, Status};
use crate::notes::Note;
use crate::queue::QueueStatus;
use crate::ring::Placement;
use crate::schedule::ScheduleAction;
use crate::spec::{InvalidField, Spec};
use crate::stored::FileRequest;
use crate::time::Timestamp;

/// A job that a client submits, before it has an id.
#[derive(Debug, Clone, PartialEq)]
pub struct JobDraft {
    /// The spec of the job.
    pub spec: Spec,
    /// The ended job that this job retries, if any.
    pub retry_of: Option<ObjectId>,
}

impl From<Spec> for JobDraft {
    fn from(spec: Spec) -> Self {
        Self { spec, retry_of: None }
    }
}

/// A job with its id, which the coordinator asks the owner to store. Sending it twice, or to two owners, creates one
/// job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobToCreate {
    /// The id of the job.
    pub id: ObjectId,
    /// The part of the job's record that never changes.
    pub submission: Arc<Submission>,
    /// The bytes, if this is the record of a piece of a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blob: Option<Blob>,
    /// The whole record, if the job comes from an export.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub imported: Option<Arc<ExportedJob>>,
}

impl JobToCreate {
    /// Returns the record of a part of a file. `blob` has the bytes of a piece.
    pub fn of_file(
        content: FileContent,
        blob: Option<Blob>,
        at: Timestamp,
        coordinator: NodeId,
        placement: &Placement,
    ) -> Self {
        let id = content.id();
        let replicas = placement.preference_list(placement.partition_of(id)).to_vec();
        let submission =
            Submission { file: Some(Box::new(content)), ..Submission::new(Spec::default(), at, coordinator, replicas) };
        Self { id, submission: Arc::new(submission), blob, imported: None }
    }
}

/// A request to a node that can answer it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Store these jobs. The answer is [`Response::Submitted`], with one outcome for each job in the same order.
    Submit {
        /// The jobs.
        #[serde(deserialize_with = "at_most::<_, _, MAX_SUBMIT_JOBS>")]
        jobs: Vec<JobToCreate>,
        /// Whether the node shall store the jobs even if it is not their owner, because the owner does not answer.
        #[serde(rename = "insist")]
        accept_without_ownership: bool,
    },
    /// Store a part of a file, or keep it for longer if it exists. The answer is [`Response::Submitted`].
    StoreFile {
        /// The record of the part, with the bytes of a piece.
        file: JobToCreate,
        usage: FileRequest,
        /// The same as in `Submit`.
        accept_without_ownership: bool,
    },
    /// Add a use to a stored file. The answer is [`Response::Submitted`].
    UseFile { file: ObjectId, usage: FileRequest },
    /// Keep these jobs for `ttl`, counted from now. The answer is [`Response::Submitted`], with one outcome for each.
    Keep {
        #[serde(deserialize_with = "at_most::<_, _, MAX_SUBMIT_JOBS>")]
        jobs: Vec<ObjectId>,
        ttl: Duration,
        /// The token of a client with the role `submit`, whose `ttl` is limited.
        token: Option<KeyId>,
    },
    /// Remove the files, logs and checkpoints of these ended jobs. The answer is the same as for `Keep`.
    Remove {
        #[serde(deserialize_with = "at_most::<_, _, MAX_SUBMIT_JOBS>")]
        jobs: Vec<ObjectId>,
    },
    /// Set [`Job::has_replaced_part`] in these arrays or flows. The answer is the same as for `Keep`.
    MarkReplacedPart {
        #[serde(deserialize_with = "at_most::<_, _, MAX_SUBMIT_JOBS>")]
        jobs: Vec<ObjectId>,
    },
    /// Mark the files of these jobs as collected. The answer is the same as for `Keep`.
    Collect {
        #[serde(deserialize_with = "at_most::<_, _, MAX_SUBMIT_JOBS>")]
        jobs: Vec<ObjectId>,
    },
    /// Read a job. The answer is [`Response::Job`].
    Job(JobIdPrefix),
    /// Read a job as soon as its version differs from `known`, or after `patience`. The answer is [`Response::Job`].
    Watch {
        /// The id of the job.
        job: ObjectId,
        /// The version that the client knows.
        known: Option<Version>,
        /// How long the node may wait for a change before it answers.
        #[serde(with = "crate::time::duration")]
        patience: Duration,
    },
    /// Cancel a job. The answer is [`Response::Job`] with the changed record.
    Cancel {
        /// The id of the job.
        job: JobIdPrefix,
        /// The reason, as text for users.
        reason: String,
    },
    /// Pause or resume a schedule. The answer is [`Response::Job`] with the changed record.
    Pause {
        /// The id of the schedule.
        job: JobIdPrefix,
        /// Whether the schedule is paused from now on.
        is_paused: bool,
    },
    /// Trigger or retire a schedule. The answer is [`Response::Job`], with the new run or the changed schedule.
    Schedule {
        /// The id of the schedule.
        job: JobIdPrefix,
        /// The change that the client asks for.
        action: ScheduleAction,
    },
    /// Change a job or an array that has not ended. The answer is [`Response::Job`] with the changed record.
    Update {
        /// The id of the job.
        job: JobIdPrefix,
        /// The new values.
        update: Update,
    },
    /// Like `Job`, for a caller that goes on to read the files of the job, or those of all its tasks.
    JobToRead(JobIdPrefix),
    /// Explain why a job runs or does not run. The answer is [`Response::Explanation`].
    Explain(JobIdPrefix),
    /// List the jobs of `partitions`, newest first. The answer is [`Response::Jobs`] or [`Response::EncodedJobs`].
    List {
        /// The conditions for the listed jobs.
        filter: JobFilter,
        /// The last job of the previous page. The answer begins with the next one.
        after: Option<ListCursor>,
        /// The maximum number of jobs in the answer.
        limit: u32,
        /// The partitions for which the node shall answer.
        partitions: PartitionSet,
        /// Whether the answer shall be [`Response::EncodedJobs`], which the sender passes on without decoding it.
        #[serde(default)]
        accepts_encoded: bool,
    },
    /// Count the jobs and records that would be affected if this node went down. The answering node counts only in the
    /// partitions that it owns. The answer is [`Response::NodeImpact`].
    #[serde(rename = "Dependents")]
    NodeImpact(NodeId),
    /// Change whether the answering node drains, or only ask. The answer is [`Response::Drain`].
    Drain(Option<DrainOrder>),
    /// Read the state of the queues of `partitions`. The answer is [`Response::Queues`].
    Queues {
        /// The partitions for which the node shall answer.
        partitions: PartitionSet,
    },
    /// Search the answering node's records for jobs that have succeeded with these keys. The answer is
    /// [`Response::EqualJobs`].
    EqualJobs {
        /// The keys.
        #[serde(deserialize_with = "at_most::<_, _, MAX_CACHE_KEYS>")]
        keys: Vec<CacheKey>,
    },
    /// Read the answering node's own copy of a record, for debugging. The answer is [`Response::Copy`].
    Copy(JobIdPrefix),
    /// Read the events of the answering node that follow `after`. The node waits up to `patience` for the first one.
    /// The answer is [`Response::Events`].
    Events {
        /// The sequence number of the last event that the client knows. `None` only asks for the newest number.
        after: Option<u64>,
        /// How long the node may wait for an event before it answers.
        #[serde(with = "crate::time::duration")]
        patience: Duration,
    },
}

/// Conditions for the jobs in a list. A condition that is absent or `false` accepts all jobs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobFilter {
    /// The job is in this state.
    pub state: Option<JobState>,
    /// The name of the job matches this pattern: `*` stands for any text, `?` for one character.
    pub name: Option<String>,
    /// The current or the last attempt of the job is on this node.
    pub node: Option<NodeId>,
    /// Attempts of the job ran, or may have run, at the same time. With this condition, the list also contains tasks of
    /// arrays.
    pub overlapped: bool,
    /// The job is a task of this array.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub array: Option<ObjectId>,
    /// The job is in the queue with this name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    /// The job starts only after other jobs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dependent: bool,
    /// The job has not ended.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unfinished: bool,
    /// The job was submitted with a token of this name, or without a token if the name is empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub person: Option<String>,
}

/// The maximum number of keys in one [`Request::EqualJobs`].
pub const MAX_CACHE_KEYS: usize = 128;

/// The maximum number of queues that one node lists.
pub const MAX_QUEUES: usize = 10_000;

/// The maximum length of a name pattern, in bytes. A longer pattern matches no job.
pub const MAX_PATTERN_BYTES: usize = 1_024;

impl JobFilter {
    /// The name that the filter accepts, if the pattern has no wildcard.
    pub fn exact_name(&self) -> Option<&str> {
        self.name.as_deref().filter(|pattern| !pattern.contains(['*', '?']))
    }

    /// Whether the job fulfils the condition `person`.
    pub fn accepts_person_of(&self, spec: &Spec) -> bool {
        self.person.as_ref().is_none_or(|person| person == spec.submitted_by.as_deref().unwrap_or_default())
    }

    /// Prepares the pattern for names, if there is one.
    pub fn name_pattern(&self) -> Option<NamePattern> {
        self.name.as_deref().map(NamePattern::new)
    }
}

/// Positions of a pattern, one bit for each. A pattern has at most [`MAX_PATTERN_BYTES`] characters, and one more end.
type Positions = [u64; MAX_PATTERN_BYTES / 64 + 1];

/// A pattern for names that is prepared for many comparisons. `*` stands for any text, `?` for one character.
///
/// A comparison keeps the set of all positions that the pattern can have reached, one bit for each (Baeza-Yates and
/// Gonnet, "A New Approach to Text Searching", 1992). So its time grows only with the length of the name, and no pattern
/// can keep a node busy.
#[derive(Debug, Default)]
pub struct NamePattern {
    /// The positions at which this character may follow.
    characters: BTreeMap<char, Positions>,
    /// The positions at which any character may follow, because of a `?`.
    any: Positions,
    /// The positions before which any text may stand, because of a `*`.
    stars: Positions,
    /// The end of the pattern. `None` if the pattern is too long and matches nothing.
    end: Option<usize>,
}

impl NamePattern {
    fn new(pattern: &str) -> Self {
        let mut prepared = Self::default();
        if pattern.len() > MAX_PATTERN_BYTES {
            return prepared;
        }
        let mut at = 0;
        for character in pattern.chars() {
            let bit = 1 << (at % 64);
            match character {
                '*' => prepared.stars[at / 64] |= bit,
                '?' => prepared.any[at / 64] |= bit,
                _ => prepared.characters.entry(character).or_default()[at / 64] |= bit,
            }
            at += usize::from(character != '*');
        }
        prepared.end = Some(at);
        prepared
    }

    /// Whether the pattern matches a whole name.
    pub fn matches(&self, name: &str) -> bool {
        let Some(end) = self.end else { return false };
        let mut reached: Positions = Positions::default();
        reached[0] = 1;
        for character in name.chars() {
            let same = self.characters.get(&character).copied().unwrap_or_default();
            let mut carry = 0;
            for (at, reached) in reached.iter_mut().enumerate() {
                let moved = *reached & (same[at] | self.any[at]);
                *reached = *reached & self.stars[at] | moved << 1 | carry;
                carry = moved >> 63;
            }
        }
        reached[end / 64] >> (end % 64) & 1 == 1
    }
}

impl Request {
    /// Returns the records for which the answer has an outcome each, in the order of the outcomes.
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other answers have no outcomes")]
    pub fn written_ids(&self) -> Vec<ObjectId> {
        match self {
            Self::UseFile { file, .. } => vec![*file],
            Self::Keep { jobs, .. }
            | Self::Remove { jobs }
            | Self::Collect { jobs }
            | Self::MarkReplacedPart { jobs } => jobs.clone(),
            _ => self.new_records().iter().map(|record| record.id).collect(),
        }
    }

    /// Returns the records that the request creates, unless they exist.
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other requests create nothing")]
    pub fn new_records(&self) -> &[JobToCreate] {
        match self {
            Self::Submit { jobs, .. } => jobs,
            Self::StoreFile { file, .. } => std::slice::from_ref(file),
            _ => &[],
        }
    }

    /// Returns the same request for the [records](Self::written_ids) at these positions only.
    #[must_use]
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other requests cannot be divided")]
    pub fn for_positions(&self, positions: &[usize], accept_without_ownership: bool) -> Self {
        fn select<T: Clone>(all: &[T], positions: &[usize]) -> Vec<T> {
            positions.iter().map(|at| all[*at].clone()).collect()
        }
        match self {
            Self::Submit { jobs, .. } => Self::Submit { jobs: select(jobs, positions), accept_without_ownership },
            Self::StoreFile { file, usage, .. } => {
                Self::StoreFile { file: file.clone(), usage: usage.clone(), accept_without_ownership }
            }
            Self::Keep { jobs, ttl, token } => Self::Keep { jobs: select(jobs, positions), ttl: *ttl, token: *token },
            Self::Remove { jobs } => Self::Remove { jobs: select(jobs, positions) },
            Self::Collect { jobs } => Self::Collect { jobs: select(jobs, positions) },
            Self::MarkReplacedPart { jobs } => Self::MarkReplacedPart { jobs: select(jobs, positions) },
            _ => self.clone(),
        }
    }

    /// How long the answering node may wait for news.
    pub fn patience(&self) -> Duration {
        match self {
            Self::Watch { patience, .. } | Self::Events { patience, .. } => *patience,
            Self::Submit { .. }
            | Self::StoreFile { .. }
            | Self::UseFile { .. }
            | Self::Keep { .. }
            | Self::Remove { .. }
            | Self::Collect { .. }
            | Self::MarkReplacedPart { .. }
            | Self::Job(_)
            | Self::JobToRead(_)
            | Self::Cancel { .. }
            | Self::Pause { .. }
            | Self::Schedule { .. }
            | Self::Update { .. }
            | Self::Explain(_)
            | Self::List { .. }
            | Self::NodeImpact(_)
            | Self::Drain(_)
            | Self::Queues { .. }
            | Self::EqualJobs { .. }
            | Self::Copy(_) => Duration::ZERO,
        }
    }

    /// Changes how long the answering node may wait. Has no effect on requests that do not wait.
    #[must_use]
    pub fn with_patience(mut self, new: Duration) -> Self {
        if let Self::Watch { patience, .. } | Self::Events { patience, .. } = &mut self {
            *patience = new;
        }
        self
    }

    /// Returns the same request for `new`, which are some of `all` partitions, if the answer depends on partitions.
    #[must_use]
    pub fn for_partitions(&self, new: PartitionSet, all: u32) -> Self {
        let mut request = self.clone();
        if let Self::List { limit, .. } = &mut request {
            // The jobs of a page are spread at random over the partitions. In fewer than one of 30,000 pages, a node has
            // four standard deviations more than its share. That page is then shorter.
            let share = u64::from(*limit) * new.iter().count() as u64 / u64::from(all.max(1));
            let most = (share + 4 * share.isqrt()).max(MIN_LIST_SHARE);
            *limit = u32::try_from(most).unwrap_or(u32::MAX).min(*limit);
        }
        if let Self::List { partitions, .. } | Self::Queues { partitions } = &mut request {
            *partitions = new;
        }
        request
    }
}

/// A node that has only some of the partitions sends at least this number of jobs for a page, if it has them.
const MIN_LIST_SHARE: u64 = 100;

/// A position in the list of all jobs. The list begins with the newest job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ListCursor {
    /// The submit time of the job at this position.
    pub submitted_at: Timestamp,
    /// The id of the job at this position.
    pub job: ObjectId,
}

impl ListCursor {
    /// Returns the position of a job.
    pub fn of(record: &Job) -> Self {
        Self { submitted_at: record.submission.submitted_at, job: record.id }
    }
}

/// A record in a [`JobPage`].
pub trait Listed {
    /// Returns the position of the job in its list.
    fn position(&self) -> ListCursor;
}

impl Listed for Arc<Job> {
    fn position(&self) -> ListCursor {
        ListCursor::of(self)
    }
}

/// The position of a listed job, and its record as MessagePack. Nodes pass it on without reading the record, so a list
/// takes little time of their loops, and each record is decoded once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodedJob(Timestamp, ObjectId, #[serde(with = "serde_bytes")] Vec<u8>);

impl EncodedJob {
    /// Combines a position with the bytes of its record. The id in the bytes is ignored.
    pub fn new(position: ListCursor, bytes: Vec<u8>) -> Self {
        Self(position.submitted_at, position.job, bytes)
    }

    /// Encodes a record.
    pub fn of(record: &Job) -> Self {
        let mut bytes = Vec::with_capacity(TYPICAL_RECORD_BYTES);
        record.encode(&mut bytes);
        Self::new(ListCursor::of(record), bytes)
    }

    /// Returns the record.
    ///
    /// # Errors
    /// Another node has sent invalid bytes.
    pub fn decode(&self) -> Result<Job, RequestError> {
        let Self(_, id, bytes) = self;
        let mut record: Job = read_untrusted(bytes).map_err(|error| {
            RequestError::new(ErrorCode::Internal, format!("a node sent an invalid record of job {id}: {error}"))
        })?;
        record.id = *id;
        Ok(record)
    }
}

impl Listed for EncodedJob {
    fn position(&self) -> ListCursor {
        ListCursor { submitted_at: self.0, job: self.1 }
    }
}

/// A page of the list of jobs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(bound(deserialize = "R: Deserialize<'de>"))]
pub struct JobPage<R = Arc<Job>> {
    /// The records, newest first.
    #[serde(deserialize_with = "at_most::<_, _, MAX_LIST_RECORDS>")]
    pub records: Vec<R>,
    /// Whether more jobs may follow.
    pub more: bool,
    /// Up to this position the page has all jobs. `None` stands for the position of the last record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complete_until: Option<ListCursor>,
    /// Whether the page ended early because its records are large.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_large: bool,
    /// The nodes that did not answer for some partitions, when no other replica could answer for them either. If there
    /// are such nodes, the page may lack jobs. Only the coordinator knows them.
    #[serde(skip)]
    pub missing: BTreeSet<NodeId>,
}

impl<R> Default for JobPage<R> {
    fn default() -> Self {
        Self { records: Vec::new(), more: false, complete_until: None, is_large: false, missing: BTreeSet::new() }
    }
}

impl JobPage {
    /// Encodes all records.
    pub fn encode(self) -> JobPage<EncodedJob> {
        let records = self.records.iter().map(|record| EncodedJob::of(record)).collect();
        self.with_records(records)
    }
}

impl JobPage<EncodedJob> {
    /// Decodes all records.
    ///
    /// # Errors
    /// Another node has sent invalid bytes.
    pub fn decode(self) -> Result<JobPage, RequestError> {
        let records = self.records.iter().map(|record| record.decode().map(Arc::new)).collect::<Result<_, _>>()?;
        Ok(self.with_records(records))
    }
}

impl<R: Listed> JobPage<R> {
    fn with_records<T>(self, records: Vec<T>) -> JobPage<T> {
        let Self { more, complete_until, is_large, missing, .. } = self;
        JobPage { records, more, complete_until, is_large, missing }
    }

    /// Returns where the next page begins, or `None` on the last page.
    pub fn next(&self) -> Option<ListCursor> {
        let last = || self.records.last().map(R::position);
        self.complete_until.or_else(last).filter(|_| self.more)
    }

    /// Adds the page that begins at [`next`](Self::next).
    pub fn append(&mut self, next: Self) {
        self.records.extend(next.records);
        self.missing.extend(next.missing);
        (self.more, self.complete_until, self.is_large) = (next.more, next.complete_until, next.is_large);
    }

    /// Orders records of several nodes, removes repeated ones, and keeps at most `limit`.
    pub fn sort_and_truncate(&mut self, limit: usize) {
        self.records.retain(|record| self.complete_until.is_none_or(|until| record.position() >= until));
        self.records.sort_by_key(|record| std::cmp::Reverse(record.position()));
        self.records.dedup_by_key(|record| record.position().job);
        if self.records.len() > limit {
            self.records.truncate(limit);
            (self.more, self.complete_until) = (true, None);
        }
    }
}

/// The answer to a [`Request`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// The answer to [`Request::Submit`].
    Submitted(#[serde(deserialize_with = "at_most::<_, _, MAX_SUBMIT_JOBS>")] Vec<SubmitOutcome>),
    /// The answer to [`Request::Job`], [`Request::Watch`], [`Request::Cancel`] and [`Request::Pause`].
    Job(JobSnapshot),
    /// The answer to [`Request::List`] without `accepts_encoded`.
    Jobs(JobPage),
    /// The answer to [`Request::List`].
    EncodedJobs(JobPage<EncodedJob>),
    /// The answer to [`Request::Explain`].
    Explanation(Explanation),
    /// The answer to [`Request::NodeImpact`].
    #[serde(rename = "Dependents")]
    NodeImpact(NodeImpact),
    /// The answer to [`Request::Drain`].
    Drain(DrainProgress),
    /// The answer to [`Request::Queues`], in no certain order.
    Queues(#[serde(deserialize_with = "at_most::<_, _, MAX_QUEUES>")] Vec<QueueStatus>),
    /// The answer to [`Request::EqualJobs`]. Each node names at most one job for each key.
    EqualJobs(#[serde(deserialize_with = "at_most::<_, _, MAX_CACHE_KEYS>")] Vec<EqualJob>),
    /// The answer to [`Request::Copy`]. `None` if the node has no copy.
    Copy(Option<Arc<Job>>),
    /// The answer to [`Request::Events`].
    Events {
        /// The sequence number of the newest event.
        newest: u64,
        /// The events, oldest first.
        #[serde(deserialize_with = "at_most::<_, _, MAX_EVENTS>")]
        events: Vec<Event>,
    },
    /// The node does not own this job, or is not ready to decide for it. The coordinator repeats the request, or sends
    /// it to another node.
    NotOwner,
    /// The node refused the request, with the reason.
    Refused(RequestError),
}

impl Response {
    /// Adds the answer of another node, for other partitions. Returns `false` if the answers are not of the same kind.
    pub fn merge(&mut self, other: Self) -> bool {
        match (self, other) {
            (merged, Self::Jobs(other)) => return merged.merge(Self::EncodedJobs(other.encode())),
            (Self::EncodedJobs(page), Self::EncodedJobs(other)) => {
                page.complete_until = page.complete_until.max(other.next());
                page.records.extend(other.records);
                page.more |= other.more;
                page.is_large |= other.is_large;
            }
            (Self::NodeImpact(impact), Self::NodeImpact(other)) => impact.add(other),
            (Self::Queues(queues), Self::Queues(other)) => queues.extend(other),
            (Self::EqualJobs(jobs), Self::EqualJobs(other)) => jobs.extend(other),
            _ => return false,
        }
        true
    }
}

/// The outcome of one job of a submit.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SubmitOutcome {
    /// The job is stored.
    Written(Submitted),
    /// The node refused the job, with the reason.
    Refused(RequestError),
    /// The node does not own this job, or is not ready to decide for it.
    NotOwner,
}

/// A stored job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Submitted {
    /// The id of the job.
    pub id: ObjectId,
    /// The state of the job.
    pub state: JobState,
    /// Whether the job existed before, because of an earlier submit with the same idempotency key.
    pub existed: bool,
    /// The copies that the submit reached.
    pub receipt: Receipt,
}

/// The number of synced copies that a submit reached, and their nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The number of nodes that have the record on disk.
    pub stored: u32,
    /// The number of copies that the durability of the job requires.
    pub wanted: u32,
    /// The nodes that have the record on disk.
    #[serde(deserialize_with = "at_most::<_, _, MAX_NODES>")]
    pub replicas: Vec<NodeId>,
}

/// The record of a job, as the answering node knows it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobSnapshot {
    /// The merged record.
    pub record: Arc<Job>,
    /// The version of the record.
    pub version: Version,
    /// The answering node.
    pub by: NodeId,
    /// Whether the answering node owns the job and has compared its copy with those of the other replicas.
    pub by_owner: bool,
    /// The time of the answer, by the clock of the answering node.
    pub as_of: Timestamp,
    /// The active replicas, and for each whether it is known to have this version on disk.
    #[serde(deserialize_with = "at_most::<_, _, MAX_NODES>")]
    pub replicas: Vec<(NodeId, bool)>,
}

impl JobSnapshot {
    /// The nodes that most likely have the blobs of the job: the node that answered, then the active replicas, then
    /// the executors. A reader asks them one after the other, so the list has at most eight.
    pub fn holders(&self) -> Vec<NodeId> {
        const MAX_HOLDERS: usize = 8;
        let replicas = self.replicas.iter().map(|(node, _)| *node);
        let executors = self.record.attempts.values().rev().map(|attempt| attempt.claim.executor.node);
        let mut holders = Vec::new();
        // The replicas may not have fetched the blobs of a reused attempt yet.
        let of_reused = self.record.reused.as_ref().map(|reuse| reuse.holder);
        for node in [self.by].into_iter().chain(replicas).chain(of_reused).chain(executors) {
            if !holders.contains(&node) && holders.len() < MAX_HOLDERS {
                holders.push(node);
            }
        }
        holders
    }
}

/// The reason why a job runs or does not run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Explanation {
    /// The id of the job.
    pub id: ObjectId,
    /// The state of the job.
    pub state: JobState,
    /// The reason, as a sentence for users.
    pub reason: String,
    /// The part of `reason` that says why the job leaves out nodes with room for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub avoidance: Option<String>,
    /// The thing for which a pending job waits, or the pause of the queue that holds the tasks of an array back.
    #[serde(default, deserialize_with = "known_condition")]
    pub waiting_for: Option<WaitingFor>,
    /// The owner of the job.
    pub owner: NodeId,
    /// The next time at which the owner acts on the job. Absent if the job does not wait for a time.
    pub due_at: Option<Timestamp>,
    /// The number of jobs before this one in the owner's backlog. Absent if the job does not wait for free capacity.
    pub ahead: Option<u32>,
    /// All live members, and for each the reason why it cannot run the job. `None` if it can.
    #[serde(deserialize_with = "at_most::<_, _, MAX_NODES>")]
    pub nodes: Vec<(NodeId, Option<String>)>,
}

/// Reads a condition that only a newer version knows as `None`.
fn known_condition<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<WaitingFor>, D::Error> {
    let Some(name) = Option::<String>::deserialize(deserializer)? else { return Ok(None) };
    Ok(WaitingFor::deserialize(StrDeserializer::<D::Error>::new(&name)).ok())
}

/// The jobs and records that would be affected if a node went down.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeImpact {
    /// The partitions that the counts cover. The owners of all other partitions did not answer.
    pub partitions: PartitionSet,
    /// The number of jobs with a live attempt on the node.
    pub running: u64,
    /// The number of these jobs that no other live node could run, even if it were idle.
    pub stuck: u64,
    /// The ids of some of these jobs, at most [`MAX_LISTED`](Self::MAX_LISTED).
    #[serde(deserialize_with = "at_most::<_, _, { NodeImpact::MAX_LISTED }>")]
    pub stuck_jobs: Vec<ObjectId>,
    /// The number of records of which the node should have a copy.
    pub held: u64,
    /// The number of these records with too few copies on other nodes: fewer than a majority of the replicas.
    pub thin: u64,
    /// The number of these records without any known copy on another node.
    pub only_here: u64,
}

impl NodeImpact {
    /// The maximum length of `stuck_jobs`.
    pub const MAX_LISTED: usize = 8;

    /// Adds the counts of another node. Has no effect if one of its partitions was counted before.
    pub fn add(&mut self, other: Self) {
        if other.partitions.iter().any(|partition| self.partitions.contains(partition)) {
            return;
        }
        for partition in other.partitions.iter() {
            self.partitions.insert(partition);
        }
        self.running = self.running.saturating_add(other.running);
        self.stuck = self.stuck.saturating_add(other.stuck);
        self.stuck_jobs.extend(other.stuck_jobs);
        self.stuck_jobs.truncate(Self::MAX_LISTED);
        self.held = self.held.saturating_add(other.held);
        self.thin = self.thin.saturating_add(other.thin);
        self.only_here = self.only_here.saturating_add(other.only_here);
    }
}

/// An event in the cluster. A node sends it only after the change is stored.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// The sequence number among the events of the sending node. It grows across restarts, with a gap.
    pub seq: u64,
    /// The time of the event, by the clock of the sending node.
    pub at: Timestamp,
    /// The type and the details of the event.
    pub kind: EventKind,
}

/// The type and the details of an [`Event`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum EventKind {
    /// The state or the status of a member changed, as the sending node sees it.
    Member {
        /// The id of the member.
        node: NodeId,
        /// The name of the member.
        name: String,
        /// The new state.
        state: MemberState,
        /// The status that the member itself reports.
        status: Status,
        /// The previous state. Absent for a new member.
        was: Option<MemberState>,
        /// The reason, as text for users.
        reason: String,
    },
    /// A member was forgotten, because it had been down for too long or because an operator asked for it.
    Forgotten {
        /// The id of the member.
        node: NodeId,
        /// The name of the member.
        name: String,
    },
    /// The state or the current attempt of a job changed. The owner sends this event.
    Job {
        /// The id of the job.
        job: ObjectId,
        /// The array and the number, if the job is a task.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        task_of: Option<TaskOf>,
        /// The title of the job, for users.
        title: String,
        /// The new state.
        state: JobState,
        /// The number of the attempt that describes the state best.
        attempt: Option<u32>,
        /// The node of that attempt.
        node: Option<NodeId>,
        /// The reason, as a short text for users.
        reason: String,
        /// The notes on a success.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        notes: Vec<Note>,
    },
    /// Two attempts of a job ran, or may have run, at the same time. The owner sends this event.
    Overlap {
        /// The id of the job.
        job: ObjectId,
        /// The array and the number, if the job is a task.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        task_of: Option<TaskOf>,
        /// The title of the job, for users.
        title: String,
        /// The number and the node of both attempts.
        attempts: [(u32, NodeId); 2],
        /// Whether both attempts certainly ran at the same time. If `false`, one of them may have ended before the
        /// other started.
        certain: bool,
    },
    /// The node refused an invalid record that another node sent.
    Rejected {
        /// The id of the job.
        job: ObjectId,
        /// The node that sent the record.
        from: NodeId,
        /// The error in the record.
        reason: String,
    },
}

/// The class of a refused request, with its HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// The request could not be parsed (400).
    Malformed,
    /// The job, node or route does not exist (404).
    NotFound,
    /// The request conflicts with the present state (409).
    Conflict,
    /// The request is too large (413).
    TooLarge,
    /// A field has an invalid value (422).
    Invalid,
    /// Too many requests are under way; try again later (429).
    SlowDown,
    /// The node, or each node that could answer, is not ready (503).
    Unavailable,
    /// The disk is full (507).
    Full,
    /// An internal error (500).
    Internal,
}

/// Why a request was refused, for the errors on which a program acts differently than on others of their class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCause {
    /// No node has written the job or file to its disk yet. A longer wait may still bring a receipt.
    LateWrite,
    /// No node in reach has a copy of the stored file.
    NoStoredFile,
    /// The stored file was deleted, by a removal or by a newer checkpoint.
    FreedFile,
    /// All nodes that would store the job are out of reach.
    NoReplica,
    /// The node runs with `--insecure`, so it has no invites, tokens or secrets.
    Insecure,
    /// The node does not know the path, the method, a parameter or a field of the request.
    Unsupported,
    /// The sender has stated no cause, or one that only a newer version knows.
    #[serde(other)]
    Unknown,
}

/// A refused request. It changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct RequestError {
    /// The class of the error.
    pub code: ErrorCode,
    /// The cause, if the class is too coarse for a program.
    pub cause: Option<ErrorCause>,
    /// The error, as text for people.
    pub message: String,
    /// The next step for the user, or the allowed values.
    pub hint: Option<String>,
    /// The name of the invalid field.
    pub field: Option<String>,
}

impl RequestError {
    /// Creates an error without hint and field.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, cause: None, message: message.into(), hint: None, field: None }
    }

    /// Adds a cause.
    #[must_use]
    pub fn with_cause(self, cause: ErrorCause) -> Self {
        Self { cause: Some(cause), ..self }
    }

    /// Adds a hint.
    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// The error for a "job" or "file" that is in memory, and on no disk yet.
    #[doc(hidden)]
    pub fn late_write(kind: &str) -> Self {
        Self::new(ErrorCode::Full, format!("no node could write the {kind} to its disk in time"))
            .with_cause(ErrorCause::LateWrite)
    }

    /// Whether a longer wait may turn this error into a receipt.
    #[doc(hidden)]
    pub fn is_late_write(&self) -> bool {
        self.cause == Some(ErrorCause::LateWrite)
    }

    /// The error for an id that no job has.
    pub fn no_such_job(prefix: JobIdPrefix) -> Self {
        Self::new(ErrorCode::NotFound, format!("no job has the id {prefix}"))
            .with_hint("`flockwork ps` lists the jobs; ended jobs are deleted after their retention time")
    }
}

impl From<InvalidField> for RequestError {
    fn from(invalid: InvalidField) -> Self {
        let InvalidField { field, message } = invalid;
        let error = Self::new(ErrorCode::Invalid, format!("{field}: {message}"));
        Self { field: Some(field), ..error }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Actor, Dot, Generation};

    #[test]
    fn cause_of_a_received_error_does_not_depend_on_its_words() {
        let cause = |stated: Option<&str>, message: &str| {
            let fields = serde_json::json!({"code": "full", "cause": stated, "message": message});
            rmp_serde::from_slice::<RequestError>(&rmp_serde::to_vec_named(&fields).unwrap()).unwrap().cause
        };
        assert_eq!(cause(Some("late_write"), "in other words"), Some(ErrorCause::LateWrite));
        assert_eq!(cause(None, &RequestError::late_write("job").message), None);
        assert_eq!(cause(Some("of_a_newer_version"), "in other words"), Some(ErrorCause::Unknown));
    }

    #[test]
    fn condition_of_a_newer_version_is_read_as_none() {
        let condition = |stated: &str| {
            let fields = serde_json::json!({"id": ObjectId(1), "state": "pending", "reason": "in any words",
                "waiting_for": stated, "owner": NodeId(1), "nodes": []});
            serde_json::from_value::<Explanation>(fields).unwrap().waiting_for
        };
        assert_eq!(condition("paused_queue"), Some(WaitingFor::PausedQueue));
        assert_eq!(condition("of_a_newer_version"), None);
    }

    #[test]
    fn star_matches_any_text_and_question_mark_one_character() {
        for (pattern, name) in [
            ("render*", "render"),
            ("render*", "render 12"),
            ("*", ""),
            ("*12", "render 12 12"),
            ("r?nd*r*2", "rénder 1 2"),
            ("a*b*c", "aXbXbXc"),
            ("**", "x"),
            ("a[b", "a[b"),
        ] {
            assert!(NamePattern::new(pattern).matches(name), "{pattern} {name}");
        }
        for (pattern, name) in
            [("render", "render 1"), ("?", ""), ("*a", "ab"), ("a*b*c", "aXcXb"), ("", "x"), ("A", "a")]
        {
            assert!(!NamePattern::new(pattern).matches(name), "{pattern} {name}");
        }
    }

    #[test]
    fn longest_pattern_is_accepted_and_a_longer_one_matches_nothing() {
        let long = "a".repeat(MAX_PATTERN_BYTES);
        assert!(NamePattern::new(&long).matches(&long));
        assert!(!NamePattern::new(&long).matches(&long[1..]));
        assert!(!NamePattern::new(&("*a".repeat(MAX_PATTERN_BYTES / 2))).matches(&long[..100]));
        assert!(!NamePattern::new(&"*".repeat(MAX_PATTERN_BYTES + 1)).matches("a"));
    }

    #[test]
    fn page_ends_where_a_node_has_sent_only_a_part() {
        let job = |at: u64| {
            let submission = Submission::new(Spec::default(), Timestamp(at), NodeId(1), Vec::new());
            let actor = Actor { node: NodeId(1), generation: Generation(1) };
            Arc::new(Job::new(ObjectId(at.into()), Arc::new(submission), Dot { actor, counter: 1 }))
        };
        let mut merged = Response::EncodedJobs(JobPage::default());
        let mut add = |times: &[u64], more| {
            let records = times.iter().map(|at| job(*at)).collect();
            assert!(merged.merge(Response::Jobs(JobPage { records, more, ..JobPage::default() })));
        };
        add(&[9, 7, 6], true);
        add(&[8, 5, 1], false);
        let Response::EncodedJobs(page) = merged else { unreachable!() };
        let mut page = page.decode().unwrap();
        page.sort_and_truncate(10);
        let times: Vec<u64> = page.records.iter().map(|record| record.submission.submitted_at.0).collect();
        assert_eq!((times, page.next()), (vec![9, 8, 7, 6], Some(ListCursor::of(&job(6)))));
    }

    #[test]
    fn invalid_bytes_of_a_listed_job_are_an_error() {
        let nested = [b"\x81\xa1x".to_vec(), vec![0x91; 100_000]].concat();
        let position = ListCursor { submitted_at: Timestamp(1), job: ObjectId(7) };
        assert_eq!(EncodedJob::new(position, nested).decode().unwrap_err().code, ErrorCode::Internal);
    }
}
