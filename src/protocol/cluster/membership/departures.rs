//! Gossips which members have left, for nodes that could not be reached at that time.
//!
//! A node that leaves says so by gossip, which drops the message within minutes. A node that was down at that time
//! still has the member on its disk and gets no answer from it. It would keep the member's positions on the ring until
//! it forgets the member, while the other nodes have removed them. So each node gossips which members have left.

use std::collections::BTreeMap;

use flockwork_model::id::{Generation, NodeId};
use flockwork_model::member::{Member, MemberState, NodeInfo, Status};
use flockwork_model::time::Now;

use super::{Membership, Opinion};

/// The maximum number of departed members that a node gossips, latest first. More do not fit.
const MAX_GOSSIPED_DEPARTURES: usize = 128;

impl Membership {
    /// The members that have left, at most the latest `MAX_GOSSIPED_DEPARTURES`.
    pub fn departed(&self) -> BTreeMap<NodeId, Generation> {
        let left = self.view.values().filter(|member| member.state == MemberState::Left);
        let mut left: Vec<_> = left.map(|member| (member.since, member.info.node, member.info.generation)).collect();
        left.sort_unstable();
        left.into_iter().rev().take(MAX_GOSSIPED_DEPARTURES).map(|(_, node, generation)| (node, generation)).collect()
    }

    /// Sets members that do not answer to `Left` if a live member reports that they have left.
    pub(super) fn merge_departed_members(&mut self, now: Now) {
        let does_not_answer = |member: &&Member| match member.state {
            MemberState::Suspect | MemberState::Down => true,
            MemberState::Alive | MemberState::Left => false,
        };
        let reporters = || self.view.values().filter(|member| member.state == MemberState::Alive);
        let has_left = |member: &&Member| {
            let NodeInfo { node, generation, .. } = member.info;
            reporters().any(|reporter| reporter.info.departed.get(&node).is_some_and(|left| *left >= generation))
        };
        let left: Vec<NodeId> =
            self.view.values().filter(does_not_answer).filter(has_left).map(|member| member.info.node).collect();
        for node in left {
            if let Some(member) = self.view.get_mut(&node) {
                member.info.status = Status::Left;
            }
            self.withdraw_vote(node);
            self.set_opinion(now, node, Opinion::Left, "left, as other nodes report");
        }
    }
}
