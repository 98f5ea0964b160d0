//! Tracks the members of the cluster and their states for one node.
//!
//! Each node decides for itself, and all nodes reach the same view. The algorithm is SWIM (Das, Gupta and Motivala, DSN
//! 2002; section 4.2 for suspicion and incarnations) with the extensions of Lifeguard (Dadgar, Phillips and Currey,
//! arXiv 1707.00788, section IV):
//!
//! 1. A node that gets no answer from a member, directly or through others, votes against it. The vote is an entry in
//!    the node info that it gossips.
//! 2. A node that sees the vote of a live member suspects the same member. It starts a grace period, tells the suspect,
//!    and probes it. In a large cluster most nodes wait with this, because the refutation may come first.
//! 3. The suspect learns of the suspicion from a ping or by gossip. It refutes the suspicion: it raises its
//!    incarnation, which voids all votes against the earlier incarnation.
//! 4. If the grace period ends without a refutation, the suspect is down for each node whose own probe failed too.
//!
//! In SWIM, nodes send messages to suspect a member, to confirm that it failed, and to say that it is alive. Here they
//! are state that merges, so a node that was out of reach reads them later.
//!
//! Invariants:
//! - A decision concerns one (generation, incarnation). A member that reports a newer one is alive.
//! - `Down` needs a valid vote and a complete failed probe of this node. If only the path between two nodes is broken,
//!   neither is declared down, because other nodes answer for them.
//! - After a pause of its own process, a node starts all grace periods again, unless its lag explains the pause. Messages
//!   that are missing from that time are no evidence.
//! - A vote is valid while its voter is live and neither the voter nor the suspect has said otherwise. The voter keeps
//!   its vote against a `Down` member until the member returns or is forgotten, so the decision spreads.
//! - `Left` is final for a generation, and so is being forgotten.
//! - A later start at another address replaces no trusted start that answers. If the later start ends while the earlier
//!   one still runs, the earlier one is the member again.
//! - While a majority of the members is out of reach, no down member is forgotten because of time alone.
//!
//! This module does not send gossip, does not place jobs, and does not read the clock.

mod admission;
mod departures;
mod dismissal;
mod duplicate;
mod gone;
mod gossip;
mod report;
mod roll_call;
mod silence;
mod suspicion;
mod verdicts;
mod votes;

#[cfg(test)]
mod duplicate_stories;
#[cfg(test)]
mod firewall_stories;
#[cfg(test)]
mod large_stories;
#[cfg(any(test, feature = "simulation"))]
pub mod simulation;
#[cfg(any(test, feature = "simulation"))]
pub mod soak;
#[cfg(test)]
mod stories;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use crate::counters::MembershipCounters;
use crate::histogram::Histogram;
use flockwork_model::config::{Config, Timing};
use flockwork_model::features::refusal_of_old_node;
use flockwork_model::id::{Generation, Incarnation, NodeId, Partition};
use flockwork_model::member::{
    AbsentMembers, ClusterSettings, ClusterView, Fingerprint, Load, Member, MemberState, NodeInfo, PartitionSet,
    Status, majority_in_reach,
};
use flockwork_model::part_time;
use flockwork_model::scale::Scale;
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::timeouts::LEASE_TIMEOUT;
use flockwork_model::wire::{Probe, ProbeBody};

use super::failure_detector::FailureDetector;
pub use super::failure_detector::Protocol;

use self::admission::{IncompatibleNode, describe_differences, gives_way};
pub use self::dismissal::CannotForget;
use self::dismissal::RemovalReason;
pub use self::duplicate::explain_duplicate;
use self::duplicate::{Duplicates, Role};
pub use self::report::{MemberReport, MembershipReport, SuspicionReport, Verdict};
use self::roll_call::RollCall;
pub use self::silence::{Contact, Witnesses};
use self::suspicion::{Cause, Suspicion};
use self::votes::{SuspicionVotes, Votes};
pub use flockwork_model::member::MAX_VOTES_PER_SUSPECT;

/// The shortest delay of a tick that counts as a pause of this process. The limit is `probe_timeout` if that is longer.
/// Limit and tick interval together are shorter than any grace period. So this node notices each pause that is long
/// enough for the others to declare it down.
const MIN_PAUSE: Duration = Duration::from_millis(200);
/// A node that receives nothing for this many probe intervals may be isolated.
const ISOLATED_AFTER_INTERVALS: u32 = 3;
/// If at least this many members stop answering together, this node is probably isolated, and they are alive.
const ISOLATION_SUSPECT_COUNT: usize = 4;
/// After this time without gossip about it, a later start at another address is dropped.
const LATER_START_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of changes in [`MembershipReport::history`].
const MAX_HISTORY: usize = 128;

