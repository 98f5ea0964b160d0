//! Tells placement which nodes are rented, so that spreading does not keep them alive.
//!
//! A node is removed only after an idle time. So a rented node counts as full for the jobs of other owners, and gets
//! them only when the other nodes are full too. The nodes that the autoscaler's minimum keeps are not rented.

use std::time::Duration;

use flockwork_model::member::{ClusterView, NodeInfo, Status};
use flockwork_model::part_time::PART_TIME_WEIGHT;
use flockwork_model::time::Moment;

use crate::autoscale::is_kept;
use crate::census::Census;

/// So many requests in a row come from a program, and not from a user who takes a look.
const AUTOSCALER_REQUESTS: u32 = 4;
/// The longest time between two requests of an autoscaler.
const MAX_REQUEST_GAP: Duration = Duration::from_secs(90);

/// Whether the node leaves, or may be removed, when it has been idle for a while.
pub(crate) fn is_rented(info: &NodeInfo, view: &ClusterView, census: &Census) -> bool {
    if is_kept(info) {
        return false;
    }
    info.leaves_when_idle || census.autoscaled_min_nodes().is_some_and(|min| !is_among_oldest(info, view, min))
}

/// Whether the node is one of the `count` that an autoscaler would remove last.
fn is_among_oldest(info: &NodeInfo, view: &ClusterView, count: u32) -> bool {
    let rank = |info: &NodeInfo| {
        (!is_kept(info), info.weight == PART_TIME_WEIGHT, info.leaves_when_idle, info.generation, info.node)
    };
    let own = rank(info);
    let serving = view.values().filter(|member| member.is_live() && member.info.status == Status::Serving);
    serving.filter(|member| rank(&member.info) < own).take(count as usize).count() < count as usize
}

/// Finds out whether an autoscaler asks this node for the needed number of nodes.
#[derive(Debug, Default)]
pub(crate) struct ScalingRequests {
    in_a_row: u32,
    last_at: Moment,
    min_nodes: u32,
}

impl ScalingRequests {
    pub(crate) fn handle_request(&mut self, now: Moment, min_nodes: u32) {
        self.min_nodes = min_nodes;
        self.in_a_row = if now.since(self.last_at) <= MAX_REQUEST_GAP { self.in_a_row.saturating_add(1) } else { 1 };
        self.last_at = now;
    }

    /// The number of nodes that the autoscaler keeps, or `None` without an autoscaler.
    pub(crate) fn min_nodes(&self, now: Moment) -> Option<u32> {
        (self.in_a_row >= AUTOSCALER_REQUESTS && now.since(self.last_at) <= MAX_REQUEST_GAP).then_some(self.min_nodes)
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
            requests.handle_request(at(second), 3);
            requests.min_nodes(at(second)) == Some(3)
        });
        assert_eq!(found, [false, false, false, false, true]);
        assert_eq!(requests.min_nodes(at(400)), None);
    }
}
