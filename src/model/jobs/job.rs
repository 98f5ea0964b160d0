//! Defines the record of a job: the submission and everything that happened since.
//!
//! - Every node that has a copy may write to it at any time. Copies [`merge`](Job::merge) whenever nodes exchange them.
//! - Arrays, schedules and stored files are records of the same type. Fields such as `tasks`, `pauses` and `kept_until`
//!   exist only for them. [`Job::kind`] tells them apart.
//! - Merging is commutative, associative and idempotent: every field merges by a maximum, a union or a vector clock. So
//!   equal sets of writes give equal records (Shapiro et al., "A comprehensive study of Convergent and Commutative
//!   Replicated Data Types", 2011).
//! - The owner **seals** an ended record when no node can add anything. Only its expiry and its marks `removed`, `collected`
//!   and `has_replaced_part` can change then. In a merge it replaces an unsealed one, and of two sealed ones the higher seal counts.
//! - The state of the job ([`Job::state`]) depends only on the merged record and on no clock. So equal records give
//!   equal states on machines whose clocks differ.

mod arrays;
mod attempts;
mod changes;
mod collecting;
mod dependencies;
mod files;
mod flows;
mod reuse;
mod rounds;
mod schedules;
mod services;
mod status;
mod successes;
mod validation;

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;
use std::sync::Arc;

use crdts::{CmRDT, CvRDT};
use serde::{Deserialize, Serialize};

use super::array::{ArrayProgress, TaskOf};
use super::attempt::Attempt;
use super::hook::{HookOf, Reported};
use super::notes::{CountedNote, WordedNote};
use super::placement_notes::PlacementNote;
use super::report::Checkpoint;
use super::spec::Spec;
use super::work::Origins;
use crate::encoding::{self, at_most, is_default, shared};
use crate::file::{FileContent, FileRef};
use crate::id::{Clock, Dot, NodeId, ObjectId};
use crate::merging::{Revised, keep_greater_bytes};
use crate::messages::limits::MAX_NODES;
use crate::stored::{FileUses, TimeOrder};
use crate::time::Timestamp;
use crate::unknown::{Extended, Extensible, UnknownFields, keep_unknown_fields};

pub use self::changes::{Changes, Update};
pub use self::reuse::{CacheKey, EqualJob, Reuse};
pub use self::services::{KEPT_ATTEMPTS, STABLE_TIME};
pub use self::successes::ACCEPTED_SUCCESS_LEVEL;
pub use super::state::{JobState, WaitingFor};
pub use crate::version::Version;

/// The part of a record that is fixed at the submit. Only [`Job::remove`] changes it.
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
    /// The job whose `on_failure` or `on_end` this job runs. Absent if it is no hook.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hook_of: Option<Box<HookOf>>,
    /// The array to which this job belongs. Absent if it is no task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task_of: Option<TaskOf>,
    /// Fields that a newer version added.
    #[serde(skip)]
    pub unknown: UnknownFields,
}

impl Extensible for Submission {
    const LAST_UNSORTED_FIELD: &'static str = "retry_of";
}

keep_unknown_fields!(Submission);

/// Copies of a record share their submission. With this trait, `Arc` compares them by their address first. A valid spec has no
/// number that differs from itself.
impl Eq for Submission {}

