//! Defines the record of a job: the submission and everything that happened since.
//!
//! - Every node that has a copy may write to it at any time. Copies [`merge`](Job::merge) whenever nodes exchange them.
//! - Arrays, schedules and stored files are records of the same type. Fields such as `tasks`, `pauses` and `kept_until`
//!   exist only for them.
//! - Merging is commutative, associative and idempotent: every field merges by a maximum, a union or a vector clock. So
//!   equal sets of writes give equal records (Shapiro et al., "A comprehensive study of Convergent and Commutative
//!   Replicated Data Types", 2011).
//! - The owner **seals** an ended record when no node can add anything. Only its expiry can change then. In a merge it
//!   replaces an unsealed one, and of two sealed ones the higher seal counts.
//! - The state of the job ([`Job::state`]) depends only on the merged record and on no clock. So equal records give
//!   equal states on machines whose clocks differ.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;

use crdts::{CmRDT, CvRDT};
use serde::{Deserialize, Serialize};

use super::array::{ArrayProgress, Halt, MAX_TASKS, TaskOf};
use super::attempt::{Attempt, AttemptOutcome, Claim, LostMark, Overlap, Phase, Usage};
use super::report::{Checkpoint, LogTail, LogTails, Progress, ResultRef};
use super::rivals::MAX_ATTEMPTS;
use super::spec::{InvalidField, Spec, is_default};
use crate::model::blob::{BlobRef, MAX_RESULT_BYTES, MAX_TAIL_BYTES};
use crate::model::file::{FileContent, FileRef};
use crate::model::id::{Actor, Clock, Dot, NodeId, ObjectId};
use crate::model::time::Timestamp;
use crate::model::unknown::{Extended, Extensible, UnknownFields, keep_unknown_fields};
use crate::model::wire::{MAX_NODES, at_most, shared};

/// The part of a record that never changes after the submit.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Submission {
    /// The spec of the job.
    pub spec: Spec,
    /// The time of the submit, by the coordinator's clock.
    pub submitted_at: Timestamp,
    /// The node that received the submit from the client.
    #[serde(rename = "gateway")]
    pub coordinator: NodeId,
    /// The preference list of the job's partition at the time of the submit.
    #[serde(rename = "home", deserialize_with = "at_most::<_, _, MAX_NODES>")]
    pub preference_list: Vec<NodeId>,
    /// The ended job that this job retries. Absent if it is no retry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_of: Option<ObjectId>,
    /// The content, if this is the record of a stored file. Then there is no job, and nothing runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<Box<FileContent>>,
    /// The flow that has submitted this job as one of its steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow: Option<ObjectId>,
    /// The array to which this job belongs. Absent if it is no task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task_of: Option<TaskOf>,
    /// Fields that a newer version added.
    #[serde(skip)]
    pub unknown: UnknownFields,
}

impl Extensible for Submission {
    const LAST_FIELD_OF_0_1: &'static str = "retry_of";
}

keep_unknown_fields!(Submission);

/// Copies of a record share their submission. With this trait, `Arc` compares them by their address first. A valid spec has no
/// number that differs from itself.
impl Eq for Submission {}

impl Submission {
    /// Creates the submission of a job that retries no other job.
    pub fn new(spec: Spec, submitted_at: Timestamp, coordinator: NodeId, preference_list: Vec<NodeId>) -> Self {
        let (retry_of, file, task_of, unknown) = (None, None, None, UnknownFields::default());
        Self { spec, submitted_at, coordinator, preference_list, retry_of, file, flow: None, task_of, unknown }
    }

    /// The name of a field that this version does not know, or whose value it does not know. If there is one, this node
    /// must not act on the job, because it cannot know what the user asked for.
    pub fn first_unknown(&self) -> Option<&str> {
        let of_steps = self.spec.steps.iter().flat_map(|step| step.spec.unknown.names());
        self.unknown.names().chain(self.spec.unknown.names()).chain(of_steps).next()
    }
}

/// A stored request to end the job: a cancellation, or a time limit that passed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StopRequest {
    /// The kind of the request. A stronger kind replaces a weaker one.
    pub kind: StopKind,
    /// The id of the write that made the request.
    pub dot: Dot,
    /// The time of the request, by the clock of the node that made it.
    pub at: Timestamp,
    /// The reason, as text for users.
    pub reason: String,
    /// Whether the owner made the request because a job in `after` did not end as required. The job can then never
    /// start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skipped: bool,
}

impl Extensible for StopRequest {
    const LAST_FIELD_OF_0_1: &'static str = "reason";
}

/// The kind of a [`StopRequest`]. The later one in this list is stronger, and replaces the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StopKind {
    /// A time limit of the job passed.
    TimedOut,
    /// A client cancelled the job.
    Cancelled,
}

