//! `Cluster` knows the members, the ring, the time, and the role of this node among the members.
//!
//! It holds no record and sends nothing. What follows from a change leaves as a [`ClusterEvent`].

mod access;
mod clocks;
mod loads;
pub(crate) mod own_info;
mod paths;
pub(crate) mod roles;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use flockwork_model::config::Config;
use flockwork_model::id::{Actor, KeyId, NodeId};
use flockwork_model::member::{MemberState, NodeInfo, Status};
use flockwork_model::request::{ErrorCode, EventKind, RequestError};
use flockwork_model::time::{Moment, Now};
use flockwork_model::wire::Message;

use self::clocks::at_start;
use crate::absences::{Absences, Concerned};
use crate::attempts::intake::Intake;
use crate::census::Census;
use crate::cluster::clock::ClusterClock;
use crate::cluster::direct_loads::DirectLoads;
use crate::cluster::moved_partitions;
use crate::cluster::path_checks::PathChecks;
use crate::cluster::pauses::{Doubt, Pauses};
use crate::copies::old_disk::OldDisk;
use crate::effect::Effect;
use crate::membership::{CannotForget, Membership, MembershipOutput};
use crate::old_copies::{HoldBack, OldCopies};
use crate::ownership::Ownership;
use crate::records::Records;
use crate::ring::{Ring, ViewChange};
use crate::sabotage::{Bug, Sabotage};

/// A change in the cluster that concerns other parts.
#[derive(Debug)]
pub(crate) enum ClusterEvent {
    /// A probe or an exchange of gossip.
    Effect(Effect),
    Send {
        to: NodeId,
        message: Message,
    },
    /// The member is down, has left or was forgotten.
    MemberGone(NodeId),
    /// The member is new, or live again.
    MemberBack(NodeId),
    MembersChanged,
    /// An event about a member, for clients.
    Publish(EventKind),
    /// This node has given up all partitions. Comparisons from before prove nothing.
    PartitionsLost,
    /// All members were asked about the jobs on this node's old disk.
    OldDiskSearched(Box<OldDisk>),
}

/// The cluster as this node sees it.
#[derive(Debug)]
pub(crate) struct Cluster {
    config: Config,
    me: Actor,
    started: Moment,
    has_seeds: bool,
    membership: Membership,
    /// With the epoch of the view that it has counted.
    census: (u64, Census),
    direct_loads: DirectLoads,
    path_checks: PathChecks,
    pauses: Pauses,
    /// The members in the last [`Effect::IgnoreGossip`].
    ignored_in_gossip: BTreeMap<NodeId, SocketAddr>,
    /// The members that no longer listen at their cluster address, with the present one.
    followed_addresses: BTreeMap<NodeId, SocketAddr>,
    ring: Ring,
    ownership: Ownership,
    absences: Absences,
    old_copies: OldCopies,
    /// The jobs that `old_copies` holds back.
    hold_back: Option<HoldBack>,
    clock: ClusterClock,
    /// Present until this node knows which jobs only its old disk has.
    old_disk: Option<OldDisk>,
    /// The revoked tokens whose jobs are cancelled.
    revoked_tokens: BTreeSet<KeyId>,
    intake: Intake,
    /// Whether this node shuts down.
    is_leaving: bool,
    /// The status to which a read-only node returns.
    status_when_writable: Status,
    /// The node info that was gossiped last, and when.
    published: Option<(Moment, NodeInfo)>,
    gossip_urgently: bool,
    next_backlog_update: Moment,
    /// When the members are saved, if they have changed in a large cluster.
    save_members_at: Option<Moment>,
    /// Events for clients, which wait until the ring shows their effect.
    member_events: Vec<EventKind>,
    events: VecDeque<ClusterEvent>,
    sabotage: Sabotage,
}

