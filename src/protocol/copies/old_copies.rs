//! Holds back the unfinished jobs of a node that was stopped, until its copies are known to be current.
//!
//! The members that outlasted a stopped node may have finished or cancelled its jobs. If they are off when the node
//! returns, the node would run these jobs again. Therefore:
//!
//! - A node that stops saves the full-time members that are live: it *awaits* them after its next start.
//! - Each node gossips the members that it awaits, until its copies are *current*.
//! - A node's copies are current when it meets a full-time node with current copies, or when no node in reach awaits a
//!   member.
//! - Until then, each owner holds back the jobs from before the start. After `repair_after`, it holds back only
//!   exclusive jobs.
//!
//! A node that crashed or is new awaits no member. It still holds back jobs while another node does, because it may get
//! old copies from that node.

use std::collections::BTreeSet;

use flockwork_model::id::{Actor, NodeId};
use flockwork_model::job::Job;
use flockwork_model::member::{ClusterView, Member, MemberState};
use flockwork_model::part_time::is_part_time;
use flockwork_model::spec::OnPartition;
use flockwork_model::time::Moment;

/// The number of awaited members that a node gossips. The others follow when these are back.
const MAX_GOSSIPED: usize = 8;

/// The members for which this node waits before it acts on jobs from before its start.
#[derive(Debug)]
pub struct OldCopies {
    /// The members that outlasted this node and are not back. `None` if this node's copies are current.
    own: Option<BTreeSet<NodeId>>,
    /// The members that this node or a node in reach awaits.
    awaited: BTreeSet<NodeId>,
    /// When jobs that are not exclusive start anyway.
    deadline: Moment,
}

/// The jobs that owners hold back, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HoldBack {
    /// The members that may have newer copies.
    pub awaited: BTreeSet<NodeId>,
    /// When jobs that are not exclusive start anyway.
    pub deadline: Moment,
}

impl OldCopies {
    /// Creates the state of a node that has just started. `outlasting` are the members that it saved when it stopped.
    pub fn new(outlasting: BTreeSet<NodeId>, deadline: Moment) -> Self {
        Self { awaited: outlasting.clone(), own: Some(outlasting), deadline }
    }

    /// Handles the present members. Returns `true` if this node held back jobs and no longer does.
    pub fn update(&mut self, me: NodeId, view: &ClusterView) -> bool {
        let Some(own) = &mut self.own else { return false };
        // A member takes part in comparisons for takeovers only after its start.
        let is_back = |member: &Member| member.state == MemberState::Alive && !member.info.status.is_starting();
        own.retain(|node| view.get(node).is_some_and(|member| !is_back(member)));
        // A new node may not know the members that others await.
        let is_missing = |node: &NodeId| !view.get(node).is_some_and(is_back);
        let others = || view.values().filter(|member| member.info.node != me && member.state == MemberState::Alive);
        let of_others = others().flat_map(|member| member.info.awaited.iter().flatten()).filter(|node| **node != me);
        let was_holding = !self.awaited.is_empty();
        self.awaited = own.iter().chain(of_others).copied().filter(is_missing).collect();
        let meets_current = others().any(|it| it.info.awaited.is_none() && is_back(it) && !is_part_time(it));
        if meets_current || self.awaited.is_empty() && view.get(&me).is_some_and(is_back) {
            (self.own, self.awaited) = (None, BTreeSet::new());
        }
        was_holding && self.awaited.is_empty()
    }

    /// The value of [`NodeInfo::awaited`](flockwork_model::member::NodeInfo::awaited) that this node gossips.
    pub fn to_gossip(&self) -> Option<BTreeSet<NodeId>> {
        self.own.as_ref().map(|own| own.iter().copied().take(MAX_GOSSIPED).collect())
    }

    /// The members that this node still awaits.
    pub fn own(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.own.iter().flatten().copied()
    }

    /// The present hold, if there is one.
    pub fn hold_back(&self) -> Option<HoldBack> {
        (!self.awaited.is_empty()).then(|| HoldBack { awaited: self.awaited.clone(), deadline: self.deadline })
    }
}

impl HoldBack {
    /// Whether the owner must not act on the job: a node that no longer runs has written to it.
    pub fn holds(&self, now: Moment, record: &Job, view: &ClusterView) -> bool {
        let still_runs = |actor: &Actor| {
            view.get(&actor.node).is_some_and(|member| member.is_live() && member.info.generation <= actor.generation)
        };
        (now < self.deadline || record.spec().on_partition == OnPartition::Pause)
            && record.stop.is_none()
            && !record.state().is_terminal()
            && !record.clock.dots.keys().all(still_runs)
    }

    /// Names the awaited members in a part of a sentence, such as `c may have newer data`.
    pub fn describe(&self, view: &ClusterView) -> String {
        let name = |node: &NodeId| view.get(node).map_or_else(|| node.to_string(), |member| member.info.name.clone());
        let names: Vec<String> = self.awaited.iter().take(MAX_GOSSIPED).map(name).collect();
        let more = if self.awaited.len() > names.len() { " and others" } else { "" };
        format!("{}{more} may have newer data", names.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::member::NodeInfo;

    const ME: NodeId = NodeId(1);

    /// A view of this node, and of members with their states and the members that they await.
    fn view(others: &[(u32, MemberState, Option<&[u32]>)]) -> ClusterView {
        let member = |(node, state, awaited): &(u32, MemberState, Option<&[u32]>)| {
            let awaited = awaited.map(|nodes| nodes.iter().copied().map(NodeId).collect());
            let info = NodeInfo { awaited, ..NodeInfo::sample(*node) };
            (info.node, Member { info, state: *state, since: Moment::START })
        };
        others.iter().chain(&[(ME.0, MemberState::Alive, None)]).map(member).collect()
    }

    fn awaited(copies: &OldCopies) -> Vec<u32> {
        copies.hold_back().into_iter().flat_map(|hold| hold.awaited).map(|node| node.0).collect()
    }

    #[test]
    fn node_waits_for_the_members_that_outlasted_those_that_outlasted_it() {
        let mut copies = OldCopies::new([NodeId(2)].into(), Moment::START);
        assert!(!copies.update(ME, &view(&[(2, MemberState::Alive, Some(&[3])), (3, MemberState::Left, None)])));
        assert_eq!(awaited(&copies), [3]);
        assert!(copies.update(ME, &view(&[(2, MemberState::Alive, Some(&[]))])), "node 3 is forgotten");
        assert_eq!(copies.to_gossip(), None);
    }

    #[test]
    fn member_that_never_stopped_ends_the_wait() {
        let mut copies = OldCopies::new([NodeId(2), NodeId(3)].into(), Moment::START);
        assert!(!copies.update(ME, &view(&[(2, MemberState::Suspect, None), (3, MemberState::Down, None)])));
        assert_eq!(awaited(&copies), [2, 3]);
        assert!(copies.update(ME, &view(&[(2, MemberState::Alive, None), (3, MemberState::Down, None)])));
    }
}
