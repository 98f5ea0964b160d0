//! Converts job records to the JSON objects that the API returns.
//!
//! - A record is what nodes merge. A view is for people and programs: it has names beside ids, and times as text.
//! - Views are only written, never read.
//! - Long parts are left out, and a field says so: old attempts, and in lists also large standard input.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Serialize, Serializer};

use super::flows::StepView;
use super::ranks::RankView;
use super::reason::{self, Names};
use crate::auth::requester::Requester;
use flockwork_model::array::{Row, TaskCounts};
use flockwork_model::attempt::{Attempt, Exit, Phase};
use flockwork_model::bid::latest_start;
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::{Clock, Dot, NodeId, ObjectId};
use flockwork_model::job::{Job, JobState, Reuse, StopKind, Submission};
use flockwork_model::kind::Kind;
use flockwork_model::request::{JobSnapshot, Receipt, Submitted};
use flockwork_model::spec::{Spec, Stdin, TextOrBytes};
use flockwork_model::time::Timestamp;
use flockwork_protocol::pending_reason::{WaitingFor, pending_reason, time_until_lost};
use flockwork_protocol::snapshot::Snapshot;

/// A job shows only this many of its last attempts.
const MAX_ATTEMPTS: usize = 1_000;

/// The same limit for each job of a list.
const MAX_ATTEMPTS_IN_LISTS: usize = 20;

/// Lists leave out standard input, and the lines of an array, above this size.
const MAX_INPUT_BYTES_IN_LISTS: usize = 1 << 10;

/// Short lists cut the input of a task after this many bytes.
const MAX_SHOWN_INPUT_BYTES: usize = 256;

/// The id and the name of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub(crate) struct NodeRef {
    /// ID of the node.
    #[schema(value_type = String, example = "a3f19c02")]
    pub(crate) node: NodeId,
    /// Name of the node, or its id if the name is unknown.
    pub(crate) name: String,
}

impl NodeRef {
    pub(crate) fn new(node: NodeId, names: Names<'_>) -> Self {
        Self { node, name: names.of(node) }
    }

    pub(crate) fn all(nodes: &[NodeId], names: Names<'_>) -> Vec<Self> {
        nodes.iter().map(|node| Self::new(*node, names)).collect()
    }
}