/// The owner's mark on an ended record. It says that all nodes that should have a copy had the same one, and that the
/// executors had reported the outcomes of all attempts.
///
/// Merges by maximum, in the order of the fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Seal {
    /// The hour after which nodes may delete the record, counted from 1970.
    pub expires_hour: u32,
    /// The id of the write that sealed the record.
    pub dot: Dot,
    /// The time of the seal, by the owner's clock.
    pub at: Timestamp,
}

impl Extensible for Seal {
    const LAST_FIELD_OF_0_1: &'static str = "at";
}

/// The state of a job.
///
/// - `pending`: the job waits. `reason` says for what.
/// - `running`: an attempt runs, or is about to start.
/// - `succeeded`: an attempt ended with exit code 0.
/// - `failed`: the last attempt failed, or a time limit was reached.
/// - `cancelled`: a client cancelled the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum JobState {
    /// The job waits for its start time, for free capacity, or for its next attempt.
    Pending,
    /// An attempt is claimed or runs.
    Running,
    /// An attempt ended with exit code 0.
    Succeeded,
    /// The job failed, and no further attempt follows.
    Failed,
    /// A client cancelled the job.
    Cancelled,
}

impl JobState {
    /// Whether the job has ended, so that no further attempt follows.
    pub fn is_terminal(self) -> bool {
        match self {
            Self::Pending | Self::Running => false,
            Self::Succeeded | Self::Failed | Self::Cancelled => true,
        }
    }

    /// The name, as users write it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

/// The hash of a record's canonical bytes. Equal records have equal versions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Version(pub u128);

impl Version {
    /// Computes the version of a record from its canonical bytes.
    pub fn of(canonical: &[u8]) -> Self {
        let hash = blake3::hash(canonical);
        Self(u128::from_be_bytes(hash.as_bytes()[..16].try_into().expect("16 of 32 bytes")))
    }
}

impl std::fmt::Debug for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The replicated state of a job, as this copy has it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Job {
    /// The id of the job.
    pub id: ObjectId,
    /// The submission. Shared, so that copying a record is cheap.
    #[serde(deserialize_with = "shared")]
    pub submission: Arc<Submission>,
    /// The writes that this copy contains. Empty if the record is sealed.
    pub clock: Clock,
    /// The strongest stop request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop: Option<Box<Extended<StopRequest>>>,
    /// All attempts, by the write id of their claim.
    ///
    /// Boxed to save memory. A map node has space for eleven values, but nearly all jobs have one attempt, and every
    /// change copies the record.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attempts: BTreeMap<Dot, Box<Attempt>>,
    /// The newest checkpoint of all attempts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<Box<Extended<Checkpoint>>>,
    /// The seal, if the record can no longer change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seal: Option<Box<Extended<Seal>>>,
    /// The latest planned time of a schedule for which the owner has begun or skipped a run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handled_until: Option<Timestamp>,
    /// When a stored file expires, or a job at the earliest. The owners of the jobs that need it postpone this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_until: Option<Timestamp>,
    /// How often a schedule was paused or resumed. It is paused if the number is odd.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pauses: u32,
    /// When all dependencies of the job were known to hold. Absent if the job has none, or still waits for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub released_at: Option<Timestamp>,
    /// The latest count of an array's tasks, or of a flow's steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tasks: Option<Box<Extended<ArrayProgress>>>,
    /// Fields that a newer version added.
    #[serde(skip)]
    pub unknown: UnknownFields,
}

impl Extensible for Job {
    const LAST_FIELD_OF_0_1: &'static str = "seal";
}

keep_unknown_fields!(Job);

/// The maximum attempt number. Numbers can be higher than the count of attempts, but not by much.
pub const MAX_ATTEMPT_NUMBER: u32 = 1_000_000;

/// The maximum number of attempt pairs that are compared to find overlaps. Only a job with thousands of attempts from
/// disconnected owners reaches this number.
const MAX_COMPARED_PAIRS: usize = 1_000_000;

/// The initial size of the buffer for an encoded record. Most records fit into it.
const USUAL_BYTES: usize = 2_048;

/// The maximum length of a stored reason, in bytes. Longer reasons are truncated.
pub const MAX_REASON_BYTES: usize = 1_024;

impl Job {
    /// Creates the record of a new job. `dot` is the id of the write that creates it.
    pub fn new(id: ObjectId, submission: Arc<Submission>, dot: Dot) -> Self {
        let clock = Clock::from(crdts::Dot::from(dot));
        let (attempts, unknown) = (BTreeMap::new(), UnknownFields::default());
        Self {
            id,
            submission,
            clock,
            stop: None,
            attempts,
            checkpoint: None,
            seal: None,
            tasks: None,
            pauses: 0,
            released_at: None,
            handled_until: None,
            kept_until: None,
            unknown,
        }
    }

    /// The spec of the job.
    pub fn spec(&self) -> &Spec {
        &self.submission.spec
    }

    /// The newest checkpoint of all attempts, without fields of a newer version.
    pub fn checkpoint(&self) -> Option<&Checkpoint> {
        self.checkpoint.as_deref().map(|checkpoint| &**checkpoint)
    }

