//! Tells the guard which pods run. All calls do nothing if the executor has no guard.

use std::sync::Arc;

use rustix::process::Pid;

use super::guard::Guard;
use super::pod_marker::PodMarker;
use flockwork_io::clock::BootTime;
use flockwork_model::timeouts::LEASE_RENEWAL_INTERVAL;

#[derive(Debug)]
pub(crate) struct GuardLink(Option<Arc<Guard>>);

impl GuardLink {
    pub(crate) fn new(guard: Option<Arc<Guard>>) -> Self {
        Self(guard)
    }

    pub(crate) fn get(&self) -> Option<&Arc<Guard>> {
        self.0.as_ref()
    }

    pub(crate) fn add(&self, group: Pid, leased: Option<&PodMarker>) {
        if let Some(guard) = &self.0 {
            guard.add(group, leased);
        }
    }

    pub(crate) fn remove(&self, group: Pid) {
        if let Some(guard) = &self.0 {
            guard.remove(group);
        }
    }

    pub(crate) fn add_container(&self, name: &str, leased: Option<&PodMarker>) {
        if let Some(guard) = &self.0 {
            guard.add_container(name, leased);
        }
    }

    pub(crate) fn remove_container(&self, name: &str) {
        if let Some(guard) = &self.0 {
            guard.remove_container(name);
        }
    }

    /// Whether the node was frozen since `start`, for so long that the guard ends leased pods. Includes one renewal
    /// interval before that time.
    pub(crate) fn was_frozen_since(&self, start: BootTime) -> bool {
        let since = start.minus(LEASE_RENEWAL_INTERVAL);
        self.0.as_ref().is_some_and(|guard| guard.leases_expired_since(since))
    }
}