impl Submission {
    /// Creates the submission of a job that retries no other job.
    pub fn new(spec: Spec, submitted_at: Timestamp, coordinator: NodeId, preference_list: Vec<NodeId>) -> Self {
        let (retry_of, file, task_of, unknown) = (None, None, None, UnknownFields::default());
        Self {
            spec,
            submitted_at,
            coordinator,
            preference_list,
            retry_of,
            file,
            flow: None,
            hook_of: None,
            task_of,
            unknown,
        }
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
    const LAST_UNSORTED_FIELD: &'static str = "reason";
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
    const LAST_UNSORTED_FIELD: &'static str = "at";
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
    /// The values that replace those of the spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes: Option<Box<Changes>>,
    /// A client or another job has got the outputs of this work. A sealed record can still get this mark.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub collected: bool,
    /// For an array or a flow: the notes on the successes of its tasks or steps. The revision is that of `tasks` then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted_notes: Option<Revised<Vec<CountedNote>>>,
    /// The attempts up to this number are no longer in the record. Only a job with `restart` drops any.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dropped_attempts: u32,
    /// The latest planned time of a schedule for which the owner has begun or skipped a run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handled_until: Option<Timestamp>,
    /// For an array or a flow: a task or step has [outputs](Self::has_outputs).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_part_outputs: bool,
    /// For an array or a flow: a task or step has a [replaced result](Self::has_replaced_result). Also a sealed record takes this
    /// mark in a merge.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_replaced_part: bool,
    /// The hash of the contents of the input files, if their ids do not stand for them. It is a part of the cache key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inputs_hash: Option<Box<CacheKey>>,
    /// When a stored file expires, or a job at the earliest. The owners of the jobs that need it postpone this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_until: Option<Timestamp>,
    /// The sentences of `counted_notes`. Records up to version 0.8.0 have only these.
    #[serde(rename = "notes", default, skip_serializing_if = "Option::is_none")]
    pub note_texts: Option<Revised<Vec<WordedNote>>>,
    /// For a directory: one pack for each of its [groups](crate::stored::fine_groups), if it was ever stored so.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packs: Vec<FileRef>,
    /// How often a schedule was paused or resumed. It is paused if the number is odd.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pauses: u32,
    /// For an array: what its owners have learnt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement_notes: Option<Revised<Vec<PlacementNote>>>,
    /// When all dependencies of the job were known to hold. Absent if the job has none, or still waits for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub released_at: Option<Timestamp>,
    /// The files, logs and checkpoints were removed. Also a sealed record takes this mark in a merge.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// The outcomes whose hooks exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reported: Option<Box<Reported>>,
    /// The origin of an attempt that did not run for this job, but for an equal one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reused: Option<Box<Reuse>>,
    /// For an array with `cache` whose tasks have all succeeded: the attempts that they ran or reused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task_origins: Option<Origins>,
    /// The latest count of an array's tasks, or of a flow's steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tasks: Option<Box<Extended<ArrayProgress>>>,
    /// For a directory: the order of its files' times when it was last stored. The revision is that time, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_order: Option<Revised<TimeOrder>>,
    /// For a stored file that all members have given up: its `kept_until` then, and the hour after which its tombstone expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tombstone: Option<(Timestamp, u32)>,
    /// For a stored file: why it is still needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses: Option<FileUses>,
    /// The fields that a newer version added.
    #[serde(skip)]
    pub unknown: UnknownFields,
}

impl Extensible for Job {
    const LAST_UNSORTED_FIELD: &'static str = "seal";
}

keep_unknown_fields!(Job);

/// The maximum attempt number. Numbers can be higher than the count of attempts, but not by much.
pub const MAX_ATTEMPT_NUMBER: u32 = 1_000_000;

/// The same for a job with `restart`, whose fencing tokens still fit into a signed integer of 64 bits.
const MAX_RESTART_NUMBER: u32 = u32::MAX / 2;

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
            changes: None,
            collected: false,
            dropped_attempts: 0,
            tasks: None,
            pauses: 0,
            released_at: None,
            handled_until: None,
            has_part_outputs: false,
            has_replaced_part: false,
            kept_until: None,
            inputs_hash: None,
            reported: None,
            reused: None,
            counted_notes: None,
            note_texts: None,
            packs: Vec::new(),
            placement_notes: None,
            removed: false,
            task_origins: None,
            time_order: None,
            tombstone: None,
            uses: None,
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
    /// - Submission, stop request, checkpoint, count of tasks, reuse, hooks, hash of the inputs, `collected`, `has_part_outputs`, and the times and pauses of
    ///   schedules and dependencies: the maximum of a total order. Two copies have different submissions only if a client
    ///   used one idempotency key on both sides of a network partition.
    /// - Notes, packs, origins, the order of times and the tombstone: the [greater encoded value](crate::merging).
    /// - Uses of a file: a maximum for each part.
    /// - Clock: as vector clocks merge.
    /// - Changes: the later one for each value.
    /// - Attempts: the union by write id, without those that either copy has dropped. Two copies of one attempt merge field by field.
    ///
    /// If a copy is sealed, the result is one of the two copies, with the marks `removed` and `has_replaced_part` of either: a sealed copy before an unsealed one, and of
    /// two sealed ones the one with the higher seal.
    pub fn merge(&mut self, other: &Self) {
        debug_assert_eq!(self.id, other.id, "only copies of one job can be merged");
        self.removed |= other.removed;
        self.has_replaced_part |= other.has_replaced_part;
        self.merge_fields(other);
        if self.removed {
            self.remove();
        }
    }

