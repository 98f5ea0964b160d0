//! Defines the report of the membership for people: members, suspicions and recent changes.

use std::collections::BTreeSet;

use serde::Serialize;

use flockwork_model::id::{Generation, Incarnation, NodeId};
use flockwork_model::member::{MemberState, Status};
use flockwork_model::time::Timestamp;

/// The members as one node sees them, with the reasons.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct MembershipReport {
    /// The local health score of Lifeguard, from 0 (healthy) to 8: how much the node distrusts its own timing.
    pub local_health: u32,
    /// Until this time, the node declares no member down, because its process was paused or isolated.
    pub withheld_until: Option<Timestamp>,
    /// Why the node must not serve. `None` if it may.
    pub conflict: Option<String>,
    /// Warnings for the operator.
    pub complaints: Vec<String>,
    /// All members, including the node itself.
    pub members: Vec<MemberReport>,
    /// The latest changes, oldest first.
    pub history: Vec<Verdict>,
}

/// A member and its state.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct MemberReport {
    pub node: NodeId,
    pub name: String,
    /// The number of the member's current start.
    pub generation: Generation,
    /// The number that the member raises to refute a suspicion.
    pub incarnation: Incarnation,
    /// The status that the member reports.
    pub status: Status,
    /// The state that this node gives the member.
    pub state: MemberState,
    pub since: Timestamp,
    /// The usual time until the member answers, in milliseconds. `None` if it was not measured, and for the node
    /// itself.
    pub round_trip_ms: Option<f64>,
    pub suspicion: Option<SuspicionReport>,
}

/// A suspicion that a member is down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SuspicionReport {
    /// When this node began to suspect the member, or last restarted the grace period.
    pub since: Timestamp,
    /// When the grace period ends, if no further vote arrives.
    pub until: Timestamp,
    pub voters: BTreeSet<NodeId>,
    /// Whether this node's own probe failed too. If not, this node does not declare the member down.
    pub silent: bool,
    pub refused: bool,
    /// Whether the member is only known from an earlier start of this node.
    pub remembered: bool,
}

/// A change of a member's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Verdict {
    /// The wall-clock time of the change.
    pub at: Timestamp,
    pub node: NodeId,
    /// The state before. `None` if the member was unknown.
    pub was: Option<MemberState>,
    /// The state after. `None` if the member was forgotten.
    pub is: Option<MemberState>,
    /// The reason, as text for people.
    pub reason: String,
}
