//! The state of the cluster at a glance.

use std::collections::BTreeMap;

use flockwork_model::id::ObjectId;
use flockwork_model::job::{JobState, WaitingFor};
use flockwork_model::roster::Role;
use flockwork_model::time::Timestamp;
use flockwork_model::verdict::ClusterVerdict;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{NodeRef, VerdictView, Word};

/// The state of the cluster, as the answering node sees it.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SummaryView {
    /// The state of the whole cluster.
    pub verdict: ClusterVerdict,
    /// `verdict`, `sentence` and `file_repair` together, as up to three lines for users.
    pub headline: Vec<String>,
    /// The node that answers.
    pub node: NodeRef,
    /// Time of the answer.
    #[schema(value_type = String, format = DateTime)]
    pub as_of: Timestamp,
    /// The most important condition of the cluster.
    #[schema(value_type = Condition)]
    pub condition: Word<Condition>,
    /// The condition of the cluster, in a sentence.
    #[schema(example = "All 3 nodes agree.")]
    pub sentence: String,
    /// Number of members that have not left.
    pub members: usize,
    /// Number of members that are alive.
    pub members_alive: usize,
    /// Numbers of jobs.
    pub jobs: JobNumbersView,
    /// The same numbers, with the tasks of each array and the runs of each schedule in its place.
    pub tasks: TaskNumbersView,
    /// The sender of the request.
    pub viewer: ViewerView,
    /// The problems that a person should look at, at most 20.
    pub attention: Vec<AttentionView>,
    /// Number of further entries that are left out.
    pub attention_omitted: usize,
    /// The latest changes of members that the answering node saw, newest first.
    pub member_changes: Vec<VerdictView>,
    /// The copies of stored files that the live nodes have yet to make. Absent if they report none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_repair: Option<FileRepairView>,
}

/// The missing copies of stored files. A piece counts once for each node that lacks it.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FileRepairView {
    /// Bytes that are being copied.
    pub copying_bytes: u64,
    /// Time for `copying_bytes` at the recent rate. Null until a first piece has arrived.
    pub seconds_left: Option<u64>,
    /// Bytes that still have two copies, and wait for the return of a node.
    pub deferred_bytes: u64,
    /// Time until `deferred_bytes` are copied without that node, rounded up.
    pub deferred_minutes: u64,
    /// Bytes that no node in reach sends.
    pub stalled_bytes: u64,
}

/// Numbers of jobs. An array counts as one job, whatever the number of its tasks.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JobNumbersView {
    /// True if the numbers include all jobs. False while the node still counts them, or if there are too many jobs.
    pub complete: bool,
    /// True while the node still counts the jobs. The next answer has higher numbers.
    pub counting: bool,
    /// Number of all jobs.
    pub total: usize,
    /// Number of jobs in each state. A job and its retries count as one. States without jobs are left out.
    #[schema(value_type = BTreeMap<String, usize>)]
    pub by_state: BTreeMap<JobState, usize>,
    /// Number of pending jobs for each condition that they wait for.
    pub waiting_for: WaitingNumbersView,
    /// Number of jobs and tasks whose attempts certainly ran at the same time.
    pub ran_twice: usize,
    /// Number of other jobs and tasks whose attempts may have run at the same time.
    pub may_have_run_twice: usize,
}

/// Numbers of single jobs and tasks. An array counts as one job until its owner has counted its tasks.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskNumbersView {
    /// Number in each state, after retries. States without jobs and tasks are left out.
    #[schema(value_type = BTreeMap<String, usize>)]
    pub by_state: BTreeMap<JobState, usize>,
    /// Number of pending ones for each condition. The other pending tasks wait for their turn in a running array.
    pub waiting_for: WaitingNumbersView,
}

/// The sender of a request.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ViewerView {
    /// Name of the token. Null without a token.
    pub name: Option<String>,
    /// `read`, `submit` or `admin`.
    #[schema(value_type = Option<String>)]
    pub role: Option<Word<Role>>,
}

