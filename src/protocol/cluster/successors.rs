//! Finds the node that has taken the place of an absent member, as after the reinstallation of a machine.
//!
//! - Names are unique among running nodes. So a later node with the name of a down member has replaced that member.
//! - A later node that has added its id to that name may also be another machine with the same host name.

use flockwork_model::id::NodeId;
use flockwork_model::member::{ClusterView, NodeInfo};

/// A replaced member will not return with its disk.
pub(crate) fn is_replaced(view: &ClusterView, node: NodeId) -> bool {
    successor(view, node, |old, new| new.name == old.name).is_some()
}

pub(crate) fn possible_successor(
    view: &ClusterView,
    node: NodeId,
    ran_beside: impl Fn(NodeId) -> bool,
) -> Option<&NodeInfo> {
    successor(view, node, |old, new| new.node.is_long_name(&old.name, &new.name) && !ran_beside(new.node))
}

/// Returns a live member that has started after the down member `node`, and `fits` it.
fn successor(view: &ClusterView, node: NodeId, fits: impl Fn(&NodeInfo, &NodeInfo) -> bool) -> Option<&NodeInfo> {
    let old = &view.get(&node).filter(|member| !member.is_live())?.info;
    let mut live = view.values().filter(|member| member.is_live()).map(|member| &member.info);
    live.find(|new| new.generation >= old.generation && fits(old, new))
}