impl Cluster {
    pub(crate) fn new(
        now: Now,
        config: Config,
        mut node_info: NodeInfo,
        members: Vec<NodeInfo>,
        has_seeds: bool,
        records: &Records,
        seed: u64,
    ) -> Self {
        let me = Actor { node: node_info.node, generation: node_info.generation };
        let outlasting = members.iter().find(|member| member.node == me.node).and_then(|own| own.awaited.clone());
        let old_copies = OldCopies::new(outlasting.unwrap_or_default(), now.moment + config.timing.repair_after);
        node_info.awaited = old_copies.to_gossip();
        let (clock, old_disk) = at_start(now, me, &config, has_seeds, &members, records);
        let intake = Intake::new(node_info.drivers.clone());
        let membership = Membership::new(now, &config, node_info, members, seed);
        let ring = Ring::new(me.node, &config, membership.view());
        let hold_back = old_copies.hold_back();
        Self {
            config,
            me,
            started: now.moment,
            has_seeds,
            census: (membership.view_epoch(), Census::of(membership.view())),
            membership,
            direct_loads: DirectLoads::default(),
            path_checks: PathChecks::default(),
            pauses: Pauses::default(),
            ignored_in_gossip: BTreeMap::new(),
            followed_addresses: BTreeMap::new(),
            ring,
            ownership: Ownership::default(),
            absences: Absences::default(),
            old_copies,
            hold_back,
            clock,
            old_disk,
            revoked_tokens: BTreeSet::new(),
            intake,
            is_leaving: false,
            status_when_writable: Status::Serving,
            published: None,
            gossip_urgently: true,
            next_backlog_update: now.moment,
            save_members_at: None,
            member_events: Vec::new(),
            events: VecDeque::new(),
            sabotage: Sabotage::default(),
        }
    }

    pub(crate) fn status(&self) -> Status {
        self.membership.me().status
    }

    pub(crate) fn is_part_time(&self) -> bool {
        self.ring.is_part_time(self.me.node)
    }

    /// Whether `node` is a part-time member that is down or has left.
    pub(crate) fn is_away(&self, node: NodeId) -> bool {
        self.ring.is_part_time(node) && !self.membership.is_live(node)
    }

    pub(crate) fn slots_of(&self, node: NodeId) -> u32 {
        self.membership.view().get(&node).map_or(0, |member| member.info.capacity.slots)
    }

    /// Counts the new loads of these members, or all members again if they have changed otherwise.
    fn update_census(&mut self, with_new_load: &[NodeId]) {
        let (epoch, view) = (self.membership.view_epoch(), self.membership.view());
        if self.census.0 != epoch {
            self.census = (epoch, Census::of(view));
        }
        for member in with_new_load.iter().filter_map(|node| view.get(node)) {
            self.census.1.handle_load(member);
        }
    }

    /// Turns the outputs of the membership into events. Returns whether there were any.
    pub(crate) fn read_membership(&mut self, now: Moment) -> bool {
        self.update_census(&[]);
        let mut progress = false;
        while let Some(output) = self.membership.poll_output() {
            progress = true;
            match output {
                MembershipOutput::Probe { to, addr, probe, by_link } => {
                    self.events.push_back(ClusterEvent::Effect(Effect::Probe { to, addr, probe, by_link }));
                }
                MembershipOutput::Call { addr } => {
                    self.events.push_back(ClusterEvent::Effect(Effect::ExchangeGossip { addr }));
                }
                MembershipOutput::SendAbsentMembers { to, members } => {
                    self.events.push_back(ClusterEvent::Send { to, message: Message::AbsentMembers { members } });
                }
                MembershipOutput::OwnInfoChanged { urgent } => self.gossip_urgently |= urgent,
                MembershipOutput::MemberChanged { node, was, reason } => {
                    // If the member was forgotten since, that output follows.
                    let Some(member) = self.membership.view().get(&node) else { continue };
                    if !member.is_live() {
                        self.events.push_back(ClusterEvent::MemberGone(node));
                    } else if was.is_none_or(|was| matches!(was, MemberState::Down | MemberState::Left)) {
                        self.events.push_back(ClusterEvent::MemberBack(node));
                    }
                    let (name, state, status) = (member.info.name.clone(), member.state, member.info.status);
                    self.member_events.push(EventKind::Member { node, name, state, status, was, reason });
                    self.events.push_back(ClusterEvent::MembersChanged);
                }
                MembershipOutput::Forgotten { node, name } => {
                    self.events.push_back(ClusterEvent::MemberGone(node));
                    self.member_events.push(EventKind::Forgotten { node, name });
                    self.events.push_back(ClusterEvent::MembersChanged);
                }
                MembershipOutput::LateTick { by } => {
                    let doubt = self.pauses.handle_pause(by, self.membership.timing(), self.membership.lag());
                    self.handle_doubt(now, doubt);
                }
            }
        }
        if progress {
            let doubt = self.pauses.handle_incarnation(self.membership.me().incarnation);
            self.handle_doubt(now, doubt);
        }
        progress
    }