    /// Merges another copy of the same job into this one.
    ///
    /// The operation is commutative, associative and idempotent, because each part merges by such a rule:
    ///
    /// - Submission, stop request, checkpoint, count of tasks, and the times and pauses of schedules and dependencies:
    ///   the maximum of a total order. Two copies have different submissions only if a client used one idempotency key
    ///   on both sides of a network partition.
    /// - Clock: as vector clocks merge.
    /// - Attempts: the union by write id. Two copies of one attempt merge field by field.
    ///
    /// If a copy is sealed, the result is one of the two copies unchanged: a sealed copy before an unsealed one, and of
    /// two sealed ones the one with the higher seal.
    pub fn merge(&mut self, other: &Self) {
        debug_assert_eq!(self.id, other.id, "only copies of one job can be merged");
        if self.seal.is_some() || other.seal.is_some() {
            let replaced = match other.seal.cmp(&self.seal) {
                Ordering::Less => false,
                Ordering::Greater => true,
                // One write seals one content. So these copies differ only if an old version dropped fields that it
                // does not know. The copy with more fields has the greater bytes, and counts.
                Ordering::Equal => self != other && other.canonical() > self.canonical(),
            };
            if replaced {
                self.clone_from(other);
            }
            return;
        }
        if self.submission != other.submission && submission_order(other) < submission_order(self) {
            self.submission = Arc::clone(&other.submission);
        }
        self.clock.merge(other.clock.clone());
        if other.stop > self.stop {
            self.stop.clone_from(&other.stop);
        }
        if other.checkpoint > self.checkpoint {
            self.checkpoint.clone_from(&other.checkpoint);
        }
        if other.tasks > self.tasks {
            self.tasks.clone_from(&other.tasks);
        }
        self.released_at = self.released_at.max(other.released_at);
        self.handled_until = self.handled_until.max(other.handled_until);
        self.pauses = self.pauses.max(other.pauses);
        self.kept_until = self.kept_until.max(other.kept_until);
        self.unknown.merge(&other.unknown);
        for (dot, attempt) in &other.attempts {
            match self.attempts.get_mut(dot) {
                Some(known) => known.merge(attempt),
                None => {
                    self.attempts.insert(*dot, attempt.clone());
                }
            }
        }
    }

    /// The hash of the whole record.
    pub fn version(&self) -> Version {
        Version::of(&self.canonical())
    }

    fn canonical(&self) -> Vec<u8> {
        let mut canonical = Vec::with_capacity(USUAL_BYTES);
        self.encode(&mut canonical);
        canonical
    }

    /// Writes the canonical bytes into `canonical`, and replaces its content. Equal records have equal bytes.
    pub fn encode(&self, canonical: &mut Vec<u8>) {
        canonical.clear();
        rmp_serde::encode::write_named(canonical, self).expect("a record consists of what MessagePack can write");
    }

    /// The state of the job, according to this copy.
    pub fn state(&self) -> JobState {
        if self.is_file() {
            return JobState::Succeeded;
        }
        if self.spec().schedule.is_some() {
            return self.state_of_schedule();
        }
        if self.has_tasks() {
            return self.state_of_array();
        }
        if self.is_flow() {
            return self.state_before_steps().unwrap_or_else(|| self.state_of_array());
        }
        if self.attempts.values().any(|attempt| attempt.outcome.phase == Phase::Succeeded) {
            return JobState::Succeeded;
        }
        // Version 0.2.0 knows neither these marks nor these failures, and seals such a job as ended.
        let may_continue =
            !self.is_final() || self.attempts.values().all(|attempt| attempt.mark == 0 && !attempt.failed_cut_off);
        if may_continue && self.attempts.values().any(|attempt| attempt.is_live()) {
            return JobState::Running;
        }
        match self.stop.as_ref().map(|stop| stop.kind) {
            Some(StopKind::Cancelled) => JobState::Cancelled,
            Some(StopKind::TimedOut) => JobState::Failed,
            None if may_continue && (self.has_provisional_loss() || !self.is_out_of_attempts()) => JobState::Pending,
            None => JobState::Failed,
        }
    }

    /// Whether this is the record of a stored file.
    pub fn is_file(&self) -> bool {
        self.submission.file.is_some()
    }

    /// The stored files to which the record refers.
    pub fn files(&self) -> impl Iterator<Item = FileRef> + '_ {
        let parts = self.submission.file.iter().flat_map(|content| content.parts());
        let specs = std::iter::once(self.spec()).chain(self.spec().steps.iter().map(|step| &step.spec));
        let inputs = specs.flat_map(|spec| spec.files_in.values().copied());
        parts.chain(inputs).chain(self.attempts.values().filter_map(|attempt| attempt.files))
    }

