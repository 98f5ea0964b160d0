//! The attempts of a job.

use std::borrow::Cow;

use flockwork_model::attempt::Phase;
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::NodeId;
use flockwork_model::notes::{Note, or_of_remark};
use flockwork_model::round::RankPhase;
use flockwork_model::time::Timestamp;
use flockwork_model::time_spent::TimeSpent;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Word;

/// One execution of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AttemptView {
    /// Number of the attempt, from 1. During a network partition two attempts can get the same number.
    pub number: u32,
    /// ID of the node that runs the attempt.
    #[serde(default = "unknown_node")]
    #[schema(required, value_type = String)]
    pub node: NodeId,
    /// Name of the node.
    #[serde(default)]
    #[schema(required)]
    pub node_name: String,
    /// Phase of the attempt.
    pub phase: Phase,
    /// True for the attempt that stands for the job: the success whose files and result the job has, else the attempt that
    /// continues, else the last one. After a network partition, that may not be the newest attempt.
    #[serde(default)]
    #[schema(required)]
    pub counts: bool,
    /// Time at which the node was chosen.
    #[serde(default)]
    #[schema(required, value_type = String, format = DateTime)]
    pub claimed_at: Timestamp,
    /// Time at which the node started the attempt.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub started_at: Option<Timestamp>,
    /// End of the attempt. For a lost attempt, the time at which another node declared it lost.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub ended_at: Option<Timestamp>,
    /// Exit code. It is 124 if a time limit ended the attempt.
    pub exit_code: Option<i32>,
    /// Number of the signal that ended the attempt.
    pub signal: Option<i32>,
    /// True if the attempt reached the `timeout` of its spec.
    #[serde(default)]
    #[schema(required)]
    pub timed_out: bool,
    /// True if the node has set `OMP_NUM_THREADS`, because the task shares the CPUs with others of its array.
    #[serde(default)]
    #[schema(required)]
    pub shares_cpus: bool,
    /// Why the attempt has ended, for programs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<EndCause>)]
    pub cause: Option<Word<EndCause>>,
    /// Why the attempt is in this phase.
    #[serde(default)]
    #[schema(required)]
    pub reason: String,
    /// Number of bytes on standard output that the node has reported so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stdout_bytes: Option<u64>,
    /// Number of bytes on standard error that the node has reported so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stderr_bytes: Option<u64>,
    /// The `notes` in one line, for people.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remark: Option<String>,
    /// The node's notes about the end, for instance that the result was lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<Note>,
    /// Processor time and memory that the attempt used, once it has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<UsageView>,
    /// Where the time went. Absent for a live, lost or reused attempt, and if its stored record lacks the times.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<TimeSpent>,
    /// True if a piece of its files or of a checkpoint was stored with fewer copies than wanted. Left out otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacked_copies: bool,
    /// Other attempts of the job that ran, or may have run, at the same time.
    #[serde(default)]
    #[schema(required)]
    pub overlaps: Vec<OverlapView>,
    /// The part of each node, from rank 0 on, if the job has the field `nodes`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranks: Vec<RankView>,
}

impl AttemptView {
    /// The notes, also if the answering node has sent only their remark.
    pub fn all_notes(&self) -> Cow<'_, [Note]> {
        or_of_remark(&self.notes, self.remark.as_deref().unwrap_or_default(), self.phase != Phase::Succeeded)
    }
}

fn unknown_node() -> NodeId {
    NodeId(0)
}

/// Processor time and memory that all processes of an attempt used together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UsageView {
    /// Processor time in milliseconds.
    pub cpu_ms: Option<u64>,
    /// Largest amount of memory at one time, in bytes.
    pub peak_memory_bytes: Option<u64>,
}

/// Another attempt that ran, or may have run, at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OverlapView {
    /// Number of that attempt.
    pub number: u32,
    /// ID of the node of that attempt.
    #[schema(value_type = String)]
    pub node: NodeId,
    /// True if both attempts certainly ran at the same time. False if one may have ended before the other started.
    pub certain: bool,
}

/// The part of an attempt that runs on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RankView {
    /// ID of the node.
    #[schema(value_type = String)]
    pub node: NodeId,
    /// Name of the node.
    pub node_name: String,
    /// The IP address at which the other ranks reach the node.
    pub address: String,
    /// How the rank has ended. Absent if it has not ended, or if its end is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<RankPhase>)]
    pub end: Option<Word<RankPhase>>,
    /// Exit code of the rank, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// Why the rank has ended in this way.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}
