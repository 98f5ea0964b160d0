//! Tells placement which nodes are rented, so that spreading does not keep them alive.
//!
//! A node is removed only after an idle time. So a rented node counts as full for the jobs of other owners, and gets
//! them only when the other nodes are full too.

use std::time::Duration;

use flockwork_model::member::NodeInfo;
use flockwork_model::time::Moment;

use crate::autoscale::is_kept;
use crate::census::Census;

/// So many requests in a row come from a program, and not from a user who takes a look.
const AUTOSCALER_REQUESTS: u32 = 4;
/// The longest time between two requests of an autoscaler.
const MAX_REQUEST_GAP: Duration = Duration::from_secs(90);

/// Whether the node leaves, or may be removed, when it has been idle for a while.
pub(crate) fn is_rented(info: &NodeInfo, census: &Census) -> bool {
    (info.leaves_when_idle || census.is_autoscaled()) && !is_kept(info)
}

/// Finds out whether an autoscaler asks this node for the needed number of nodes.
#[derive(Debug, Default)]
pub(crate) struct ScalingRequests {
    in_a_row: u32,
    last_at: Moment,
}

impl ScalingRequests {
    pub(crate) fn handle_request(&mut self, now: Moment) {
        self.in_a_row = if now.since(self.last_at) <= MAX_REQUEST_GAP { self.in_a_row.saturating_add(1) } else { 1 };
        self.last_at = now;
    }

    pub(crate) fn has_autoscaler(&self, now: Moment) -> bool {
        self.in_a_row >= AUTOSCALER_REQUESTS && now.since(self.last_at) <= MAX_REQUEST_GAP
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_regular_requests_come_from_an_autoscaler() {
        let mut requests = ScalingRequests::default();
        let at = |second| Moment::START + Duration::from_secs(second);
        let found = [0, 200, 230, 260, 290].map(|second| {
            requests.handle_request(at(second));
            requests.has_autoscaler(at(second))
        });
        assert_eq!(found, [false, false, false, false, true]);
        assert!(!requests.has_autoscaler(at(400)));
    }
}
