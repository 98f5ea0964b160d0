//! Updates the membership from gossip: each node info can add, change or remove a member.
//!
//! Special cases:
//!
//! - A node restarts, or starts at another address while the old process still answers.
//! - A node has other cluster settings, and so cannot be a member.
//! - Another process uses this node's id.
//! - This node is suspected, and refutes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use flockwork_model::id::{Generation, Incarnation, NodeId};
use flockwork_model::member::{Member, MemberState, NodeInfo, Status};
use flockwork_model::time::Now;
use flockwork_model::wire::{Probe, ProbeBody};

use super::admission::IncompatibleNode;
use super::{
    Contact, LaterStart, LocalKnowledge, Membership, MembershipOutput, Opinion, changes_placement, status_name,
};

/// The maximum number of nodes with other cluster settings that are kept for warnings.
const MAX_INCOMPATIBLE_NODES: usize = 64;
/// A vote is ignored if its incarnation exceeds this node's own by more than this.
const MAX_INCARNATION_STEP: u64 = 1 << 32;

impl Membership {
    pub(super) fn handle_member_info(&mut self, now: Now, node_info: NodeInfo) {
        let node = node_info.node;
        let reported = (node_info.generation, node_info.incarnation);
        if let Some(forgotten) = self.forgotten.get_mut(&node) {
            if reported <= forgotten.known {
                // The gossip is old, or the member was only out of reach. In the second case it can answer with a newer
                // incarnation.
                let may_ask = forgotten.asked_at.is_none_or(|at| now.moment >= at + self.timing.probe_interval);
                if may_ask && node_info.status != Status::Left {
                    forgotten.asked_at = Some(now.moment);
                    let body = ProbeBody::Ping { seq: self.detector.take_seq(), suspected: Some(reported) };
                    let (addr, probe) = (node_info.cluster_addr, self.detector.packet(node, body));
                    self.outputs.push_back(MembershipOutput::Probe { to: node, addr, probe, by_link: false });
                }
                return;
            }
            self.forgotten.remove(&node);
        }
        self.incompatible_nodes.remove(&node);
        let Some(member) = self.view.get(&node) else {
            self.refute_own_suspicion(&node_info);
            let opinion = if node_info.status == Status::Left { Opinion::Left } else { Opinion::Trusted };
            let same_name = node_info.name == self.me().name;
            self.admit(now, node_info, opinion, "discovered by gossip");
            if same_name {
                // The name is taken only if the member answers. So it is probed at once.
                self.detector.look(now.moment, node, Duration::ZERO, false);
            }
            return;
        };
        if node_info.generation < member.info.generation {
            self.note_earlier_start(node_info);
            return;
        }
        let moved = node_info.cluster_addr != member.info.cluster_addr;
        if node_info.generation == member.info.generation && !moved {
            self.refute_own_suspicion(&node_info);
            self.update_member_info(now, node_info);
            return;
        }
        // The member has a later start. If the address is the same, the old process has ended. If the address is new,
        // the old process may still run. Then the later start does not replace it, and does not remove it by leaving.
        let is_live = member.is_live();
        let Some(known) = self.known.get_mut(&node) else { return };
        if moved && is_live && node_info.status == Status::Left {
            known.later_start = None;
        } else if moved && matches!(known.opinion, Opinion::Trusted) {
            if known.later_start.as_ref().is_none_or(|start| start.node_info.generation <= node_info.generation) {
                let is_new = known.later_start.is_none();
                known.later_start = Some(LaterStart { node_info, last_mentioned_at: now.moment });
                if is_new {
                    self.detector.look(now.moment, node, self.timing.probe_interval, true);
                }
            }
        } else {
            self.refute_own_suspicion(&node_info);
            self.replace_start(now, node_info);
        }
    }

