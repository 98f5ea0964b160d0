//! Declares the fields that [`Job`] and [`Attempt`] get after version 0.3.0.
//!
//! Programs may list all public fields of these four structs, so a new public field would break them. A later field is
//! declared here instead. `later()` reads it, and `update_later` writes it.
//!
//! - The values live in the struct's field `unknown`. Stored bytes, JSON and OpenAPI have them beside the other fields.
//! - Each field has `skip_serializing_if` for its default. The rules of [`unknown`](super::unknown) apply.
//! - A stored value counts as unknown if this version cannot read it, or would write other bytes for it. So the type of
//!   a later field may get further fields and variants.

use serde::{Deserialize, Serialize};

use crate::crowding::MemoryKill;
use crate::end_cause::EndCause;
use crate::file::FileRef;
use crate::id::{Dot, ObjectId};
use crate::notes::CountedNote;
use crate::placement_notes::PlacementNote;
use crate::saved_work::CheckpointFiles;
use crate::stored::{FileUses, TimeOrder, Transfer};
use crate::time::Timestamp;
use crate::time_spent::FileTimes;
use crate::work::Origins;

#[cfg(doc)]
use super::{attempt::Attempt, job::Job};

/// The later fields of a [`Job`]. Each merges by the greater encoded value.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LaterJob {
    /// The files, logs and checkpoints were removed. Also a sealed record takes this mark in a merge.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// For a directory: one pack for each of its [groups](crate::stored::fine_groups), if it was ever stored so.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub packs: Vec<FileRef>,
    /// For a stored file that all members have given up: its `kept_until` then, and the hour after which its tombstone expires.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tombstone: Option<(Timestamp, u32)>,
    /// For a directory: when it was last stored, in milliseconds since 1970, and the order of its files' times then.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_order: Option<(u64, TimeOrder)>,
    /// For a stored file. It has a merge of its own.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uses: Option<FileUses>,
    /// For an array with `cache` whose tasks have all succeeded: the attempts that they ran or reused.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task_origins: Option<Origins>,
    /// For an array or a flow: the revision of a count, and the notes on the successes of its tasks or steps then.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notes: Option<(u64, Vec<CountedNote>)>,
    /// For an array: the number of changes of this field, and what its owners have learnt.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement_notes: Option<(u64, Vec<PlacementNote>)>,
}

/// The later fields of an [`Attempt`]. Each merges by the greater encoded value.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LaterAttempt {
    /// Why the attempt has ended, unless its exit implies that.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<EndCause>,
    /// Set if a rank above 0 has run out of memory, or was preempted.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rank_cause: Option<EndCause>,
    /// The number of changes of this field, and why the executor stops the attempt while it still runs.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopping: Option<(u64, String)>,
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_files: Option<CheckpointFiles>,
    /// The claim of the attempt from whose checkpoint this one has started. Only jobs with `files_out` record it.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub continues: Option<Dot>,
    /// In a reused attempt: the directories of the attempts that it continued in its own job.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reused_files: Vec<FileRef>,
    /// The executor has given up storing the files of `files_out`, and keeps their directory.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_unstored_files: bool,
    /// The number of changes of this field, and the transfer that is under way.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfer: Option<(u64, Option<Transfer>)>,
    /// The program has ended after a checkpoint, perhaps in the middle of a write. See [`file_layers`](crate::file_layers).
    #[doc(hidden)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_interrupted: bool,
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file_times: Option<FileTimes>,
    /// A piece of its files or of a checkpoint was stored with fewer copies than wanted. Each rank may set this.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacked_copies: bool,
    /// Present if the attempt was returned because its machine ran out of memory.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_kill: Option<MemoryKill>,
    /// The owner expects that further tasks keep all slots of the node busy, so the attempt should use only its part of the CPUs.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub shares_cpus: bool,
    /// The owner has a quicker node for the task. The executor returns the attempt if it still fetches its inputs, or is preemptible.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_straggler: bool,
    /// The number of changes of this field, and why the node cannot save the path of the spec's `checkpoint` at present.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unsaved_checkpoint: Option<(u64, Option<String>)>,
    /// For a task of a step: its flow, to whose trace the attempt belongs.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flow: Option<ObjectId>,
}
