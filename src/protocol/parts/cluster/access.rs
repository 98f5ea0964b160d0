//! `Cluster` lets other parts read its state machines, and give them these inputs only.
//!
//! The method that each input calls has its documentation.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::config::Config;
use flockwork_model::id::{Actor, KeyId, NodeId, Partition};
use flockwork_model::member::{AbsentMembers, ClusterView, NodeInfo, PartitionSet};
use flockwork_model::restart::RestartStage;
use flockwork_model::scale::Scale;
use flockwork_model::spec::Driver;
use flockwork_model::time::{Moment, Now};

use super::{Cluster, ClusterEvent};
use crate::absences::Absences;
use crate::attempts::intake::Intake;
use crate::census::Census;
use crate::client_requests::Routing;
use crate::cluster::clock::ClusterClock;
use crate::copies::old_disk::OldDisk;
use crate::membership::Membership;
use crate::old_copies::HoldBack;
use crate::ownership::Ownership;
use crate::ring::Ring;
use crate::sabotage::Bug;
#[cfg(feature = "sabotage")]
use crate::sabotage::Sabotage;

impl Cluster {
    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    pub(crate) fn me(&self) -> Actor {
        self.me
    }

    pub(crate) fn started(&self) -> Moment {
        self.started
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.membership
    }

    pub(crate) fn census(&self) -> &Census {
        &self.census.1
    }

    pub(crate) fn ring(&self) -> &Ring {
        &self.ring
    }

    pub(crate) fn ownership(&self) -> &Ownership {
        &self.ownership
    }

    pub(crate) fn absences(&self) -> &Absences {
        &self.absences
    }

    pub(crate) fn hold_back(&self) -> Option<&HoldBack> {
        self.hold_back.as_ref()
    }

    pub(crate) fn clock(&self) -> &ClusterClock {
        &self.clock
    }

    pub(crate) fn old_disk(&self) -> Option<&OldDisk> {
        self.old_disk.as_ref()
    }

    pub(crate) fn revoked_tokens(&self) -> &BTreeSet<KeyId> {
        &self.revoked_tokens
    }

    pub(crate) fn intake(&self) -> &Intake {
        &self.intake
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// The id of this node.
    pub(crate) fn id(&self) -> NodeId {
        self.me.node
    }

    /// The node info of this node.
    pub(crate) fn info(&self) -> &NodeInfo {
        self.membership.me()
    }

    pub(crate) fn view(&self) -> &ClusterView {
        self.membership.view()
    }

    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        self.membership.is_live(node)
    }

    pub(crate) fn scale(&self) -> Scale {
        self.membership.scale()
    }

    pub(crate) fn routing(&self) -> Routing<'_> {
        Routing {
            me: self.id(),
            view: self.membership.view(),
            placement: self.ring.placement(),
            awaits_stopped_members: self.hold_back.is_some(),
        }
    }

    /// Whether the simulator has planted this bug.
    pub(crate) fn has_bug(&self, bug: Bug) -> bool {
        self.sabotage.has(bug)
    }

    pub(crate) fn poll_event(&mut self) -> Option<ClusterEvent> {
        self.events.pop_front()
    }

    pub(crate) fn waiting_events(&self) -> usize {
        self.events.len()
    }

    #[cfg(feature = "sabotage")]
    pub(crate) fn plant(&mut self, sabotage: Sabotage) {
        self.sabotage = sabotage;
    }

    pub(crate) fn handle_refused(&mut self, now: Now, node: NodeId) {
        self.membership.handle_refused(now, node);
    }

    pub(crate) fn handle_no_connection(&mut self, now: Now, node: NodeId) {
        self.membership.handle_no_connection(now, node);
    }

    pub(crate) fn handle_link_up(&mut self, now: Now, node: NodeId) {
        self.membership.handle_link_up(now, node);
    }

    pub(crate) fn handle_link_down(&mut self, now: Now, node: NodeId) {
        self.membership.handle_link_down(now, node);
    }

    pub(crate) fn handle_absent_members(&mut self, now: Now, members: AbsentMembers) {
        self.membership.handle_absent_members(now, members);
    }

    pub(crate) fn handle_timeout(&mut self, now: Now) {
        self.membership.handle_timeout(now);
        self.return_to_gossiped_loads(now.moment);
    }

    #[cfg(test)]
    pub(crate) fn set_status(&mut self, now: Now, status: flockwork_model::member::Status) {
        self.membership.set_status(now, status);
    }

    pub(crate) fn probe_soon(&mut self, now: Now, node: NodeId) {
        self.membership.probe_soon(now, node);
    }

    pub(crate) fn call_witnesses(&mut self, now: Now, node: NodeId) {
        self.membership.call_witnesses(now, node);
    }

    pub(crate) fn notice_pause(&mut self, now: Now) {
        self.membership.notice_pause(now);
    }

    pub(crate) fn take_over(&mut self, now: Moment, partition: Partition, waiting_for: BTreeSet<NodeId>) {
        self.ownership.take_over(now, partition, waiting_for);
    }

    pub(crate) fn handle_takeover_answer(&mut self, partition: Partition, from: NodeId) -> bool {
        self.ownership.handle_answer(partition, from)
    }

    pub(crate) fn step_down(&mut self, partition: Partition, to: NodeId, until: Moment) -> bool {
        self.ownership.step_down(partition, to, until)
    }

    pub(crate) fn release_partition(&mut self, partition: Partition) -> bool {
        self.ownership.release(partition)
    }

    pub(crate) fn take_due_takeovers(&mut self, now: Moment) -> Vec<Partition> {
        self.ownership.handle_timeout(now)
    }

    pub(crate) fn take_due_repairs(&mut self, now: Moment) -> PartitionSet {
        self.ring.handle_timeout(now)
    }

    pub(crate) fn handle_skews(&mut self, now: Now, skews: impl IntoIterator<Item = i64>) -> bool {
        self.clock.handle_skews(now, skews)
    }

    pub(crate) fn set_driver(&mut self, driver: Driver, is_available: bool) {
        self.intake.set_driver(driver, is_available);
    }

    pub(crate) fn set_open(&mut self, is_open: bool) -> bool {
        self.intake.set_open(is_open)
    }

    pub(crate) fn enter_restart_stage(&mut self, now: Moment, stage: RestartStage) -> Duration {
        self.intake.enter(now, stage)
    }

    pub(crate) fn end_restart(&mut self) {
        self.intake.end_restart();
    }

    pub(crate) fn handle_restart(&mut self, was_open: bool, was_draining: bool) {
        self.intake.handle_restart(was_open, was_draining);
    }
}