/// A job: its spec, its state and its attempts.
#[derive(Debug, Clone, Serialize, utoipa::ToSchema)]
pub(crate) struct JobView {
    /// ID of the job.
    #[schema(value_type = String, example = "3f2a9c0417be5d6880aa10c2fe49b7d1")]
    pub(crate) id: ObjectId,
    /// Name of the job, if its spec has one.
    pub(crate) name: Option<String>,
    /// State of the job.
    pub(crate) state: JobState,
    /// True if the state cannot change any more. A job that has ended can still change if a node that may know more is
    /// out of reach.
    #[serde(rename = "final")]
    pub(super) is_final: bool,
    /// ID of the old job, if this job is a retry.
    #[schema(value_type = Option<String>)]
    pub(crate) retry_of: Option<ObjectId>,
    /// ID of the equal job that ran, if this job has `cache` and did not run. The attempt and its times are those of that job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reused_from: Option<String>,
    /// Why the job is in this state, in a sentence.
    #[schema(example = "attempt 2 runs on node-b")]
    pub(crate) reason: String,
    /// The condition that a pending job waits for. Null in every other state.
    pub(crate) waiting_for: Option<WaitingFor>,
    /// The spec of the job: what runs, and under which conditions. The fields in `changed` have their new values.
    #[schema(value_type = Spec)]
    pub(crate) spec: SpecView,
    /// The fields of the spec that were changed after the submit.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) changed: Vec<&'static str>,
    /// Size of the standard input in bytes, if the list leaves it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stdin_omitted_bytes: Option<usize>,
    /// Number of an array's lines, if the list leaves them out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lines_omitted: Option<usize>,
    /// Time of the submit.
    #[schema(value_type = String, format = DateTime)]
    pub(crate) submitted_at: Timestamp,
    /// Start of the first attempt. Null if no attempt has started.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub(crate) started_at: Option<Timestamp>,
    /// End of the job. Null if the job has not ended.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub(crate) ended_at: Option<Timestamp>,
    /// The job and its files are deleted after this time. It can still move to a later one, and is absent while it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = DateTime)]
    pub(super) kept_until: Option<Timestamp>,
    /// True if the files, logs and checkpoints of the job were removed. Left out otherwise.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) removed: bool,
    /// The latest start of a waiting job, if nodes hold capacity for it and the time limits of their jobs imply one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = DateTime)]
    pub(super) starts_by: Option<Timestamp>,
    /// Exit code of the last attempt, if the job has ended. It is 124 if a time limit ended the attempt.
    pub(super) exit_code: Option<i32>,
    /// Number of the signal that ended the last attempt.
    pub(super) signal: Option<i32>,
    /// True if a time limit ended the job. In an answer to `/wait`, true if the job had not ended before the timeout of
    /// the request.
    pub(super) timed_out: bool,
    /// Whether the running attempt is being stopped. Present while the job runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stopping: Option<bool>,
    /// True if the job was cancelled because a job in `after` ended in another way than required.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) skipped: bool,
    /// True if the job starts no attempt, task or run until it is resumed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) paused: bool,
    /// Present while the node of the running attempt does not answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) silent_node: Option<SilentNodeView>,
    /// The progress that the job last reported.
    pub(crate) progress: Option<ProgressView>,
    /// The latest checkpoint. The next attempt continues from it.
    pub(super) checkpoint: Option<CheckpointView>,
    /// The result of the job, or what a running attempt has stored so far. Lists leave it out.
    #[schema(value_type = Option<TextOrBytes>)]
    pub(crate) result: Option<Content>,
    /// Size of the result in bytes. Lists leave it and `result_attempt` out for a result above 64 KiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) result_bytes: Option<u64>,
    /// Number of the attempt that returned the result.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) result_attempt: Option<u32>,
    /// The next planned times of a schedule.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub(super) next_runs: Vec<Timestamp>,
    /// The tasks of an array, or the recent runs of a schedule, by state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tasks: Option<TaskCounts>,
    /// ID of the array or schedule, if this job is a task of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub(crate) array: Option<ObjectId>,
    /// Number of the task in its array. For a run of a schedule, its planned time in seconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) number: Option<u32>,
    /// ID of the group, if this array holds a part of a long list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) group: Option<String>,
    /// ID of the flow, if this job is a step of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub(super) flow: Option<ObjectId>,
    /// IDs of the jobs that run `on_failure` and `on_end` for this job. A schedule has the latest one of `on_failure`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub(super) hooks: Vec<ObjectId>,
    /// ID of the job whose `on_failure` or `on_end` this job runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub(super) hook_of: Option<ObjectId>,
    /// The steps, if this job is a flow. Lists leave them out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) steps: Vec<StepView>,
    /// The attempts, oldest first.
    pub(crate) attempts: Vec<AttemptView>,
    /// Number of older attempts that are left out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) attempts_omitted: Option<usize>,
    /// The writes that this copy of the job contains: a counter for each `node@generation`.
    pub(crate) clock: BTreeMap<String, u64>,
    /// Time of the answer. Lists leave it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = DateTime)]
    pub(crate) as_of: Option<Timestamp>,
    /// The node whose copy of the job this is. Lists leave it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) answered_by: Option<AnswererView>,
    /// How many replicas have the same copy. Lists leave it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replicas: Option<AgreementView>,
}

/// A job in a list, either complete or with its most important fields.
#[derive(Debug, Serialize, utoipa::ToSchema)]
#[serde(untagged)]
pub(crate) enum ListedJobView {
    /// The default.
    Full(Box<JobView>),
    /// With `fields=short` or `fields=row`.
    Short(Box<ShortJobView>),
}

