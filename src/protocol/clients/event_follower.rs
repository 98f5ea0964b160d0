//! Reads the events of all live members, for the clients of this node that follow the cluster's events.
//!
//! - Each member keeps its latest events and numbers them. The follower asks each member for the events after the last
//!   one that it has received.
//! - While a member is away, its last number is kept. So no event is skipped when the member returns.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::id::NodeId;
use flockwork_model::member::{ClusterView, Member};
use flockwork_model::request::{Event, Request, Response};

/// How long a member may wait for its next event before it answers.
const PATIENCE: Duration = Duration::from_secs(5);

/// The members whose events are followed.
#[derive(Debug, Default)]
pub struct EventFollower {
    is_active: bool,
    members: BTreeMap<NodeId, FollowedMember>,
}

#[derive(Debug, Default)]
struct FollowedMember {
    /// The number of the latest event received. `None` if only later events are of interest.
    after: Option<u64>,
    is_asked: bool,
}

impl EventFollower {
    /// Starts or stops following. Returns whether this is a change.
    pub fn set_active(&mut self, on: bool) -> bool {
        if on && !self.is_active {
            self.members.values_mut().for_each(|member| member.after = None);
        }
        std::mem::replace(&mut self.is_active, on) != on
    }

    /// Returns the requests to send now, each with its receiver: one to each live member without an open request.
    pub fn poll_requests(&mut self, view: &ClusterView) -> Vec<(NodeId, Request)> {
        if !self.is_active {
            return Vec::new();
        }
        self.members.retain(|node, _| view.contains_key(node));
        let live = view.iter().filter(|(_, member)| Member::is_live(member));
        let requests = live.filter_map(|(node, _)| {
            let member = self.members.entry(*node).or_default();
            let is_new = !std::mem::replace(&mut member.is_asked, true);
            is_new.then_some((*node, Request::Events { after: member.after, patience: PATIENCE }))
        });
        requests.collect()
    }

    /// Handles the answer of a member, or the error if it did not answer. Returns its new events.
    pub fn handle_response(&mut self, node: NodeId, response: Response) -> Option<Vec<Event>> {
        let member = self.members.get_mut(&node)?;
        member.is_asked = false;
        let Response::Events { newest, events } = response else {
            return None;
        };
        member.after = Some(newest);
        Some(events)
    }
}