    /// The hour after which nodes may delete the record, counted from 1970. `None` if it is a job that is not sealed.
    pub fn expires_hour(&self) -> Option<u32> {
        match &self.seal {
            Some(seal) => Some(seal.expires_hour),
            None => self.kept_until.filter(|_| self.is_file()).map(Timestamp::hour),
        }
    }

    /// Keeps a stored file, or a job that is not sealed, until this time. Has no effect if it is already kept for longer.
    pub fn keep_until(&mut self, dot: Dot, until: Timestamp) {
        if !self.is_final() && Some(until) > self.kept_until {
            self.kept_until = Some(until);
            self.clock.apply(dot.into());
        }
    }

    /// Whether the job is an array or a schedule: its owner creates a job for each of its tasks. This is false for a job
    /// of an array that runs several tasks itself.
    pub fn has_tasks(&self) -> bool {
        self.spec().schedule.is_some() || self.spec().array.is_some() && self.submission.task_of.is_none()
    }

    /// The tasks of an array or the runs of a schedule, as its owner last counted them. `None` before the first count.
    pub fn counts_text(&self) -> Option<String> {
        let tasks = &self.tasks.as_ref().filter(|_| !self.is_flow())?.tasks;
        let spec = self.spec();
        Some(match spec.array.as_ref().map(|array| array.tasks_per_job()) {
            _ if spec.schedule.is_some() => tasks.text("runs"),
            Some(tasks_per_job @ 2..) => format!("{} ({tasks_per_job} tasks in each job)", tasks.text("jobs")),
            Some(_) | None => tasks.text("tasks"),
        })
    }

    fn state_of_schedule(&self) -> JobState {
        let running = self.tasks.as_ref().map_or(0, |progress| progress.tasks.unfinished());
        match &self.stop {
            _ if running > 0 => JobState::Running,
            Some(_) => JobState::Cancelled,
            None => JobState::Pending,
        }
    }

    /// Returns the next `count` planned times after `now`, if the job is a schedule that is neither paused nor
    /// cancelled.
    pub fn next_runs(&self, now: Timestamp, count: usize) -> Vec<Timestamp> {
        let schedule = self.spec().schedule.as_ref().filter(|_| self.stop.is_none() && !self.is_paused());
        let times = schedule.and_then(|schedule| schedule.times(self.submission.submitted_at).ok());
        times.map(|times| times.following(now).take(count).collect()).unwrap_or_default()
    }

    /// Records that all dependencies of the job hold, so that it may start.
    pub fn release(&mut self, dot: Dot, at: Timestamp) {
        if !self.is_final() && Some(at) > self.released_at {
            self.released_at = Some(at);
            self.clock.apply(dot.into());
        }
    }

    /// Whether the job is a schedule that begins no runs until it is resumed.
    pub fn is_paused(&self) -> bool {
        self.pauses % 2 == 1
    }

    /// Pauses or resumes a schedule. After it was resumed, it begins no runs for the times before `at`.
    pub fn set_paused(&mut self, dot: Dot, is_paused: bool, at: Timestamp) {
        if !self.is_final() && self.is_paused() != is_paused {
            self.pauses = self.pauses.saturating_add(1);
            self.clock.apply(dot.into());
            self.handle_until(dot, Some(at));
        }
    }

    /// Records that the planned times of a schedule were handled up to this one.
    pub fn handle_until(&mut self, dot: Dot, until: Option<Timestamp>) {
        if !self.is_final() && until > self.handled_until {
            self.handled_until = until;
            self.clock.apply(dot.into());
        }
    }

    fn state_of_array(&self) -> JobState {
        let Some(progress) = &self.tasks else {
            return JobState::Pending;
        };
        let tasks = &progress.tasks;
        let is_success = || self.halt().is_some_and(|halt| halt.is_success(tasks));
        match &self.stop {
            _ if tasks.unfinished() > 0 => JobState::Running,
            _ if tasks.succeeded == tasks.total() || is_success() => JobState::Succeeded,
            Some(stop) if stop.kind != StopKind::TimedOut => JobState::Cancelled,
            _ => JobState::Failed,
        }
    }

    /// The rule that ends the array early, if it has one.
    pub fn halt(&self) -> Option<Halt> {
        self.spec().halt.as_ref()?.parse().ok()
    }

    /// Records a count of an array's tasks. Does nothing if a later count is known.
    pub fn count_tasks(&mut self, dot: Dot, progress: ArrayProgress) {
        if !self.is_final() && self.tasks.as_ref().is_none_or(|known| progress > ***known) {
            self.tasks = Some(Box::new(progress.into()));
            self.clock.apply(dot.into());
        }
    }

    /// The nodes that the next attempt should avoid: the job has failed there, or the node returned it twice before it
    /// could start, for example because of a full disk.
    pub fn unsuitable_nodes(&self) -> BTreeSet<NodeId> {
        let mut faults: BTreeMap<NodeId, u32> = BTreeMap::new();
        for attempt in self.attempts.values() {
            *faults.entry(attempt.claim.executor.node).or_default() += match attempt.outcome.phase {
                Phase::Failed => 2,
                Phase::Returned if attempt.started_at.is_none() => 1,
                Phase::Claimed | Phase::Running | Phase::Lost | Phase::Returned | Phase::Stopped | Phase::Succeeded => {
                    0
                }
            };
        }
        faults.into_iter().filter(|(_, faults)| *faults >= 2).map(|(node, _)| node).collect()
    }