    /// Marks the job as removed, and erases the values of its inherited variables.
    pub fn remove(&mut self) {
        self.removed = true;
        if self.spec().has_inherited_values() {
            Arc::make_mut(&mut self.submission).spec.replace_inherited_values("");
        }
    }

    fn merge_fields(&mut self, other: &Self) {
        if self.seal.is_some() || other.seal.is_some() {
            let Self { removed, has_replaced_part, .. } = *self;
            let candidate = || Self { removed, has_replaced_part, ..other.clone() };
            let replaced = match other.seal.cmp(&self.seal) {
                Ordering::Less => false,
                Ordering::Greater => true,
                // One write seals one content. So these copies differ only if one was collected, or was stored by a version
                // that dropped unknown fields. The copy with more fields has the greater bytes, and counts.
                Ordering::Equal => self != other && candidate().canonical() > self.canonical(),
            };
            if replaced {
                *self = candidate();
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
        self.collected |= other.collected;
        self.has_part_outputs |= other.has_part_outputs;
        self.kept_until = self.kept_until.max(other.kept_until);
        if other.inputs_hash > self.inputs_hash {
            self.inputs_hash.clone_from(&other.inputs_hash);
        }
        if let Some(changes) = &other.changes {
            self.changes.get_or_insert_default().merge(changes);
        }
        Reported::merge_into(&mut self.reported, other.reported.as_deref());
        Reuse::merge_into(&mut self.reused, other.reused.as_deref());
        keep_greater_bytes(&mut self.counted_notes, &other.counted_notes);
        keep_greater_bytes(&mut self.note_texts, &other.note_texts);
        keep_greater_bytes(&mut self.packs, &other.packs);
        keep_greater_bytes(&mut self.placement_notes, &other.placement_notes);
        keep_greater_bytes(&mut self.task_origins, &other.task_origins);
        keep_greater_bytes(&mut self.time_order, &other.time_order);
        keep_greater_bytes(&mut self.tombstone, &other.tombstone);
        FileUses::merge_into(&mut self.uses, other.uses.as_ref());
        self.unknown.merge(&other.unknown);
        for (dot, attempt) in &other.attempts {
            match self.attempts.get_mut(dot) {
                Some(known) => known.merge(attempt),
                None => {
                    self.attempts.insert(*dot, attempt.clone());
                }
            }
        }
        self.drop_attempts_up_to(other.dropped_attempts);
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

    /// The hour after which nodes may delete the record, counted from 1970. `None` if it is a job that is not sealed.
    pub fn expires_hour(&self) -> Option<u32> {
        match &self.seal {
            Some(seal) => Some(seal.expires_hour),
            None if self.is_file() => self.last_hour_of_tombstone().or(self.kept_until.map(Timestamp::hour)),
            None => None,
        }
    }

    /// Keeps a stored file, or a job that is not sealed, until this time. Has no effect if it is already kept for longer.
    pub fn keep_until(&mut self, dot: Dot, until: Timestamp) {
        if !self.is_final() && Some(until) > self.kept_until {
            self.kept_until = Some(until);
            self.clock.apply(dot.into());
        }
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

    /// Replaces the seal by one that expires in a later hour.
    pub fn postpone_expiry(&mut self, dot: Dot, expires_hour: u32) {
        if let Some(seal) = self.seal.as_deref_mut().filter(|seal| seal.expires_hour < expires_hour) {
            (seal.expires_hour, seal.dot) = (expires_hour, dot);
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
}

/// The order of two submissions of one job. The earlier submission counts, and the other fields make the order total.
///
/// Of two copies of one submission, the one with more fields counts: an old version drops fields that it does not know.
fn submission_order(record: &Job) -> (Timestamp, NodeId, Reverse<Vec<u8>>) {
    let submission = &record.submission;
    let rest = encoding::to_vec(submission).expect("a submission consists of what MessagePack can write");
    (submission.submitted_at, submission.coordinator, Reverse(rest))
}

fn shorten(reason: &mut String) {
    if reason.len() > MAX_REASON_BYTES {
        let end = (0..=MAX_REASON_BYTES).rev().find(|at| reason.is_char_boundary(*at)).unwrap_or(0);
        reason.truncate(end);
    }
}