/// The most important fields of a job, for long lists. Fields without a value are left out.
#[derive(Debug, Clone, Serialize, utoipa::ToSchema)]
pub(crate) struct ShortJobView {
    /// ID of the job.
    #[schema(value_type = String, example = "3f2a9c0417be5d6880aa10c2fe49b7d1")]
    id: ObjectId,
    /// Name of the job, or its command.
    title: String,
    /// State of the job.
    state: JobState,
    /// Why the job is in this state, in a sentence. `fields=row` leaves it out.
    #[schema(example = "attempt 2 runs on node-b")]
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// The condition that a pending job waits for. `fields=row` leaves it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    waiting_for: Option<WaitingFor>,
    /// The node of the latest attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<NodeRef>,
    /// The number of nodes, if the job asks for one. `node` is then that of rank 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    nodes: Option<u32>,
    /// Present while the node of the running attempt does not answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    silent_node: Option<SilentNodeView>,
    /// Number of attempts.
    attempts: usize,
    /// Number of the attempt on `node`.
    #[serde(skip_serializing_if = "Option::is_none")]
    attempt: Option<u32>,
    /// The progress that the job last reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    progress: Option<ProgressView>,
    /// The tasks of an array, by state.
    #[serde(skip_serializing_if = "Option::is_none")]
    tasks: Option<TaskCounts>,
    /// How many tasks each job of the array runs. If it is more than 1, `tasks` counts the jobs.
    #[serde(skip_serializing_if = "Option::is_none")]
    tasks_per_job: Option<u32>,
    /// ID of the group, if this array holds a part of a long list.
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    /// ID of the array, if this job is a task of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    array: Option<ObjectId>,
    /// Number of the task in its array.
    #[serde(skip_serializing_if = "Option::is_none")]
    number: Option<u32>,
    /// The line or the row of a task, for people. Absent if the input is its number, or is hidden.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "lr=0.1 seed=7")]
    input: Option<String>,
    /// ID of the equal job that ran, if this job has `cache` and did not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    reused_from: Option<String>,
    /// ID of the old job, if this job is a retry.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    retry_of: Option<ObjectId>,
    /// True if the job starts no attempt, task or run until it is resumed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    paused: bool,
    /// The next planned time of a schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = DateTime)]
    next_run: Option<Timestamp>,
    /// Time of the submit.
    #[schema(value_type = String, format = DateTime)]
    submitted_at: Timestamp,
    /// Start of the first attempt.
    #[schema(value_type = Option<String>, format = DateTime)]
    #[serde(skip_serializing_if = "Option::is_none")]
    started_at: Option<Timestamp>,
    /// End of the job.
    #[schema(value_type = Option<String>, format = DateTime)]
    #[serde(skip_serializing_if = "Option::is_none")]
    ended_at: Option<Timestamp>,
    /// Name of the token with which the job was submitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    submitted_by: Option<String>,
    /// With `fields=usage`: the attempts that have started for this job.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    used: Vec<UsedView>,
}

/// The resources that one attempt has reserved and used.
#[derive(Debug, Clone, Serialize, utoipa::ToSchema)]
pub(crate) struct UsedView {
    /// Start of the attempt.
    #[schema(value_type = String, format = DateTime)]
    started_at: Timestamp,
    /// End of the attempt. Null while it runs.
    #[schema(value_type = Option<String>, format = DateTime)]
    ended_at: Option<Timestamp>,
    /// The slots that it has reserved.
    slots: u32,
    /// The GPUs that it has reserved.
    gpus: f64,
    /// Processor time in milliseconds, if it was measured.
    cpu_ms: Option<u64>,
    /// Largest amount of memory at one time in bytes, if it was measured.
    peak_memory_bytes: Option<u64>,
}

impl ShortJobView {
    pub(super) fn with_usage(record: &Job, snapshot: &Snapshot) -> Self {
        let own = record.attempts.iter().filter(|(claim, _)| record.reuse_of(**claim).is_none());
        let nodes = record.spec().nodes.unwrap_or(1);
        let used = own.filter_map(|(_, attempt)| {
            let usage = attempt.usage.as_deref().copied().unwrap_or_default();
            Some(UsedView {
                started_at: attempt.started_at?,
                ended_at: (!attempt.is_live()).then_some(attempt.outcome.at),
                slots: record.spec().slots.saturating_mul(nodes),
                gpus: f64::from(record.spec().gpus.millis) * f64::from(nodes) / 1_000.0,
                cpu_ms: usage.cpu_ms,
                peak_memory_bytes: usage.peak_memory_bytes,
            })
        });
        Self { used: used.collect(), ..Self::without_reason(record, snapshot) }
    }

    pub(crate) fn new(record: &Job, snapshot: &Snapshot) -> Self {
        let (names, now) = (Names(&snapshot.view), snapshot.now.wall);
        let pending = pending_reason(record, names.0, now, None);
        Self {
            reason: Some(reason::of(record, pending.as_ref(), snapshot, now)),
            waiting_for: pending.map(|reason| reason.waiting_for),
            ..Self::without_reason(record, snapshot)
        }
    }