    /// The attempt that describes the state of the job best: the one that succeeded, else the current one, else the
    /// last one.
    pub fn representative_attempt(&self) -> Option<&Attempt> {
        let succeeded = self.attempts.values().map(|a| &**a).filter(|a| a.outcome.phase == Phase::Succeeded);
        succeeded
            .min_by_key(|attempt| attempt.fence())
            .or_else(|| self.current_attempt().map(|(_, attempt)| attempt))
            .or_else(|| self.last_attempt())
    }

    /// The result of the job, and the attempt that returned it.
    ///
    /// - If the job succeeded: the result of the successful attempt. If that attempt returned none, the last result
    ///   before it.
    /// - Otherwise: the last result of any attempt.
    pub fn result(&self) -> Option<(&Attempt, ResultRef)> {
        let shown = self.representative_attempt()?;
        let counts = |attempt: &Attempt| shown.outcome.phase != Phase::Succeeded || attempt.fence() <= shown.fence();
        let results = self.attempts.iter().filter(|(_, attempt)| counts(attempt));
        let results = results.filter_map(|(dot, attempt)| Some((*dot, &**attempt, attempt.result?)));
        let last = results.max_by_key(|(dot, attempt, _)| (attempt.fence() == shown.fence(), attempt.fence(), *dot));
        last.map(|(_, attempt, result)| (attempt, result))
    }

    /// The attempts whose own executor has not reported how they ended.
    pub fn unreported_attempts(&self) -> impl Iterator<Item = &Attempt> {
        let attempts = self.attempts.values().map(|attempt| &**attempt);
        attempts.filter(|attempt| attempt.is_live() || !attempt.outcome.reported_by_executor)
    }

    /// Whether the record is sealed, so that it can no longer change.
    pub fn is_final(&self) -> bool {
        self.seal.is_some()
    }

    /// Seals the record if the job has ended. This clears the clock, because a sealed record no longer merges write by
    /// write.
    pub fn seal(&mut self, seal: Seal) {
        if self.seal.is_none() && self.state().is_terminal() {
            self.seal = Some(Box::new(seal.into()));
            self.clock = Clock::new();
        }
    }

    /// Replaces the seal by one that expires in a later hour. This is the only change of a sealed record.
    pub fn postpone_expiry(&mut self, dot: Dot, expires_hour: u32) {
        if let Some(seal) = self.seal.as_deref_mut().filter(|seal| seal.expires_hour < expires_hour) {
            (seal.expires_hour, seal.dot) = (expires_hour, dot);
        }
    }

    /// The time at which the last attempt ended, by the clock of the node that reported it.
    pub fn last_attempt_ended_at(&self) -> Option<Timestamp> {
        self.attempts.values().filter(|attempt| !attempt.is_live()).map(|attempt| attempt.outcome.at).max()
    }

    /// The time at which the job ended. `None` if it has not ended.
    pub fn ended_at(&self) -> Option<Timestamp> {
        if !self.state().is_terminal() {
            return None;
        }
        if let Some(progress) = &self.tasks {
            return Some(progress.at);
        }
        match self.representative_attempt() {
            Some(attempt) if attempt.outcome.phase == Phase::Succeeded => Some(attempt.outcome.at),
            _ => self.last_attempt_ended_at().max(self.stop.as_ref().map(|stop| stop.at)),
        }
    }

    /// All pairs of attempts that ran, or may have run, at the same time.
    ///
    /// Two attempts overlap unless the owner knew the end of the earlier attempt when it claimed the later one. Only a
    /// report of the attempt's own executor counts. Attempts in different starts of one node never overlap, because no
    /// pod outlives its node.
    pub fn overlaps(&self) -> Vec<Overlap> {
        let mut ran: Vec<(Dot, &Attempt)> = Vec::new();
        ran.extend(self.attempts.iter().filter(|(_, attempt)| attempt.may_have_run()).map(|(dot, it)| (*dot, &**it)));
        ran.sort_unstable_by_key(|(dot, attempt)| (attempt.claim.number, *dot));
        let mut overlaps = Vec::new();
        // The writes that reported the ends of all earlier attempts. An owner that knew all of them at its claim
        // started the attempt after those ends. Most claims are like this, so few pairs need a comparison.
        let mut ends = Clock::new();
        let (mut all_ended, mut compared) = (true, 0);
        for (at, (dot, attempt)) in ran.iter().enumerate() {
            let has_seen_all_ends = ends <= attempt.claim.known_writes;
            if !all_ended || !has_seen_all_ends {
                compared += at;
                if compared > MAX_COMPARED_PAIRS {
                    break;
                }
                overlaps.extend(ran[..at].iter().filter_map(|earlier| overlap(*earlier, (*dot, attempt))));
            }
            all_ended &= !attempt.is_live() && attempt.outcome.reported_by_executor;
            ends.apply(attempt.outcome.dot.into());
        }
        overlaps.sort_unstable();
        overlaps
    }

