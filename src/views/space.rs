//! The disks of the nodes, and what fills them.

use flockwork_model::id::ObjectId;
use flockwork_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The disk of a node's data directory. Each figure can be a hundredth off.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DiskView {
    /// The size of the file system.
    pub size_bytes: u64,
    /// Its free space.
    pub free_bytes: u64,
    /// The node's copies of files, checkpoints, results and log tails.
    pub stored_bytes: u64,
    /// Cached inputs, which give way to stored files.
    pub cached_bytes: u64,
    /// Says that the node refuses files, or soon will.
    pub warning: Option<String>,
}

/// The use of the disks. Sizes of users and jobs count one copy, and equal directories once.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SpaceView {
    /// The members, by name.
    pub nodes: Vec<NodeSpaceView>,
    /// The users, the largest first.
    pub users: Vec<UserSpaceView>,
    /// The 20 largest jobs. An array includes its tasks.
    pub jobs: Vec<JobSpaceView>,
    /// The part of the live nodes' `stored_bytes` that jobs keep, with all copies. Too high if different directories share files.
    pub job_bytes: u64,
    /// The rest, which goes within a day: uploads, live files, open saves, and the files of removed and expired jobs.
    pub leased_bytes: u64,
    /// Up to 20 jobs or tasks whose files could not be stored, and stay in a directory on their node.
    pub unstored: Vec<String>,
    /// False if jobs are missing, because nodes have not answered.
    pub is_complete: bool,
}

/// A node and its disk.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeSpaceView {
    /// The name of the node.
    pub name: String,
    /// False if the figures are the last ones before it went away.
    pub is_live: bool,
    /// Null if the node has not reported it.
    pub disk: Option<DiskView>,
}

/// The space that the jobs of one user take.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct UserSpaceView {
    /// The name of the token. Null for jobs without one.
    pub user: Option<String>,
    /// The size of the inputs.
    pub input_bytes: u64,
    /// The size of the files, logs and checkpoints that the jobs have left.
    pub left_bytes: u64,
}

impl UserSpaceView {
    pub fn bytes(&self) -> u64 {
        self.input_bytes.saturating_add(self.left_bytes)
    }
}

/// The space that one job takes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct JobSpaceView {
    /// ID of the job.
    #[schema(value_type = String)]
    pub id: ObjectId,
    /// Its name or command.
    pub title: String,
    /// Its user and its sizes.
    #[serde(flatten)]
    pub space: UserSpaceView,
    /// When it is deleted. Null before its end.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub kept_until: Option<Timestamp>,
    /// True if nobody has collected its files, its checkpoint or its result.
    #[serde(default)]
    pub uncollected: bool,
}

/// The result of a removal.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RemovalView {
    /// ID of the job.
    #[schema(value_type = String)]
    pub id: ObjectId,
    /// The size of the files, logs and checkpoints that it had left. Those that another job uses stay.
    pub left_bytes: u64,
    /// The size of its inputs. Each also stays for a day after its last upload.
    pub input_bytes: u64,
    /// The nodes that are away. The space becomes free when they are back or forgotten, and else after a day.
    pub waits_for: Vec<String>,
}

/// The pieces that a client must upload.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MissingView {
    /// IDs of the pieces, in the order of the request.
    #[schema(value_type = Vec<String>)]
    pub missing: Vec<ObjectId>,
    /// The most bytes of new pieces for which the disks of the cluster may have space. Left out if a node does not tell.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub room_bytes: Option<u64>,
}

/// With this header, a client says for how many seconds it needs an upload that no job names.
pub const LEASE_HEADER: &str = "Flockwork-Lease";
