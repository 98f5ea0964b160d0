//! Merges what the nodes know about absent members, so that all of them compute the same ring.
//!
//! A member that is down keeps its positions on the ring, so its last node info still matters. But gossip drops the
//! info of a down member after some minutes. Then the nodes can differ:
//!
//! - A node that joined later does not know the member.
//! - A node that was disconnected missed the member's last gossip.
//! - A node that restarted does not know since when the member is down.
//! - Some nodes have forgotten the member already.
//!
//! The rings of these nodes would differ until all have forgotten the member. So with each tick, a node sends the
//! absent members that it knows to one of the members whose rings differ. If all rings are equal, it sends nothing.
//!
//! How two reports about one member merge:
//! - The info of the later start wins. Within one start, the later info wins.
//! - If the reports differ in how long the member has been down, the longer time wins.
//! - If other nodes have forgotten a member that is down, this node forgets it too. Those nodes reached a majority, or
//!   an operator requested it.
//! - Nodes that reach no majority cannot forget a member, and may report it to nodes that no longer remember it. The
//!   receiver then adds the member to its view. If the receiver reaches a majority, it forgets the member again at
//!   once.
//!
//! A node applies a report only to a member that is unknown or absent in its own view. About live members, the node
//! relies on gossip and on its own probes. A member that is known only from a report begins as down. The node probes it
//! like every other down member, until it answers.

use std::ops::Bound;

use flockwork_model::id::{Generation, Incarnation, NodeId};
use flockwork_model::member::{AbsentMember, AbsentMembers, Member, MemberState, Status};
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::{MAX_DOWN_MEMBERS, MAX_FORGOTTEN_MEMBERS};

use super::admission::describe_differences;
use super::dismissal::RemovalReason;
use super::{Membership, MembershipOutput, Opinion};

/// The number of gossip intervals after which most members of a small cluster know a changed ring.
const RING_SPREAD_INTERVALS: u32 = 8;

impl Membership {
    /// Sends the absent members to one of the members whose rings differ, to each in turn.
    pub(super) fn send_absent_members(&mut self, now: Now) {
        let ring = self.me().ring;
        if self.ring_since.0 != ring {
            self.ring_since = (ring, now.moment);
        }
        // In a large cluster, most rings that seem to differ after a change are only old gossip.
        let spread = self.scale.for_comparisons(self.timing.gossip_interval * RING_SPREAD_INTERVALS);
        if !self.scale.is_small() && now.moment < self.ring_since.1 + spread {
            return;
        }
        let last = self.last_sent_to;
        let differs = |member: &&Member| member.state == MemberState::Alive && member.info.ring != ring;
        let mut others = self.view.values().filter(differs).map(|member| member.info.node);
        let Some(first) = others.next() else { return };
        let to = if first > last { first } else { others.find(|node| *node > last).unwrap_or(first) };
        self.last_sent_to = to;
        let members = self.absent_members_to_send(now);
        if !members.is_empty() {
            self.outputs.push_back(MembershipOutput::SendAbsentMembers { to, members });
        }
    }

    fn absent_members_to_send(&mut self, now: Now) -> AbsentMembers {
        let is_down = |member: &&Member| member.state == MemberState::Down;
        let after = self.view.range((Bound::Excluded(self.last_sent_member), Bound::Unbounded));
        let in_turn = after.chain(self.view.range(..=self.last_sent_member)).map(|(_, member)| member);
        let one = |member: &Member| {
            let mut node_info = member.info.clone();
            // The votes and removals in this old node info no longer count.
            node_info.suspicions.clear();
            node_info.departed.clear();
            node_info.dismissed.clear();
            AbsentMember { info: node_info, gone_for: now.moment.since(member.since) }
        };
        let down: Vec<AbsentMember> = in_turn.filter(is_down).take(MAX_DOWN_MEMBERS).map(one).collect();
        if let Some(last) = down.last() {
            self.last_sent_member = last.info.node;
        }
        let mut forgotten: Vec<_> = self.forgotten.iter().map(|(node, t)| (t.until, *node, t.known)).collect();
        forgotten.sort_unstable();
        let forgotten = forgotten.into_iter().rev().take(MAX_FORGOTTEN_MEMBERS);
        AbsentMembers { down, forgotten: forgotten.map(|(_, node, (g, i))| (node, g, i)).collect() }
    }

    /// Merges the absent members that another node knows. That node's ring differs from this node's.
    pub fn handle_absent_members(&mut self, now: Now, members: AbsentMembers) {
        self.notice_pause(now);
        for absent_member in members.down.into_iter().take(MAX_DOWN_MEMBERS) {
            self.merge_absent_member(now, absent_member);
        }
        for (node, generation, incarnation) in members.forgotten.into_iter().take(MAX_FORGOTTEN_MEMBERS) {
            self.adopt_removal(now, node, (generation, incarnation));
        }
        self.process_findings(now);
    }

    fn merge_absent_member(&mut self, now: Now, absent_member: AbsentMember) {
        let AbsentMember { info: mut node_info, gone_for } = absent_member;
        let (node, reported) = (node_info.node, (node_info.generation, node_info.incarnation));
        let is_known_forgotten = self.forgotten.get(&node).is_some_and(|forgotten| reported <= forgotten.known);
        if node == self.me
            || is_known_forgotten
            || node_info.status == Status::Left
            || describe_differences(&self.settings, &node_info).is_some()
        {
            return;
        }
        node_info.suspicions.clear();
        node_info.departed.clear();
        node_info.dismissed.clear();
        let since = now.moment - gone_for;
        let Some(member) = self.view.get_mut(&node) else {
            self.forgotten.remove(&node);
            self.admit(now, node_info, Opinion::Down, "down, as other nodes report");
            self.backdate(node, since);
            return;
        };
        let known = &member.info;
        if member.is_live() || node_info.generation < known.generation {
            return;
        }
        if node_info.generation > known.generation {
            member.info = node_info;
            self.withdraw_vote(node);
            if let Some(known) = self.known.get_mut(&node) {
                (known.answered, known.ahead_of_gossip, known.later_start) = (false, None, None);
            }
            self.set_opinion(now, node, Opinion::Down, "restarted and is down, as other nodes report");
            self.backdate(node, since);
            return;
        }
        if member.state == MemberState::Left {
            return;
        }
        let agrees = node_info.incarnation >= known.incarnation;
        if node_info.revision > known.revision {
            node_info.incarnation = node_info.incarnation.max(known.incarnation);
            let was = member.state;
            member.info = node_info;
            self.epoch += 1;
            self.update_probe_target(node);
            self.report_change(now, node, Some(was), "other nodes have newer information about it");
        }
        if agrees {
            self.backdate(node, since);
        }
    }

    /// Sets the time at which an absent member went down or left, if `since` is earlier than the known time.
    fn backdate(&mut self, node: NodeId, since: Moment) {
        if let Some(member) = self.view.get_mut(&node).filter(|member| !member.is_live()) {
            member.since = member.since.min(since);
        }
    }

    fn adopt_removal(&mut self, now: Now, node: NodeId, known: (Generation, Incarnation)) {
        let is_down_here = |member: &&Member| {
            member.state == MemberState::Down && (member.info.generation, member.info.incarnation) <= known
        };
        if self.view.get(&node).filter(is_down_here).is_some() {
            self.forget_member(now, node, RemovalReason::Timeout, "other nodes have forgotten it");
        }
    }
}