    /// Claims an attempt: the owner decides that `executor` shall run it. `dot` identifies the attempt from then on.
    pub fn claim(&mut self, dot: Dot, executor: Actor, at: Timestamp) {
        self.claim_in_queue(dot, executor, at, None);
    }

    /// Claims an attempt like [`claim`](Self::claim), with its fencing token among the attempts of the job's queue.
    pub fn claim_in_queue(&mut self, dot: Dot, executor: Actor, at: Timestamp, queue_fence: Option<u64>) {
        self.claim_with_majority(dot, executor, at, queue_fence, None);
    }

    /// Claims an attempt like [`claim_in_queue`](Self::claim_in_queue), with a value for [`Claim::majority`].
    pub fn claim_with_majority(
        &mut self,
        dot: Dot,
        executor: Actor,
        at: Timestamp,
        queue_fence: Option<u64>,
        majority: Option<bool>,
    ) {
        if self.is_final() {
            return;
        }
        let last = self.attempts.values().map(|attempt| attempt.claim.number).max().unwrap_or(0);
        let number = last.saturating_add(1).min(MAX_ATTEMPT_NUMBER);
        let resumed_from = self.checkpoint.as_ref().map(|checkpoint| checkpoint.chain);
        let claim =
            Claim { number, executor, at, known_writes: self.clock.clone(), resumed_from, majority, queue_fence };
        let outcome = AttemptOutcome {
            phase: Phase::Claimed,
            reported_by_executor: false,
            dot,
            at,
            exit: None,
            reason: String::new(),
        };
        let attempt = Attempt {
            claim: claim.into(),
            started_at: None,
            outcome: outcome.into(),
            progress: None,
            result: None,
            tails: LogTails::default(),
            usage: None,
            cut_off: false,
            failed_cut_off: false,
            files: None,
            mark: 0,
            unknown: UnknownFields::default(),
        };
        self.attempts.insert(dot, Box::new(attempt));
        self.clock.apply(dot.into());
    }

    /// Records that the executor started the pod of `claim`.
    pub fn start(&mut self, dot: Dot, claim: Dot, at: Timestamp) {
        self.start_with_note(dot, claim, at, String::new());
    }

    /// The same as [`start`](Self::start), with a remark for users about the start.
    pub fn start_with_note(&mut self, dot: Dot, claim: Dot, at: Timestamp, remark: String) {
        if self.is_final() {
            return;
        }
        if let Some(attempt) = self.attempts.get_mut(&claim) {
            attempt.started_at = attempt.started_at.max(Some(at));
            self.clock.apply(dot.into());
        }
        let running =
            AttemptOutcome { phase: Phase::Running, reported_by_executor: true, dot, at, exit: None, reason: remark };
        self.advance(claim, running);
    }

    /// Restores an attempt that this copy lacks, exactly as another node or an earlier copy had it.
    pub fn recall(&mut self, claim: Dot, attempt: Attempt) {
        if self.is_final() {
            return;
        }
        self.clock.apply(claim.into());
        self.clock.apply(attempt.outcome.dot.into());
        match self.attempts.entry(claim) {
            Entry::Occupied(mut known) => known.get_mut().merge(&attempt),
            Entry::Vacant(unknown) => {
                unknown.insert(Box::new(attempt));
            }
        }
    }

    /// Records the outcome of the attempt `claim`. Does nothing if a greater outcome is known.
    pub fn advance(&mut self, claim: Dot, mut outcome: AttemptOutcome) {
        if self.is_final() {
            return;
        }
        if let Some(attempt) = self.attempts.get_mut(&claim) {
            shorten(&mut outcome.reason);
            let dot = outcome.dot;
            if outcome > *attempt.outcome {
                attempt.outcome = outcome.into();
                self.clock.apply(dot.into());
            }
        }
    }

    /// Records the owner's conclusion that the attempt `claim` is lost. Does nothing if its executor has reported its end.
    pub fn mark_lost(&mut self, dot: Dot, claim: Dot, mark: LostMark, at: Timestamp, reason: String) {
        let (phase, exit) = (Phase::Lost, None);
        self.advance(claim, AttemptOutcome { phase, reported_by_executor: false, dot, at, exit, reason });
        self.change_protected(dot, claim, |attempt| {
            if !attempt.outcome.reported_by_executor {
                attempt.raise_mark(Some(mark));
                attempt.cut_off |= mark == LostMark::Firm;
            }
        });
    }

