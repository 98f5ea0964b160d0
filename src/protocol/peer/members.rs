//! `Peer` reacts to changes of the membership and publishes the node info of this node.
//!
//! - Network events and gossip are passed to [`Membership`](super::super::membership::Membership), which decides who is
//!   alive. This file carries out its outputs.
//! - [`UnlistedHolders`](super::super::unlisted_holders::UnlistedHolders) learns which node has which records, and says
//!   when the members must be saved for the next start of this node.
//! - A paused process does not trust its old view. It gives up its ownership of partitions and compares again.

use std::net::SocketAddr;
use std::time::Duration;

use rand::Rng;

use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::member::{Load, Member, MemberState, NodeInfo, PartitionSet, Status, WaitingDemand};
use flockwork_model::part_time::{PART_TIME_WEIGHT, full_time_members};
use flockwork_model::request::{ErrorCode, EventKind, RequestError};
use flockwork_model::service::{MAX_SERVICES_OF_NODE, ServiceInstance};
use flockwork_model::spec::Driver;
use flockwork_model::sync_report::SyncReport;
use flockwork_model::time::{Moment, Now, Timestamp};
use flockwork_model::wire::{Message, Probe};

use super::{ClusterEvent, Peer};
use crate::autoscale::summarize_waiting_jobs;
use crate::effect::Effect;
use crate::membership::{CannotForget, MembershipOutput};
use crate::sabotage::Bug;

/// Smallest change of the CPU load that is gossiped, in thousandths.
const MIN_CPU_CHANGE_PERMILLE: u16 = 100;

/// Smallest change of the free memory that is gossiped, as a divisor: 16 means a sixteenth of the last value.
const MIN_MEMORY_CHANGE_DIVISOR: u64 = 16;

/// How often the number of waiting jobs is gossiped while it stays above zero.
const BACKLOG_UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a node of a large cluster collects changes of the members before it saves them, at least.
const MEMBERS_SAVE_DELAY: Duration = Duration::from_secs(3);

/// What the other parts add to the node info of this node.
#[derive(Debug)]
struct Workload {
    load: Load,
    idle_since: Option<Timestamp>,
    waiting: Vec<WaitingDemand>,
    services: Vec<ServiceInstance>,
    held_partitions: PartitionSet,
}

impl Peer {
    pub fn handle_node_infos(&mut self, now: Now, node_infos: Vec<NodeInfo>) {
        let nodes: Vec<NodeId> = node_infos.iter().map(|info| info.node).collect();
        self.membership.handle_node_infos(now, node_infos);
        for node in nodes {
            self.dispatch(now, |dispatcher, cx| dispatcher.read_sharing_of(cx, node));
        }
    }

    pub fn handle_probe(&mut self, now: Now, from: SocketAddr, probe: Probe, by_link: bool) {
        self.membership.handle_probe(now, from, probe, by_link);
    }

    /// Handles a refused connection: no process listens at the address of `node`.
    pub fn handle_refused(&mut self, now: Now, node: NodeId) {
        self.membership.handle_refused(now, node);
        self.verdict.handle_refused(now.moment, node);
    }

    /// Handles a connection attempt to `node` that got no answer.
    pub fn handle_no_connection(&mut self, now: Now, node: NodeId) {
        self.membership.handle_no_connection(now, node);
    }

    pub fn handle_link_up(&mut self, now: Now, node: NodeId) {
        self.membership.handle_link_up(now, node);
        self.verdict.handle_link_up(node);
    }

    /// Handles the loss of the last connection to `node`, or a failed attempt to open one.
    pub fn handle_link_down(&mut self, now: Now, node: NodeId) {
        self.membership.handle_link_down(now, node);
    }

    /// Updates the load of the machine: CPU load in thousandths, and free memory in bytes.
    pub fn handle_machine_load(&mut self, cpu_permille: u16, memory_available_bytes: u64) {
        self.membership.update_own(|info| {
            // Each change is gossiped to all members, so small changes are left out.
            if info.load.cpu_permille.abs_diff(cpu_permille) >= MIN_CPU_CHANGE_PERMILLE {
                info.load.cpu_permille = cpu_permille;
            }
            let known = info.load.memory_available_bytes;
            if known.abs_diff(memory_available_bytes) >= known / MIN_MEMORY_CHANGE_DIVISOR {
                info.load.memory_available_bytes = memory_available_bytes;
            }
        });
    }

