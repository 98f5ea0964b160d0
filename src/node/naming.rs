//! Names a new node after its host, and adds the node's id if another member has that name.
//!
//! - A name from the options never changes. Neither does `node-ID`, the name of nodes up to version 0.2.0.
//! - A node that joins for the first time yields to every known member with its name, also to one that is down. Two
//!   nodes that join at once may both yield.
//! - Two nodes can meet later, if both began alone or one had left the cluster. Then the one yields that started later.
//! - A name with the id is unique, so a name changes at most once.

use std::sync::{Arc, OnceLock};

use flockwork_io::store::Loaded;
use flockwork_model::id::NodeId;
use flockwork_model::member::{Member, NodeInfo, Status};
use flockwork_protocol::membership::Membership;

/// The longest part of a host name that is used. With the id, a name then has at most 64 characters.
const MAX_HOST_LENGTH: usize = 55;

/// The name of a running node. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct NodeName {
    at_start: String,
    replacement: Arc<OnceLock<String>>,
}

impl NodeName {
    pub(super) fn get(&self) -> &str {
        self.replacement.get().unwrap_or(&self.at_start)
    }
}

/// Decides whether a node keeps its name.
#[derive(Debug)]
pub(super) struct Naming {
    name: NodeName,
    claim: Claim,
    /// The epoch of the view at the last check.
    checked_epoch: Option<u64>,
}

/// How firmly a node holds its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Claim {
    /// The name is that of the host, and the node has not served under it yet.
    Provisional,
    /// The name is that of the host.
    Established,
    Final,
}

impl Naming {
    /// Selects the name at the start. `is_given` says that the options have a name, which the store has taken already.
    pub(super) fn new(loaded: &Loaded, is_given: bool, host: Option<&str>) -> Self {
        let identity = &loaded.identity;
        let host = host.and_then(name_of_host);
        let is_new = identity.last_cluster_addr.is_none() && loaded.members.is_empty() && loaded.records.is_empty();
        let (at_start, claim) = match (identity.name.clone(), host) {
            (Some(name), Some(host)) if name == host && !is_given => (name, Claim::Established),
            (Some(name), _) => (name, Claim::Final),
            (None, Some(host)) if is_new => (host, Claim::Provisional),
            (None, _) => (with_id("node", identity.node), Claim::Final),
        };
        Self { name: NodeName { at_start, replacement: Arc::default() }, claim, checked_epoch: None }
    }

    pub(super) fn name(&self) -> NodeName {
        self.name.clone()
    }

    /// Returns the new name, if the node must change it now. `has_conflict` says that the node cannot serve.
    pub(super) fn poll_new_name(&mut self, membership: &Membership, has_conflict: bool) -> Option<String> {
        let epoch = Some(membership.view_epoch());
        if self.claim == Claim::Final || std::mem::replace(&mut self.checked_epoch, epoch) == epoch && !has_conflict {
            return None;
        }
        let me = membership.me();
        let is_namesake = |other: &&Member| other.info.node != me.node && other.info.name == me.name;
        let mut namesakes = membership.view().values().filter(is_namesake);
        let yields = match self.claim {
            Claim::Provisional => namesakes.next().is_some(),
            Claim::Established => has_conflict && namesakes.any(|other| has_precedence(other, me)),
            Claim::Final => false,
        };
        if yields {
            self.claim = Claim::Final;
            return Some(self.name.replacement.get_or_init(|| with_id(&me.name, me.node)).clone());
        }
        if !me.status.is_starting() {
            self.claim = Claim::Established;
        }
        None
    }
}

/// Whether `other` keeps the name that `me` has too. A node that is joining may still yield, whatever its clock says.
fn has_precedence(other: &Member, me: &NodeInfo) -> bool {
    let is_earlier = (other.info.generation, other.info.node) < (me.generation, me.node);
    is_earlier && other.is_live() && other.info.status != Status::Joining
}

/// Returns the name for a node on `host`. `None` if the host name does not tell machines apart, or is no valid name.
fn name_of_host(host: &str) -> Option<String> {
    let is_plain = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let is_usable = is_plain && host.starts_with(|first: char| first.is_ascii_alphanumeric()) && host != "localhost";
    is_usable.then(|| host.chars().take(MAX_HOST_LENGTH).collect())
}

fn with_id(name: &str, node: NodeId) -> String {
    format!("{name}-{node}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use flockwork_io::store::Identity;
    use flockwork_model::id::Generation;

    fn name_at_start(stored: Option<&str>, has_run: bool, host: &str) -> String {
        let identity = Identity {
            node: NodeId(0x2c94_0fe6),
            name: stored.map(str::to_owned),
            generation: Generation(1),
            last_cluster_addr: has_run.then(|| "127.0.0.1:7071".parse().unwrap()),
        };
        let (records, known_at, blobs, members, damaged) = (vec![], BTreeMap::new(), vec![], vec![], vec![]);
        let loaded = Loaded { identity, records, known_at, blobs, members, damaged, was_running: false };
        Naming::new(&loaded, false, Some(host)).name().get().to_owned()
    }

    #[test]
    fn only_a_new_node_takes_the_name_of_its_host() {
        assert_eq!(name_at_start(None, false, "desk"), "desk");
        assert_eq!(name_at_start(None, true, "desk"), "node-2c940fe6");
        assert_eq!(name_at_start(Some("desk"), true, "renamed"), "desk");
    }

    #[test]
    fn unusable_host_name_gives_a_name_with_the_id() {
        for host in ["localhost", "(none)", "büro", "-x", "a b"] {
            assert_eq!(name_at_start(None, false, host), "node-2c940fe6", "{host}");
        }
        assert_eq!(with_id(&name_at_start(None, false, &"a".repeat(64)), NodeId(1)).len(), 64);
    }
}