    /// Records that the executor refutes the lost mark of the attempt `claim`, because its pod still runs.
    pub fn revive(&mut self, dot: Dot, claim: Dot) {
        self.change_protected(dot, claim, |attempt| {
            if attempt.lost_mark().is_some() {
                attempt.raise_mark(None);
            }
        });
    }

    /// Records that the executor of the attempt `claim` reaches no majority of the members.
    pub fn note_cut_off(&mut self, dot: Dot, claim: Dot) {
        self.change_protected(dot, claim, |attempt| attempt.cut_off = true);
    }

    /// Records that the attempt `claim` has failed while it was cut off. The caller does this in the write of the outcome.
    pub fn note_failure_while_cut_off(&mut self, dot: Dot, claim: Dot) {
        self.change_protected(dot, claim, |attempt| attempt.failed_cut_off |= attempt.phase() == Phase::Failed);
    }

    fn change_protected(&mut self, dot: Dot, claim: Dot, change: impl FnOnce(&mut Attempt)) {
        let is_open = !self.is_final();
        if let Some(attempt) = self.attempts.get_mut(&claim).filter(|attempt| is_open && attempt.is_protected()) {
            let before = (attempt.mark, attempt.cut_off, attempt.failed_cut_off);
            change(attempt);
            if (attempt.mark, attempt.cut_off, attempt.failed_cut_off) != before {
                self.clock.apply(dot.into());
            }
        }
    }

    /// Records the progress that the attempt reported. Does nothing if newer progress is known.
    pub fn report_progress(&mut self, dot: Dot, claim: Dot, progress: Progress) {
        if self.is_final() {
            return;
        }
        if let Some(attempt) = self.attempts.get_mut(&claim)
            && attempt.progress.as_ref().is_none_or(|known| progress > *known)
        {
            attempt.progress = Some(progress);
            self.clock.apply(dot.into());
        }
    }

    /// Records a checkpoint of an attempt. Returns `false`, and does nothing, if a newer checkpoint is known.
    pub fn save_checkpoint(&mut self, dot: Dot, checkpoint: Checkpoint) -> bool {
        let is_newest = !self.is_final()
            && self.attempts.contains_key(&checkpoint.claim)
            && self.checkpoint.as_ref().is_none_or(|known| checkpoint > ***known);
        if is_newest {
            self.checkpoint = Some(Box::new(checkpoint.into()));
            self.clock.apply(dot.into());
        }
        is_newest
    }

    /// Records the resources that the attempt used. The caller does this in the same write as the outcome.
    pub fn record_usage(&mut self, dot: Dot, claim: Dot, usage: Usage) {
        if self.is_final() {
            return;
        }
        if let Some(attempt) = self.attempts.get_mut(&claim) {
            let before = attempt.usage.clone();
            Usage::merge_into(&mut attempt.usage, Some(&usage));
            if attempt.usage != before {
                self.clock.apply(dot.into());
            }
        }
    }

    /// Records the result and the log tails of an attempt. Keeps the known values where they are newer.
    pub fn save_result_and_tails(&mut self, dot: Dot, claim: Dot, result: Option<ResultRef>, tails: LogTails) {
        if self.is_final() {
            return;
        }
        if let Some(attempt) = self.attempts.get_mut(&claim) {
            let before = (attempt.result, attempt.tails);
            attempt.result = attempt.result.max(result);
            attempt.tails.merge(&tails);
            if (attempt.result, attempt.tails) != before {
                self.clock.apply(dot.into());
            }
        }
    }

    /// Records the directory with the files that the attempt left.
    pub fn save_files(&mut self, dot: Dot, claim: Dot, files: FileRef) {
        if !self.is_final()
            && let Some(attempt) = self.attempts.get_mut(&claim)
            && Some(files) > attempt.files
        {
            attempt.files = Some(files);
            self.clock.apply(dot.into());
        }
    }

    /// The blobs to which the record refers. Each node that has the record keeps them too.
    pub fn blobs(&self) -> BTreeSet<BlobRef> {
        let checkpoint = self.checkpoint.as_ref().map(|checkpoint| checkpoint.blob);
        let attempts = self.attempts.values().flat_map(|attempt| attempt.blobs());
        checkpoint.into_iter().chain(attempts).chain(self.piece()).collect()
    }

    /// Whether the record refers to any blob.
    pub fn names_blobs(&self) -> bool {
        self.checkpoint.is_some()
            || self.attempts.values().any(|attempt| attempt.blobs().next().is_some())
            || self.piece().is_some()
    }

    fn piece(&self) -> Option<BlobRef> {
        match self.submission.file.as_deref() {
            Some(FileContent::Piece(blob)) => Some(*blob),
            Some(FileContent::Pieces(_) | FileContent::Directory(_)) | None => None,
        }
    }

    /// Records a request to end the job. Does nothing if an equal or stronger request is known.
    pub fn request_stop(&mut self, stop: impl Into<Extended<StopRequest>>) {
        if self.is_final() {
            return;
        }
        let mut stop = stop.into();
        shorten(&mut stop.reason);
        let dot = stop.dot;
        if self.stop.as_ref().is_none_or(|known| stop.kind > known.kind) {
            self.stop = Some(Box::new(stop));
            self.clock.apply(dot.into());
        }
    }

