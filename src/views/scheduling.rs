//! Why jobs wait: explanations, queues, fair shares and the need for nodes.

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{JobState, WaitingFor};
use flockwork_model::queue::Rate;
use flockwork_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::NodeRef;
use crate::Word;

/// Why a job runs or waits.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ExplanationView {
    /// ID of the job.
    #[schema(value_type = String)]
    pub id: ObjectId,
    /// State of the job.
    pub state: JobState,
    /// The reason, in a sentence.
    pub reason: String,
    /// The part of `reason` that says why the job leaves out nodes with room for it. Null if it leaves out none.
    pub avoidance: Option<String>,
    /// The thing for which the job waits, if it is pending or its queue is paused. Null if only `reason` can say that.
    #[schema(value_type = Option<WaitingFor>)]
    pub waiting_for: Option<Word<WaitingFor>>,
    /// The node that decides when and where the job runs. This answer is from that node.
    pub owner: NodeRef,
    /// Time at which the job can start, if it waits for a time.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub due_at: Option<Timestamp>,
    /// Number of jobs before this one in the queue of the owner, if the job waits for free capacity.
    pub ahead: Option<u32>,
    /// All live nodes. Each entry says whether the node can run the job.
    pub nodes: Vec<FitView>,
}

/// Whether a node can run a job.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct FitView {
    /// ID of the node.
    #[schema(value_type = String)]
    pub node: NodeId,
    /// Name of the node.
    pub name: String,
    /// True if the node can run the job when it has free capacity.
    pub fits: bool,
    /// True if the node fits, and has enough free capacity now.
    pub free: bool,
    /// The load by which placement orders the nodes for this job, in percent: reserved capacity, plus `others_percent`.
    /// Null if the answering node does not know this member.
    pub load_percent: Option<u32>,
    /// The part of the load that other programs cause.
    pub others_percent: Option<u32>,
    /// Why the node cannot run the job. Null if it can.
    pub obstacle: Option<String>,
}

/// The queues.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct QueuesView {
    /// All queues with jobs that have not ended, in the order of their names.
    pub queues: Vec<QueueView>,
}

/// A queue.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct QueueView {
    /// Name of the queue.
    #[schema(example = "db")]
    pub name: String,
    /// How many of its jobs may run at once. If its jobs name different limits, the highest one.
    #[schema(example = 5)]
    pub limit: u32,
    /// ID of the job that replaces the limits in the specs of all jobs of the queue. Null if there is none. A limit of
    /// 0 pauses the queue.
    #[schema(value_type = Option<String>)]
    pub set_by: Option<ObjectId>,
    /// How many of its jobs may start within a time. Null if there is no such limit.
    #[schema(value_type = Option<String>, example = "10/1m")]
    pub rate: Option<Rate>,
    /// Number of jobs that run.
    pub running: u32,
    /// Number of jobs that wait.
    pub waiting: u32,
    /// Submit time of the oldest job that waits. Null if none waits.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub oldest_waiting_since: Option<Timestamp>,
}

/// A time in which more jobs of a queue ran than its limit allows.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct QueueExcessView {
    /// Name of the queue.
    pub queue: String,
    /// The highest number of jobs that ran at once.
    pub running: u32,
    /// How many may run at once.
    pub limit: u32,
    /// Time from which too many ran.
    #[schema(value_type = String, format = DateTime)]
    pub from: Timestamp,
    /// Time until which too many ran. Null if they still run.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub until: Option<Timestamp>,
}

/// The recent use of the cluster.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SharesView {
    /// The people whose jobs have run, in the order in which their waiting jobs would start.
    pub people: Vec<PersonShareView>,
}

/// The recent use of the cluster by one person. A job counts as the largest part that it reserves of any resource of its
/// node, expressed in slots.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct PersonShareView {
    /// Name of the token. Null for the jobs that were submitted without a token.
    pub person: Option<String>,
    /// Slots multiplied by seconds. Past use halves in a day.
    pub recent_slot_seconds: f64,
    /// The slots of the jobs that run.
    pub running_slots: f64,
}

/// How many nodes the cluster has and needs.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct AutoscaleView {
    /// Number of nodes that run jobs or could.
    #[schema(example = 3)]
    pub nodes: usize,
    /// Number of nodes that are starting.
    #[schema(example = 1)]
    pub joining: usize,
    /// Number of nodes that the jobs need, at least 1. Nodes that are starting are included.
    #[schema(example = 6)]
    pub needed: usize,
    /// False if the answering node reaches no majority of the members. The number of nodes must then stay as it is, and
    /// `needed` is the number of members.
    pub has_majority: bool,
    /// Why so many are needed, in a sentence.
    #[schema(example = "12 jobs wait for up to 52s; that is work for 3 more nodes")]
    pub reason: String,
    /// Names of the nodes that can be removed, in the order in which to remove them. Drain a node before you stop it.
    pub removable: Vec<String>,
}