/// An action that the membership requests, or a change that it reports.
#[derive(Debug, Clone, PartialEq)]
pub enum MembershipOutput {
    /// Send a packet of the failure detector. The packet may get lost.
    Probe {
        to: NodeId,
        addr: SocketAddr,
        probe: Probe,
        /// Send the packet over the peer connection instead of as a datagram. If the receiver's machine refuses the
        /// connection, call [`Membership::handle_refused`].
        by_link: bool,
    },
    /// [`Membership::me`] has changed: gossip it.
    OwnInfoChanged {
        /// Gossip it at once, and not at the next gossip interval.
        urgent: bool,
    },
    /// A member's state, generation or status has changed. The view already contains the change.
    MemberChanged {
        node: NodeId,
        /// The state before the change. `None` if the member is new.
        was: Option<MemberState>,
        /// The reason, as text for people.
        reason: String,
    },
    /// A member was forgotten: it is no longer in the view.
    Forgotten { node: NodeId, name: String },
    /// Exchange gossip with the member at this address. The member's answer to a probe was newer than the gossip about
    /// it, so perhaps few other nodes reach it.
    Call { addr: SocketAddr },
    /// Send the absent members that this node knows to a member whose ring differs.
    SendAbsentMembers { to: NodeId, members: AbsentMembers },
    /// This process was paused or got no CPU time. The silence of other members during that time is no evidence.
    LateTick { by: Duration },
}

/// The rules that a membership follows. All are on, except in experiments that measure what each rule is worth.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    /// A node that is suspected raises its incarnation (SWIM, section 4.2).
    pub refutation: bool,
    /// The extensions of Lifeguard (section IV): local health, grace periods that get shorter with confirmations, and
    /// pings that tell the suspect of the suspicion. Also: no decision after a pause of this process.
    pub lifeguard: bool,
    /// A node declares a member down only if its own probe failed. If this is off, the votes of others are enough.
    pub own_probe: bool,
}

impl Default for Rules {
    fn default() -> Self {
        Self { refutation: true, lifeguard: true, own_probe: true }
    }
}

/// The members as one node sees them. The header of this file describes the rules.
#[derive(Debug)]
pub struct Membership {
    me: NodeId,
    settings: ClusterSettings,
    configured_timing: Timing,
    /// The timings and the scale for the members of `scale_epoch`.
    timing: Timing,
    scale: Scale,
    scale_epoch: u64,
    /// Since when this node has had the same ring.
    ring_since: (Fingerprint, Moment),
    view: ClusterView,
    epoch: u64,
    known: BTreeMap<NodeId, LocalKnowledge>,
    detector: FailureDetector,
    roll_call: RollCall,
    votes: Votes,
    /// This node's own votes. It gossips at most `MAX_GOSSIPED_VOTES` of them.
    own_votes: SuspicionVotes,
    rules: Rules,
    forgotten: BTreeMap<NodeId, ForgottenMember>,
    /// The last receiver of absent members, and the last down member that was sent.
    last_sent_to: NodeId,
    last_sent_member: NodeId,
    incompatible_nodes: BTreeMap<NodeId, IncompatibleNode>,
    /// Other processes with this node's id.
    duplicates: Duplicates,
    /// When the next tick is due. The delay of a tick is measured against it.
    next_tick: Moment,
    latest_tick: Moment,
    /// When a tick of a large cluster next reads all members.
    next_review: Moment,
    /// Before this time, this node declares no member down.
    no_verdicts_before: Moment,
    /// When this node last received anything from a member.
    last_contact_at: Moment,
    /// This node receives nothing from any member, and the fault is probably its own. See `detect_isolation`.
    is_isolated: bool,
    suspects: BTreeSet<NodeId>,
    /// The own node info has changed since the last gossip. `true` if the change is urgent.
    own_info_changed: Option<bool>,
    outputs: VecDeque<MembershipOutput>,
    history: VecDeque<Verdict>,
    counters: MembershipCounters,
}

/// The state of another member that is not part of the member's entry in the view.
#[derive(Debug)]
struct LocalKnowledge {
    opinion: Opinion,
    /// The member has answered this process in its current generation.
    answered: bool,
    /// Since when the member's answers contain a later incarnation than gossip does.
    ahead_of_gossip: Option<Moment>,
    later_start: Option<LaterStart>,
    /// The latest earlier start at another address. It may still run, if the current start is a copy.
    earlier_start: Option<Box<NodeInfo>>,
    contact: Contact,
    /// When the member last turned out to be alive, after it was declared down.
    cleared_at: Option<Moment>,
}

/// A later start of a member at another address, while the current start still answers.
#[derive(Debug)]
struct LaterStart {
    node_info: NodeInfo,
    /// When gossip last mentioned it.
    last_mentioned_at: Moment,
}

#[derive(Debug)]
enum Opinion {
    Trusted,
    Suspected(Suspicion),
    Down,
    Left,
}

