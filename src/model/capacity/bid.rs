//! Defines what a node gossips about the first waiting job that does not fit on it yet: when it could start there.
//!
//! The owner of that job compares the bids, and asks the best nodes to hold their capacity.

use serde::{Deserialize, Serialize};

use crate::id::ObjectId;
use crate::member::{ClusterView, Member};
use crate::resources::Resources;
use crate::sharing::Ticket;
use crate::time::Timestamp;

/// The answer of a node to a waiting job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bid {
    /// The [key](Self::key_of) of the job.
    pub key: u32,
    /// The job, if the node holds capacity for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<ObjectId>,
    /// The number of other nodes that the job needs.
    pub other_nodes: u32,
    pub outlook: Outlook,
    /// For a holder with several nodes: a job in its way that has submitted a waiting job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub submitter: Option<ObjectId>,
}

/// When a job fits on a node. Times are seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outlook {
    /// At most preemptible jobs are in its way.
    Now,
    /// The jobs in its way must have ended by this time.
    Until(u32),
    /// A job without a time limit is in its way, and has run since this time.
    Since(u32),
}

impl Bid {
    /// Names a waiting job. Gossip has no ids of waiting jobs, because they would change with each start.
    pub fn key_of(ticket: &Ticket, need: &Resources) -> u32 {
        let mut hasher = blake3::Hasher::new();
        hasher
            .update(ticket.lane.person.as_bytes())
            .update(&ticket.rank.to_le_bytes())
            .update(&need.memory.bytes.to_le_bytes());
        for number in [ticket.other_nodes, need.slots, need.cpus.millis, need.gpus.total().millis] {
            hasher.update(&number.to_le_bytes());
        }
        if let Some(millis) = ticket.millis {
            hasher.update(&millis.to_le_bytes());
        }
        let [a, b, c, d, ..] = *hasher.finalize().as_bytes();
        u32::from_le_bytes([a, b, c, d])
    }

    /// The bid of a member that takes jobs.
    pub fn of(member: &Member) -> Option<Self> {
        member.info.load.sharing.as_ref().filter(|_| member.takes_work())?.bid
    }

    /// The bids of the nodes that hold capacity for a job.
    pub fn for_holder(view: &ClusterView, job: ObjectId) -> impl Iterator<Item = Self> + Clone {
        view.values().filter_map(Self::of).filter(move |bid| bid.holder == Some(job))
    }
}

impl Outlook {
    /// The time by which the jobs in the way must have ended.
    pub fn until(self) -> Option<Timestamp> {
        if let Self::Until(at) = self { Some(Timestamp::from_secs(at.into())) } else { None }
    }
}

/// The latest start of a waiting job, if nodes hold capacity for it and time limits imply one.
pub fn latest_start(view: &ClusterView, job: ObjectId) -> Option<Timestamp> {
    let bids = Bid::for_holder(view, job);
    let certain = bids.clone().filter(|bid| !matches!(bid.outlook, Outlook::Since(_))).count();
    bids.filter(|bid| certain > bid.other_nodes as usize).filter_map(|bid| bid.outlook.until()).max()
}
