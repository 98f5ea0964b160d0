//! Lists of jobs, and the short form of a job in them.

use flockwork_model::array::TaskCounts;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{CacheKey, JobState, WaitingFor};
use flockwork_model::time::Timestamp;
use flockwork_model::time_spent::TimeSpent;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{JobView, NodeRef, ProgressView, SilentNodeView, Word};

/// A page of the list of jobs.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(bound = "")]
pub struct ListView<J = ListedJobView> {
    /// The `cursor` of the next page. Null on the last page. This field comes first, so that a client can request the next
    /// page while it reads the jobs.
    pub next_cursor: Option<String>,
    /// True if `missing` or `absent` names nodes, or if the node has not reached its cluster. The list may then lack jobs.
    #[serde(default)]
    #[schema(required)]
    pub partial: bool,
    /// IDs of the nodes that did not answer.
    #[serde(default)]
    #[schema(required, value_type = Vec<String>)]
    pub missing: Vec<NodeId>,
    /// Nodes that are out of reach, and may have the only copies of some jobs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub absent: Vec<NodeRef>,
    /// For the tasks of an array, with `since` as the only filter: the numbers in the span of this page whose tasks do not
    /// exist, because they wait for their creation, were cancelled before it, or have expired. Empty if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "40-1000")]
    pub uncreated_tasks: Option<String>,
    /// The jobs, newest first.
    #[schema(value_type = Vec<ListedJobView>)]
    pub jobs: Vec<J>,
}

/// A job in a list, either complete or with its most important fields.
#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum ListedJobView {
    /// The default.
    Full(Box<JobView>),
    /// With `fields=short` or `fields=row`.
    Short(Box<ShortJobView>),
}

/// The most important fields of a job, for long lists. Fields without a value are left out.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ShortJobView {
    /// ID of the job.
    #[schema(value_type = String, example = "3f2a9c0417be5d6880aa10c2fe49b7d1")]
    pub id: ObjectId,
    /// Name of the job, or its command.
    pub title: String,
    /// State of the job.
    pub state: JobState,
    /// Why the job is in this state, in a sentence. `fields=row` leaves it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "attempt 2 runs on node-b")]
    pub reason: Option<String>,
    /// The condition that a pending job waits for. `fields=row` leaves it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<WaitingFor>)]
    pub waiting_for: Option<Word<WaitingFor>>,
    /// The node of the latest attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeRef>,
    /// The number of nodes, if the job asks for one. `node` is then that of rank 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes: Option<u32>,
    /// Present while the node of the running attempt does not answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent_node: Option<SilentNodeView>,
    /// Number of attempts.
    #[serde(default)]
    #[schema(required)]
    pub attempts: usize,
    /// Number of the attempt on `node`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempt: Option<u32>,
    /// The progress that the job last reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<ProgressView>,
    /// The tasks of an array, by state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tasks: Option<TaskCounts>,
    /// How many tasks each job of the array runs. If it is more than 1, `tasks` counts the jobs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tasks_per_job: Option<u32>,
    /// ID of the group, if this array holds a part of a long list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// A value that jobs share if one `Executor` of the Python package has submitted them for one function.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub map: Option<CacheKey>,
    /// ID of the flow, if this job is a step of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub flow: Option<ObjectId>,
    /// ID of the array, if this job is a task of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub array: Option<ObjectId>,
    /// Number of the task in its array.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number: Option<u32>,
    /// The line or the row of a task, for people. Absent if the input is its number, or is hidden.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "lr=0.1 seed=7")]
    pub input: Option<String>,
    /// ID of the equal job that ran, if this job has `cache` and did not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reused_from: Option<String>,
    /// ID of the old job, if this job is a retry.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub retry_of: Option<ObjectId>,
    /// True if the job starts no attempt, task or run until it is resumed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// The next planned time of a schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = DateTime)]
    pub next_run: Option<Timestamp>,
    /// Time of the submit.
    #[serde(default)]
    #[schema(required, value_type = String, format = DateTime)]
    pub submitted_at: Timestamp,
    /// Start of the first attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = DateTime)]
    pub started_at: Option<Timestamp>,
    /// End of the job.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = DateTime)]
    pub ended_at: Option<Timestamp>,
    /// Name of the token with which the job was submitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub submitted_by: Option<String>,
    /// With `fields=usage`: the attempts that have started for this job.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub used: Vec<UsedView>,
}

/// Leaves out the input, the map and the usage.
impl From<JobView> for ShortJobView {
    fn from(job: JobView) -> Self {
        let attempt = job.representative_attempt();
        Self {
            id: job.id,
            title: job.spec.title(),
            state: job.state,
            node: attempt.map(|attempt| NodeRef { node: attempt.node, name: attempt.node_name.clone() }),
            nodes: job.spec.nodes,
            attempt: attempt.map(|attempt| attempt.number),
            attempts: job.attempts.len() + job.attempts_omitted.unwrap_or(0),
            reason: Some(job.reason),
            waiting_for: job.waiting_for,
            silent_node: job.silent_node,
            progress: job.progress,
            tasks: job.tasks,
            tasks_per_job: job.spec.array.as_ref().and_then(|array| array.tasks_per_job),
            group: job.group,
            map: None,
            flow: job.flow,
            array: job.array,
            number: job.number,
            input: None,
            reused_from: job.reused_from,
            retry_of: job.retry_of,
            paused: job.paused,
            next_run: job.next_runs.first().copied(),
            submitted_at: job.submitted_at,
            started_at: job.started_at,
            ended_at: job.ended_at,
            submitted_by: job.spec.submitted_by.clone(),
            used: Vec::new(),
        }
    }
}

/// The resources that one attempt has reserved and used.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct UsedView {
    /// ID of the node that ran the attempt.
    #[serde(default)]
    #[schema(value_type = String)]
    pub node: Option<NodeId>,
    /// Start of the attempt.
    #[schema(value_type = String, format = DateTime)]
    pub started_at: Timestamp,
    /// End of the attempt. Null while it runs.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub ended_at: Option<Timestamp>,
    /// The slots that it has reserved.
    pub slots: u32,
    /// The GPUs that it has reserved.
    pub gpus: f64,
    /// Processor time in milliseconds, if it was measured.
    pub cpu_ms: Option<u64>,
    /// Largest amount of memory at one time in bytes, if it was measured.
    pub peak_memory_bytes: Option<u64>,
    /// Where the time went. Absent for a live, lost or reused attempt, and if its stored record lacks the times.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<TimeSpent>,
    /// True if a piece of its files or of a checkpoint was stored with fewer copies than wanted. Left out otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacked_copies: bool,
}
