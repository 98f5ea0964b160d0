//! A job with all its fields.

use std::collections::BTreeMap;

use flockwork_model::array::TaskCounts;
use flockwork_model::attempt::Phase;
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{JobState, WaitingFor};
use flockwork_model::notes::NoteKind;
use flockwork_model::notes::WordedNote;
use flockwork_model::placement_notes::PlacementNote;
use flockwork_model::spec::{Spec, Stdin, TextOrBytes};
use flockwork_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{AttemptView, SpecView, Word, short_id_of, shown_id_of};

/// With this header, a node refuses the submit of a job whose `cwd` no node has. The error has it as its `field`.
pub const CHECK_CWD_HEADER: &str = "Flockwork-Check-Cwd";

/// A job: its spec, its state and its attempts.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct JobView {
    /// ID of the job.
    #[schema(value_type = String, example = "3f2a9c0417be5d6880aa10c2fe49b7d1")]
    pub id: ObjectId,
    /// Name of the job, if its spec has one.
    pub name: Option<String>,
    /// State of the job.
    pub state: JobState,
    /// True if the state cannot change any more. A job that has ended can still change if a node that may know more is
    /// out of reach.
    #[serde(default, rename = "final")]
    #[schema(required)]
    pub is_final: bool,
    /// True if the job has succeeded, but its result is not whole, or that of one of its tasks or steps. The `notes` say
    /// why. A client should report this as a failure, as the commands do with the exit code 125. Left out otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
    /// If the job has run out of memory: the memory of the largest node that can run it, in bytes. Left out otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub largest_node_bytes: Option<u64>,
    /// ID of the old job, if this job is a retry.
    #[schema(value_type = Option<String>)]
    pub retry_of: Option<ObjectId>,
    /// ID of the equal job that ran, if this job has `cache` and did not run. The attempt and its times are those of that job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reused_from: Option<String>,
    /// Why the job is in this state, in a sentence.
    #[serde(default)]
    #[schema(required, example = "attempt 2 runs on node-b")]
    pub reason: String,
    /// Why the job may need a person: no live node fits, the job or its queue is paused, its checkpoint cannot be saved, or its
    /// end is delayed, for example by a full disk. Clients should show each new warning once. Only the answers of `GET /v1/jobs/{id}` and its `/wait` have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The condition that a pending job waits for. Null in every other state.
    #[schema(value_type = Option<WaitingFor>)]
    pub waiting_for: Option<Word<WaitingFor>>,
    /// The spec of the job: what runs, and under which conditions. The fields in `changed` have their new values.
    #[serde(default)]
    #[schema(required, value_type = Spec)]
    pub spec: SpecView,
    /// The fields of the spec that were changed after the submit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changed: Vec<String>,
    /// Size of the standard input in bytes, if the list leaves it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stdin_omitted_bytes: Option<usize>,
    /// Number of an array's lines, if the list leaves them out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lines_omitted: Option<usize>,
    /// Time of the submit.
    #[serde(default)]
    #[schema(required, value_type = String, format = DateTime)]
    pub submitted_at: Timestamp,
    /// Start of the first attempt. Null if no attempt has started.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub started_at: Option<Timestamp>,
    /// End of the job. Null if the job has not ended.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub ended_at: Option<Timestamp>,
    /// The job and its files are deleted after this time. It can still move to a later one, and is absent while it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = DateTime)]
    pub kept_until: Option<Timestamp>,
    /// True if the files, logs and checkpoints of the job were removed. Left out otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// True if the job, or one of its tasks or steps, has left files, a checkpoint or a result that nobody has collected.
    /// Left out otherwise, and for the tasks and steps themselves.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uncollected: bool,
    /// The latest start of a waiting job, if nodes hold capacity for it and the time limits of their jobs imply one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = DateTime)]
    pub starts_by: Option<Timestamp>,
    /// Exit code of the last attempt, if the job has ended. It is 124 if a time limit ended the attempt.
    pub exit_code: Option<i32>,
    /// Number of the signal that ended the last attempt.
    pub signal: Option<i32>,
    /// True if a time limit ended the job. In an answer to `/wait`, true if the job had not ended before the timeout of
    /// the request.
    #[serde(default)]
    #[schema(required)]
    pub timed_out: bool,
    /// Whether the running attempt is being stopped. Present while the job runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopping: Option<bool>,
    /// True if the job was cancelled because a job in `after` ended in another way than required.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skipped: bool,
    /// True if the job starts no attempt, task or run until it is resumed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// Present while the node of the running attempt does not answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent_node: Option<SilentNodeView>,
    /// The progress that the job last reported.
    pub progress: Option<ProgressView>,
    /// The latest checkpoint. The next attempt continues from it.
    pub checkpoint: Option<CheckpointView>,
    /// True if the job has continued from the checkpoint of an earlier attempt, and is no service. Its output then includes
    /// that of the earlier attempts, so a client should report a gap in any of them. Left out otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub continued: bool,
    /// The result of the job, or what a running attempt has stored so far. Lists leave it out.
    #[schema(value_type = Option<TextOrBytes>)]
    pub result: Option<Stdin>,
    /// Size of the result in bytes. Lists leave it and `result_attempt` out for a result above 64 KiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result_bytes: Option<u64>,
    /// Number of the attempt that returned the result.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result_attempt: Option<u32>,
    /// The next planned times of a schedule.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub next_runs: Vec<Timestamp>,
    /// The tasks of an array, or the recent runs of a schedule, by state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tasks: Option<TaskCounts>,
    /// For an array or an ended flow: why successes of its tasks or steps are doubtful, for example because files were
    /// deleted. Clients should show these notes. Other jobs have theirs in their attempts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notes: Option<Vec<WordedNote>>,
    /// For an array: what the cluster has learnt from its tasks, for example that a node is slow or has run out of memory.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placement_notes: Vec<PlacementNote>,
    /// ID of the array or schedule, if this job is a task of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub array: Option<ObjectId>,
    /// Number of the task in its array. For a run of a schedule, its planned time in seconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number: Option<u32>,
    /// ID of the group, if this array holds a part of a long list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// ID of the flow, if this job is a step of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub flow: Option<ObjectId>,
    /// IDs of the jobs that run `on_failure` and `on_end` for this job. A schedule has the latest one of `on_failure`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub hooks: Vec<ObjectId>,
    /// ID of the job whose `on_failure` or `on_end` this job runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub hook_of: Option<ObjectId>,
    /// The steps, if this job is a flow. Lists leave them out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<StepView>,
    /// The attempts, oldest first.
    #[serde(default)]
    #[schema(required)]
    pub attempts: Vec<AttemptView>,
    /// Number of older attempts that are left out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempts_omitted: Option<usize>,
    /// The writes that this copy of the job contains: a counter for each `node@generation`.
    #[serde(default)]
    #[schema(required)]
    pub clock: BTreeMap<String, u64>,
    /// Time of the answer. Lists leave it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = DateTime)]
    pub as_of: Option<Timestamp>,
    /// The node whose copy of the job this is. Lists leave it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answered_by: Option<AnswererView>,
    /// How many replicas have the same copy. Lists leave it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<AgreementView>,
}

