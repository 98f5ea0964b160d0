//! The node loop passes the usage of its pods to the `UsageStore`.

use std::sync::Arc;

use tokio_util::task::TaskTracker;

use super::NodeLoop;
use flockwork_model::time::Now;
use flockwork_model::wire::Frame;

impl NodeLoop {
    pub(super) fn count_usage(&mut self, now: Now) {
        self.services.calls.server.usage().note(self.peer.poll_usage(now), self.peer.first_usage_day(now));
    }

    pub(super) fn save_usage(&self, writes: &TaskTracker) {
        let store = Arc::clone(self.services.calls.server.usage());
        writes.spawn_blocking(move || store.save());
    }

    /// Copies the last counters of a leaving node, whose disk may never return. The loop has ended, and reads no answer.
    pub(super) fn hand_off_usage(&mut self) {
        self.count_usage(self.services.clock.now());
        let me = self.peer.membership().me().node;
        let (partners, pages) = self.services.calls.server.usage().last_copy(me, self.peer.membership().view());
        for partner in partners {
            self.send(partner, &Frame::Call { id: u64::MAX, call: pages.clone().into() });
        }
    }
}
