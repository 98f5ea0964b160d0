//! `Cluster` keeps the loads of the other members as new as it can: from their gossip, their answers and their ends.

use std::sync::Arc;

use flockwork_model::id::NodeId;
use flockwork_model::member::{Load, NodeInfo};
use flockwork_model::resources::Resources;
use flockwork_model::scale::Scale;
use flockwork_model::spreading::INTERVALS_PER_ROUND;
use flockwork_model::time::{Moment, Now};

use super::Cluster;

/// The rounds of gossip after which all members have a node's load, in a small cluster.
const GOSSIP_AGE_ROUNDS: u32 = 2;

impl Cluster {
    pub(crate) fn handle_node_infos(&mut self, now: Now, mut node_infos: Vec<NodeInfo>) {
        let nodes: Vec<NodeId> = node_infos.iter().map(|info| info.node).collect();
        for info in &mut node_infos {
            if let Some(known) = self.membership.view().get(&info.node) {
                self.direct_loads.handle_gossip(&known.info, info);
            }
        }
        self.membership.handle_node_infos(now, node_infos);
        self.update_census(&nodes);
    }

    /// Handles the load in the answer to an offer. Of `sharing`, an answer has only the use without a reservation, the
    /// memory gates, and the losses of its jobs.
    ///
    /// Single jobs that are submitted together have many owners. So the answer for one of them counts offers that are about
    /// to be withdrawn, and it hides the gossip only briefly, however large the cluster is.
    pub(crate) fn handle_answered_load(&mut self, now: Moment, node: NodeId, load: Load, is_for_task: bool) {
        let Some(member) = self.view().get(&node) else { return };
        let (known, answered) = (member.info.load.sharing.as_deref(), load.sharing.as_deref());
        let other_use = answered.map(|sharing| sharing.other_use).unwrap_or_default();
        let gates = answered.map_or(&[][..], |sharing| &sharing.memory_gates);
        let losses = answered.map(|sharing| sharing.losses.clone()).unwrap_or_default();
        let is_known = match known {
            Some(known) => known.other_use == other_use && known.memory_gates == gates && known.losses == losses,
            None => answered.is_none(),
        };
        let mut sharing = member.info.load.sharing.clone();
        if !is_known {
            let sharing = Arc::make_mut(sharing.get_or_insert_default());
            sharing.other_use = other_use;
            sharing.memory_gates = gates.to_vec();
            sharing.losses = losses;
        }
        self.hide_gossip(now, node, if is_for_task { self.scale() } else { Scale(1) });
        self.set_load(node, Load { sharing, ..load });
    }

    /// Handles the end of an attempt with this need on a member.
    pub(crate) fn handle_freed_capacity(&mut self, now: Moment, node: NodeId, need: &Resources) {
        self.hide_gossip(now, node, self.scale());
        self.lower_load(node, need);
    }

    /// Takes a job with this need out of the load that a member has just answered.
    pub(crate) fn lower_load(&mut self, node: NodeId, need: &Resources) {
        let Some(member) = self.view().get(&node) else { return };
        let load = &member.info.load;
        let used = load.used.minus(&load.used.choose(need));
        let mut load = Load { used, ..load.clone() };
        // The job was probably behind a gate, if the node has one. Otherwise the next answer corrects this.
        if let Some(sharing) = load.sharing.as_mut().filter(|sharing| !sharing.memory_gates.is_empty()) {
            for gate in &mut Arc::make_mut(sharing).memory_gates {
                gate.jobs = gate.jobs.saturating_add(1);
            }
        }
        self.set_load(node, load);
    }

    /// Ignores the gossiped reservations of a member for as long as gossip takes in a cluster of this `scale`.
    fn hide_gossip(&mut self, now: Moment, node: NodeId, scale: Scale) {
        let Some(member) = self.membership.view().get(&node).filter(|_| node != self.me.node) else { return };
        let age = self.config.timing.gossip_interval * INTERVALS_PER_ROUND * GOSSIP_AGE_ROUNDS;
        self.direct_loads.handle_direct_load(&member.info, now + scale.for_comparisons(age));
    }

    fn set_load(&mut self, node: NodeId, load: Load) {
        if node != self.me.node {
            self.membership.update_load(node, load);
            self.update_census(&[node]);
        }
    }

    pub(super) fn return_to_gossiped_loads(&mut self, now: Moment) {
        for (node, generation, load) in self.direct_loads.take_ended(now) {
            if self.view().get(&node).is_some_and(|member| member.info.generation == generation) {
                self.set_load(node, load);
            }
        }
    }
}
