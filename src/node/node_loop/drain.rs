//! The node loop hands off the long logs of a draining node, and holds back the end of the drain until then.

use std::sync::Arc;

use tokio_util::task::AbortOnDropHandle;

use super::NodeLoop;

impl NodeLoop {
    /// Starts the handoff when the last pod has ended, because no log can be added after that.
    pub(super) fn hand_off_logs(&mut self) {
        let is_due = self.peer.drains_without_pods();
        if is_due != self.log_handoff.is_some() {
            self.services.executor.set_handing_off_logs(is_due);
            self.log_handoff = is_due.then(|| {
                let calls = Arc::clone(&self.services.calls);
                AbortOnDropHandle::new(tokio::spawn(async move { calls.hand_off_logs().await }))
            });
        }
        self.peer.set_has_logs(!self.log_handoff.as_ref().is_some_and(AbortOnDropHandle::is_finished));
    }
}