    pub(super) fn without_reason(record: &Job, snapshot: &Snapshot) -> Self {
        let (names, now) = (Names(&snapshot.view), snapshot.now.wall);
        let latest = record.representative_attempt();
        Self {
            id: record.id,
            title: record.spec().title(),
            state: record.state(),
            reason: None,
            waiting_for: None,
            node: latest.map(|attempt| NodeRef::new(attempt.claim.executor.node, names)),
            nodes: record.spec().nodes,
            silent_node: SilentNodeView::of(record, snapshot),
            attempts: record.attempts.len(),
            attempt: latest.map(|attempt| attempt.claim.number),
            progress: ProgressView::of(record),
            tasks: tasks_of(record),
            tasks_per_job: record.spec().array.as_ref().and_then(|array| array.tasks_per_job),
            array: record.submission.task_of.map(|task| task.array),
            number: record.submission.task_of.map(|task| task.number),
            input: input_of(record),
            reused_from: record.representative_reuse().map(Reuse::shown_origin),
            retry_of: record.submission.retry_of,
            group: record.spec().group(),
            paused: record.is_paused() || record.is_held(),
            next_run: record.next_runs(now, 1).first().copied(),
            submitted_at: record.submission.submitted_at,
            started_at: started_at(record),
            ended_at: record.ended_at(),
            submitted_by: record.spec().submitted_by.clone(),
            used: Vec::new(),
        }
    }
}

/// Returns the input of a task, if it says more than the number and the sender of the request may see it.
fn input_of(record: &Job) -> Option<String> {
    let (task, spec) = (record.submission.task_of?, record.spec());
    let line = spec.env.get("FLOCKWORK_INPUT").filter(|line| line.parse() != Ok(task.number) && !is_hidden(spec))?;
    let shown = Row::shown(line);
    let end = shown.floor_char_boundary(MAX_SHOWN_INPUT_BYTES);
    Some(if end < shown.len() { format!("{}…", &shown[..end]) } else { shown })
}

/// Returns the tasks of an array, or the runs of a schedule. A flow counts its steps only at its end, for its reason.
fn tasks_of(record: &Job) -> Option<TaskCounts> {
    match record.kind() {
        Kind::Array | Kind::Schedule => record.tasks.as_ref().map(|progress| progress.tasks),
        Kind::Job | Kind::Flow | Kind::QueueSetting | Kind::File => None,
    }
}

/// Returns the start of the first attempt, or for an array the time of the first count. A schedule has no start of its
/// own.
fn started_at(record: &Job) -> Option<Timestamp> {
    match record.kind() {
        Kind::Job => record.attempts.values().filter_map(|attempt| attempt.started_at).min(),
        Kind::Array | Kind::Flow => record.tasks.as_ref().map(|progress| progress.started_at),
        Kind::Schedule | Kind::QueueSetting | Kind::File => None,
    }
}

/// Whether a time limit has stopped the job. A flow has no time limits: its stop request of this kind has other reasons.
fn is_stopped_by_limit(record: &Job) -> bool {
    match record.kind() {
        Kind::Job | Kind::Array | Kind::Schedule | Kind::QueueSetting => {
            record.stop.as_ref().is_some_and(|stop| stop.kind == StopKind::TimedOut)
        }
        Kind::Flow | Kind::File => false,
    }
}

/// The wait for a node that does not answer. Its attempt may still run, and continues if the node returns in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub(crate) struct SilentNodeView {
    /// Seconds until the attempt counts as lost. Null if that depends on other nodes, for instance on a majority.
    lost_in_seconds: Option<u64>,
}

impl SilentNodeView {
    fn of(record: &Job, snapshot: &Snapshot) -> Option<Self> {
        let is_held =
            snapshot.hold_back.as_ref().is_some_and(|it| it.holds(snapshot.now.moment, record, &snapshot.view));
        let left = time_until_lost(record, snapshot.now, &snapshot.absences)?.filter(|_| !is_held);
        Some(Self { lost_in_seconds: left.map(|left| left.as_secs()) })
    }
}

/// The progress of a job, as the job itself reports it, or the part of an array's tasks that have ended.
#[derive(Debug, Clone, PartialEq, Serialize, utoipa::ToSchema)]
pub(crate) struct ProgressView {
    /// The finished part of the work, from 0 to 1.
    pub(super) fraction: f64,
    /// Text from the job, for people.
    pub(crate) message: String,
}

impl ProgressView {
    fn of(record: &Job) -> Option<Self> {
        if let Some(progress) = record.representative_attempt().and_then(|attempt| attempt.progress.as_ref()) {
            let fraction = f64::from(progress.permille) / 1_000.0;
            return Some(Self { fraction, message: progress.message.clone() });
        }
        let (tasks, message) = (record.tasks.as_ref()?.tasks, record.counts_text()?);
        Some(Self { fraction: f64::from(tasks.ended()) / f64::from(tasks.total().max(1)), message })
    }
}