impl Opinion {
    fn state(&self) -> MemberState {
        match self {
            Self::Trusted => MemberState::Alive,
            Self::Suspected(_) => MemberState::Suspect,
            Self::Down => MemberState::Down,
            Self::Left => MemberState::Left,
        }
    }
}

/// The last known state of a forgotten member. Gossip that is not newer does not bring the member back.
#[derive(Debug, Clone)]
struct ForgottenMember {
    known: (Generation, Incarnation),
    /// The partitions of which the member stored records, as it reported.
    held: PartitionSet,
    since: Moment,
    until: Moment,
    why: RemovalReason,
    /// When this node last asked the member for a newer incarnation.
    asked_at: Option<Moment>,
}

impl Membership {
    /// Creates the membership of a node that has just started as `me`. `remembered` are the members known from earlier
    /// starts.
    ///
    /// The remembered members are suspects with a full grace period, and are probed at once. A node that has just
    /// started hears no member yet, which says nothing about the members.
    pub fn new(now: Now, config: &Config, mut me: NodeInfo, remembered: Vec<NodeInfo>, seed: u64) -> Self {
        me.suspicions.clear();
        let timing = config.timing.clone();
        let detector = FailureDetector::new(now.moment, &config.cluster.name, me.node, me.generation, &timing, seed);
        let own = Member { info: me.clone(), state: MemberState::Alive, since: now.moment };
        let own_start = (me.generation, me.cluster_addr);
        let mut this = Self {
            me: me.node,
            settings: config.cluster.clone(),
            view: ClusterView::from([(me.node, own)]),
            epoch: 0,
            known: BTreeMap::new(),
            detector,
            roll_call: RollCall::default(),
            votes: Votes::default(),
            own_votes: SuspicionVotes::new(),
            rules: Rules::default(),
            forgotten: BTreeMap::new(),
            last_sent_to: NodeId(0),
            last_sent_member: NodeId(0),
            incompatible_nodes: BTreeMap::new(),
            duplicates: Duplicates::new(own_start),
            next_tick: now.moment + timing.probe_interval,
            latest_tick: now.moment,
            next_review: now.moment,
            no_verdicts_before: now.moment,
            last_contact_at: now.moment,
            is_isolated: false,
            suspects: BTreeSet::new(),
            own_info_changed: None,
            outputs: VecDeque::new(),
            history: VecDeque::new(),
            counters: MembershipCounters::default(),
            configured_timing: timing.clone(),
            scale: Scale(1),
            scale_epoch: 0,
            ring_since: (me.ring, now.moment),
            timing,
        };
        let saved_self = remembered.iter().find(|node_info| node_info.node == this.me);
        let dismissed = saved_self.map(|own| own.dismissed.clone()).unwrap_or_default();
        for mut node_info in remembered {
            let fits = node_info.node != this.me && describe_differences(&this.settings, &node_info).is_none();
            if fits && node_info.status == Status::Left && !this.view.contains_key(&node_info.node) {
                this.admit(now, node_info, Opinion::Left, "left before this node started");
            } else if fits && !this.view.contains_key(&node_info.node) {
                // The votes that it gossiped back then no longer count.
                node_info.suspicions.clear();
                let node = node_info.node;
                let suspicion = Opinion::Suspected(Suspicion::new(Cause::Remembered, now.moment));
                this.admit(now, node_info, suspicion, "known from an earlier start of this node");
                this.detector.look(now.moment, node, Duration::ZERO, false);
            }
        }
        this.restore_dismissed(now, dismissed);
        this.process_findings(now);
        this
    }

    /// Turns rules off or on. For experiments, and for tests that check the checkers.
    #[cfg(any(test, feature = "simulation"))]
    pub fn set_rules(&mut self, rules: Rules) {
        self.rules = rules;
        self.detector.set_local_health(rules.lifeguard);
    }

    /// Handles the node infos that gossip has brought since the last call. They may contain several generations of one
    /// node; the membership decides which one counts.
    pub fn handle_node_infos(&mut self, now: Now, node_infos: Vec<NodeInfo>) {
        self.notice_pause(now);
        self.record_contact(now);
        for node_info in node_infos {
            if node_info.node == self.me {
                self.handle_own_id(now, &node_info);
            } else if let Some(differs) = describe_differences(&self.settings, &node_info) {
                self.handle_incompatible_node(now, &node_info, differs);
            } else if let Some(refusal) = refusal_of_old_node(&node_info) {
                self.handle_incompatible_node(now, &node_info, refusal);
            } else {
                self.handle_member_info(now, node_info);
            }
        }
        self.process_findings(now);
    }

