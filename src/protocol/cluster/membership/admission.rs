//! Checks whether a node can be a member, by comparing the settings that all members must share.

use flockwork_model::id::{Generation, NodeId};
use flockwork_model::member::{ClusterSettings, NodeInfo, Status, WIRE_VERSION};
use flockwork_model::time::{Moment, duration};

/// A node that gossips with this one, but cannot be a member, because its settings differ or its version is too old.
#[derive(Debug, Clone)]
pub(super) struct IncompatibleNode {
    pub(super) generation: Generation,
    pub(super) status: Status,
    /// The reason, as text for people.
    pub(super) differs: String,
    pub(super) seen: Moment,
}

/// Lists the settings in which a node differs from this node's cluster, as text for people. `None` if all are equal.
pub(super) fn describe_differences(ours: &ClusterSettings, theirs: &NodeInfo) -> Option<String> {
    let their = &theirs.cluster;
    let mut differences = Vec::new();
    let mut compare = |what: &str, here: String, there: String| {
        if here != there {
            differences.push(format!("{what} is {here} on this node and {there} on that node"));
        }
    };
    compare("the cluster's name", ours.name.clone(), their.name.clone());
    compare("partitions", ours.partitions.to_string(), their.partitions.to_string());
    compare("replicas", ours.replicas.to_string(), their.replicas.to_string());
    compare("forget_after", duration::format(ours.forget_after), duration::format(their.forget_after));
    compare("the wire version", WIRE_VERSION.to_string(), theirs.wire_version.to_string());
    let who = format!("node {} ({}) at {}", theirs.name, theirs.node, theirs.cluster_addr);
    (!differences.is_empty()).then(|| format!("{who} has other cluster settings: {}", differences.join("; ")))
}

/// Of two nodes that cannot both serve, the one that started later must stop. If both have one generation, it is the
/// one with the higher id.
pub(super) fn gives_way(me: (Generation, NodeId), other: (Generation, NodeId)) -> bool {
    me > other
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{Membership, MembershipOutput};
    use flockwork_model::config::{Config, Profile};
    use flockwork_model::features::{MIN_FEATURE_LEVEL, explain_too_old};
    use flockwork_model::resources::Resources;
    use flockwork_model::time::{Now, Timestamp};
    use flockwork_model::wire::{Probe, ProbeBody};

    const NOW: Now = Now { moment: Moment::START, wall: Timestamp(1_700_000_000_000) };
    const OTHER: NodeId = NodeId(2);

    fn starting_node(remembered: Vec<NodeInfo>) -> Membership {
        let me = NodeInfo { status: Status::Joining, ..NodeInfo::sample(1) };
        let config = Config { cluster: me.cluster.clone(), ..Config::new(Profile::Local, Resources::default()) };
        Membership::new(NOW, &config, me, remembered, 1)
    }

    fn old_run() -> NodeInfo {
        NodeInfo { version: "old".to_owned(), feature_level: MIN_FEATURE_LEVEL - 1, ..NodeInfo::sample(OTHER.0) }
    }

    fn upgraded_run() -> NodeInfo {
        NodeInfo { generation: Generation(old_run().generation.0 + 1), feature_level: MIN_FEATURE_LEVEL, ..old_run() }
    }

    #[test]
    fn node_that_is_too_old_is_no_live_member_and_stops_a_start() {
        for remembered in [Vec::new(), vec![old_run()]] {
            let mut node = starting_node(remembered);
            node.handle_node_infos(NOW, vec![old_run()]);
            let refusal = explain_too_old("node n2", "old");
            assert!(node.complaints().contains(&refusal));
            assert_eq!(node.conflict(), Some(refusal));
            assert!(node.view().get(&OTHER).is_none_or(|member| !member.is_live()));
        }
    }

    /// Answers each ping that the node has sent to this run, and returns their number.
    fn answer_pings(node: &mut Membership, run: &NodeInfo) -> usize {
        let mut count = 0;
        for output in Vec::from_iter(std::iter::from_fn(|| node.poll_output())) {
            if let MembershipOutput::Probe {
                probe: Probe { cluster, from, body: ProbeBody::Ping { seq, .. }, .. },
                ..
            } = output
            {
                let body = ProbeBody::Ack { seq, generation: run.generation, incarnation: run.incarnation };
                let answer = Probe { cluster, from: run.node, generation: run.generation, to: from, body };
                node.handle_probe(NOW, run.cluster_addr, answer, false);
                count += 1;
            }
        }
        count
    }

    #[test]
    fn answers_of_a_node_that_is_too_old_do_not_revive_it() {
        let mut node = starting_node(vec![old_run()]);
        node.handle_timeout(NOW);
        node.handle_node_infos(NOW, vec![old_run()]);
        node.handle_link_up(NOW, OTHER);
        assert!(answer_pings(&mut node, &old_run()) > 0);
        assert!(!node.is_live(OTHER));
    }

    #[test]
    fn stored_member_of_any_level_is_kept() {
        let node = starting_node(vec![NodeInfo { feature_level: 0, ..old_run() }]);
        assert!(node.view().contains_key(&OTHER));
        assert_eq!(node.conflict(), None);
    }

    #[test]
    fn run_from_before_an_upgrade_stops_no_start() {
        for runs in [vec![old_run(), upgraded_run()], vec![upgraded_run(), old_run()]] {
            let mut node = starting_node(vec![old_run()]);
            node.handle_node_infos(NOW, runs);
            assert_eq!(node.conflict(), None);
            assert!(node.view()[&OTHER].is_live());
        }
    }
}