impl JobView {
    pub fn short_id(&self) -> String {
        short_id_of(self.id, self.array, self.number)
    }

    pub fn shown_id(&self) -> String {
        shown_id_of(self.id, self.array, self.number)
    }

    /// False for a job of an array that runs several tasks itself.
    pub fn is_array(&self) -> bool {
        self.spec.array.is_some() && !self.is_schedule() && self.array.is_none()
    }

    pub fn is_schedule(&self) -> bool {
        self.spec.schedule.is_some()
    }

    /// The line, row or number that a task got from its array.
    pub fn input(&self) -> Option<&str> {
        self.spec.env.get("FLOCKWORK_INPUT").map(String::as_str)
    }

    /// Whether the job has a checkpoint: its own, or the one with which it has begun.
    pub fn can_resume(&self) -> bool {
        self.checkpoint.is_some() || !self.spec.resume.is_empty()
    }

    /// Returns the attempt that the node says [counts](AttemptView::counts).
    pub fn representative_attempt(&self) -> Option<&AttemptView> {
        let counted = self.attempts.iter().find(|attempt| attempt.counts);
        // A node of 0.9.0 marks no attempt, and takes the oldest success.
        counted
            .or_else(|| self.attempts.iter().find(|attempt| attempt.phase == Phase::Succeeded))
            .or(self.attempts.last())
    }

    /// Whether files were read that are not the result any more, of this job or of one of its tasks or steps.
    pub fn has_replaced_result(&self) -> bool {
        let own = self.attempts.iter().flat_map(|attempt| &attempt.notes);
        let of_parts = self.notes.iter().flatten().filter_map(|counted| counted.note.as_ref());
        own.chain(of_parts).any(|note| note.kind == NoteKind::ReplacedResult)
    }

    /// Why the [representative attempt](Self::representative_attempt) has ended. Records that were stored up to version 0.4.0 do not say.
    pub fn end_cause(&self) -> Option<EndCause> {
        self.representative_attempt()?.cause.as_ref()?.known()
    }
}

/// The wait for a node that does not answer. Its attempt may still run, and continues if the node returns in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SilentNodeView {
    /// Seconds until the attempt counts as lost. Null if that depends on other nodes, for instance on a majority.
    pub lost_in_seconds: Option<u64>,
}

/// The progress of a job, as the job itself reports it, or the part of an array's tasks that have ended.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ProgressView {
    /// The finished part of the work, from 0 to 1.
    pub fraction: f64,
    /// Text from the job, for people.
    pub message: String,
}

/// Saved work from which the next attempt continues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CheckpointView {
    /// Size of the checkpoint in bytes.
    pub size: u64,
    /// Number of the attempt that saved the checkpoint.
    pub attempt: u32,
    /// Time at which the checkpoint was saved.
    #[schema(value_type = String, format = DateTime)]
    pub saved_at: Timestamp,
}

/// The node that answered a question about a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AnswererView {
    /// ID of the node.
    #[schema(value_type = String)]
    pub node: NodeId,
    /// Name of the node.
    pub name: String,
    /// True if the node is the owner of the job and up to date. Otherwise the copy may be older than the owner's.
    pub owner: bool,
}

/// How many replicas of a job agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AgreementView {
    /// Number of replicas that have this copy on disk.
    pub agree: usize,
    /// Number of replicas that the job should have.
    pub of: usize,
}

/// A step of a flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StepView {
    /// Name of the step in its flow.
    pub name: String,
    /// ID of the step's job. The job exists as soon as the flow runs.
    #[schema(value_type = String)]
    pub id: ObjectId,
}
