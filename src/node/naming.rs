//! Names a new node after its host, and adds the node's id if another member has that name.
//!
//! - A name from the options never changes. Neither does `node-ID`, the name of nodes up to version 0.2.0.
//! - A node that joins for the first time yields to every known member with its name, also to one that is down. Two
//!   nodes that join at once may both yield. A member that listened at the address of the new node does not count,
//!   because its machine was reinstalled.
//! - Two nodes can meet later, if both began alone or one had left the cluster. Then the one yields that started later.
//! - A node that has yielded takes the name when an operator forgets its holder. The name with the id still means it.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use flockwork_io::log::info;
use flockwork_io::store::Loaded;
use flockwork_model::id::NodeId;
use flockwork_model::member::{Member, NodeInfo, Status};
use flockwork_protocol::membership::Membership;

/// The longest part of a host name that is used. With the id, a name then has at most 64 characters.
const MAX_HOST_LENGTH: usize = 55;

/// The name of a running node. A run has at most two: with the id, and without. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct NodeName {
    at_start: String,
    replacement: Arc<OnceLock<String>>,
    is_replaced: Arc<AtomicBool>,
}

impl NodeName {
    pub(super) fn get(&self) -> &str {
        match self.replacement.get() {
            Some(name) if self.is_replaced.load(Ordering::Acquire) => name,
            Some(_) | None => &self.at_start,
        }
    }

    fn set(&self, name: String) -> String {
        let is_replaced = name != self.at_start;
        if is_replaced {
            self.replacement.get_or_init(|| name.clone());
        }
        self.is_replaced.store(is_replaced, Ordering::Release);
        name
    }
}

/// Decides whether a node keeps its name.
#[derive(Debug)]
pub(super) struct Naming {
    name: NodeName,
    claim: Claim,
    /// The name without the id.
    host: String,
    /// The other members with that name, at the last check that found any.
    last_namesakes: Vec<NodeId>,
    /// The epoch of the view at the last check, and whether an operator had forgotten the holder of the name. That reason
    /// can arrive after the removal, and begins no epoch.
    checked: Option<(u64, bool)>,
}

/// How firmly a node holds its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Claim {
    /// The name is that of the host, and the node has not served under it yet.
    Provisional,
    /// The name is that of the host.
    Established,
    /// The name is that of the host, with the id.
    Yielded,
    Final,
}

impl Naming {
    /// Selects the name at the start. `is_given` says that the options have a name, which the store has taken already.
    pub(super) fn new(loaded: &Loaded, is_given: bool, host: Option<&str>) -> Self {
        let identity = &loaded.identity;
        let host = host.and_then(name_of_host);
        let is_new = identity.last_cluster_addr.is_none() && loaded.members.is_empty() && loaded.records.is_empty();
        let (at_start, claim) = match (identity.name.clone(), host.clone()) {
            (Some(name), Some(host)) if name == host && !is_given => (name, Claim::Established),
            (Some(name), Some(host)) if identity.node.is_long_name(&host, &name) && !is_given => (name, Claim::Yielded),
            (Some(name), _) => (name, Claim::Final),
            (None, Some(host)) if is_new => (host, Claim::Provisional),
            (None, _) => (with_id("node", identity.node), Claim::Final),
        };
        let name = NodeName { at_start, replacement: Arc::default(), is_replaced: Arc::default() };
        Self { name, claim, host: host.unwrap_or_default(), last_namesakes: Vec::new(), checked: None }
    }

    pub(super) fn name(&self) -> NodeName {
        self.name.clone()
    }