    /// Handles a packet of the failure detector.
    pub fn handle_probe(&mut self, now: Now, from_addr: SocketAddr, probe: Probe, by_link: bool) {
        self.notice_pause(now);
        if probe.cluster != self.settings.name || probe.to != self.me {
            self.counters.misdirected_packets += 1;
            return;
        }
        if probe.from == self.me {
            self.handle_probe_of_duplicate(now, from_addr, &probe, by_link);
            return;
        }
        self.record_contact(now);
        if self.is_answer_of_later_start(&probe) {
            return;
        }
        self.return_to_earlier_start(now, probe.from, probe.generation);
        self.note_heard(now, probe.from);
        self.roll_call.handle_probe(now.moment, &probe, &self.view);
        if let ProbeBody::IndirectAck { seq, target, generation, .. } = probe.body
            && target == self.me
        {
            self.duplicates.handle_followed(probe.from, seq, generation);
            return;
        }
        if let ProbeBody::Ping { seq, suspected } = &probe.body {
            if let Some(accused) = suspected {
                self.refute(*accused);
            }
            if !by_link && self.view.contains_key(&probe.from) {
                self.duplicates.handle_ping_of_member(probe.from);
            }
            self.send_ack(probe.from, from_addr, *seq, by_link);
            self.probe_if_suspected(now, probe.from);
        } else {
            self.detector.handle_probe(now.moment, from_addr, probe, by_link);
        }
        self.process_findings(now);
    }

    /// Handles a refused connection: no process listens at the address of `node`.
    pub fn handle_refused(&mut self, now: Now, node: NodeId) {
        self.notice_pause(now);
        self.record_contact(now);
        self.note_refused(node);
        self.detector.handle_refused(now.moment, node);
        self.process_findings(now);
    }

    /// Handles a new connection to `node` with a valid Hello. The process may have been frozen since it sent the Hello,
    /// because data in its socket buffers still arrives. So the connection does not prove that the node is alive. It is
    /// a reason to probe it at once.
    pub fn handle_link_up(&mut self, now: Now, node: NodeId) {
        self.detector.handle_connected(node);
        self.handle_message_from(now, node);
    }

    /// Handles a failed attempt to connect to `node` without an answer of its machine. A firewall may be the cause.
    pub fn handle_no_connection(&mut self, now: Now, node: NodeId) {
        self.detector.handle_no_connection(now.moment, node);
        self.handle_link_down(now, node);
    }

    /// Handles a broken connection to `node`: probes it at once. This detects a killed process quickly.
    pub fn handle_link_down(&mut self, now: Now, node: NodeId) {
        self.notice_pause(now);
        if self.known.get(&node).is_some_and(|known| matches!(known.opinion, Opinion::Trusted)) {
            self.detector.look(now.moment, node, self.timing.probe_timeout, true);
        }
        self.process_findings(now);
    }

    /// Handles any message that `node` has just sent over its connection. The message replaces the answer to one probe,
    /// but not to two in a row. It does not end a suspicion, for the reason given at [`Membership::handle_link_up`].
    pub fn handle_message_from(&mut self, now: Now, node: NodeId) {
        self.notice_pause(now);
        self.record_contact(now);
        self.note_heard(now, node);
        // The connection may belong to the later start.
        if self.known.get(&node).is_some_and(|known| known.later_start.is_none()) {
            self.detector.handle_message_from(now.moment, node);
        }
        if self.probe_if_suspected(now, node) {
            self.process_findings(now);
        }
    }

    pub fn handle_timeout(&mut self, now: Now) {
        self.notice_pause(now);
        // In a large cluster the tick follows the probes, so that both need one wake-up.
        let is_turn = !self.scale.is_quick() && self.detector.is_turn_due(now.moment);
        self.detector.handle_timeout(now.moment);
        if now.moment >= self.next_tick || is_turn {
            self.next_tick = now.moment + self.timing.probe_interval;
            self.latest_tick = now.moment;
            // These steps read all members, so a large cluster leaves them out in most ticks.
            let reviews_members = self.scale.is_quick() || now.moment >= self.next_review;
            if reviews_members {
                self.next_review = now.moment + self.scale.for_calls(self.timing.probe_interval);
                self.merge_departed_members(now);
                self.merge_forgotten_members(now);
                self.forget_absent_members(now);
                self.send_absent_members(now);
            }
            self.ask_duplicates(now);
            if reviews_members {
                self.fetch_refutations(now);
            }
            self.detect_isolation(now);
            self.call_roll(now);
        }
        self.process_findings(now);
    }

    /// When [`Membership::handle_timeout`] is due. At most one probe interval from the last call, because pauses are
    /// detected by late calls.
    pub fn poll_timeout(&self) -> Option<Moment> {
        let possible = self.possible_confirmations();
        let verdicts = self.suspects.iter().filter_map(|node| self.down_at(*node, possible));
        Some(
            verdicts
                .map(|at| at.max(self.no_verdicts_before))
                .fold(self.next_tick.min(self.detector.poll_timeout()), Moment::min),
        )
    }