    pub(super) fn admit(&mut self, now: Now, node_info: NodeInfo, opinion: Opinion, reason: &str) {
        let node = node_info.node;
        self.votes.update(node, &BTreeMap::new(), &node_info.suspicions);
        self.votes.mark_changed(node);
        self.view.insert(node, Member { info: node_info, state: opinion.state(), since: now.moment });
        let contact = Contact::new(now.moment);
        let known = LocalKnowledge {
            opinion,
            answered: false,
            ahead_of_gossip: None,
            later_start: None,
            earlier_start: None,
            contact,
            cleared_at: None,
        };
        self.known.insert(node, known);
        self.epoch += 1;
        self.update_probe_target(node);
        self.report_change(now, node, None, reason);
    }

    /// Updates a member from a newer node info of its known start.
    fn update_member_info(&mut self, now: Now, mut node_info: NodeInfo) {
        let node = node_info.node;
        let Some(member) = self.view.get_mut(&node) else { return };
        if node_info.revision < member.info.revision {
            // Old gossip: other nodes have already sent the later info of this member, while it counted as down.
            return;
        }
        // A probe may have brought a later incarnation than this gossip.
        let raised = node_info.incarnation > member.info.incarnation;
        if node_info.incarnation >= member.info.incarnation
            && let Some(known) = self.known.get_mut(&node)
        {
            known.ahead_of_gossip = None;
        }
        node_info.incarnation = node_info.incarnation.max(member.info.incarnation);
        if member.state != MemberState::Alive {
            // This info may be old as well: a node that was disconnected may gossip about a down member. This node may
            // remember more partitions of the member, from before its own restart. Fewer partitions are accepted only
            // once the member is alive.
            node_info.held_partitions.union_with(&member.info.held_partitions);
        }
        if member.state == MemberState::Left || member.info == node_info {
            return;
        }
        let before = member.info.status;
        let (was, after) = (member.state, node_info.status);
        if changes_placement(&member.info, &node_info) {
            self.epoch += 1;
        }
        self.votes.update(node, &member.info.suspicions, &node_info.suspicions);
        self.votes.mark_changed(node);
        member.info = node_info;
        if after == Status::Left {
            self.withdraw_vote(node);
            self.set_opinion(now, node, Opinion::Left, "left");
            return;
        }
        if raised {
            self.mark_alive(now, node, "told the others that it is alive");
        }
        if before != after {
            self.report_change(now, node, Some(was), &format!("changed its status to {}", status_name(after)));
        }
        self.update_probe_target(node);
        // Gossip is a sign that the member is alive, but no proof, because it may be old. So the member is probed.
        self.probe_if_suspected(now, node);
    }

    /// Replaces the known start of a member by another one.
    pub(super) fn replace_start(&mut self, now: Now, node_info: NodeInfo) {
        let node = node_info.node;
        self.withdraw_vote(node);
        let (Some(member), Some(known)) = (self.view.get_mut(&node), self.known.get_mut(&node)) else { return };
        let verb = if node_info.generation < member.info.generation { "still runs" } else { "restarted" };
        let reason = format!("{verb} as generation {}", node_info.generation.0);
        let was = member.state;
        self.votes.update(node, &member.info.suspicions, &node_info.suspicions);
        // Its votes may count only now, because it may have been down when it voted.
        self.votes.mark_all_changed(&node_info.suspicions);
        self.votes.mark_changed(node);
        known.opinion = if node_info.status == Status::Left { Opinion::Left } else { Opinion::Trusted };
        known.answered = false;
        known.ahead_of_gossip = None;
        known.later_start = None;
        known.contact = Contact::new(now.moment);
        let new = Member { info: node_info, state: known.opinion.state(), since: now.moment };
        let replaced = std::mem::replace(member, new);
        self.note_earlier_start(replaced.info);
        self.epoch += 1;
        self.update_probe_target(node);
        self.report_change(now, node, Some(was), &reason);
    }

