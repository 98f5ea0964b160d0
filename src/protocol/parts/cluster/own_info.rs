//! `Cluster` keeps the node info of this node, and decides when it is gossiped and when the members are saved.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::id::NodeId;
use flockwork_model::member::{Load, NodeInfo, PartitionSet, WaitingDemand};
use flockwork_model::service::ServiceInstance;
use flockwork_model::sharing::Sharing;
use flockwork_model::sync_report::SyncReport;
use flockwork_model::time::{Moment, Timestamp};

use super::Cluster;
use crate::effect::Effect;

/// Smallest change of the CPU load that is gossiped, in thousandths.
const MIN_CPU_CHANGE_PERMILLE: u16 = 100;

/// Smallest change of the free memory that is gossiped, as a divisor: 16 means a sixteenth of the last value.
const MIN_MEMORY_CHANGE_DIVISOR: u64 = 16;

/// How often the number of waiting jobs is gossiped while it stays above zero.
const BACKLOG_UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a node of a large cluster collects changes of the members before it saves them, at least.
const MEMBERS_SAVE_DELAY: Duration = Duration::from_secs(3);

/// The facts that the other parts add to the node info of this node.
#[derive(Debug)]
pub(crate) struct Workload {
    pub(crate) load: Load,
    pub(crate) idle_since: Option<Timestamp>,
    pub(crate) waiting: Vec<WaitingDemand>,
    pub(crate) services: Vec<ServiceInstance>,
    pub(crate) held_partitions: PartitionSet,
}

impl Cluster {
    /// Updates the load of the machine: CPU load in thousandths, and free memory in bytes.
    pub(crate) fn handle_machine_load(&mut self, cpu_permille: u16, memory_available_bytes: u64) {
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
    pub(crate) fn rename(&mut self, name: String) {
        self.membership.update_own(|info| info.name = name);
        self.gossip_urgently = true;
    }

    /// Lets the next change of the node info leave without waiting for the gossip interval.
    pub(crate) fn gossip_at_once(&mut self) {
        self.gossip_urgently = true;
    }

    pub(crate) fn is_gossip_due(&self, now: Moment) -> bool {
        self.published.as_ref().is_none_or(|(at, _)| now.since(*at) >= self.config.timing.gossip_interval)
    }

    pub(crate) fn must_gossip(&self, now: Moment) -> bool {
        self.gossip_urgently || self.is_gossip_due(now)
    }

    /// Whether the waiting jobs in the node info must be counted again. If so, the caller must do that.
    pub(crate) fn wants_backlog(&mut self, now: Moment, load: &Load) -> bool {
        if load.backlog.min(self.membership.me().load.backlog) > 0 && now < self.next_backlog_update {
            return false;
        }
        self.next_backlog_update = now + BACKLOG_UPDATE_INTERVAL;
        true
    }

    /// Brings the node info up to date.
    pub(crate) fn set_workload(&mut self, workload: Workload) {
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
        self.update_census(&[self.me.node]);
    }

    /// Begins the next gossip interval. Returns the effect that gossips the node info, if it or the report is new.
    pub(crate) fn take_changed_info(
        &mut self,
        now: Moment,
        report: &SyncReport,
        has_new_report: bool,
    ) -> Option<Effect> {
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

    pub(crate) fn next_gossip_at(&self, is_idle: bool) -> Option<Moment> {
        // An idle node of a large cluster does its periodic work when a probe wakes it.
        let intervals = if is_idle && !self.membership.scale().is_quick() { 2 } else { 1 };
        self.published.as_ref().map(|(at, _)| *at + self.config.timing.gossip_interval * intervals)
    }

    /// Copies the drivers and the stage of a restart into the node info. Returns whether they have changed.
    pub(crate) fn update_intake_info(&mut self) -> bool {
        let (drivers, stage, known) = (self.intake.drivers_to_gossip(), self.intake.stage(), self.membership.me());
        if (&drivers, stage) == (&known.drivers, known.restart_stage()) {
            return false;
        }
        self.membership.update_own(|info| {
            info.drivers = drivers;
            Arc::make_mut(info.load.sharing.get_or_insert_default()).restart = stage;
        });
        self.gossip_urgently = true;
        true
    }

    /// Returns the members to save for the next start. Its own info has its clock, the members to await, and the
    /// forgotten ones.
    pub(crate) fn members_to_save(&self) -> Vec<NodeInfo> {
        let mut members = self.membership.remembered();
        let live = members.iter().map(|member| member.node).filter(|node| self.membership.is_live(*node));
        let outlasting = live.filter(|node| self.is_leaving && !self.ring.is_part_time(*node));
        let awaited: BTreeSet<NodeId> = self.old_copies.own().chain(outlasting).collect();
        let mut own = NodeInfo {
            awaited: Some(awaited),
            dismissed: self.membership.dismissed(),
            held_partitions: PartitionSet::default(),
            ..self.membership.me().clone()
        };
        own.load.sharing = Some(Arc::new(Sharing { saved_clock: Some(self.clock.to_save()), ..Sharing::default() }));
        members.push(own);
        members
    }

    /// Returns whether the members must be saved now. A large cluster saves them with the changes that follow.
    pub(crate) fn note_changed_members(&mut self, now: Moment) -> bool {
        let scale = self.membership.scale();
        if !scale.is_small() {
            self.save_members_at.get_or_insert(now + scale.for_calls(MEMBERS_SAVE_DELAY));
        }
        scale.is_small()
    }

    /// Returns `true` once, when the delayed save of the members is due.
    pub(crate) fn take_due_members(&mut self, now: Moment) -> bool {
        self.save_members_at.take_if(|at| *at <= now).is_some()
    }
}