    pub fn poll_output(&mut self) -> Option<MembershipOutput> {
        let own_change = |urgent| MembershipOutput::OwnInfoChanged { urgent };
        self.outputs.pop_front().or_else(|| self.own_info_changed.take().map(own_change))
    }

    /// Sets the status that this node gossips.
    pub fn set_status(&mut self, now: Now, status: Status) {
        let own = self.own_mut();
        if own.status != status {
            own.status = status;
            own.revision += 1;
            self.epoch += 1;
            self.schedule_gossip(true);
            let alive = Some(MemberState::Alive);
            self.add_to_history(now, self.me, alive, alive, &format!("changed its status to {}", status_name(status)));
        }
    }

    /// Changes the node info that this node gossips. Changes to the id, generation, incarnation, status and votes are
    /// ignored, because the membership sets them.
    pub fn update_own(&mut self, change: impl FnOnce(&mut NodeInfo)) {
        let before = self.me().clone();
        let mut after = before.clone();
        change(&mut after);
        after.node = before.node;
        after.generation = before.generation;
        after.incarnation = before.incarnation;
        after.status = before.status;
        after.revision = before.revision + u64::from(after.weight != before.weight);
        after.suspicions.clone_from(&before.suspicions);
        if after == before {
            return;
        }
        if changes_placement(&before, &after) {
            self.epoch += 1;
        }
        *self.own_mut() = after;
        self.schedule_gossip(false);
    }

    /// Sets the load of a member from its answer to a request. Gossip would bring the load later.
    pub fn update_load(&mut self, node: NodeId, load: Load) {
        if let Some(member) = self.view.get_mut(&node).filter(|_| node != self.me) {
            member.info.load = load;
        }
    }

    /// All members that are not forgotten. This node is one of them and always alive.
    pub fn view(&self) -> &ClusterView {
        &self.view
    }

    /// The size of the cluster.
    pub fn scale(&self) -> Scale {
        self.scale
    }

    /// The timings in use. The grace periods grow with the cluster.
    pub fn timing(&self) -> &Timing {
        &self.timing
    }

    fn update_scale(&mut self) {
        if std::mem::replace(&mut self.scale_epoch, self.epoch) != self.epoch {
            self.scale = Scale::of(&self.view);
            self.timing = self.scale.timing(&self.configured_timing);
        }
    }

    /// Whether a member is alive or only suspected.
    pub fn is_live(&self, node: NodeId) -> bool {
        self.view.get(&node).is_some_and(Member::is_live)
    }

