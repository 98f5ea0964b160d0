//! Decides for the membership which members are suspected, down or alive again.
//!
//! The inputs are the findings of the failure detector and the votes of the members. After each change, the state of
//! each member concerned is computed again from all current votes. So the order of messages does not matter, and
//! repeated messages do no harm.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::id::{Generation, Incarnation, NodeId};
use flockwork_model::member::{MAX_VOTES_PER_SUSPECT, Member, MemberState};
use flockwork_model::time::{Moment, Now};

use super::super::failure_detector::{DetectorOutput, Finding, Target, Trust};
use super::suspicion::{Cause, MAX_CONFIRMATIONS, Suspicion};
use super::votes::SuspicionVotes;
use super::{LaterStart, Membership, MembershipOutput, Opinion};

/// The maximum number of votes that a node gossips at once. More do not fit into one gossip value.
const MAX_GOSSIPED_VOTES: usize = 128;
/// The shortest grace period of an isolated node, in multiples of `suspicion_max`.
const ISOLATED_GRACE_FACTOR: u32 = 8;
/// The shortest grace period, in the slowest round trips. A vote and its refutation pass several nodes.
const REFUTATION_ROUND_TRIPS: u32 = 16;
/// The largest factor by which bad local health extends a grace period.
const MAX_GRACE_FACTOR: u32 = 3;

impl Membership {
    /// Sends the packets of the detector, handles its findings, and updates the members' states, until nothing is left
    /// to do.
    pub(super) fn process_findings(&mut self, now: Now) {
        loop {
            self.update_scale();
            while let Some(output) = self.detector.poll_output() {
                match output {
                    DetectorOutput::Send { to, addr, probe, by_link } => {
                        self.outputs.push_back(MembershipOutput::Probe { to, addr, probe, by_link });
                    }
                    DetectorOutput::Found(finding) => self.handle_finding(now, finding),
                }
            }
            if !self.update_opinions(now) {
                return;
            }
        }
    }

    fn handle_finding(&mut self, now: Now, finding: Finding) {
        match finding {
            Finding::Answered { node, generation, incarnation } => {
                self.handle_answer(now, node, (generation, incarnation));
            }
            Finding::Refused { node, generation, since } => {
                if !self.is_current(node, generation) || self.adopt_later_start(now, node) {
                    return;
                }
                self.add_evidence(now, node, |suspicion| {
                    suspicion.refused_since.get_or_insert(since);
                });
            }
            Finding::Silent { node, generation } => {
                if !self.is_current(node, generation) || self.adopt_later_start(now, node) {
                    return;
                }
                self.add_evidence(now, node, |suspicion| suspicion.silent = true);
                let live = self.view.get(&node).is_some_and(Member::is_live);
                if live {
                    // The next ping tells the member that it is suspected, so that it can refute during the grace
                    // period.
                    let gap = self.timing.probe_interval * self.detector.multiplier();
                    self.detector.look(now.moment, node, gap, false);
                }
            }
        }
    }

    pub(super) fn is_current(&self, node: NodeId, generation: Generation) -> bool {
        self.view.get(&node).is_some_and(|member| member.info.generation == generation)
    }

    /// Adds evidence of this node's own against `node`: suspects the member, and votes against it.
    pub(super) fn add_evidence(&mut self, now: Now, node: NodeId, evidence: impl FnOnce(&mut Suspicion)) {
        self.votes.mark_changed(node);
        let Some(known) = self.known.get_mut(&node) else { return };
        match &mut known.opinion {
            Opinion::Trusted => {
                let mut suspicion = Suspicion::new(Cause::Votes, now.moment);
                evidence(&mut suspicion);
                self.cast_vote(node);
                self.start_suspicion(now, node, suspicion, "does not answer probes");
            }
            Opinion::Suspected(suspicion) => {
                evidence(suspicion);
                // A member known only from an earlier start gets a vote only after its full grace period. Otherwise, if
                // a whole cluster starts at once, the faster nodes would declare the slower ones down.
                if suspicion.cause == Cause::Votes {
                    self.cast_vote(node);
                }
            }
            Opinion::Down | Opinion::Left => {}
        }
    }