/// Saved work from which the next attempt continues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub(crate) struct CheckpointView {
    /// Size of the checkpoint in bytes.
    pub(crate) size: u64,
    /// Number of the attempt that saved the checkpoint.
    pub(crate) attempt: u32,
    /// Time at which the checkpoint was saved.
    #[schema(value_type = String, format = DateTime)]
    pub(super) saved_at: Timestamp,
}

/// The result of a job. It has the same JSON form as standard input, so a client can pass it to another job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Content(pub(crate) bytes::Bytes);

impl Serialize for Content {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Stdin(self.0.to_vec()).serialize(serializer)
    }
}

/// The node that answered a question about a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub(crate) struct AnswererView {
    /// ID of the node.
    #[schema(value_type = String)]
    pub(crate) node: NodeId,
    /// Name of the node.
    pub(crate) name: String,
    /// True if the node is the owner of the job and up to date. Otherwise the copy may be older than the owner's.
    pub(crate) owner: bool,
}

/// How many replicas of a job agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub(crate) struct AgreementView {
    /// Number of replicas that have this copy on disk.
    pub(crate) agree: usize,
    /// Number of replicas that the job should have.
    pub(crate) of: usize,
}

/// One execution of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub(crate) struct AttemptView {
    /// Number of the attempt, from 1. During a network partition two attempts can get the same number.
    pub(crate) number: u32,
    /// ID of the node that runs the attempt.
    #[schema(value_type = String)]
    pub(crate) node: NodeId,
    /// Name of the node.
    pub(super) node_name: String,
    /// Phase of the attempt.
    pub(crate) phase: Phase,
    /// Time at which the node was chosen.
    #[schema(value_type = String, format = DateTime)]
    pub(super) claimed_at: Timestamp,
    /// Time at which the node started the attempt.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub(crate) started_at: Option<Timestamp>,
    /// End of the attempt. For a lost attempt, the time at which another node declared it lost.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub(crate) ended_at: Option<Timestamp>,
    /// Exit code. It is 124 if a time limit ended the attempt.
    pub(super) exit_code: Option<i32>,
    /// Number of the signal that ended the attempt.
    pub(super) signal: Option<i32>,
    /// True if the attempt reached the `timeout` of its spec.
    pub(super) timed_out: bool,
    /// Why the attempt has ended, for programs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cause: Option<EndCause>,
    /// Why the attempt is in this phase.
    pub(crate) reason: String,
    /// Number of bytes on standard output that the node has reported so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stdout_bytes: Option<u64>,
    /// Number of bytes on standard error that the node has reported so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stderr_bytes: Option<u64>,
    /// A note from the node, for instance that the result was lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) remark: Option<String>,
    /// Processor time and memory that the attempt used, once it has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) usage: Option<UsageView>,
    /// Other attempts of the job that ran, or may have run, at the same time.
    pub(crate) overlaps: Vec<OverlapView>,
    /// The part of each node, from rank 0 on, if the job has the field `nodes`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) ranks: Vec<RankView>,
}

/// Processor time and memory that all processes of an attempt used together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub(crate) struct UsageView {
    /// Processor time in milliseconds.
    pub(super) cpu_ms: Option<u64>,
    /// Largest amount of memory at one time, in bytes.
    pub(super) peak_memory_bytes: Option<u64>,
}

/// Another attempt that ran, or may have run, at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub(crate) struct OverlapView {
    /// Number of that attempt.
    pub(crate) number: u32,
    /// ID of the node of that attempt.
    #[schema(value_type = String)]
    pub(crate) node: NodeId,
    /// True if both attempts certainly ran at the same time. False if one may have ended before the other started.
    pub(crate) certain: bool,
}

/// The text in place of hidden values.
const HIDDEN: &str = "(hidden)";

/// Writes the spec of a submission as JSON, with or without its standard input and the lines of an array.
#[derive(Debug, Clone)]
pub(crate) struct SpecView {
    submission: Arc<Submission>,
    without_stdin: bool,
    without_lines: bool,
}

/// Returns the submission with the values that count now.
fn current_submission(record: &Job) -> Arc<Submission> {
    match record.current_spec() {
        Cow::Borrowed(_) => Arc::clone(&record.submission),
        Cow::Owned(spec) => Arc::new(Submission { spec, ..Submission::clone(&record.submission) }),
    }
}

