//! Chooses the node of a job by consistent hashing with bounded loads: the ring proposes, and the load decides.
//!
//! The job takes the first proposed node that is less than one such job busier than the best. So equal nodes get equal
//! numbers of jobs, unequal ones equal shares, and an idle owner keeps its job without a round trip.
//!
//! See Mirrokni, Thorup and Zadimoghaddam, "Consistent Hashing with Bounded Loads", SODA 2018.

use flockwork_model::id::NodeId;
use flockwork_model::load::{Amounts, NodeLoad, OtherUse, Share};

/// A larger job tolerates no greater difference of loads. It would suffer most beside other programs.
pub(crate) const MAX_STEP: Share = Share(Share::FULL.0 / 4);

/// A node that has room for the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) node: NodeId,
    /// Such a node comes after all others, whatever their load is.
    pub(crate) lacks_memory: bool,
    pub(crate) load: Share,
    /// The load that the job adds. It is never zero, and at most [`MAX_STEP`].
    pub(crate) step: Share,
}

impl Candidate {
    pub(crate) fn new(node: NodeId, figures: NodeLoad, need: Amounts) -> Self {
        // The last measurement of an empty node may still have a job that has ended. It says nothing about the next one.
        let reserved = NodeLoad { other: OtherUse::default(), ..figures };
        let step = (reserved.with(need).for_job(need) - reserved.for_job(need)).clamp(Share(1), MAX_STEP);
        Self { node, lacks_memory: figures.lacks_memory_for(need), load: figures.for_job(need), step }
    }

    /// The load with the job. A lower rating is better.
    pub(crate) fn rating(&self) -> (bool, Share) {
        (self.lacks_memory, self.load + self.step)
    }
}

/// Returns the position of the chosen node. `proposed` is in the order of the walk.
pub(crate) fn choose(proposed: &[Candidate]) -> Option<usize> {
    let bound = proposed.iter().map(Candidate::rating).min()?;
    proposed.iter().position(|candidate| (candidate.lacks_memory, candidate.load) < bound)
}

#[cfg(test)]
mod tests {
    use flockwork_model::resources::{Memory, Resources};

    use super::*;

    fn amounts(slots: u32, bytes: u64) -> Amounts {
        (&Resources { slots, memory: Memory { bytes }, ..Resources::default() }).into()
    }

    fn node(slots: u32, cpu_permille: u16, memory_bytes: u64) -> NodeLoad {
        let other = OtherUse { cpu_permille, memory_bytes, ..OtherUse::default() };
        NodeLoad { capacity: amounts(slots, 1_000), other, ..NodeLoad::default() }
    }

    /// Places the jobs one by one, and returns how many each node gets.
    fn counts<const N: usize>(mut nodes: [NodeLoad; N], jobs: usize, memory_bytes: u64) -> [u64; N] {
        let need = amounts(1, memory_bytes);
        for _ in 0..jobs {
            let with_room = (0..N).filter(|at| nodes[*at].reserved.slots < nodes[*at].capacity.slots);
            let proposed: Vec<_> = with_room.map(|at| Candidate::new(NodeId(at as u32), nodes[at], need)).collect();
            let at = proposed[choose(&proposed).unwrap()].node.0 as usize;
            nodes[at] = nodes[at].with(need);
        }
        nodes.map(|node| node.reserved.slots)
    }

    #[test]
    fn equal_nodes_get_equal_numbers_in_the_order_of_the_walk() {
        for slots in [3, 7, 8, 5_000] {
            assert_eq!(counts([node(slots, 0, 0); 4], 8, 0), [2, 2, 2, 2]);
            assert_eq!(counts([node(slots, 0, 0); 4], 5, 0), [2, 1, 1, 1]);
        }
    }

    #[test]
    fn unequal_nodes_get_equal_shares() {
        let nodes = [node(4, 0, 0), node(32, 0, 0), node(16, 0, 0)];
        assert_eq!(counts(nodes, 26, 0), [2, 16, 8]);
        assert_eq!(counts(nodes, 1, 0), [1, 0, 0], "an idle owner keeps its job, however small it is");
    }

    #[test]
    fn other_programs_order_the_nodes_and_keep_no_slot_empty() {
        let nodes = [node(4, 1_000, 0), node(4, 500, 0), node(4, 0, 0)];
        assert_eq!(counts(nodes, 4, 0), [0, 1, 3]);
        assert_eq!(counts(nodes, 12, 0), [4, 4, 4]);
    }

    #[test]
    fn job_for_a_whole_node_leaves_a_half_busy_owner() {
        assert_eq!(counts([node(1, 500, 0), node(1, 0, 0)], 1, 0), [0, 1]);
    }

    #[test]
    fn busy_node_with_the_memory_comes_before_an_idle_one_without() {
        let nodes = [node(4, 0, 900), node(4, 1_000, 0)];
        assert_eq!(counts(nodes, 4, 200), [0, 4]);
        assert_eq!(counts(nodes, 5, 200), [1, 4]);
    }

    #[test]
    fn use_of_an_ended_job_does_not_count_against_its_empty_node() {
        let [capacity, need] = [8, 1].map(|slots| Amounts::from(&Resources { slots, ..Resources::default() }));
        let just_started = NodeLoad { capacity, reserved: need, ..NodeLoad::default() };
        let other = OtherUse { excess_cpu_permille: 800, ..OtherUse::default() };
        let just_ended = NodeLoad { capacity, other, ..NodeLoad::default() };
        assert_eq!(choose(&[just_started, just_ended].map(|load| Candidate::new(NodeId(1), load, need))), Some(1));
    }
}