    fn handle_answer(&mut self, now: Now, node: NodeId, reported: (Generation, Incarnation)) {
        self.votes.mark_changed(node);
        let (Some(member), Some(known)) = (self.view.get_mut(&node), self.known.get_mut(&node)) else { return };
        let (generation, incarnation) = reported;
        // A run that cannot be a member still answers probes.
        let is_refused = self.incompatible_nodes.get(&node).is_some_and(|other| other.generation == generation);
        if generation < member.info.generation || is_refused {
            return;
        }
        if generation > member.info.generation {
            // The member has restarted, and the node info of the new start is on its way. Until it arrives, there is no
            // evidence against the member.
            if let Opinion::Suspected(suspicion) = &mut known.opinion {
                suspicion.restart(now.moment);
                self.withdraw_vote(node);
            }
            return;
        }
        known.answered = true;
        if incarnation > member.info.incarnation {
            member.info.incarnation = incarnation;
            known.ahead_of_gossip = Some(now.moment);
            self.mark_alive(now, node, "answered that it is alive");
            return;
        }
        if incarnation < member.info.incarnation {
            // An answer from before the refutation. Its content is already known.
            return;
        }
        match &mut known.opinion {
            Opinion::Trusted | Opinion::Left => {}
            Opinion::Suspected(suspicion) => {
                suspicion.silent = false;
                suspicion.refused_since = None;
                // From now on, only votes count against the member, as for any other member.
                suspicion.cause = Cause::Votes;
                self.withdraw_vote(node);
                // If other nodes still vote against the member, it is told and probed until it refutes or stops
                // answering.
                self.detector.look(now.moment, node, self.timing.probe_interval, false);
            }
            // If other nodes still vote against the member, it becomes a suspect again, and the next ping tells it.
            Opinion::Down => self.mark_alive(now, node, "answers probes again"),
        }
    }

    /// Replaces the known start of a member by its later start at another address, if there is one. The known start
    /// does not answer.
    pub(super) fn adopt_later_start(&mut self, now: Now, node: NodeId) -> bool {
        let Some(LaterStart { node_info, .. }) = self.known.get_mut(&node).and_then(|known| known.later_start.take())
        else {
            return false;
        };
        self.refute_own_suspicion(&node_info);
        self.replace_start(now, node_info);
        true
    }

    /// The live members that vote against the current generation and incarnation of `node`.
    pub(super) fn voters(&self, node: NodeId) -> BTreeSet<NodeId> {
        let Some(suspect) = self.view.get(&node) else { return BTreeSet::new() };
        let accused = (suspect.info.generation, suspect.info.incarnation);
        let is_live = |voter: &NodeId| self.view.get(voter).is_some_and(Member::is_live);
        self.votes.against(node, accused).filter(is_live).collect()
    }

    /// Updates the state of each member whose votes have changed or whose grace period is over. Returns whether any
    /// state changed.
    fn update_opinions(&mut self, now: Now) -> bool {
        let possible = self.possible_confirmations();
        let mut nodes = self.votes.take_changed();
        if now.moment >= self.no_verdicts_before {
            let is_due = |node: &NodeId| self.down_at(*node, possible).is_some_and(|at| at <= now.moment);
            nodes.extend(self.suspects.iter().copied().filter(is_due));
        }
        let mut changed = false;
        for node in nodes {
            let voters = self.voters(node);
            changed |= self.update_opinion(now, node, voters, possible);
        }
        changed
    }

    /// How much longer than usual this node waits for members, because their answers are slow. Zero in a healthy cluster.
    pub(crate) fn lag(&self) -> Duration {
        (self.detector.lasting_round_trip() * REFUTATION_ROUND_TRIPS).saturating_sub(self.timing.suspicion_min)
    }

    /// When a suspect will be down: at the end of its grace period. `None` if this node has no evidence of its own.
    pub(super) fn down_at(&self, node: NodeId, possible: usize) -> Option<Moment> {
        match &self.known.get(&node)?.opinion {
            Opinion::Suspected(suspicion) if self.has_evidence(suspicion) => Some(self.grace_ends(suspicion, possible)),
            Opinion::Suspected(_) | Opinion::Trusted | Opinion::Down | Opinion::Left => None,
        }
    }

    /// When the grace period of a suspicion ends. A busy process does not refuse connections, so the lag excuses no refusal.
    pub(super) fn grace_ends(&self, suspicion: &Suspicion, possible: usize) -> Moment {
        let lag = if suspicion.refused_since.is_none() { self.lag() } else { Duration::ZERO };
        self.grace_ends_without_lag(suspicion, possible).max(suspicion.until(&self.timing, possible) + lag)
    }