    fn handle_doubt(&mut self, now: Moment, doubt: Doubt) {
        match doubt {
            _ if self.sabotage.has(Bug::TrustViewAfterPause) => {}
            Doubt::Nothing => {}
            Doubt::Majority => self.ring.doubt_majority(now),
            Doubt::Partitions => self.take_over_again(),
        }
    }

    /// Forgets a member that is down or has left, before `forget_after` has passed.
    pub(crate) fn forget(&mut self, now: Now, node: NodeId) -> Result<(), RequestError> {
        self.membership.dismiss(now, node).map_err(|cannot| {
            let (code, hint) = match &cannot {
                CannotForget::Unknown(_) => (ErrorCode::NotFound, "`flockwork nodes` lists the members".to_owned()),
                CannotForget::IsLive { name, state: MemberState::Suspect } => (
                    ErrorCode::Conflict,
                    format!("wait a few seconds until the members have decided whether {name} is down"),
                ),
                CannotForget::IsLive { name, .. } => {
                    let hint = format!("only a node that is down is forgotten: `flockwork drain {name}`, then stop it");
                    (ErrorCode::Conflict, hint)
                }
            };
            RequestError::new(code, cannot.to_string()).with_hint(hint)
        })?;
        // The operator is likely to look at the member list of other nodes next.
        self.gossip_urgently = true;
        Ok(())
    }

    /// Returns `None` if the view is unchanged.
    pub(crate) fn update_ring(&mut self, now: Moment) -> Option<ViewChange> {
        let change = self.ring.handle_view(now, self.membership.view_epoch(), self.membership.view());
        // A starting node only learns of members that have had their partitions all along.
        if let Some(ViewChange { former: Some(former), .. }) = &change
            && !self.status().is_starting()
        {
            moved_partitions::add_to_reasons(&mut self.member_events, &former.placement, &self.ring);
        }
        self.events.extend(self.member_events.drain(..).map(ClusterEvent::Publish));
        change
    }

    /// Updates what this node knows about absent members. Returns which jobs must be reconciled.
    pub(crate) fn update_absences(&mut self, now: Now) -> Option<Concerned> {
        self.absences.update(now, &self.membership, &self.ring, &self.config.timing)
    }

    /// Updates whether this node holds back jobs from before its start. Returns whether that has changed.
    pub(crate) fn update_hold_back(&mut self) -> bool {
        let is_released = self.old_copies.update(self.me.node, self.membership.view());
        let hold_back = self.old_copies.hold_back();
        if hold_back == self.hold_back {
            return false;
        }
        self.hold_back = hold_back;
        if is_released && !self.status().is_starting() {
            // The newer copies may be on nodes that are no replicas. A takeover compares with those, too.
            self.take_over_again();
        }
        true
    }

    /// Returns whether one of the tokens is new.
    pub(crate) fn set_revoked_tokens(&mut self, tokens: BTreeSet<KeyId>) -> bool {
        let has_new = !tokens.is_subset(&self.revoked_tokens);
        self.revoked_tokens = tokens;
        has_new
    }

    pub(crate) fn poll_timeout(&self) -> Option<Moment> {
        let timeouts = [
            self.membership.poll_timeout(),
            self.ownership.poll_timeout(),
            self.ring.poll_timeout(),
            self.absences.poll_timeout(),
        ];
        timeouts.into_iter().flatten().min()
    }
}
