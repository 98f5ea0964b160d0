//! `Company` remembers which members have served together, because none of them can be the successor of another.
//!
//! A dead node counts as alive for some seconds, but it gossips no new ring. So two members have run together if both gossiped
//! the ring of this node at one time.

use std::collections::BTreeMap;

use flockwork_model::id::NodeId;
use flockwork_model::member::{ClusterView, Fingerprint, Status};
use flockwork_model::time::Moment;

#[derive(Debug, Default)]
pub(super) struct Company {
    /// The first and the last time at which each member served with the ring of this node.
    served: BTreeMap<NodeId, (Moment, Moment)>,
}

impl Company {
    pub(super) fn handle_view(&mut self, now: Moment, view: &ClusterView, ring: Fingerprint) {
        self.served.retain(|node, _| view.contains_key(node));
        for (node, member) in view {
            if member.is_live() && member.info.status == Status::Serving && member.info.ring == ring {
                let (_, last) = self.served.entry(*node).or_insert((now, now));
                *last = now;
            }
        }
    }

    pub(super) fn ran_together(&self, old: NodeId, new: NodeId) -> bool {
        let times = self.served.get(&old).zip(self.served.get(&new));
        times.is_some_and(|((_, last_of_old), (first_of_new, _))| first_of_new <= last_of_old)
    }
}