/// Whether the spec has input that the sender of the request must not see.
fn is_hidden(spec: &Spec) -> bool {
    let has_input = spec.stdin.is_some()
        || !spec.env.is_empty()
        || !spec.submitter_env.is_empty()
        || !spec.files_in.is_empty()
        || !spec.later().resume.is_empty()
        || !spec.later().hook_scripts.is_empty()
        || spec.payload.is_some()
        || spec.array.as_ref().is_some_and(|array| !array.lines.is_empty());
    has_input && !Requester::current().sees_input_of(spec)
}

/// Replaces the input that the sender of the request must not see.
fn hide_input(spec: &mut Spec) {
    if !is_hidden(spec) {
        return;
    }
    spec.env.values_mut().chain(spec.submitter_env.values_mut()).for_each(|value| *value = HIDDEN.to_owned());
    spec.stdin = spec.stdin.take().map(|_| Stdin(HIDDEN.into()));
    spec.payload = spec.payload.take().map(|_| HIDDEN.into());
    for line in spec.array.iter_mut().flat_map(|array| &mut array.lines) {
        *line = HIDDEN.into();
    }
    // A client that knows the id of a stored file can use the file in a job.
    spec.files_in.values_mut().for_each(|file| file.id = ObjectId(0));
    spec.update_later(|later| {
        later.hook_scripts.values_mut().for_each(|text| *text = HIDDEN.to_owned());
        for work in &mut later.resume {
            work.checkpoint.id = ObjectId(0);
            work.files.clear();
        }
    });
}

impl Serialize for SpecView {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let spec = &self.submission.spec;
        let has_hidden = is_hidden(spec) || spec.steps.iter().any(|step| is_hidden(&step.spec));
        if !self.without_stdin && !self.without_lines && !has_hidden {
            return spec.serialize(serializer);
        }
        let mut spec = spec.clone();
        hide_input(&mut spec);
        spec.steps.iter_mut().for_each(|step| hide_input(&mut step.spec));
        if self.without_stdin {
            spec.stdin = None;
        }
        if let Some(array) = spec.array.as_mut().filter(|_| self.without_lines) {
            array.lines.clear();
        }
        spec.serialize(serializer)
    }
}

impl JobView {
    /// Creates the complete view of one job.
    pub(super) fn of_answer(answer: &JobSnapshot, snapshot: &Snapshot) -> Self {
        let names = Names(&snapshot.view);
        let agree = answer.replicas.iter().filter(|(_, agrees)| *agrees).count();
        Self {
            steps: StepView::all(&answer.record),
            as_of: Some(answer.as_of),
            answered_by: Some(AnswererView { node: answer.by, name: names.of(answer.by), owner: answer.by_owner }),
            replicas: Some(AgreementView { agree, of: answer.replicas.len() }),
            ..Self::new(&answer.record, snapshot, answer.as_of, MAX_ATTEMPTS)
        }
    }

    /// Creates the view of a job in a list, without large inputs and older attempts.
    pub(super) fn of_listed(record: &Job, snapshot: &Snapshot) -> Self {
        let view = Self::new(record, snapshot, snapshot.now.wall, MAX_ATTEMPTS_IN_LISTS);
        let spec = record.spec();
        let stdin = spec.stdin.as_ref().map(|stdin| stdin.0.len()).filter(|bytes| *bytes > MAX_INPUT_BYTES_IN_LISTS);
        let lines = spec.array.as_ref().map(|array| &array.lines);
        let lines = lines.filter(|lines| lines.iter().map(String::len).sum::<usize>() > MAX_INPUT_BYTES_IN_LISTS);
        Self {
            spec: SpecView { without_stdin: stdin.is_some(), without_lines: lines.is_some(), ..view.spec },
            stdin_omitted_bytes: stdin,
            lines_omitted: lines.map(Vec::len),
            ..view
        }
    }

    /// Creates the view of the copy on one replica.
    pub(crate) fn of_copy(record: &Job, snapshot: &Snapshot) -> Self {
        Self::new(record, snapshot, snapshot.now.wall, MAX_ATTEMPTS)
    }

