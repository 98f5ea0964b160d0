//! Tells the owner of a job what the membership knows about a member that does not answer.
//!
//! A member that this node has not probed lately counts as alive. So just after a network partition, a node on the
//! small side still sees a majority. The *witnesses* of a silent member are better evidence: the members that vote
//! against it, and those that this node has heard since it fell silent. Only full-time members are witnesses.

use flockwork_model::id::NodeId;
use flockwork_model::member::MemberState;
use flockwork_model::part_time::full_time_members;
use flockwork_model::time::{Moment, Now};

use super::MAX_VOTES_PER_SUSPECT;
use super::Membership;

/// This node's own contact with a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Contact {
    /// When the last packet of the member arrived, or when this node learned of the member.
    pub heard_at: Moment,
    /// When this node last trusted the member.
    pub silent_since: Moment,
    /// Whether the member's machine has refused a connection since `heard_at`. Its process has ended then.
    pub has_refused: bool,
}

impl Contact {
    pub(super) fn new(now: Moment) -> Self {
        Self { heard_at: now, silent_since: now, has_refused: false }
    }
}

/// How many members share this node's opinion that a member is silent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Witnesses {
    /// Too few members are known to agree.
    TooFew,
    /// As many members vote against it as ever do, and a majority has been heard since it fell silent.
    MajorityHeard,
    /// A majority of the members votes against it.
    MajorityVotes,
}

impl Membership {
    /// This node's contact with another member.
    pub fn contact(&self, node: NodeId) -> Option<Contact> {
        self.known.get(&node).map(|known| known.contact)
    }

    /// How many members agree that `node` is silent.
    pub fn witnesses(&self, node: NodeId) -> Witnesses {
        let voters = self.voters(node);
        let members = full_time_members(&self.view);
        let is_majority = |count: usize| count * 2 > members.clone().count();
        if is_majority(members.clone().filter(|member| voters.contains(&member.info.node)).count()) {
            return Witnesses::MajorityVotes;
        }
        if voters.len() < MAX_VOTES_PER_SUSPECT {
            return Witnesses::TooFew;
        }
        let alive = members.clone().filter(|member| member.state == MemberState::Alive).count();
        let unheard = self.unheard_since_silence_of(node).filter(|other| !voters.contains(other)).count();
        if is_majority(alive - unheard) { Witnesses::MajorityHeard } else { Witnesses::TooFew }
    }

    /// Probes the members that this node has not heard since `node` fell silent. In a small cluster this is needless,
    /// because every member votes.
    pub fn call_witnesses(&mut self, now: Now, node: NodeId) {
        if self.voters(node).len() < MAX_VOTES_PER_SUSPECT {
            return;
        }
        for other in self.unheard_since_silence_of(node).collect::<Vec<_>>() {
            self.detector.look(now.moment, other, self.timing.probe_interval, false);
        }
        self.process_findings(now);
    }

    /// Probes a member out of turn, at most once in each probe interval.
    pub fn probe_soon(&mut self, now: Now, node: NodeId) {
        self.detector.look(now.moment, node, self.timing.probe_interval, false);
        self.process_findings(now);
    }

    fn unheard_since_silence_of(&self, node: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        let since = self.contact(node).map(|contact| contact.silent_since);
        let alive = full_time_members(&self.view).filter(|member| member.state == MemberState::Alive);
        let is_unheard = move |other: &NodeId| self.contact(*other).is_some_and(|it| Some(it.heard_at) <= since);
        alive.map(|member| member.info.node).filter(is_unheard)
    }

    pub(super) fn note_heard(&mut self, now: Now, node: NodeId) {
        if let Some(known) = self.known.get_mut(&node) {
            (known.contact.heard_at, known.contact.has_refused) = (now.moment, false);
        }
    }

    pub(super) fn note_refused(&mut self, node: NodeId) {
        let is_down = self.view.get(&node).is_some_and(|member| member.state == MemberState::Down);
        if let Some(known) = self.known.get_mut(&node)
            && !std::mem::replace(&mut known.contact.has_refused, true)
            && is_down
        {
            self.epoch += 1;
        }
    }
}
