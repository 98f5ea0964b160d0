//! Keeps the addresses in the stored login current, so that the login outlives the nodes that its token named.
//!
//! - The client asks for the nodes after its first answer: if that came from another address than the first, or if the
//!   list is older than [`MAX_AGE`].
//! - `flockwork add` and `flockwork uninstall` change the list at once.
//! - An address is only a hint. Each node must still prove that it belongs to the cluster before it gets the token.
//! - A failure changes nothing, and the command continues.

use std::net::SocketAddr;
use std::time::Duration;

use flockwork_model::invite::Token;
use flockwork_views::{NodeView, NodesView};
use rand::seq::SliceRandom;

use super::{Client, Request, address_in, read_body};
use crate::settings::state::StateFolder;

/// The most addresses in a login, unless its token named more.
pub const MAX_ADDRESSES: usize = 8;
/// How long the stored addresses count as current.
const MAX_AGE: Duration = Duration::from_secs(60);
/// How long a command waits for the list of nodes.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The login from which a client has its addresses, in the same order.
#[derive(Debug)]
pub(super) struct StoredLogin {
    pub(super) token: Token,
    pub(super) state: StateFolder,
}

impl Client {
    /// Renews the addresses of the stored login if that is due. The address with the index `at` has just answered.
    pub(super) async fn learn_nodes(&self, at: usize) {
        let base = &self.bases[at];
        let Some(StoredLogin { token, state }) = self.stored_login.as_ref().filter(|_| base.starts_with("https://"))
        else {
            return;
        };
        if at == 0 && state.age_of_login_addresses().is_some_and(|age| age < MAX_AGE) {
            return;
        }
        let mut live = self.live_addresses(base).await.unwrap_or_default();
        // The clients of a large cluster spread over its nodes.
        live.shuffle(&mut rand::rng());
        // Without the file, the next command only begins with the old addresses again.
        let _ = state.renew_login(token, renewed(&token.addresses, Some(at), &live));
    }

    /// Moves these nodes to the front of the stored login, because the others are about to leave.
    pub fn prefer_in_login(&self, staying: &[NodeView]) {
        let Some(StoredLogin { token, state }) = &self.stored_login else { return };
        // The first answer may have changed the addresses.
        if let Some(login) = state.login().filter(|login| login.id() == token.id()) {
            let _ = state.renew_login(&login, renewed(&login.addresses, None, &addresses_of_live(staying)));
        }
    }

    async fn live_addresses(&self, base: &str) -> Option<Vec<SocketAddr>> {
        let response = self.send(base, &Request::get("/v1/nodes"), Some(LIST_TIMEOUT)).await.ok()?;
        let NodesView { nodes, .. } = serde_json::from_slice(&read_body(response).await.ok()?).ok()?;
        Some(addresses_of_live(&nodes))
    }
}

fn addresses_of_live(nodes: &[NodeView]) -> Vec<SocketAddr> {
    let address = |node: &NodeView| {
        let http: SocketAddr = node.addresses.http.parse().ok()?;
        // A node on another machine has a loopback address if only that machine can use it.
        (!http.ip().is_loopback() || is_loopback(&node.addresses.cluster)).then_some(http)
    };
    nodes.iter().filter(|node| node.is_live()).filter_map(address).collect()
}

/// Returns the new list: the address that has answered, host names, live nodes, and then the other known addresses.
///
/// Nodes report no host names, and a name may be the only way into their network. The other addresses stay while there is
/// room, because their nodes may return.
fn renewed(known: &[String], answered: Option<usize>, live: &[SocketAddr]) -> Vec<String> {
    // A loopback address is that of this machine only if the whole cluster is here.
    let is_here = known.iter().all(|address| is_loopback(address));
    let live = live.iter().filter(|address| is_here || !address.ip().is_loopback());
    let mut live: Vec<String> = live.map(SocketAddr::to_string).collect();
    live.sort_by_key(|address| known.iter().position(|old| old == address).unwrap_or(usize::MAX));
    let names = known.iter().filter(|address| address_in(address).parse::<SocketAddr>().is_err());
    let mut all: Vec<String> = Vec::new();
    for address in answered.and_then(|at| known.get(at)).into_iter().chain(names).chain(&live).chain(known) {
        if all.len() < MAX_ADDRESSES.max(known.len()) && all.iter().all(|kept| address_in(kept) != address_in(address))
        {
            all.push(address.clone());
        }
    }
    all
}

pub fn is_loopback(address: &str) -> bool {
    address_in(address).parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_nodes_replace_old_addresses_but_no_names() {
        let known = ["10.0.0.1:1", "gate.example:1", "10.0.0.2:1"].map(str::to_owned);
        let live = ["127.0.0.1:1", "10.0.0.3:1", "10.0.0.2:1"].map(|text| text.parse().unwrap());
        assert_eq!(renewed(&known, Some(2), &live), ["10.0.0.2:1", "gate.example:1", "10.0.0.3:1", "10.0.0.1:1"]);
        let many: Vec<SocketAddr> = (2..30).map(|host| SocketAddr::from(([10, 0, 0, host], 1))).collect();
        let list = renewed(&known, Some(2), &many);
        assert!(list.len() == MAX_ADDRESSES && !list.contains(&known[0]) && list.contains(&known[1]), "{list:?}");
    }

    #[test]
    fn staying_node_enters_a_login_that_is_full_of_leaving_ones() {
        let known: Vec<String> = (0..MAX_ADDRESSES).map(|host| format!("10.0.0.{host}:1")).collect();
        assert_eq!(renewed(&known, None, &["10.0.1.1:1".parse().unwrap()])[0], "10.0.1.1:1");
    }
}