    /// Changes the name of this node, and tells the other members at once.
    pub fn rename(&mut self, name: String) {
        self.membership.update_own(|info| info.name = name);
        self.gossip_urgently = true;
    }

    /// Sets whether this node can run jobs that need `driver`.
    pub fn handle_driver(&mut self, driver: Driver, is_available: bool) {
        self.intake.set_driver(driver, is_available);
        self.publish_intake();
    }

    /// Forgets a member that is down or has left, before `forget_after` has passed. An operator does this if the member
    /// will not return.
    ///
    /// # Errors
    /// If the member is alive or suspect, or if no such member is known.
    pub fn forget(&mut self, now: Now, node: NodeId) -> Result<(), RequestError> {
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

    /// Begins to serve when a joining node sees the same ring as the serving members, or after `join_grace`.
    fn try_to_join(&mut self, now: Now) {
        if !self.status().is_starting() || !self.membership.may_join() || self.old_disk.is_some() {
            return;
        }
        let waited = now.moment.since(self.started);
        let timing = &self.config.timing;
        let others = || self.membership.view().values().filter(|member| member.info.node != self.me.node);
        let mut serving =
            others().filter(|m| m.state == MemberState::Alive && m.info.status == Status::Serving).peekable();
        let knows_full_time = full_time_members(self.membership.view()).any(Member::is_live);
        // With only a part-time member, this node would be the only replica, beside the cluster of its seeds.
        let may_found_with = |member: &Member| !self.has_seeds || member.info.weight != PART_TIME_WEIGHT;
        let joined = if self.has_seeds && !knows_full_time {
            // A part-time node that has met only other part-time nodes would refuse every job.
            false
        } else if serving.peek().is_some() {
            serving.all(|member| member.info.ring == self.ring.fingerprint())
        } else if others().any(|member| member.state == MemberState::Alive && may_found_with(member)) {
            // All members are new. Nodes that start at the same time get a moment to find each other.
            waited >= timing.gossip_interval * 3
        } else {
            !self.has_seeds && others().next().is_none()
        };
        if joined || waited >= timing.join_grace {
            self.membership.set_status(now, Status::Serving);
            self.set_draining(now, self.intake.was_draining());
            self.gossip_urgently = true;
        }
    }

    /// Gives up all partitions, and compares with the other nodes before this node decides again.
    pub(super) fn take_over_again(&mut self) {
        self.ownership.handle_pause();
        self.cluster_events.push_back(ClusterEvent::PartitionsLost);
        self.ring.handle_pause();
    }

    /// Saves the members for the next start of this node, if they have changed.
    pub(super) fn save_changed_members(&mut self) {
        if let Some(members) = self.unlisted_holders.save_members(self.members_to_save()) {
            self.storage_queue.save_members(members);
        }
    }

    /// Notes which records a message gives to node `to`, before it is sent.
    pub(super) fn note_sent_copies(&mut self, to: NodeId, message: &Message) {
        self.note_copies(to, message);
        if let Message::Request { request, .. } = message {
            for job in request.written_ids() {
                self.note_holder(to, job);
            }
        }
    }

    /// Notes that `node` has the records in the message, which it sent or receives.
    pub(super) fn note_copies(&mut self, node: NodeId, message: &Message) {
        if let Message::Push { records, .. } | Message::Fetched { records, .. } = message {
            records.iter().for_each(|record| self.note_holder(node, record.id));
        }
    }

    fn note_holder(&mut self, node: NodeId, job: ObjectId) {
        self.unlisted_holders.note_holder(self.membership.view(), node, self.records.partition_of(job));
    }

    /// Returns one of the other live members that are `wanted`, or `None` if there are none.
    pub(super) fn random_member(&mut self, wanted: impl Fn(&Member) -> bool) -> Option<NodeId> {
        let is_wanted = |member: &&Member| member.is_live() && member.info.node != self.me.node && wanted(member);
        let members = self.membership.view().values().filter(is_wanted);
        let nodes: Vec<NodeId> = members.map(|member| member.info.node).collect();
        (!nodes.is_empty()).then(|| nodes[self.rng.next_u32() as usize % nodes.len()])
    }

    /// Returns the partitions of which this node holds records, or may hold some after a restart. On a full disk,
    /// dropped records stay until the disk accepts writes again.
    fn held_or_on_disk(&self) -> PartitionSet {
        let mut held = self.records.partitions_held().clone();
        self.storage_queue.unsaved().for_each(|job| held.insert(self.records.partition_of(job)));
        held
    }

    /// Publishes this node's info if it has changed and the gossip interval is over, or at once if the change is
    /// urgent. Returns whether there may be more to do.
    pub(super) fn gossip(&mut self, now: Now) -> bool {
        if !self.must_gossip(now.moment) {
            return false;
        }
        let is_due = self.is_gossip_due(now.moment);
        let mut load = self.dispatcher.load(&self.placement_context(now));
        let idle_since = self.dispatch(now, |dispatcher, cx| dispatcher.idle_since(cx));
        let waiting = if self.wants_backlog(now.moment, &load) {
            self.waiting_demands(now)
        } else {
            load.backlog = self.membership.me().load.backlog;
            self.membership.me().waiting.clone()
        };
        load.sharing = self.dispatch(now, |dispatcher, cx| dispatcher.sharing_to_gossip(cx, &load));
        let services = self.pods.services().take(MAX_SERVICES_OF_NODE).cloned().collect();
        let held_partitions = self.held_or_on_disk();
        self.set_workload(Workload { load, idle_since, waiting, services, held_partitions });

        // The report travels with the ring, so a member that sees the new ring also sees the copies that must move.
        let observation = self.observe(now);
        let has_new_report = self.verdict.handle_observation(now, observation, self.membership.view());
        if let Some(effect) = self.take_changed_info(now.moment, &self.verdict.own_report().clone(), has_new_report) {
            self.storage_queue.send(effect);
        }
        if is_due {
            self.try_to_join(now);
            self.save_members_when_due(now.moment);
            self.compare_with_handoff_targets(now.moment);
            self.follow_events(now.moment);
        }
        true
    }

    /// Returns the resources for which jobs wait that this node owns. The tasks that an array has not created yet are
    /// included, because an array creates only as many as the present nodes can run.
    fn waiting_demands(&self, now: Now) -> Vec<WaitingDemand> {
        let tasks = |array| self.records.task_counts(array);
        let waiting = self.dispatcher.queue().waiting_jobs(now).chain(self.arrays.uncreated_tasks(tasks));
        summarize_waiting_jobs(waiting, self.membership.view(), |queue| {
            self.dispatcher.free_places(&self.placement_context(now), queue)
        })
    }

    /// Turns the outputs of the membership into events. Returns whether there were any.
    pub(super) fn read_membership(&mut self) -> bool {
        let mut progress = false;
        while let Some(output) = self.membership.poll_output() {
            progress = true;
            match output {
                MembershipOutput::Probe { to, addr, probe, by_link } => {
                    self.cluster_events.push_back(ClusterEvent::Effect(Effect::Probe { to, addr, probe, by_link }));
                }
                MembershipOutput::Call { addr } => {
                    self.cluster_events.push_back(ClusterEvent::Effect(Effect::ExchangeGossip { addr }));
                }
                MembershipOutput::SendAbsentMembers { to, members } => {
                    self.cluster_events
                        .push_back(ClusterEvent::Send { to, message: Message::AbsentMembers { members } });
                }
                MembershipOutput::OwnInfoChanged { urgent } => self.gossip_urgently |= urgent,
                MembershipOutput::MemberChanged { node, was, reason } => {
                    // If the member was forgotten since, that output follows.
                    let Some(member) = self.membership.view().get(&node) else { continue };
                    if !member.is_live() {
                        self.cluster_events.push_back(ClusterEvent::MemberGone(node));
                    } else if was.is_none_or(|was| matches!(was, MemberState::Down | MemberState::Left)) {
                        self.cluster_events.push_back(ClusterEvent::MemberBack(node));
                    }
                    let (name, state, status) = (member.info.name.clone(), member.state, member.info.status);
                    let kind = EventKind::Member { node, name, state, status, was, reason };
                    self.cluster_events.push_back(ClusterEvent::MembersChanged(kind));
                }
                MembershipOutput::Forgotten { node, name } => {
                    self.cluster_events.push_back(ClusterEvent::MemberGone(node));
                    self.cluster_events.push_back(ClusterEvent::MembersChanged(EventKind::Forgotten { node, name }));
                }
                MembershipOutput::LateTick { by } => {
                    // A member must be silent for a whole grace period before others take over its decisions. A short
                    // pause therefore changes nothing, and busy machines often cause one.
                    if by >= self.membership.timing().suspicion_min / 2 && !self.sabotage.has(Bug::TrustViewAfterPause)
                    {
                        self.take_over_again();
                    }
                }
            }
        }
        progress
    }

    /// Returns whether the members must be saved now. A large cluster saves them with the changes that follow.
    pub(super) fn note_changed_members(&mut self, now: Moment) -> bool {
        let scale = self.membership.scale();
        if !scale.is_small() {
            self.save_members_at.get_or_insert(now + scale.for_calls(MEMBERS_SAVE_DELAY));
        }
        scale.is_small()
    }

    /// Returns `true` once, when the delayed save of the members is due.
    fn take_due_members(&mut self, now: Moment) -> bool {
        self.save_members_at.take_if(|at| *at <= now).is_some()
    }

    /// Saves the members, if a change of them or of the partitions that they hold has waited long enough.
    fn save_members_when_due(&mut self, now: Moment) {
        if self.take_due_members(now) {
            self.save_changed_members();
        }
        let mut holders = std::mem::take(&mut self.unlisted_holders);
        if let Some(members) = holders.save_partitions(now, || self.members_to_save()) {
            self.storage_queue.save_members(members);
        }
        self.unlisted_holders = holders;
    }

    pub(super) fn review_unlisted_holders(&mut self, now: Moment) {
        let gossip_interval = self.membership.scale().for_comparisons(self.config.timing.gossip_interval);
        self.unlisted_holders.review(now, self.membership.view(), gossip_interval);
    }

    /// Lets the next change of the node info leave without waiting for the gossip interval.
    pub(super) fn gossip_at_once(&mut self) {
        self.gossip_urgently = true;
    }

    fn is_gossip_due(&self, now: Moment) -> bool {
        self.published.as_ref().is_none_or(|(at, _)| now.since(*at) >= self.config.timing.gossip_interval)
    }

    fn must_gossip(&self, now: Moment) -> bool {
        self.gossip_urgently || self.is_gossip_due(now)
    }

    pub(super) fn next_gossip_at(&self, is_idle: bool) -> Option<Moment> {
        // An idle node of a large cluster does its periodic work when a probe wakes it.
        let intervals = if is_idle && !self.membership.scale().is_quick() { 2 } else { 1 };
        self.published.as_ref().map(|(at, _)| *at + self.config.timing.gossip_interval * intervals)
    }

    /// Whether the waiting jobs in the node info must be counted again. If so, the caller must do that.
    fn wants_backlog(&mut self, now: Moment, load: &Load) -> bool {
        if load.backlog.min(self.membership.me().load.backlog) > 0 && now < self.next_backlog_update {
            return false;
        }
        self.next_backlog_update = now + BACKLOG_UPDATE_INTERVAL;
        true
    }

    /// Brings the node info up to date.
    fn set_workload(&mut self, workload: Workload) {
        let (departed, dismissed) = (self.membership.departed(), self.membership.dismissed());
        let (awaited, ring) = (self.old_copies.to_gossip(), self.ring.fingerprint());
        self.membership.update_own(|info| {
            info.awaited = awaited;
            info.departed = departed;
            info.dismissed = dismissed;
            info.load = workload.load;
            info.idle_since = workload.idle_since;
            info.waiting = workload.waiting;
            info.services = workload.services;
            info.held_partitions = workload.held_partitions;
            info.ring = ring;
        });
    }

    /// Begins the next gossip interval. Returns the effect that gossips the node info, if it or the report is new.
    fn take_changed_info(&mut self, now: Moment, report: &SyncReport, has_new_report: bool) -> Option<Effect> {
        let info = self.membership.me();
        let before = self.published.replace((now, info.clone()));
        let urgent = std::mem::take(&mut self.gossip_urgently);
        let has_changed = has_new_report || before.is_none_or(|(_, before)| before != *info);
        has_changed.then(|| Effect::Gossip {
            node_info: Box::new(info.clone()),
            report: Box::new(report.clone()),
            urgent,
        })
    }
}