    /// Whether a later start at another address has answered a ping for the current start. A node has one link for each
    /// id, and either process may be at its other end. Such an answer says nothing about the current start.
    pub(super) fn is_answer_of_later_start(&self, probe: &Probe) -> bool {
        let (node, generation) = match probe.body {
            ProbeBody::Ack { generation, .. } => (probe.from, generation),
            ProbeBody::IndirectAck { target, generation, .. } => (target, generation),
            ProbeBody::Ping { .. } | ProbeBody::PingReq { .. } | ProbeBody::Nack { .. } => return false,
        };
        let later_start = self.known.get(&node).and_then(|known| known.later_start.as_ref());
        later_start.is_some_and(|start| start.node_info.generation == generation) && !self.is_current(node, generation)
    }

    /// Keeps the node info if it describes the latest earlier start of a member that may still run.
    fn note_earlier_start(&mut self, node_info: NodeInfo) {
        let NodeInfo { node, generation, cluster_addr, status, .. } = node_info;
        let (Some(member), Some(known)) = (self.view.get(&node), self.known.get_mut(&node)) else { return };
        if status == Status::Left {
            known.earlier_start.take_if(|start| start.generation == generation);
        } else if generation < member.info.generation
            && cluster_addr != member.info.cluster_addr
            && known.earlier_start.as_ref().is_none_or(|start| start.generation <= generation)
        {
            known.earlier_start = Some(Box::new(node_info));
        }
    }

    /// Replaces a start that is down or has left by the earlier start, if that one has just sent a packet with
    /// `generation`. Otherwise a copy that has ended would hide the running node until its next restart.
    pub(super) fn return_to_earlier_start(&mut self, now: Now, node: NodeId, generation: Generation) {
        if !self.is_live(node)
            && let Some(known) = self.known.get_mut(&node)
            && let Some(start) = known.earlier_start.take_if(|start| start.generation == generation)
        {
            self.replace_start(now, *start);
        }
    }

    /// Ends the suspicion of a member that has reported something newer than the votes against it.
    pub(super) fn mark_alive(&mut self, now: Now, node: NodeId, reason: &str) {
        self.withdraw_vote(node);
        match self.known.get(&node).map(|known| &known.opinion) {
            Some(Opinion::Down) => {
                self.counters.false_downs += 1;
                self.set_opinion(now, node, Opinion::Trusted, reason);
            }
            Some(Opinion::Suspected(_)) => self.set_opinion(now, node, Opinion::Trusted, reason),
            Some(Opinion::Trusted) => self.update_probe_target(node),
            Some(Opinion::Left) | None => {}
        }
    }

    /// Gossips directly with members whose newer incarnation is known only from their answers, and not from gossip.
    /// Perhaps few other nodes reach them, and the votes against them stand until the incarnation is known.
    pub(super) fn fetch_refutations(&mut self, now: Now) {
        // In a large cluster, hundreds of nodes may have got such an answer, and news is about to arrive.
        let interval = self.timing.probe_interval;
        let patience = if self.scale.is_quick() { interval / 4 } else { self.scale.pace(interval) };
        for (node, known) in &mut self.known {
            if known.ahead_of_gossip.is_some_and(|since| now.moment >= since + patience)
                && let Some(member) = self.view.get(node)
            {
                known.ahead_of_gossip = Some(now.moment);
                self.outputs.push_back(MembershipOutput::Call { addr: member.info.cluster_addr });
            }
        }
    }

    /// Refutes at once if the node info contains a vote against this node. Votes against other members are counted
    /// elsewhere.
    pub(super) fn refute_own_suspicion(&mut self, node_info: &NodeInfo) {
        if let Some(accused) = node_info.suspicions.get(&self.me) {
            self.refute(*accused);
        }
    }