    /// Checks a record that another node or the disk supplied. Callers do this before they merge the record.
    ///
    /// # Errors
    /// The first invalid field. The record must then not be used.
    pub fn validate(&self) -> Result<(), InvalidField> {
        if let Some(content) = &self.submission.file {
            let is_plain = self.attempts.is_empty() && self.stop.is_none() && self.seal.is_none();
            return if is_plain { content.validate() } else { Err(InvalidField::new("file", "must not be a job")) };
        }
        self.spec().validate()?;
        if self.attempts.len() > MAX_ATTEMPTS {
            return Err(InvalidField::new("attempts", format!("must be at most {MAX_ATTEMPTS}")));
        }
        if self.is_final() && (!self.state().is_terminal() || !self.clock.is_empty()) {
            return Err(InvalidField::new("seal", "must be absent unless the job has ended and the clock is empty"));
        }
        if let Some(progress) = &self.tasks
            && (!self.has_tasks() && !self.is_flow()
                || self.spec().array.is_some() && progress.tasks.total() as usize > MAX_TASKS)
        {
            return Err(InvalidField::new(
                "tasks",
                format!("must be absent, or count at most {MAX_TASKS} tasks of an array"),
            ));
        }
        let known = |dot: &Dot| dot.counter > 0 && (self.is_final() || self.clock.get(&dot.actor) >= dot.counter);
        for (dot, attempt) in &self.attempts {
            if !known(dot) || !known(&attempt.outcome.dot) {
                return Err(InvalidField::new("attempts", format!("attempt {dot} has a write that the clock lacks")));
            }
            if !(1..=MAX_ATTEMPT_NUMBER).contains(&attempt.claim.number) {
                let number = attempt.claim.number;
                let message = format!("attempt {dot} has number {number}, must be from 1 to {MAX_ATTEMPT_NUMBER}");
                return Err(InvalidField::new("attempts", message));
            }
            if attempt.outcome.reason.len() > MAX_REASON_BYTES {
                return Err(InvalidField::new("attempts", format!("the reason of attempt {dot} is too long")));
            }
            if let Some(progress) = &attempt.progress {
                progress.validate()?;
            }
            let has_impossible_end = |tail: LogTail| tail.offset.checked_add(tail.blob.size).is_none();
            let too_large = attempt.result.is_some_and(|result| result.size > MAX_RESULT_BYTES)
                || attempt.tails.blobs().any(|blob| blob.size > MAX_TAIL_BYTES)
                || [attempt.tails.stdout, attempt.tails.stderr].into_iter().flatten().any(has_impossible_end);
            if too_large {
                return Err(InvalidField::new(
                    "attempts",
                    format!("the result or a log tail of attempt {dot} is too large"),
                ));
            }
        }
        if let Some(checkpoint) = &self.checkpoint {
            checkpoint.validate()?;
            if !self.attempts.contains_key(&checkpoint.claim) {
                return Err(InvalidField::new("checkpoint", "must belong to an attempt of the job"));
            }
        }
        if self.stop.as_ref().is_some_and(|stop| !known(&stop.dot) || stop.reason.len() > MAX_REASON_BYTES) {
            return Err(InvalidField::new("stop", "the clock lacks its write, or its reason is too long"));
        }
        Ok(())
    }
}

/// Returns the overlap of two attempts, or `None` if one followed the other.
fn overlap((one_claim, one): (Dot, &Attempt), (other_claim, other): (Dot, &Attempt)) -> Option<Overlap> {
    let (here, there) = (one.claim.executor, other.claim.executor);
    let in_turn = (here.node == there.node && here.generation != there.generation)
        || one.outcome_was_known_to(&other.claim.known_writes)
        || other.outcome_was_known_to(&one.claim.known_writes);
    let (first, second) = (one_claim.min(other_claim), one_claim.max(other_claim));
    (!in_turn).then(|| Overlap { first, second, certain: one.certainly_ran() && other.certainly_ran() })
}

/// The order of two submissions of one job. The earlier submission counts, and the other fields make the order total.
///
/// Of two copies of one submission, the one with more fields counts: an old version drops fields that it does not know.
fn submission_order(record: &Job) -> (Timestamp, NodeId, Reverse<Vec<u8>>) {
    let submission = &record.submission;
    let rest = rmp_serde::to_vec_named(submission).expect("a submission consists of what MessagePack can write");
    (submission.submitted_at, submission.coordinator, Reverse(rest))
}

fn shorten(reason: &mut String) {
    if reason.len() > MAX_REASON_BYTES {
        let end = (0..=MAX_REASON_BYTES).rev().find(|at| reason.is_char_boundary(*at)).unwrap_or(0);
        reason.truncate(end);
    }
}