    fn new(record: &Job, snapshot: &Snapshot, now: Timestamp, most_attempts: usize) -> Self {
        let (state, names) = (record.state(), Names(&snapshot.view));
        let ended = state.is_terminal();
        // A lost attempt did not decide how the job ended, so its exit code and signal are left out.
        let last_attempt =
            record.representative_attempt().filter(|attempt| ended && attempt.outcome.phase != Phase::Lost);
        let exit = ExitView::new(last_attempt.and_then(|attempt| attempt.outcome.exit));
        let ended_by_limit = state == JobState::Failed && is_stopped_by_limit(record);
        let (attempts, omitted) = attempts_of(record, names, most_attempts);
        let tasks = tasks_of(record);
        let pending = pending_reason(record, names.0, now, None);
        Self {
            id: record.id,
            name: record.spec().name.clone(),
            state,
            is_final: record.is_final(),
            retry_of: record.submission.retry_of,
            group: record.spec().group(),
            reused_from: record.representative_reuse().map(Reuse::shown_origin),
            reason: reason::of(record, pending.as_ref(), snapshot, now),
            waiting_for: pending.map(|reason| reason.waiting_for),
            spec: SpecView { submission: current_submission(record), without_stdin: false, without_lines: false },
            changed: record.changes.as_ref().map(|changes| changes.names()).unwrap_or_default(),
            stdin_omitted_bytes: None,
            lines_omitted: None,
            submitted_at: record.submission.submitted_at,
            started_at: started_at(record),
            ended_at: record.ended_at(),
            kept_until: super::keeping::kept_until(record, None),
            removed: record.is_removed(),
            starts_by: (record.state() == JobState::Pending).then(|| latest_start(&snapshot.view, record.id)).flatten(),
            exit_code: exit.exit_code,
            signal: exit.signal,
            stopping: (state == JobState::Running).then(|| {
                record
                    .current_attempt()
                    .is_some_and(|(_, attempt)| record.stop.is_some() || attempt.reason_for_stopping().is_some())
            }),
            timed_out: ended && (exit.timed_out || ended_by_limit),
            skipped: state == JobState::Cancelled && record.stop.as_ref().is_some_and(|stop| stop.skipped),
            paused: record.is_paused() || record.is_held(),
            silent_node: SilentNodeView::of(record, snapshot),
            progress: ProgressView::of(record),
            checkpoint: record.checkpoint.as_ref().map(|checkpoint| CheckpointView {
                size: checkpoint.size(),
                attempt: checkpoint.number,
                saved_at: checkpoint.saved_at,
            }),
            result: None,
            result_bytes: record.result().map(|(_, result)| result.size),
            result_attempt: record.result().map(|(attempt, _)| attempt.claim.number),
            next_runs: record.next_runs(now, SHOWN_RUNS),
            tasks,
            flow: record.submission.flow,
            hooks: record.hooks().to_vec(),
            hook_of: record.submission.hook_of.as_ref().map(|hook| hook.job),
            steps: Vec::new(),
            array: record.submission.task_of.map(|task| task.array),
            number: record.submission.task_of.map(|task| task.number),
            attempts,
            attempts_omitted: omitted,
            clock: clock_as_text(&record.clock),
            as_of: None,
            answered_by: None,
            replicas: None,
        }
    }
}

/// The number of planned times that are shown for a schedule.
const SHOWN_RUNS: usize = 5;

/// Exit code of an attempt that a time limit ended. `timeout(1)` uses the same code.
const TIMEOUT_EXIT_CODE: i32 = 124;

#[derive(Debug, Default)]
struct ExitView {
    exit_code: Option<i32>,
    signal: Option<i32>,
    timed_out: bool,
}

impl ExitView {
    fn new(exit: Option<Exit>) -> Self {
        match exit {
            None => Self::default(),
            Some(Exit::Code(code)) => Self { exit_code: Some(code), ..Self::default() },
            Some(Exit::Signal(signal)) => Self { signal: Some(signal), ..Self::default() },
            Some(Exit::TimedOut) => Self { exit_code: Some(TIMEOUT_EXIT_CODE), timed_out: true, ..Self::default() },
        }
    }
}

