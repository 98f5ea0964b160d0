//! Finds out why no seed address answers, for a node that has not reached any other member.
//!
//! Such a node serves alone, because availability comes first. This is right for the first node of a cluster, but wrong
//! if a seed address was mistyped. So the node warns until it has reached a member:
//!
//! - A seed address of this node itself does not count.
//! - The reason for each address is the result of a call to it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use flockwork_io::names::look_up;
use flockwork_io::transport::{Listener, TransportConfig, ask_who_listens};
use flockwork_model::member::NodeInfo;
use flockwork_protocol::verdict::SeedSearch;

/// How long to wait for the answer of an IP address, and for a name lookup that delays the first output of a node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long gossip may take to reach a seed that has just answered over TCP.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum time between two checks. The first check comes after `join_grace`, and the time doubles with each
/// further one.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of known members that are called in addition to the seeds.
const MAX_MEMBERS: usize = 8;

/// An address through which a node has not reached its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Unreached {
    /// The address of a seed or of a known member.
    pub address: String,
    /// What the node has observed there, for example "connection refused".
    pub cause: String,
    /// Whether a node of the cluster has answered. Its list of members may still arrive.
    #[serde(skip)]
    pub has_answered: bool,
    #[serde(skip)]
    is_resolved: bool,
}

impl std::fmt::Display for Unreached {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{} {}", self.address, if self.is_resolved { ":" } else { "" }, self.cause)
    }
}

/// The seed addresses that do not answer. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Seeds {
    search: watch::Receiver<SeedSearch>,
    addresses: Vec<String>,
    transport: TransportConfig,
}

impl Seeds {
    /// Starts to check `seeds` in a task of `tracker`, for the first time after `join_grace`. `node_infos` has the node
    /// infos that gossip received.
    pub(super) fn watch(
        seeds: Vec<String>,
        transport: TransportConfig,
        mut node_infos: watch::Receiver<Arc<Vec<NodeInfo>>>,
        join_grace: Duration,
        tracker: &TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        let (found, search) = watch::channel(if seeds.is_empty() { SeedSearch::Done } else { SeedSearch::Calling });
        let own = transport.hello.node;
        let this = Self { search, addresses: seeds.clone(), transport: transport.clone() };
        let checks = async move {
            if seeds.is_empty() {
                return;
            }
            let mut interval = join_grace;
            loop {
                let other_member = node_infos.wait_for(|infos| infos.iter().any(|info| info.node != own));
                let Err(_) = timeout(interval, other_member).await else { break };
                let silent = join_all(seeds.iter().map(|seed| check(seed, &transport, MAX_CHECK_INTERVAL))).await;
                let causes: Vec<String> = silent.iter().flatten().map(Unreached::to_string).collect();
                if causes.is_empty() {
                    break;
                }
                // A seed that has just started answers over TCP before it answers gossip.
                let other_member = node_infos.wait_for(|infos| infos.iter().any(|info| info.node != own));
                let Err(_) = timeout(GOSSIP_TIMEOUT, other_member).await else { break };
                found.send_replace(SeedSearch::Unanswered(causes));
                interval = (interval * 2).min(MAX_CHECK_INTERVAL);
            }
            found.send_replace(SeedSearch::Done);
        };
        tracker.spawn(async move { stop.run_until_cancelled(checks).await });
        this
    }

    /// Calls the seeds and the first of `members` now, and returns the result for each.
    pub(super) async fn check_with(&self, members: Vec<SocketAddr>) -> Vec<Unreached> {
        let mut addresses = Vec::new();
        for address in self.addresses.iter().cloned().chain(members.iter().take(MAX_MEMBERS).map(ToString::to_string)) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        join_all(addresses.iter().map(|address| check(address, &self.transport, ANSWER_TIMEOUT)))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    pub(super) fn search(&self) -> SeedSearch {
        self.search.borrow().clone()
    }

    /// Each seed address that has not answered, with the reason.
    fn unanswered(&self) -> Vec<String> {
        match self.search() {
            SeedSearch::Unanswered(causes) => causes,
            SeedSearch::Calling | SeedSearch::Done => Vec::new(),
        }
    }

    /// The number of seed addresses that have not answered. 0 once the node has reached any member.
    pub(super) fn count_unanswered(&self) -> usize {
        self.unanswered().len()
    }

    /// A warning for users that names each seed address without an answer.
    pub(super) fn warning(&self) -> Option<String> {
        let unanswered = self.unanswered();
        (!unanswered.is_empty()).then(|| {
            format!(
                "no seed has answered, so this node is a cluster of its own until one does: {}",
                unanswered.join("; ")
            )
        })
    }
}

/// Calls an address, and returns what happens. `None` if it belongs to this node itself.
async fn check(address: &str, transport: &TransportConfig, lookup_timeout: Duration) -> Option<Unreached> {
    let unresolved = |cause| Unreached { address: address.to_owned(), cause, has_answered: false, is_resolved: false };
    let resolved = |cause, has_answered| Unreached { has_answered, is_resolved: true, ..unresolved(cause) };
    let found: Vec<SocketAddr> = match timeout(lookup_timeout, look_up(address)).await {
        Ok(Ok(found)) => found,
        Ok(Err(error)) => return Some(unresolved(format!("cannot be resolved ({error})"))),
        Err(_) => return Some(unresolved("cannot be resolved in time".to_owned())),
    };
    let mut cause = "has no address".to_owned();
    for answer in join_all(found.iter().map(|addr| ask_who_listens(transport, *addr, ANSWER_TIMEOUT))).await {
        cause = match answer {
            Listener::Itself => return None,
            Listener::Node(_) => {
                return Some(resolved("a node answers, but has not sent its members".to_owned(), true));
            }
            Listener::Duplicate => "another process with the id of this node answers".to_owned(),
            Listener::NoPeer(reason) | Listener::NotAdmitted(reason) => reason,
        };
    }
    Some(resolved(cause, false))
}
