//! Passes a changed time limit from the node to the task that supervises a pod.

use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;

/// The time limit of a pod, if it differs from that of its spec.
#[derive(Debug, Default)]
pub(crate) struct ChangedTimeLimit {
    limit: Mutex<Option<Option<Duration>>>,
    changed: Notify,
}

impl ChangedTimeLimit {
    /// Sets the limit. `None` removes it.
    pub(crate) fn set(&self, limit: Option<Duration>) {
        *self.limit.lock() = Some(limit);
        self.changed.notify_one();
    }

    /// Returns the limit that counts for a pod whose spec has `submitted`.
    pub(crate) fn or(&self, submitted: Option<Duration>) -> Option<Duration> {
        self.limit.lock().unwrap_or(submitted)
    }

    /// Returns the response to a heartbeat, from which `slurm batch` learns a change.
    pub(super) fn as_json(&self) -> Value {
        match *self.limit.lock() {
            None => json!({}),
            Some(limit) => json!({"time_limit": {"seconds": limit.map(|limit| limit.as_secs())}}),
        }
    }

    /// Returns after the next change, or at once if there was one since the last call.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }
}