    /// An isolated node waits longer than the votes demand, but not forever, because it may be
    /// the only survivor. A node with bad local health waits longer too, if few nodes confirm the suspicion. It
    /// multiplies the grace period like its other timeouts. Lifeguard (section IV-A) multiplies only those.
    fn grace_ends_without_lag(&self, suspicion: &Suspicion, possible: usize) -> Moment {
        let mut until = suspicion.until(&self.timing, possible);
        if suspicion.refused_since.is_none() {
            let for_refutation = self.detector.slowest_round_trip() * REFUTATION_ROUND_TRIPS;
            until = until.max(suspicion.since + for_refutation.min(self.timing.suspicion_max));
        }
        let could_confirm = possible.min(MAX_CONFIRMATIONS);
        if self.is_isolated {
            until.max(suspicion.since + self.timing.suspicion_max * ISOLATED_GRACE_FACTOR)
        } else if suspicion.refused_since.is_none() && could_confirm >= 2 && suspicion.voters.len() <= could_confirm {
            suspicion.since + until.since(suspicion.since) * self.detector.multiplier().min(MAX_GRACE_FACTOR)
        } else {
            until
        }
    }

    fn has_evidence(&self, suspicion: &Suspicion) -> bool {
        suspicion.silent || !self.rules.own_probe
    }

    /// Updates the state of one member: begins a suspicion, drops it, or declares the member down. Returns whether the
    /// state changed.
    fn update_opinion(&mut self, now: Now, node: NodeId, voters: BTreeSet<NodeId>, possible: usize) -> bool {
        let may_decide = now.moment >= self.no_verdicts_before;
        let is_due = may_decide && self.down_at(node, possible).is_some_and(|at| at <= now.moment);
        let Some(known) = self.known.get_mut(&node) else { return false };
        match &mut known.opinion {
            Opinion::Trusted if voters.is_empty() => false,
            // Like SWIM's suspect message (section 4.2): suspect the member too, and probe it.
            Opinion::Trusted => {
                let mut suspicion = Suspicion::new(Cause::Votes, now.moment);
                suspicion.voters = voters;
                let is_confirmed = suspicion.is_confirmed();
                self.start_suspicion(now, node, suspicion, "suspected by other nodes");
                self.detector.check_suspicion(now.moment, node, is_confirmed);
                true
            }
            Opinion::Suspected(suspicion) => {
                let (had_voters, was_confirmed) = (!suspicion.voters.is_empty(), suspicion.is_confirmed());
                suspicion.voters = voters;
                if !self.scale.is_quick() && !was_confirmed && suspicion.is_confirmed() && !suspicion.silent {
                    self.detector.check_suspicion(now.moment, node, true);
                }
                if suspicion.voters.is_empty() && suspicion.cause == Cause::Votes {
                    self.set_opinion(now, node, Opinion::Trusted, "no node suspects it any more");
                    true
                } else if is_due {
                    let reason = suspicion.explain();
                    known.contact.has_refused |= suspicion.refused_since.is_some();
                    self.counters.downs += 1;
                    self.cast_vote(node);
                    self.set_opinion(now, node, Opinion::Down, &reason);
                    true
                } else {
                    if had_voters == suspicion.voters.is_empty() {
                        self.update_probe_target(node);
                    }
                    false
                }
            }
            Opinion::Down | Opinion::Left => false,
        }
    }

    /// How many members could confirm the first vote against a suspect, counted only as far as it matters. These are
    /// the live members without the first voter and the suspect, which still counts as live.
    pub(super) fn possible_confirmations(&self) -> usize {
        if !self.rules.lifeguard {
            // In SWIM, the grace period does not depend on the number of votes.
            return 0;
        }
        self.view.values().filter(|member| member.is_live()).take(MAX_CONFIRMATIONS + 2).count().saturating_sub(2)
    }

    fn start_suspicion(&mut self, now: Now, node: NodeId, mut suspicion: Suspicion, reason: &str) {
        let cleared_at = self.known.get(&node).and_then(|known| known.cleared_at);
        suspicion.is_repeated = cleared_at.is_some_and(|at| now.moment < at + self.timing.suspicion_max);
        self.counters.suspicions += 1;
        self.set_opinion(now, node, Opinion::Suspected(suspicion), reason);
    }

    /// Probes a suspected or down member that has just sent something, at most once in each probe interval. Returns
    /// whether it is such a member.
    pub(super) fn probe_if_suspected(&mut self, now: Now, node: NodeId) -> bool {
        let is_suspected = self.known.get(&node).is_some_and(|known| match known.opinion {
            Opinion::Suspected(_) | Opinion::Down => true,
            Opinion::Trusted | Opinion::Left => false,
        });
        if is_suspected {
            self.detector.look(now.moment, node, self.timing.probe_interval, false);
        }
        is_suspected
    }

