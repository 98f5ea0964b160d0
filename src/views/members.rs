//! The members as the failure detector of one node sees them.

use std::net::SocketAddr;

use flockwork_model::id::{Generation, Incarnation, NodeId};
use flockwork_model::member::{MemberState, Status};
use flockwork_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{NodeRef, Word};

/// The members in detail, as the answering node sees them.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MembersView {
    /// ID of the node that answers.
    #[schema(value_type = String)]
    pub node: NodeId,
    /// How unreliable the node considers its own timing and network, from 0 (healthy) to 8. With a higher value it
    /// waits longer for answers of other nodes.
    pub local_health: u32,
    /// Time until which the node declares no other node down, because its own process was paused. Null if it was not.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub withheld_until: Option<Timestamp>,
    /// Why the node must not serve, for instance because another node has the same name. Null if it may.
    pub conflict: Option<String>,
    /// Further problems that a person must solve.
    pub complaints: Vec<String>,
    /// The members in the order of their ids.
    pub members: Vec<MemberDetailView>,
    /// The latest changes of member states that the node saw, oldest first.
    pub history: Vec<VerdictView>,
}

/// A member of the cluster, as the answering node sees it.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MemberView {
    /// Name of the member.
    pub name: String,
    /// State of the member: `alive`, `suspect`, `down`, `left` or `draining`.
    pub state: String,
    /// State of the member, as it reports itself: `joining`, `returning`, `serving`, `draining`, `readonly` or `left`.
    #[schema(value_type = String)]
    pub status: Word<Status>,
    /// Time of the last change of `state`.
    #[schema(value_type = String, format = DateTime)]
    pub since: Timestamp,
    /// A number that grows with each start of the member.
    #[schema(value_type = u64)]
    pub generation: Generation,
    /// A number that the member raises to refute that it is down.
    #[schema(value_type = u64)]
    pub incarnation: Incarnation,
}

/// A member in detail.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MemberDetailView {
    /// ID of the member.
    #[schema(value_type = String)]
    pub id: NodeId,
    /// State of the member.
    #[serde(flatten)]
    pub member: MemberView,
    /// The address for other nodes.
    #[schema(value_type = String)]
    pub cluster_addr: SocketAddr,
    /// The address for clients.
    #[schema(value_type = String)]
    pub http_addr: SocketAddr,
    /// How many partitions the member gets, relative to other members.
    pub weight: u16,
    /// Number of partitions from which the member stores job records.
    pub partitions_held: usize,
    /// Fingerprint of the ring that the member computes.
    pub ring: String,
    /// The cluster settings of the member.
    pub cluster: ClusterSettingsView,
    /// Version of the protocol that the member uses between nodes.
    pub wire_version: u16,
    /// Version of flockwork on the member.
    pub version: String,
    /// Usual time in which the member answers this node, in milliseconds. Null if it was not measured.
    pub round_trip_ms: Option<f64>,
    /// How far the clock of the member is ahead of the clock of this node, in milliseconds. A negative number means
    /// behind. Null if it was not measured.
    pub clock_skew_ms: Option<i64>,
    /// The suspicion that the member is down, if there is one.
    pub doubt: Option<SuspicionVoteView>,
    /// Other members that this member suspects of being down.
    pub suspicions: Vec<SuspicionView>,
}

/// A change of a member's state.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct VerdictView {
    /// Time of the change.
    #[schema(value_type = String, format = DateTime)]
    pub at: Timestamp,
    /// The member.
    #[serde(flatten)]
    pub node: NodeRef,
    /// State before the change. Null for a new member.
    #[schema(value_type = Option<String>)]
    pub was: Option<Word<MemberState>>,
    /// State after the change. Null for a member that was removed.
    #[schema(value_type = Option<String>)]
    pub is: Option<Word<MemberState>>,
    /// The reason.
    pub reason: String,
}

/// A suspicion that a member is down.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SuspicionVoteView {
    /// Time since which the member is suspected.
    #[schema(value_type = String, format = DateTime)]
    pub since: Timestamp,
    /// Time at which the member is declared down, if it does not answer before.
    #[schema(value_type = String, format = DateTime)]
    pub until: Timestamp,
    /// The nodes that get no answer from the member.
    pub voters: Vec<NodeRef>,
    /// True if the answering node gets no answer from the member either. Otherwise it does not declare the member down.
    pub silent: bool,
    /// True if the member's machine refuses connections.
    pub refused: bool,
    /// True if the answering node has not heard from the member since its own last start.
    pub remembered: bool,
}

/// Settings that all nodes of a cluster have in common.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ClusterSettingsView {
    /// Name of the cluster.
    pub name: String,
    /// Number of partitions.
    pub partitions: u32,
    /// Number of nodes that store each job.
    pub replicas: u32,
    /// Time after which a node that is down is removed, in seconds.
    pub forget_after_seconds: f64,
}

/// A member's suspicion that another one is down.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SuspicionView {
    /// The suspected node.
    #[serde(flatten)]
    pub node: NodeRef,
    /// Generation of the suspected node: the suspicion only applies to this start of the node.
    #[schema(value_type = u64)]
    pub generation: Generation,
    /// Incarnation of the suspected node. The node refutes the suspicion with a higher incarnation.
    #[schema(value_type = u64)]
    pub incarnation: Incarnation,
}