    /// The members that gossip that they hold records of the partition.
    pub fn holders(&self, partition: Partition) -> impl Iterator<Item = NodeId> + '_ {
        let holds = move |member: &&Member| member.info.held_partitions.contains(partition);
        self.view.values().filter(holds).map(|member| member.info.node)
    }

    /// A number that grows with each change on which the placement of records and jobs depends: the members, their
    /// states, generations, statuses, weights, names, capacities, labels and drivers.
    pub fn view_epoch(&self) -> u64 {
        self.epoch
    }

    /// The node info that this node gossips.
    pub fn me(&self) -> &NodeInfo {
        &self.view.get(&self.me).expect("a node is always in its own view").info
    }

    /// Why this node must not serve: another node has its id or its name, or the cluster that it joins has other
    /// settings. Of two such nodes, the one that started later must not serve. The other one only warns.
    pub fn conflict(&self) -> Option<String> {
        let me = self.me();
        let mine = (me.generation, self.me);
        match self.duplicates.role() {
            Role::Superfluous(addr) => return Some(explain_duplicate(self.me, addr)),
            Role::Undecided(Some(addr)) if me.status.is_starting() => return Some(explain_duplicate(self.me, addr)),
            Role::Alone | Role::Undecided(_) | Role::Member(_) => {}
        }
        if let Some(other) = self.members_with_own_name().find(|other| gives_way(mine, (other.generation, other.node)))
        {
            return Some(format!(
                "the name {} is taken by node {} at {}: give this node another name",
                me.name, other.node, other.cluster_addr
            ));
        }
        if !me.status.is_starting() {
            return None;
        }
        let conflicts = |(node, other): (&NodeId, &IncompatibleNode)| match other.status {
            Status::Serving | Status::Draining | Status::ReadOnly => Some(other.differs.clone()),
            Status::Joining | Status::Restarting => {
                gives_way(mine, (other.generation, *node)).then(|| other.differs.clone())
            }
            Status::Left => None,
        };
        self.incompatible_nodes.iter().find_map(conflicts)
    }

    /// Why this process must stop: another process with the same id is the member.
    pub fn must_stop(&self) -> Option<String> {
        match self.duplicates.role() {
            Role::Superfluous(addr) => Some(explain_duplicate(self.me, addr)),
            Role::Alone | Role::Undecided(_) | Role::Member(_) => None,
        }
    }

    /// Whether this process may join: no other process is the member with its id, and there is no conflict.
    pub fn may_join(&self) -> bool {
        match self.duplicates.role() {
            Role::Alone | Role::Member(_) => self.conflict().is_none(),
            Role::Undecided(_) | Role::Superfluous(_) => false,
        }
    }

    /// The protocol over which `node` does not answer, although it is live and answers over the other one.
    pub fn blocked(&self, node: NodeId) -> Option<Protocol> {
        self.view.get(&node).filter(|member| member.is_live())?;
        self.detector.blocked(self.latest_tick, node)
    }

    /// Warnings for the operator.
    pub fn complaints(&self) -> Vec<String> {
        let mut complaints: Vec<String> = self.incompatible_nodes.values().map(|other| other.differs.clone()).collect();
        complaints.extend(part_time::complaint(&self.view, self.me()));
        for other in self.members_with_own_name() {
            let (name, node, addr) = (&other.name, other.node, other.cluster_addr);
            complaints
                .push(format!("node {node} at {addr} has this node's name, {name}: give one of them another name"));
        }
        let down = self.view.values().filter(|member| member.state == MemberState::Down);
        let overdue = down.filter(|member| self.latest_tick.since(member.since) >= self.settings.forget_after);
        let overdue: Vec<&str> = overdue.map(|member| member.info.name.as_str()).collect();
        if !overdue.is_empty() {
            complaints.push(format!(
                "down for longer than forget_after: {}. This node reaches no majority of the members, so it does \
                 not forget them. Remove those that will not return with `flockwork forget`",
                overdue.join(", ")
            ));
        }
        if let Role::Member(addr) = self.duplicates.role() {
            complaints.push(format!(
                "another process runs as this node, {}, at {addr}: stop it, or give it a data directory of its own",
                self.me
            ));
        }
        for member in self.view.values() {
            if let Some(protocol) = self.blocked(member.info.node) {
                let (name, addr) = (&member.info.name, member.info.cluster_addr);
                let other = if protocol == Protocol::Udp { Protocol::Tcp } else { Protocol::Udp };
                complaints.push(format!(
                    "node {name} at {addr} answers over {other} and not over {protocol}: a firewall may block \
                     {protocol} port {}",
                    addr.port()
                ));
            }
        }
        for (node, known) in &self.known {
            if let (Some(later_start), Some(member)) = (&known.later_start, self.view.get(node)) {
                let (here, there) = (member.info.cluster_addr, later_start.node_info.cluster_addr);
                complaints.push(format!(
                    "two processes run as node {node}: at {here} and, started later, at {there}: stop one of them"
                ));
            }
        }
        complaints
    }

    /// Event counts since the start, by metric name.
    pub fn counters(&self) -> Vec<(&'static str, u64)> {
        self.detector.counters().values().chain(self.counters.values()).collect()
    }

    /// The times between pings to other members and their answers.
    pub fn round_trips(&self) -> Histogram {
        self.detector.round_trips()
    }

    /// The local health score of Lifeguard, from 0 (healthy) to 8: how much this node distrusts its own timing.
    pub fn local_health(&self) -> u32 {
        self.detector.health()
    }

    /// The members to store on disk for the next start: all that are not forgotten. Members that have left are among
    /// them, because other nodes may have missed that they left.
    pub fn remembered(&self) -> Vec<NodeInfo> {
        let kept = self.view.values().filter(|member| member.info.node != self.me);
        kept.map(|member| member.info.clone()).collect()
    }

    /// Whether a member that held records of `partition` was forgotten since `moment`, as far as this node remembers.
    /// If that member returns, it may bring old copies of them.
    pub fn has_forgotten_a_holder(&self, partition: Partition, moment: Moment) -> bool {
        self.forgotten.values().any(|forgotten| forgotten.since >= moment && forgotten.held.contains(partition))
    }

    /// The state of the membership, for people.
    pub fn report(&self, now: Now) -> MembershipReport {
        MembershipReport {
            local_health: self.detector.health(),
            withheld_until: (self.no_verdicts_before > now.moment).then(|| wall_time(now, self.no_verdicts_before)),
            conflict: self.conflict(),
            complaints: self.complaints(),
            members: self.view.values().map(|member| self.report_member(now, member)).collect(),
            history: self.history.iter().cloned().collect(),
        }
    }

    fn report_member(&self, now: Now, member: &Member) -> MemberReport {
        let node = member.info.node;
        let suspicion = match self.known.get(&node).map(|known| &known.opinion) {
            Some(Opinion::Suspected(suspicion)) => Some(SuspicionReport {
                since: wall_time(now, suspicion.since),
                until: wall_time(now, self.grace_ends(suspicion, self.possible_confirmations())),
                voters: suspicion.voters.clone(),
                silent: suspicion.silent,
                refused: suspicion.refused_since.is_some(),
                remembered: suspicion.cause == Cause::Remembered,
            }),
            Some(Opinion::Trusted | Opinion::Down | Opinion::Left) | None => None,
        };
        MemberReport {
            node,
            name: member.info.name.clone(),
            generation: member.info.generation,
            incarnation: member.info.incarnation,
            status: member.info.status,
            state: member.state,
            since: wall_time(now, member.since),
            round_trip_ms: self.detector.round_trip(node).map(|trip| trip.as_secs_f64() * 1_000.0),
            suspicion,
        }
    }

    /// Detects a pause of this process by a late tick. Causes are a stopped process, a debugger or a machine without
    /// free CPU time. Messages that are missing from that time are no evidence (Lifeguard, section IV-A).
    pub fn notice_pause(&mut self, now: Now) {
        let late_by = now.moment.since(self.next_tick);
        if late_by <= self.timing.probe_timeout.max(MIN_PAUSE) || !self.rules.lifeguard {
            return;
        }
        self.counters.late_ticks += 1;
        self.next_tick = now.moment + self.timing.probe_interval;
        // The waits already allow for the lag. If each such pause began them anew, a slow node would never find a failure.
        if late_by < self.lag().min(self.timing.suspicion_max) / 2 {
            self.detector.handle_lateness(late_by);
        } else {
            self.detector.handle_pause(late_by);
            self.no_verdicts_before = now.moment + self.timing.probe_interval * self.detector.multiplier();
            self.restart_grace_periods(now, |_| true);
        }
        if late_by >= LEASE_TIMEOUT {
            // If the whole process stood still, the guard has ended all exclusive pods.
            self.roll_call.handle_long_pause(now.moment, self.me, &self.view);
        }
        self.call_roll(now);
        self.outputs.push_back(MembershipOutput::LateTick { by: late_by });
    }

    /// Restarts the grace periods of the suspicions for which `concerns` is true, and probes all suspects again.
    fn restart_grace_periods(&mut self, now: Now, concerns: impl Fn(&Suspicion) -> bool) {
        for node in self.suspects.clone() {
            if let Some(Opinion::Suspected(suspicion)) = self.known.get_mut(&node).map(|known| &mut known.opinion)
                && concerns(suspicion)
            {
                suspicion.restart(now.moment);
            }
            self.detector.look(now.moment, node, Duration::ZERO, false);
        }
    }

    /// Whether at least [`ISOLATION_SUSPECT_COUNT`] members stopped answering together, so that this node is probably
    /// isolated. Members that never answered this process do not count, because they may have been down before.
    fn many_fell_silent(&self) -> bool {
        let stopped_answering = |node: &&NodeId| {
            let opinion = self.known.get(node).map(|known| &known.opinion);
            matches!(opinion, Some(Opinion::Suspected(suspicion)) if suspicion.cause == Cause::Votes)
        };
        self.suspects.iter().filter(stopped_answering).count() >= ISOLATION_SUSPECT_COUNT
    }

    /// Notes that something has arrived: a packet, gossip or a refused connection. If this node was isolated until now,
    /// it may have missed refutations, so the grace periods start again. Suspicions of members whose machine refuses
    /// connections continue, because such members cannot refute. Otherwise a single survivor, which gets nothing but
    /// refusals, would suspect the other members forever.
    fn record_contact(&mut self, now: Now) {
        self.last_contact_at = now.moment;
        if std::mem::take(&mut self.is_isolated) {
            self.no_verdicts_before = now.moment + self.timing.probe_interval;
            self.restart_grace_periods(now, |suspicion| suspicion.refused_since.is_none());
        }
    }

    /// Detects that this node is isolated, which makes its grace periods longer.
    ///
    /// - If this node suspects members and hears nothing for a probe interval, it probes some members that it trusts.
    /// - If it still hears nothing after `ISOLATED_AFTER_INTERVALS`, it is isolated. The exception is a node that
    ///   trusts no member any more and has not lost many at once: then the others are probably down.
    fn detect_isolation(&mut self, now: Now) {
        let silence = now.moment.since(self.last_contact_at);
        if self.suspects.is_empty() || silence < self.timing.probe_interval || !self.rules.lifeguard {
            return;
        }
        let may_be_isolated = silence >= self.timing.probe_interval * ISOLATED_AFTER_INTERVALS;
        if !may_be_isolated {
            self.detector.probe_trusted_members(now.moment);
        }
        self.is_isolated = may_be_isolated && (self.detector.has_trusted_members() || self.many_fell_silent());
    }

    /// Forgets members that have been down or left for longer than `forget_after`. Down members count towards the
    /// majority that exclusive jobs need. So only a node that reaches a majority forgets them. Otherwise the smaller
    /// side of a network partition would later count as the whole cluster. Members that have left count towards no
    /// majority.
    fn forget_absent_members(&mut self, now: Now) {
        let after = self.settings.forget_after;
        let is_expired = |member: &&Member| !member.is_live() && now.moment >= member.since + after;
        let has_majority = majority_in_reach(&self.view);
        let may_forget = |member: &&Member| has_majority || member.state == MemberState::Left;
        let expired = self.view.values().filter(is_expired).filter(may_forget);
        let expired: Vec<NodeId> = expired.map(|member| member.info.node).collect();
        for node in expired {
            self.forget_member(now, node, RemovalReason::Timeout, "down or left for longer than forget_after");
        }
        for known in self.known.values_mut() {
            known.later_start.take_if(|start| now.moment.since(start.last_mentioned_at) > LATER_START_TIMEOUT);
        }
        self.forgotten.retain(|_, forgotten| forgotten.until > now.moment);
        self.incompatible_nodes.retain(|node, other| {
            // Gossip still has the last run of a member that was forgotten.
            let is_forgotten = self.forgotten.get(node).is_some_and(|forgotten| other.generation <= forgotten.known.0);
            now.moment < other.seen + after && !is_forgotten
        });
    }

    fn forget_member(&mut self, now: Now, node: NodeId, why: RemovalReason, reason: &str) {
        let Some(member) = self.view.remove(&node) else { return };
        self.votes.update(node, &member.info.suspicions, &BTreeMap::new());
        self.known.remove(&node);
        self.suspects.remove(&node);
        self.detector.remove_target(node);
        self.roll_call.forget(node);
        self.withdraw_vote(node);
        let known = (member.info.generation, member.info.incarnation);
        let until = now.moment + self.settings.forget_after;
        // A part-time member holds only records that name it.
        let held = if part_time::is_part_time(&member) { PartitionSet::default() } else { member.info.held_partitions };
        self.forgotten.insert(node, ForgottenMember { known, held, since: now.moment, until, why, asked_at: None });
        self.counters.forgotten += 1;
        self.epoch += 1;
        self.add_to_history(now, node, Some(member.state), None, reason);
        self.outputs.push_back(MembershipOutput::Forgotten { node, name: member.info.name });
    }

    fn send_ack(&mut self, to: NodeId, addr: SocketAddr, seq: u64, by_link: bool) {
        let (generation, incarnation) = (self.me().generation, self.me().incarnation);
        let probe = self.detector.packet(to, ProbeBody::Ack { seq, generation, incarnation });
        self.outputs.push_back(MembershipOutput::Probe { to, addr, probe, by_link });
    }

    fn own_mut(&mut self) -> &mut NodeInfo {
        &mut self.view.get_mut(&self.me).expect("a node is always in its own view").info
    }

    fn schedule_gossip(&mut self, urgent: bool) {
        self.own_info_changed = Some(urgent || self.own_info_changed.unwrap_or(false));
    }

    fn report_change(&mut self, now: Now, node: NodeId, was: Option<MemberState>, reason: &str) {
        let is = self.view.get(&node).map(|member| member.state);
        self.add_to_history(now, node, was, is, reason);
        self.outputs.push_back(MembershipOutput::MemberChanged { node, was, reason: reason.to_owned() });
    }

    fn add_to_history(
        &mut self,
        now: Now,
        node: NodeId,
        was: Option<MemberState>,
        is: Option<MemberState>,
        reason: &str,
    ) {
        if self.history.len() == MAX_HISTORY {
            self.history.pop_front();
        }
        self.history.push_back(Verdict { at: now.wall, node, was, is, reason: reason.to_owned() });
    }
}

/// Converts `moment` to wall-clock time, by the current difference between both clocks.
pub(crate) fn wall_time(now: Now, moment: Moment) -> Timestamp {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let ago = ms(now.moment.since(moment));
    Timestamp(now.wall.unix_ms().saturating_add(ms(moment.since(now.moment))).saturating_sub(ago))
}

/// Whether a change of a member's node info needs a new [`Membership::view_epoch`].
fn changes_placement(before: &NodeInfo, after: &NodeInfo) -> bool {
    before.status != after.status
        || before.weight != after.weight
        || before.name != after.name
        || before.capacity != after.capacity
        || before.labels != after.labels
        || before.drivers != after.drivers
}

fn status_name(status: Status) -> &'static str {
    match status {
        Status::Joining => "joining",
        Status::Restarting => "returning",
        Status::Serving => "serving",
        Status::Draining => "draining",
        Status::ReadOnly => "read-only",
        Status::Left => "left",
    }
}