    fn cast_vote(&mut self, node: NodeId) {
        let Some(member) = self.view.get(&node) else { return };
        let accused = (member.info.generation, member.info.incarnation);
        if self.own_votes.get(&node) != Some(&accused) && self.voters(node).len() < MAX_VOTES_PER_SUSPECT {
            let before: SuspicionVotes =
                self.own_votes.insert(node, accused).map(|before| (node, before)).into_iter().collect();
            self.votes.update(self.me, &before, &SuspicionVotes::from([(node, accused)]));
            self.counters.votes += 1;
            self.gossip_votes(true);
            self.update_probe_target(node);
        }
    }

    pub(super) fn withdraw_vote(&mut self, node: NodeId) {
        if let Some(before) = self.own_votes.remove(&node) {
            self.votes.update(self.me, &SuspicionVotes::from([(node, before)]), &SuspicionVotes::new());
            self.gossip_votes(false);
        }
    }

    /// Gossips this node's votes. If there are more than fit, votes against members that are not down yet come first.
    /// All nodes leave out the same ones, those against the highest ids, so that the gossiped votes still add up. The
    /// votes that are left out follow when the first members are down.
    fn gossip_votes(&mut self, urgent: bool) {
        let is_open = |node: &NodeId| {
            self.known.get(node).is_some_and(|known| matches!(known.opinion, Opinion::Trusted | Opinion::Suspected(_)))
        };
        let gossiped: SuspicionVotes = if self.own_votes.len() <= MAX_GOSSIPED_VOTES {
            self.own_votes.clone()
        } else {
            let (open, closed): (Vec<_>, Vec<_>) = self.own_votes.iter().partition(|(node, _)| is_open(node));
            open.into_iter().chain(closed).take(MAX_GOSSIPED_VOTES).map(|(node, accused)| (*node, *accused)).collect()
        };
        if self.me().suspicions != gossiped {
            self.own_mut().suspicions = gossiped;
            self.schedule_gossip(urgent);
        }
    }

    pub(super) fn set_opinion(&mut self, now: Now, node: NodeId, opinion: Opinion, reason: &str) {
        let (Some(member), Some(known)) = (self.view.get_mut(&node), self.known.get_mut(&node)) else { return };
        let was = member.state;
        let was_live = member.is_live();
        if was == MemberState::Alive {
            known.contact.silent_since = now.moment;
        } else if was == MemberState::Down {
            known.cleared_at = Some(now.moment);
        }
        member.state = opinion.state();
        known.contact.has_refused &= member.state != MemberState::Alive;
        member.since = now.moment;
        known.opinion = opinion;
        self.epoch += 1;
        self.votes.mark_changed(node);
        if was_live != member.is_live() {
            self.votes.mark_all_changed(&member.info.suspicions);
        }
        if self.own_votes.len() > MAX_GOSSIPED_VOTES {
            self.gossip_votes(true);
        }
        if !self.view.get(&node).is_some_and(Member::is_live) {
            // The known start has ended, so a later one can replace it.
            if self.adopt_later_start(now, node) {
                return;
            }
        }
        self.update_probe_target(node);
        self.report_change(now, node, Some(was), reason);
    }

    /// Tells the detector how to probe `node`, and which suspicion to tell it.
    pub(super) fn update_probe_target(&mut self, node: NodeId) {
        let (Some(member), Some(known)) = (self.view.get(&node), self.known.get(&node)) else { return };
        if matches!(known.opinion, Opinion::Suspected(_)) {
            self.suspects.insert(node);
        } else {
            self.suspects.remove(&node);
        }
        let accused = (member.info.generation, member.info.incarnation);
        let (standing, suspected) = match &known.opinion {
            Opinion::Trusted => (Trust::Trusted, None),
            Opinion::Suspected(suspicion) => {
                let voted = !suspicion.voters.is_empty() || self.own_votes.contains_key(&node);
                (Trust::Suspected, (voted && self.rules.lifeguard).then_some(accused))
            }
            Opinion::Down => (Trust::Down, Some(accused)),
            Opinion::Left => {
                self.detector.remove_target(node);
                return;
            }
        };
        let (addr, generation) = (member.info.cluster_addr, member.info.generation);
        self.detector.set_target(node, Target { addr, generation, standing, suspected });
    }
}