/// Number of pending jobs for each condition that they wait for.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WaitingNumbersView {
    /// They wait for a time: the end of their delay, or of the pause before a retry. Paused jobs count here too.
    pub time: usize,
    /// They wait for free resources.
    pub resources: usize,
    /// They wait for a node that can run them: no live node can.
    pub fitting_node: usize,
    /// They wait for the end of other jobs.
    pub jobs: usize,
    /// They wait for a place in their queue.
    pub queue: usize,
    /// They wait for a majority of the members.
    pub majority: usize,
}

impl WaitingNumbersView {
    pub fn add(&mut self, condition: Option<WaitingFor>, count: usize) {
        match condition {
            Some(WaitingFor::Time | WaitingFor::Resume) => self.time += count,
            Some(WaitingFor::Resources) => self.resources += count,
            Some(WaitingFor::FittingNode) => self.fitting_node += count,
            Some(WaitingFor::Jobs) => self.jobs += count,
            Some(WaitingFor::Queue | WaitingFor::PausedQueue) => self.queue += count,
            Some(WaitingFor::Majority) => self.majority += count,
            None => {}
        }
    }
}

/// The condition of the cluster that the sentence describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// The answering node reaches no majority of the members. Jobs may run on both sides of a network partition.
    NoMajority,
    /// A member is down.
    MemberDown,
    /// A member does not answer. It may be declared down soon.
    MemberSuspect,
    /// The nodes do not agree, for instance because one has just joined. The verdict has the reason.
    Differing,
    /// All nodes agree, but some jobs have too few copies, or are being moved to other nodes.
    Copying,
    /// All nodes agree.
    Agreed,
}

/// Something that a person should look at.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AttentionView {
    /// The kind of the problem.
    #[schema(value_type = AttentionKind)]
    pub kind: Word<AttentionKind>,
    /// The problem, in a sentence.
    #[schema(example = "3 jobs wait: no live node can run this job: 3 of 3 have no label gpu=yes")]
    pub text: String,
    /// Number of jobs or records with this problem. Null for a problem of a node.
    pub count: Option<usize>,
    /// ID of the newest job with this problem.
    #[schema(value_type = Option<String>)]
    pub job: Option<ObjectId>,
    /// Up to five of the jobs, latest first. Each user gets one place before any user gets a second.
    #[serde(default)]
    pub examples: Vec<AffectedJobView>,
    /// ID of the array, if the entry is about its tasks.
    #[schema(value_type = Option<String>)]
    pub array: Option<ObjectId>,
    /// The node with this problem.
    pub node: Option<NodeRef>,
    /// A command that shows more, or that solves the problem.
    #[schema(example = "flockwork explain 3f2a9c04")]
    pub command: String,
}

/// A job in an entry of the attention list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AffectedJobView {
    /// ID of the job.
    #[schema(value_type = String)]
    pub id: ObjectId,
    /// The first 60 characters of the job's name, or of its command.
    pub title: String,
    /// Name of the token that submitted the job. Null without a token.
    pub submitted_by: Option<String>,
    /// When the job failed, or began to run twice. For a waiting job, the time of its submit.
    #[schema(value_type = String, format = DateTime)]
    pub at: Timestamp,
}

/// The kind of an entry in the attention list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AttentionKind {
    /// Jobs that no live node can run.
    NoFittingNode,
    /// Jobs that failed, and that no retry has repaired.
    Failed,
    /// Jobs whose attempts certainly ran at the same time.
    RanTwice,
    /// A node that is down.
    NodeDown,
    /// A node with a full or nearly full disk.
    DiskFull,
    /// A node whose clock differs by more than 5 seconds from the clock of the answering node.
    ClockDiffers,
    /// Stored job records that are invalid, so the answering node does not use them.
    Quarantined,
    /// Another problem of the cluster.
    Warning,
}
