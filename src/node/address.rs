//! Finds out at the start whether other machines can dial the node, and follows a change of the machine's address.
//!
//! Neither happens if the user has named the address with `advertise`. A node on loopback follows no change. If its cluster
//! has other machines, it counts as a node that cannot be dialled, because its address means another node there.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use rand::seq::IteratorRandom;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::handle::Handle;
use flockwork_io::datagram::Datagrams;
use flockwork_io::gossip::Gossip;
use flockwork_io::log::{info, warn};
use flockwork_io::names::look_up;
use flockwork_io::routes::{has_address, own_ip_towards};
use flockwork_io::store::Loaded;
use flockwork_io::transport::{Dialled, Transport, TransportConfig, ask_announced_addr, ask_to_be_dialled};
use flockwork_model::reach::{Reach, node_of_alias};
use flockwork_protocol::snapshot::Snapshot;

/// The number of known members that are asked to dial this node.
const ASKED_MEMBERS: usize = 4;
/// How long a seed or member may take to accept the question: at the first start, and if the last start gives an answer.
const FIRST_TIMEOUT: Duration = Duration::from_secs(3);
const LATER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time between two checks whether the machine still has the address.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the reach of a node that listens at `bound`, if other machines cannot dial it there. Without a verdict of a
/// member, that of the last start holds.
pub(super) async fn check(bound: SocketAddr, seeds: &[String], loaded: &Loaded) -> Option<Reach> {
    if bound.ip().is_loopback() {
        return may_meet_other_machines(seeds, loaded).await.then(|| on_loopback(bound));
    }
    let last = loaded.identity.last_cluster_addr;
    let within = if last.is_some() { LATER_TIMEOUT } else { FIRST_TIMEOUT };
    let members = loaded.members.iter().filter(|member| member.node != loaded.identity.node);
    let dialled = members.map(|member| member.cluster_addr).filter(|addr| node_of_alias(*addr).is_none());
    let mut asked = dialled.sample(&mut rand::rng(), ASKED_MEMBERS);
    // A new node has no earlier verdict, so it also waits for a slow lookup.
    let found = resolve(seeds, if last.is_some() { within } else { Duration::MAX }).await;
    asked.extend(found.into_iter().filter(|addr| addr.is_ipv4() == bound.is_ipv4()));
    asked.retain(|addr| addr.ip() != bound.ip());
    asked.sort_unstable();
    asked.dedup();
    let (router, cause) = match ask_to_be_dialled(bound, &asked, within).await {
        Some(Dialled::Reached) => return None,
        Some(Dialled::Blocked) => (None, format!("a member could not connect to {bound}")),
        Some(Dialled::Translated(router)) => {
            (Some(router), format!("a member sees it as {router}, and not as {}", bound.ip()))
        }
        None => (last.and_then(node_of_alias).map(|_| None)?, "it was so at the last start".to_owned()),
    };
    info!(cause, "this node cannot be dialled, so it keeps its own links open");
    Some(Reach { listens_at: bound, first_ip: bound.ip(), router, hubs: Vec::new() })
}

/// Returns the reach of a new node on loopback whose seed, also on loopback, announces itself to other machines.
pub(super) async fn check_local_seeds(transport: &TransportConfig, seeds: &[String]) -> Option<Reach> {
    let own = Some(transport.hello.cluster_addr).filter(|own| own.ip().is_loopback())?;
    let others = resolve(seeds, FIRST_TIMEOUT).await.into_iter().filter(|seed| *seed != own);
    let announced = join_all(others.map(|seed| ask_announced_addr(transport, seed, LATER_TIMEOUT))).await;
    announced.iter().flatten().any(|addr| !addr.ip().is_loopback()).then(|| on_loopback(own))
}

fn on_loopback(bound: SocketAddr) -> Reach {
    Reach { listens_at: bound, first_ip: bound.ip(), router: None, hubs: Vec::new() }
}

async fn resolve(seeds: &[String], within: Duration) -> Vec<SocketAddr> {
    let resolved = join_all(seeds.iter().map(|seed| timeout(within, look_up(seed)))).await;
    resolved.into_iter().filter_map(|found| found.ok()?.ok()).flatten().collect()
}

/// Whether a seed or a known member is outside loopback, or whether only names without an address are known.
async fn may_meet_other_machines(seeds: &[String], loaded: &Loaded) -> bool {
    let members = loaded.members.iter().filter(|member| member.node != loaded.identity.node);
    let mut known: Vec<SocketAddr> =
        members.map(|member| member.cluster_addr).filter(|addr| node_of_alias(*addr).is_none()).collect();
    known.extend(resolve(seeds, FIRST_TIMEOUT).await);
    if known.is_empty() {
        return !seeds.is_empty();
    }
    known.iter().any(|addr| !addr.ip().is_loopback() && !addr.ip().is_unspecified())
}

/// Moves the node to the machine's new address whenever its present one is gone. `bound` is the address of its start,
/// which it takes again if that returns. Never returns.
pub(super) async fn follow(bound: SocketAddr, transport: Transport, gossip: Gossip, handle: Handle) {
    let first_reach = transport.own_reach();
    let (mut present, mut _listening) = (bound.ip(), CancellationToken::new().drop_guard());
    loop {
        sleep(CHECK_INTERVAL).await;
        let next = if has_address(bound) {
            bound.ip()
        } else if has_address(SocketAddr::new(present, 0)) {
            present
        } else {
            successor(SocketAddr::new(present, bound.port()), &gossip).unwrap_or(present)
        };
        if next == present {
            continue;
        }
        let (listens_at, stop) = (SocketAddr::new(next, bound.port()), CancellationToken::new());
        let reach = if listens_at == bound {
            first_reach.clone()
        } else {
            match TcpListener::bind(listens_at).await {
                Ok(listener) => transport.accept_on(listener, stop.clone()),
                Err(error) => {
                    warn!(%listens_at, %error, "cannot listen at the new address: others must use its hubs");
                }
            }
            Some(Reach { listens_at, first_ip: bound.ip(), router: None, hubs: Vec::new() })
        };
        info!(from = %present, to = %next, "the address of this machine has changed");
        (present, _listening) = (next, stop.drop_guard());
        transport.reconnect_all();
        gossip.set_reach(reach).await;
        // The HTTP server moves with the next snapshot. If the loop is too busy now, its timer makes one.
        let _ = handle.fresh_snapshot().await;
    }
}

/// The address from which the machine now reaches a member, or the network of its address `gone`.
fn successor(gone: SocketAddr, gossip: &Gossip) -> Option<IpAddr> {
    let infos = gossip.shared_infos().borrow().clone();
    let members = infos.iter().map(|info| info.cluster_addr).filter(|addr| node_of_alias(*addr).is_none());
    members.chain([gone]).filter_map(own_ip_towards).find(|ip| !ip.is_loopback())
}

/// Adds the path to each member to a snapshot, and replaces addresses at which nothing listens by the real ones.
pub(super) fn add_paths(snapshot: &mut Snapshot, transport: &Transport, datagrams: &Datagrams) {
    for (node, member) in &snapshot.view {
        let addr = member.info.cluster_addr;
        snapshot.paths.insert(*node, transport.path_to(*node, addr, datagrams.are_blocked(addr)));
    }
    for info in snapshot.view.values_mut().map(|member| &mut member.info).chain([&mut snapshot.node_info]) {
        if let Some(reach) = transport.reach_of(info.node, info.cluster_addr) {
            info.hides_alias = !info.can_be_dialled();
            (info.cluster_addr, info.http_addr) = (reach.listens_at, reach.present(info.http_addr));
        }
    }
}
