//! `Intake` knows whether this node takes jobs, and how far it is with a restart under running pods.
//!
//! A node that takes no jobs gossips no driver, so that owners of all versions leave it out.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::restart::RestartStage;
use flockwork_model::spec::{Driver, OnPartition, Spec};
use flockwork_model::time::{Moment, duration};

#[derive(Debug)]
pub(crate) struct Intake {
    drivers: BTreeSet<Driver>,
    is_open: bool,
    /// The stage of a restart, with its beginning.
    restart: Option<(RestartStage, Moment)>,
    /// Whether the node drained before its restart, and has yet to join.
    was_draining: bool,
}

impl Intake {
    pub(crate) fn new(drivers: BTreeSet<Driver>) -> Self {
        Self { drivers, is_open: true, restart: None, was_draining: false }
    }

    pub(crate) fn takes_jobs(&self) -> bool {
        self.is_open && self.restart.is_none()
    }

    pub(crate) fn drivers_to_gossip(&self) -> BTreeSet<Driver> {
        self.drivers.iter().copied().filter(|_| self.takes_jobs()).collect()
    }

    pub(crate) fn set_driver(&mut self, driver: Driver, is_available: bool) {
        self.drivers.remove(&driver);
        self.drivers.extend(is_available.then_some(driver));
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open
    }

    /// Returns whether this closes the node.
    pub(crate) fn set_open(&mut self, is_open: bool) -> bool {
        std::mem::replace(&mut self.is_open, is_open) && !is_open
    }

    pub(crate) fn stage(&self) -> Option<RestartStage> {
        self.restart.map(|(stage, _)| stage)
    }

    /// Returns for how long the restart has had this stage.
    pub(crate) fn enter(&mut self, now: Moment, stage: RestartStage) -> Duration {
        self.restart.take_if(|(known, _)| *known != stage);
        now.since(self.restart.get_or_insert((stage, now)).1)
    }

    pub(crate) fn end_restart(&mut self) {
        self.restart = None;
    }

    pub(crate) fn handle_restart(&mut self, was_open: bool, was_draining: bool) {
        (self.is_open, self.was_draining) = (self.is_open || was_open, was_draining);
    }

    pub(crate) fn end_drain(&mut self) {
        self.was_draining = false;
    }

    pub(crate) fn was_draining(&self) -> bool {
        self.was_draining
    }
}

/// Returns why a pod of this job cannot outlast a restart of its node.
pub(crate) fn reason_to_await(spec: &Spec) -> Option<&'static str> {
    let idle_limit = spec.env.get("FLOCKWORK_KEEP_WARM").and_then(|text| duration::parse(text).ok());
    let reasons = [
        (spec.driver == Driver::Container, "it runs in a container"),
        (spec.driver == Driver::Handler, "it runs inside the node"),
        (spec.nodes.is_some(), "it has --nodes"),
        (spec.terminal, "it has a terminal"),
        (spec.on_partition == OnPartition::Pause, "it has --on-partition pause"),
        (idle_limit.is_some_and(|limit| !limit.is_zero()), "it runs in a warm worker"),
    ];
    reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}
