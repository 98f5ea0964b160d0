//! `flockwork login --ssh` gets a token from the node of a host, and finds a way on which this machine can use it.

use std::net::SocketAddr;
use std::time::Duration;

use flockwork_client::http::Client;
use flockwork_client::http::known_nodes::{MAX_ADDRESSES, is_loopback};
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::session::Session;
use flockwork_client::settings::ssh_hosts::{SshHost, SshHosts, Way};
use flockwork_model::invite::Token;
use tokio::time::Instant;

use super::command::{Destination, POLL_INTERVAL};
use super::host::Host;
use super::messages::RunningNode;
use super::ssh;
use crate::stored_login::client_with;

/// How long a node that is alive may take to learn the token.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a token with the role `admin`, which the user could also create in a shell on that host.
pub(crate) async fn token_of(session: &Session, name: &str) -> Result<Token, Failure> {
    let mut host = Host::open_all(session, &[name.to_owned()]).await?.remove(0)?;
    let token = host.admin_token().await;
    host.close().await;
    let mut token = token?;
    let own = token.addresses.first().and_then(|address| address.parse::<SocketAddr>().ok());
    let Some(own) = own else { return Ok(token) };
    let options = session.state.ssh_options().remove(name).unwrap_or_default();
    // On the host, these addresses mean the host itself.
    token.addresses.retain(|address| !is_loopback(address));
    match reach((name, &options), own, &token).await {
        Ok(address) if token.addresses.contains(&address) => {}
        Ok(address) => token.addresses.insert(0, address),
        Err(_) if !token.addresses.is_empty() && wait_until_accepted(client_with(&token)?).await.is_ok() => {}
        Err(failure) => return Err(failure),
    }
    Ok(token)
}

/// Adds the node of a host to the stored login, if there is room.
pub(super) async fn remember_node(session: &Session, host: Destination<'_>, node: &RunningNode) {
    let (Some(login), Some(http)) = (session.state.login(), node.http) else { return };
    let Ok(address) = remember_host(host, http, &login).await else { return };
    // Other hosts of the command may have changed the login meanwhile.
    let login = session.state.login().filter(|now| now.id() == login.id() && now.addresses.len() < MAX_ADDRESSES);
    if let Some(login) = login.filter(|login| !login.addresses.contains(&address)) {
        // Without the address, the login still has those of the other nodes.
        let _ = session.state.renew_login(&login, [login.addresses.clone(), vec![address]].concat());
    }
}

/// Returns the address for the login, after the node has accepted the token: directly, or else through SSH.
pub(super) async fn reach(host: Destination<'_>, http: SocketAddr, token: &Token) -> Result<String, Failure> {
    let addresses = addresses_of(host, http).await;
    let direct = find_direct(&addresses, token).await;
    let address = direct.unwrap_or(&addresses[0]);
    store_host(host, address, token, Some(if direct.is_some() { Way::Direct } else { Way::Ssh }))?;
    if direct.is_none() {
        wait_until_accepted(client_at(address, token)?).await.map_err(|failure| {
            let message =
                format!("the node runs, but this machine cannot reach its port {}: {}", http.port(), failure.message);
            Failure::new(Kind::Failed, message)
        })?;
    }
    Ok(address.clone())
}

/// Like [`reach`] for a further host. That needs no proof, because SSH has just worked there.
pub(super) async fn remember_host(host: Destination<'_>, http: SocketAddr, token: &Token) -> Result<String, Failure> {
    let addresses = addresses_of(host, http).await;
    let has_choice = addresses.len() > 1 && SshHosts::read(token.cluster).way == Way::Direct;
    let direct = if has_choice { find_direct(&addresses, token).await } else { None };
    let address = direct.unwrap_or(&addresses[0]);
    store_host(host, address, token, None)?;
    Ok(address.clone())
}

fn store_host((name, options): Destination<'_>, address: &str, token: &Token, way: Option<Way>) -> Result<(), Failure> {
    let stored = SshHosts::update(token.cluster, |stored| {
        stored.hosts.retain(|(known, _)| known != address);
        stored.hosts.push((address.to_owned(), SshHost::new(name, options)));
        stored.way = way.unwrap_or(stored.way);
    });
    stored.map_err(|error| Failure::internal(format!("cannot store the host: {error}")))
}

/// Returns at least one address that a node may have for this machine: `http`, and the one that `ssh` dials, as behind NAT.
async fn addresses_of((host, options): Destination<'_>, http: SocketAddr) -> Vec<String> {
    let port = http.port();
    let mut addresses = Vec::new();
    if !http.ip().is_loopback() && !http.ip().is_unspecified() {
        addresses.push(http.to_string());
    }
    if let Some(name) = ssh::host_name(host, options).await {
        let name = if name == "localhost" { "127.0.0.1" } else { name.as_str() };
        addresses
            .push(name.parse().map_or_else(|_| format!("{name}:{port}"), |ip| SocketAddr::new(ip, port).to_string()));
    }
    if addresses.is_empty() {
        addresses.push(http.to_string());
    }
    addresses.dedup();
    addresses
}

async fn find_direct<'a>(addresses: &'a [String], token: &Token) -> Option<&'a String> {
    for address in addresses {
        if wait_until_accepted(client_at(address, token).ok()?.only_direct()).await.is_ok() {
            return Some(address);
        }
    }
    None
}

fn client_at(address: &str, token: &Token) -> Result<Client, Failure> {
    client_with(&Token { addresses: vec![address.to_owned()], ..token.clone() })
}

async fn wait_until_accepted(client: Client) -> Result<(), Failure> {
    let deadline = Instant::now() + TOKEN_TIMEOUT;
    loop {
        match client.tokens().await {
            Err(failure) if failure.kind == Kind::Refused && Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            answer => return answer.map(drop),
        }
    }
}
