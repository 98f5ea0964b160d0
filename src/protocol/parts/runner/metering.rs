//! `Runner` tells its usage meter when pods start and end, by the clock of the cluster.

use flockwork_model::daily_usage::DailyUsage;
use flockwork_model::id::AttemptKey;
use flockwork_model::time::{Now, Timestamp};

use super::Runner;
use crate::parts::base::Base;

impl Runner {
    pub(super) fn start_meter(&mut self, base: &Base, now: Now, key: AttemptKey, at: Timestamp) {
        if let Some(held) = base.replica.records().get(key.job)
            && self.pods.get(key.claim).is_some()
        {
            self.meter.handle_start(clocks_at(base, now, at), base.cluster.me(), &held.record(), key.claim);
        }
    }

    pub(crate) fn poll_usage(&mut self, base: &Base, now: Now) -> Vec<DailyUsage> {
        self.meter.poll_changes(base.cluster.clock().corrected(now))
    }
}

/// Converts a recent reading of this node's wall clock.
pub(super) fn clocks_at(base: &Base, now: Now, at: Timestamp) -> Now {
    let ago = now.wall.since(at);
    Now { moment: now.moment - ago, wall: base.cluster.clock().corrected(now).wall + at.since(now.wall) - ago }
}
