//! `DirectLoads` keeps older gossip from replacing what a member has told this node directly about its reserved capacity.
//!
//! The answer to an offer and the end of an attempt arrive within milliseconds, and gossip within seconds. So the view has
//! the direct value for as long as older gossip can be on its way. Then it returns to the latest gossip.

use std::collections::BTreeMap;

use flockwork_model::id::{Generation, NodeId};
use flockwork_model::member::{Load, NodeInfo};
use flockwork_model::time::Moment;

#[derive(Debug, Default)]
pub(crate) struct DirectLoads {
    by_node: BTreeMap<NodeId, Covered>,
    /// No entry ends before this moment.
    next_end: Option<Moment>,
}

/// The gossip about a member whose direct load is in the view.
#[derive(Debug)]
struct Covered {
    generation: Generation,
    gossiped: Load,
    until: Moment,
}

impl DirectLoads {
    /// Call this before a direct load replaces that of `known` in the view.
    pub(crate) fn handle_direct_load(&mut self, known: &NodeInfo, until: Moment) {
        let new = || Covered { generation: known.generation, gossiped: known.load.clone(), until };
        self.by_node.entry(known.node).or_insert_with(new).until = until;
        self.next_end.get_or_insert(until);
    }

    /// Puts the direct load of the `known` member into its new gossip.
    pub(crate) fn handle_gossip(&mut self, known: &NodeInfo, gossiped: &mut NodeInfo) {
        let Some(covered) = self.by_node.get_mut(&known.node) else { return };
        if gossiped.generation == covered.generation {
            covered.gossiped = gossiped.load.clone();
            gossiped.load.used = known.load.used.clone();
        } else if gossiped.generation > covered.generation {
            self.by_node.remove(&known.node);
        }
    }

    /// Returns the members whose gossip counts again, each with its start and that load.
    pub(crate) fn take_ended(&mut self, now: Moment) -> Vec<(NodeId, Generation, Load)> {
        if self.next_end.is_none_or(|end| end > now) {
            return Vec::new();
        }
        let ended = self.by_node.extract_if(.., |_, covered| covered.until <= now);
        let ended = ended.map(|(node, covered)| (node, covered.generation, covered.gossiped)).collect();
        self.next_end = self.by_node.values().map(|covered| covered.until).min();
        ended
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn using(slots: u32) -> NodeInfo {
        let mut info = NodeInfo::sample(1);
        info.load.used.slots = slots;
        info
    }

    #[test]
    fn gossip_counts_again_after_a_while_or_after_a_restart() {
        let (mut loads, until) = (DirectLoads::default(), Moment::START + Duration::from_secs(2));
        loads.handle_direct_load(&using(0), until);
        let mut gossiped = using(1);
        loads.handle_gossip(&using(3), &mut gossiped);
        assert_eq!((gossiped.load.used.slots, loads.take_ended(Moment::START).len()), (3, 0));
        assert_eq!(loads.take_ended(until), [(NodeId(1), Generation(1), using(1).load)]);

        loads.handle_direct_load(&using(1), until);
        let mut restarted = NodeInfo { generation: Generation(2), ..using(0) };
        loads.handle_gossip(&using(3), &mut restarted);
        assert_eq!((restarted.load.used.slots, loads.take_ended(until).len()), (0, 0));
    }
}
