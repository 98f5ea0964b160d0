//! `Census` keeps sums over the members, so that the work for one job does not grow with the cluster.
//!
//! It follows each load at once, and other changes of the members before the next decision.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::id::NodeId;
use flockwork_model::load::{Amounts, NodeLoad, Share};
use flockwork_model::member::{ClusterView, Member};
use flockwork_model::resources::Resources;

#[derive(Debug, Default, PartialEq)]
pub struct Census {
    /// A member that takes no work has no slots here.
    workers: BTreeMap<NodeId, (Slots, Share)>,
    slots: Slots,
    /// Ordered by their loads.
    with_free_slot: BTreeSet<(Share, NodeId)>,
    /// The members that an autoscaler asks, each with the number of nodes that it keeps.
    with_autoscaler: BTreeMap<NodeId, u32>,
    with_backlog: BTreeSet<NodeId>,
    /// The most slots, CPUs and memory that any member has.
    largest: Amounts,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Slots {
    pub(crate) used: u64,
    pub(crate) all: u64,
}

impl Census {
    pub fn of(view: &ClusterView) -> Self {
        let mut census = Self { largest: largest_capacity(view), ..Self::default() };
        for member in view.values() {
            census.handle_load(member);
        }
        census
    }

    pub(crate) fn handle_load(&mut self, member: &Member) {
        let (node, load) = (member.info.node, &member.info.load);
        let mut slots = Slots::default();
        if member.takes_work() {
            slots = Slots { used: load.used.slots.into(), all: member.info.capacity.slots.into() };
        }
        let share = NodeLoad::of(&member.info).at_least();
        let (before, share_before) = self.workers.insert(node, (slots, share)).unwrap_or_default();
        self.with_free_slot.remove(&(share_before, node));
        if slots.used < slots.all {
            self.with_free_slot.insert((share, node));
        }
        self.slots =
            Slots { used: self.slots.used - before.used + slots.used, all: self.slots.all - before.all + slots.all };
        match load.sharing.as_ref().filter(|sharing| member.is_live() && sharing.has_autoscaler) {
            Some(sharing) => self.with_autoscaler.insert(node, sharing.min_nodes),
            None => self.with_autoscaler.remove(&node),
        };
        if member.is_live() && load.backlog > 0 {
            self.with_backlog.insert(node);
        } else {
            self.with_backlog.remove(&node);
        }
    }

    /// The slots of all members that take work.
    pub(crate) fn slots(&self) -> Slots {
        self.slots
    }

    pub(crate) fn slots_of(&self, node: NodeId) -> Slots {
        self.workers.get(&node).map(|(slots, _)| *slots).unwrap_or_default()
    }

    /// The members that report a free slot, each with [its load](NodeLoad::at_least), the lowest first. Those with the
    /// lowest load are in the order of their ids from `first` on.
    pub(crate) fn least_loaded(&self, first: NodeId) -> impl Iterator<Item = (Share, NodeId)> {
        let all = &self.with_free_slot;
        let lowest = all.first().map_or(Share::ZERO, |(share, _)| *share);
        let (start, higher) = ((lowest, first), (lowest + Share(1), NodeId(0)));
        all.range(start..higher).chain(all.range(..start)).chain(all.range(higher..)).copied()
    }

    /// The least that a job with this need adds to the load of an idle member.
    pub(crate) fn smallest_step(&self, need: Amounts) -> Share {
        NodeLoad { capacity: self.largest, reserved: need, ..NodeLoad::default() }.for_job(need)
    }

    /// The number of nodes that stay, if an autoscaler watches the cluster.
    pub(crate) fn autoscaled_min_nodes(&self) -> Option<u32> {
        self.with_autoscaler.values().copied().max()
    }

    /// The live members on which jobs wait.
    pub(crate) fn with_backlog(&self) -> impl Iterator<Item = NodeId> {
        self.with_backlog.iter().copied()
    }
}

fn largest_capacity(view: &ClusterView) -> Amounts {
    let mut largest = Resources::default();
    for capacity in view.values().map(|member| &member.info.capacity) {
        largest.slots = largest.slots.max(capacity.slots);
        largest.cpus = largest.cpus.max(capacity.cpus);
        largest.memory = largest.memory.max(capacity.memory);
    }
    (&largest).into()
}
