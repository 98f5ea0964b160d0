//! Tells part-time members, which only run jobs, from full-time members, which also store records.
//!
//! - A node with the weight [`PART_TIME_WEIGHT`] is part-time. It is no replica and no owner of any partition.
//! - Only full-time members count for a majority, as witnesses, and as copies in a receipt.

use super::member::{ClusterView, Member, MemberState, NodeInfo};

/// The weight of a part-time node: it has no share of the ring.
pub const PART_TIME_WEIGHT: u16 = 0;

pub fn is_part_time(member: &Member) -> bool {
    member.info.weight == PART_TIME_WEIGHT
}

/// The members that store records and count for a majority, down ones included. Members that have left do not count.
pub fn full_time_members(view: &ClusterView) -> impl Iterator<Item = &Member> + Clone {
    view.values().filter(|member| member.state != MemberState::Left && !is_part_time(member))
}

/// The warning for the operator of the node `me`, if it is part-time and cannot work as such.
pub fn complaint(view: &ClusterView, me: &NodeInfo) -> Option<String> {
    if me.weight != PART_TIME_WEIGHT || me.status.is_starting() {
        return None;
    }
    let is_alone = !full_time_members(view).any(Member::is_live);
    is_alone.then(|| format!("{}: no job starts until a node without --part-time is in reach", no_replica(me)))
}

/// Says why the part-time node `me` cannot answer requests about jobs.
pub fn no_replica(me: &NodeInfo) -> String {
    format!("node {} is part-time, and reaches no node that stores jobs", me.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{NodeId, ObjectId};
    use crate::member::majority_in_reach;
    use crate::ring::Placement;
    use crate::time::Moment;

    use MemberState::{Alive, Down, Left};

    /// A view of the nodes 1, 2, … with these weights and states.
    fn view(members: &[(u16, MemberState)]) -> ClusterView {
        let member = |(node, (weight, state)): (u32, &(u16, MemberState))| {
            let info = NodeInfo { weight: *weight, ..NodeInfo::sample(node) };
            (info.node, Member { info, state: *state, since: Moment::START })
        };
        (1..).zip(members).map(member).collect()
    }

    fn placement(view: &ClusterView) -> Placement {
        Placement::new(view, 64, 3)
    }

    #[test]
    fn only_full_time_members_count_for_the_majority() {
        assert!(majority_in_reach(&view(&[(1, Alive), (0, Down), (0, Down)])));
        assert!(!majority_in_reach(&view(&[(1, Alive), (1, Down), (0, Alive), (0, Alive)])));
        assert!(!majority_in_reach(&view(&[(0, Alive)])));
    }

    #[test]
    fn part_time_member_gets_jobs_and_no_partition() {
        let without = placement(&view(&[(1, Alive), (2, Alive)]));
        let with = without.after(&view(&[(1, Alive), (2, Alive), (0, Alive), (0, Down)]), 3);
        assert_eq!(with.fingerprint(), without.fingerprint());
        let first_offers: Vec<NodeId> = (0..200).map(|job| with.walk(ObjectId(job))[0]).collect();
        assert!((1..=3).all(|node| first_offers.contains(&NodeId(node))));
        for others in [Down, Left] {
            let alone = placement(&view(&[(1, others), (0, Alive)]));
            assert!(alone.all().all(|partition| alone.owner(partition).is_none()));
        }
    }
}