/// Returns the last `most` attempts, oldest first, and the number of older ones. It searches overlaps only among the
/// returned attempts, because the search takes quadratic time.
fn attempts_of(record: &Job, names: Names<'_>, most: usize) -> (Vec<AttemptView>, Option<usize>) {
    let mut order: Vec<(&Dot, &Attempt)> = record.attempts.iter().map(|(dot, attempt)| (dot, &**attempt)).collect();
    order.sort_by_key(|(dot, attempt)| (attempt.fence(), **dot));
    let omitted = order.len().saturating_sub(most);
    let shown = &order[omitted..];
    let overlaps = if omitted == 0 {
        record.overlaps()
    } else {
        let attempts = shown.iter().map(|(dot, attempt)| (**dot, Box::new((*attempt).clone()))).collect();
        Job { attempts, ..record.clone() }.overlaps()
    };
    let mut others: BTreeMap<Dot, Vec<OverlapView>> = BTreeMap::new();
    for overlap in overlaps {
        for (one, other) in [(overlap.first, overlap.second), (overlap.second, overlap.first)] {
            if let Some(attempt) = record.attempts.get(&other) {
                others.entry(one).or_default().push(OverlapView {
                    number: attempt.claim.number,
                    node: attempt.claim.executor.node,
                    certain: overlap.certain,
                });
            }
        }
    }
    let views = shown.iter().map(|(dot, attempt)| {
        let overlaps = others.remove(dot).unwrap_or_default();
        attempt_view(attempt, names, overlaps)
    });
    (views.collect(), (omitted > 0).then_some(omitted))
}

fn attempt_view(attempt: &Attempt, names: Names<'_>, overlaps: Vec<OverlapView>) -> AttemptView {
    let exit = ExitView::new(attempt.outcome.exit);
    let node = attempt.claim.executor.node;
    AttemptView {
        number: attempt.claim.number,
        node,
        node_name: names.of(node),
        phase: attempt.phase(),
        claimed_at: attempt.claim.at,
        started_at: attempt.started_at,
        ended_at: (!attempt.is_live()).then_some(attempt.outcome.at),
        exit_code: exit.exit_code,
        signal: exit.signal,
        timed_out: exit.timed_out,
        cause: attempt.end_cause(),
        reason: match (attempt.outcome.exit, attempt.outcome.reason.as_str()) {
            _ if attempt.is_live() && attempt.was_revived() => "continues: its node is back".to_owned(),
            (Some(exit), note) if note.is_empty() || note.starts_with(flockwork_model::attempt::NOTE_PREFIX) => {
                reason::with_reason(&exit.text(), note)
            }
            (_, reason) => reason.to_owned(),
        },
        stdout_bytes: attempt.tails.stdout.map(|tail| tail.end()),
        stderr_bytes: attempt.tails.stderr.map(|tail| tail.end()),
        remark: attempt.executor_note().map(str::to_owned),
        usage: attempt
            .usage
            .as_deref()
            .map(|usage| UsageView { cpu_ms: usage.cpu_ms, peak_memory_bytes: usage.peak_memory_bytes }),
        overlaps,
        ranks: RankView::of(attempt, names),
    }
}

/// Converts a vector clock to readable text: a counter for each `node@generation`.
pub(crate) fn clock_as_text(clock: &Clock) -> BTreeMap<String, u64> {
    clock.dots.iter().map(|(actor, counter)| (actor.to_string(), *counter)).collect()
}

/// A job that was submitted.
#[derive(Debug, Clone, PartialEq, Serialize, utoipa::ToSchema)]
pub(crate) struct SubmittedView {
    /// ID of the job.
    #[schema(value_type = String)]
    pub(crate) id: ObjectId,
    /// State of the job.
    pub(crate) state: JobState,
    /// True if the job existed before, with the same `key`.
    pub(super) existed: bool,
    /// ID of the old job, if this job is a retry.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub(crate) retry_of: Option<ObjectId>,
    /// How many nodes have the job on disk.
    pub(super) receipt: ReceiptView,
    /// Why no live node can run the job at present. The job is still accepted, and runs when a suitable node joins.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "no live node can run this job: 3 of 3 have no label gpu=yes")]
    pub(crate) warning: Option<String>,
}

/// The nodes that have a job on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub(crate) struct ReceiptView {
    /// Number of nodes that have the job on disk.
    pub(crate) stored: u32,
    /// Number of nodes that the `durability` of the job requires.
    pub(crate) wanted: u32,
    /// IDs of the nodes that have the job on disk.
    #[schema(value_type = Vec<String>)]
    pub(crate) replicas: Vec<NodeId>,
}

impl SubmittedView {
    pub(crate) fn new(submitted: Submitted, retry_of: Option<ObjectId>, warning: Option<String>) -> Self {
        let Submitted { id, state, existed, receipt } = submitted;
        let Receipt { stored, wanted, replicas } = receipt;
        Self { id, state, existed, retry_of, receipt: ReceiptView { stored, wanted, replicas }, warning }
    }
}