    /// Returns the new name, if the node must change it now. `has_conflict` says that the node cannot serve.
    pub(super) fn poll_new_name(
        &mut self,
        membership: &Membership,
        listens_at: impl Fn(&NodeInfo) -> SocketAddr,
        has_conflict: bool,
    ) -> Option<String> {
        let is_dismissed = |node: &NodeId| membership.dismissed().contains_key(node);
        let is_vacated = self.claim == Claim::Yielded && self.last_namesakes.iter().any(is_dismissed);
        let state = Some((membership.view_epoch(), is_vacated));
        if self.claim == Claim::Final || std::mem::replace(&mut self.checked, state) == state && !has_conflict {
            return None;
        }
        let me = membership.me();
        let is_namesake = |other: &&Member| other.info.node != me.node && other.info.name == self.host;
        let namesakes: Vec<&Member> = membership.view().values().filter(is_namesake).collect();
        if !namesakes.is_empty() {
            self.last_namesakes = namesakes.iter().map(|other| other.info.node).collect();
        }
        let is_elsewhere = |other: &&Member| listens_at(&other.info) != me.cluster_addr;
        let yields = match self.claim {
            Claim::Provisional => namesakes.iter().any(|other| has_conflict || is_elsewhere(other)),
            Claim::Established => has_conflict && namesakes.iter().any(|other| has_precedence(other, me)),
            Claim::Yielded if is_vacated && namesakes.is_empty() && !self.has_rival(membership) => {
                info!(
                    name = self.host.as_str(),
                    "the member with the name of this host is forgotten, so this node takes it"
                );
                self.claim = Claim::Established;
                return Some(self.name.set(self.host.clone()));
            }
            Claim::Yielded | Claim::Final => return None,
        };
        if yields {
            let name = with_id(&self.host, me.node);
            info!(name, "another member has the name of this host, so this node adds its id");
            self.claim = Claim::Yielded;
            return Some(self.name.set(name));
        }
        if !me.status.is_starting() {
            self.claim = Claim::Established;
        }
        None
    }

    /// Whether another live node has yielded the name too.
    fn has_rival(&self, membership: &Membership) -> bool {
        let mut live = membership.view().values().filter(|member| member.is_live()).map(|member| &member.info);
        live.any(|info| info.node != membership.me().node && info.node.is_long_name(&self.host, &info.name))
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
    use std::time::Duration;

    use super::*;
    use flockwork_io::store::Identity;
    use flockwork_model::config::{Config, Profile};
    use flockwork_model::id::Generation;
    use flockwork_model::member::{AbsentMember, AbsentMembers};
    use flockwork_model::resources::Resources;
    use flockwork_model::time::{Moment, Now, Timestamp};

    const ME: NodeId = NodeId(0x2c94_0fe6);

    fn naming_at_start(stored: Option<&str>, has_run: bool, host: &str) -> Naming {
        let identity = Identity {
            node: ME,
            name: stored.map(str::to_owned),
            generation: Generation(1),
            last_cluster_addr: has_run.then(|| "127.0.0.1:7071".parse().unwrap()),
        };
        let (records, known_at, blobs, members, damaged) = (vec![], BTreeMap::new(), vec![], vec![], vec![]);
        let loaded = Loaded { identity, records, known_at, blobs, members, damaged, was_running: false };
        Naming::new(&loaded, false, Some(host))
    }

    fn name_at_start(stored: Option<&str>, has_run: bool, host: &str) -> String {
        naming_at_start(stored, has_run, host).name().get().to_owned()
    }

    #[test]
    fn name_returns_if_the_reason_for_a_removal_arrives_after_it() {
        let mut now = Now { moment: Moment::START, wall: Timestamp(1_700_000_000_000) };
        let mut naming = naming_at_start(Some("desk-2c940fe6"), true, "desk");
        let mut poll = |membership: &Membership| naming.poll_new_name(membership, |info| info.cluster_addr, false);
        let (me, mut witness) = (NodeInfo::sample(ME.0), NodeInfo::sample(2));
        let holder = NodeInfo { name: "desk".to_owned(), ..NodeInfo::sample(3) };
        let config = Config { cluster: me.cluster.clone(), ..Config::new(Profile::Local, Resources::default()) };
        let mut membership = Membership::new(now, &config, me, Vec::new(), 1);
        membership.handle_node_infos(now, vec![witness.clone()]);
        let down = vec![AbsentMember { info: holder.clone(), gone_for: Duration::ZERO }];
        membership.handle_absent_members(now, AbsentMembers { down, forgotten: Vec::new() });
        assert_eq!(poll(&membership), None);

        let forgotten = vec![(holder.node, holder.generation, holder.incarnation)];
        membership.handle_absent_members(now, AbsentMembers { down: Vec::new(), forgotten });
        assert_eq!(poll(&membership), None, "the holder may only have been down for long");

        let epoch = membership.view_epoch();
        witness.dismissed.insert(holder.node, (holder.generation, holder.incarnation));
        membership.handle_node_infos(now, vec![witness]);
        now.moment = now.moment + config.timing.probe_interval;
        membership.handle_timeout(now);
        assert_eq!((membership.view_epoch(), poll(&membership)), (epoch, Some("desk".to_owned())));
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
