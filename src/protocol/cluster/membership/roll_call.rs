//! Lets a slow node notice in time that it has lost its majority, so that its exclusive jobs stop.
//!
//! Bad local health stretches the probes, and pauses drop them. But the other side of a network partition waits only for
//! [`exclusive_start_delay`]. So such a node needs answers of a majority in real time. It pings the missing members when
//! half of the time is over, and suspects them at its end.

use std::collections::BTreeMap;

use flockwork_model::id::NodeId;
use flockwork_model::member::{ClusterView, Member, MemberState, majority_in_reach};
use flockwork_model::part_time::full_time_members;
use flockwork_model::scale::Scale;
use flockwork_model::time::{Moment, Now};
use flockwork_model::timeouts::{POD_STOP_TIMEOUT, exclusive_start_delay};
use flockwork_model::wire::{Probe, ProbeBody};

use super::{Membership, MembershipOutput};

/// So many members are enough in a large cluster: this node, and most of those that it probes. Pings of a majority would
/// need too many handshakes, and a side of this size finds its suspects in time by its probes.
const ENOUGH_IN_LARGE_CLUSTER: usize = 4;

#[derive(Debug, Default)]
pub(super) struct RollCall {
    answered_at: BTreeMap<NodeId, Moment>,
    /// No silence counts from before this time.
    began_at: Moment,
    has_pinged: bool,
}

impl RollCall {
    /// Only an answer shows that packets pass in both directions.
    pub(super) fn handle_probe(&mut self, now: Moment, probe: &Probe, view: &ClusterView) {
        let node = match probe.body {
            ProbeBody::Ack { .. } | ProbeBody::Nack { .. } => probe.from,
            ProbeBody::IndirectAck { target, .. } => target,
            ProbeBody::Ping { .. } | ProbeBody::PingReq { .. } => return,
        };
        if view.contains_key(&node) {
            self.answered_at.insert(node, now);
        }
    }

    /// Excuses the silence during a long pause, unless it has lasted since the previous one.
    pub(super) fn handle_long_pause(&mut self, now: Moment, me: NodeId, view: &ClusterView) {
        if self.missing(self.began_at, me, view).is_empty() {
            self.began_at = now;
        }
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.answered_at.remove(&node);
    }

    /// Returns the alive members without an answer since `since`, unless the others are enough.
    fn missing(&self, since: Moment, me: NodeId, view: &ClusterView) -> Vec<NodeId> {
        if since < self.began_at {
            return Vec::new();
        }
        let has_answered = |member: &&Member| {
            let answered_at = self.answered_at.get(&member.info.node).copied().unwrap_or_default();
            member.info.node == me || answered_at.max(member.since) >= since
        };
        let alive = full_time_members(view).filter(|member| member.state == MemberState::Alive);
        let (present, missing): (Vec<_>, Vec<_>) = alive.partition(has_answered);
        let is_majority = present.len() * 2 > full_time_members(view).count();
        if is_majority || !Scale::of(view).is_quick() && present.len() >= ENOUGH_IN_LARGE_CLUSTER {
            return Vec::new();
        }
        missing.into_iter().map(|member| member.info.node).collect()
    }
}

impl Membership {
    /// Runs at each tick, also at a late one.
    pub(super) fn call_roll(&mut self, now: Now) {
        let had_pinged = std::mem::take(&mut self.roll_call.has_pinged);
        // Broken links worsen the health too. Such a node needs its helpers, which these pings do not ask.
        let is_slow = self.detector.health() > 0 && !self.lag().is_zero();
        if !is_slow || !majority_in_reach(&self.view) {
            return;
        }
        let limit = exclusive_start_delay(&self.timing, self.scale.0 as u32).saturating_sub(POD_STOP_TIMEOUT);
        if had_pinged {
            for node in self.roll_call.missing(now.moment - limit, self.me, &self.view) {
                self.add_evidence(now, node, |_| {});
            }
        }
        for to in self.roll_call.missing(now.moment - limit / 2, self.me, &self.view) {
            let (seq, addr) = (self.detector.take_seq(), self.view[&to].info.cluster_addr);
            let probe = self.detector.packet(to, ProbeBody::Ping { seq, suspected: None });
            self.outputs.push_back(MembershipOutput::Probe { to, addr, probe, by_link: false });
            self.roll_call.has_pinged = true;
        }
    }
}