    /// Refutes a suspicion of this node in the given generation and incarnation (SWIM, section 4.2). The incarnation
    /// may be somewhat higher than the current one, if the machine was reset to a snapshot. If it is far higher, the
    /// vote is invalid and ignored: an answer would use up the range of numbers.
    pub(super) fn refute(&mut self, (generation, incarnation): (Generation, Incarnation)) {
        let own = self.me();
        let plausible = own.incarnation.0..=own.incarnation.0.saturating_add(MAX_INCARNATION_STEP);
        let concerns_this_run = generation == own.generation && plausible.contains(&incarnation.0);
        if !concerns_this_run || own.status == Status::Left || !self.rules.refutation {
            return;
        }
        let own = self.own_mut();
        own.incarnation = Incarnation(incarnation.0.saturating_add(1));
        self.counters.refutations += 1;
        self.detector.handle_refuted();
        self.schedule_gossip(true);
    }

    pub(super) fn handle_incompatible_node(&mut self, now: Now, node_info: &NodeInfo, differs: String) {
        let node = node_info.node;
        match self.view.get(&node) {
            // Gossip still has the run from before an upgrade, or before a correction of the settings.
            Some(member) if member.info.generation > node_info.generation => return,
            Some(member) if member.is_live() => {
                self.set_opinion(
                    now,
                    node,
                    Opinion::Down,
                    "runs with other cluster settings, or a version that is too old",
                );
            }
            Some(_) | None => {}
        }
        if node_info.status == Status::Left {
            self.incompatible_nodes.remove(&node);
        } else if self.incompatible_nodes.contains_key(&node) || self.incompatible_nodes.len() < MAX_INCOMPATIBLE_NODES
        {
            let (generation, status) = (node_info.generation, node_info.status);
            self.incompatible_nodes.insert(node, IncompatibleNode { generation, status, differs, seen: now.moment });
        }
    }

    // Other processes with this node's id.

    pub(super) fn handle_own_id(&mut self, now: Now, node_info: &NodeInfo) {
        let start = (node_info.generation, node_info.cluster_addr);
        if node_info.status == Status::Left {
            self.duplicates.handle_leave(start);
        } else if self.duplicates.add_process(start) {
            self.ask_duplicates(now);
        }
    }

    /// Asks the other processes whether they run, and other members which process they follow.
    pub(super) fn ask_duplicates(&mut self, now: Now) {
        if !self.duplicates.wants_round(now.moment, self.timing.probe_interval) {
            return;
        }
        let seq = self.detector.ask_which_process_is_followed();
        let detector = &mut self.detector;
        for (addr, seq) in self.duplicates.begin_round(now.moment, seq, || detector.take_seq()) {
            let probe = self.detector.packet(self.me, ProbeBody::Ping { seq, suspected: None });
            self.outputs.push_back(MembershipOutput::Probe { to: self.me, addr, probe, by_link: false });
        }
    }

    pub(super) fn handle_probe_of_duplicate(&mut self, now: Now, addr: SocketAddr, probe: &Probe, by_link: bool) {
        let start = (probe.generation, addr);
        if start == (self.me().generation, self.me().cluster_addr) {
            return;
        }
        match probe.body {
            ProbeBody::Ping { seq, .. } => {
                self.duplicates.add_process(start);
                self.duplicates.handle_packet(start, None);
                self.send_ack(self.me, addr, seq, by_link);
                self.ask_duplicates(now);
            }
            ProbeBody::Ack { seq, .. } => self.duplicates.handle_packet(start, Some(seq)),
            ProbeBody::PingReq { .. } | ProbeBody::IndirectAck { .. } | ProbeBody::Nack { .. } => {}
        }
    }

    /// The live members that have this node's name and have answered this process.
    pub(super) fn members_with_own_name(&self) -> impl Iterator<Item = &NodeInfo> {
        let name = &self.me().name;
        let live = self.view.values().filter(|member| member.is_live() && member.info.node != self.me);
        let answered = |node: &NodeId| self.known.get(node).is_some_and(|known| known.answered);
        live.map(|member| &member.info).filter(move |node_info| node_info.name == *name && answered(&node_info.node))
    }
}
