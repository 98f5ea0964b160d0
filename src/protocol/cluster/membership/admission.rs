//! Checks whether a node can be a member, by comparing the settings that all members must share.

use flockwork_model::id::{Generation, NodeId};
use flockwork_model::member::{ClusterSettings, NodeInfo, Status, WIRE_VERSION};
use flockwork_model::time::Moment;

/// A node that gossips with this one, but cannot be a member, because its settings differ.
#[derive(Debug, Clone)]
pub(super) struct IncompatibleNode {
    pub(super) generation: Generation,
    pub(super) status: Status,
    /// The differences, as text for people.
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
    let pretty = |duration| humantime::format_duration(duration).to_string();
    compare("forget_after", pretty(ours.forget_after), pretty(their.forget_after));
    compare("the wire version", WIRE_VERSION.to_string(), theirs.wire_version.to_string());
    let who = format!("node {} ({}) at {}", theirs.name, theirs.node, theirs.cluster_addr);
    (!differences.is_empty()).then(|| format!("{who} has other cluster settings: {}", differences.join("; ")))
}

/// Of two nodes that cannot both serve, the one that started later must stop. If both have one generation, it is the
/// one with the higher id.
pub(super) fn gives_way(me: (Generation, NodeId), other: (Generation, NodeId)) -> bool {
    me > other
}
