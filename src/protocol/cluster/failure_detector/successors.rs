//! Chooses for the failure detector the members that a node of a large cluster probes.
//!
//! The first probe of a member costs a handshake. If all nodes probed all, their number would grow with the square of the
//! members. So the members form a circle, and each node probes the next few that it trusts. Each member is still probed
//! once in a probe interval on average. A node passes over members that are suspected or down, so it also finds many that
//! have failed together.

use flockwork_model::id::NodeId;

/// The number of members that a node probes, and by which it is probed.
pub(super) const COUNT: usize = 5;

/// Returns the first [`COUNT`] of the `trusted` members that follow `me` in the circle.
pub(super) fn successors(me: NodeId, trusted: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
    let mut trusted: Vec<NodeId> = trusted.collect();
    if trusted.len() > COUNT {
        trusted.select_nth_unstable_by_key(COUNT, |node| position(*node).wrapping_sub(position(me)));
        trusted.truncate(COUNT);
    }
    trusted
}

/// The place of a node in the circle. The odd factor keeps places distinct, and separates consecutive ids.
fn position(node: NodeId) -> u32 {
    node.0.wrapping_mul(0x9e37_79b9)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_member_is_probed_by_the_same_number_of_nodes() {
        let of = |me: u32| successors(NodeId(me), (0..200).filter(|node| *node != me).map(NodeId));
        let mut probers = [0; 200];
        (0..200).flat_map(of).for_each(|node| probers[node.0 as usize] += 1);
        assert_eq!(probers, [COUNT; 200]);
    }
}
