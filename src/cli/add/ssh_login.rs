//! `flockwork login --ssh` gets a token from the node of a host, and finds an address at which this machine can use it.

use std::net::SocketAddr;
use std::time::Duration;

use flockwork_model::invite::Token;
use tokio::time::Instant;

use super::command::{Destination, POLL_INTERVAL};
use super::host::Host;
use super::messages::RunningNode;
use super::ssh;
use crate::access::login::client_with;
use crate::client::known_nodes::MAX_ADDRESSES;
use crate::output::error::{Failure, Kind};
use crate::session::Session;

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
    let found = find_address((name, &options), own, &token).await;
    // On the host, these addresses mean the host itself.
    token.addresses.retain(|address| !address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback()));
    match found {
        Ok(address) if token.addresses.contains(&address) => {}
        Ok(address) => token.addresses.insert(0, address),
        Err(_) if !token.addresses.is_empty() && wait_until_accepted(&token).await.is_ok() => {}
        Err(failure) if own.ip().is_loopback() => {
            return Err(failure
                .with_hint(format!("it serves only its own machine: start it with `--http ADDRESS:{}`", own.port())));
        }
        Err(failure) => {
            let hint = "open that TCP port in the firewall of the host. flockwork connects to the hosts directly, and \
                        cannot use your SSH jump host";
            return Err(failure.with_hint(hint));
        }
    }
    Ok(token)
}

/// Adds the node of a host to the stored login, if there is room and the node accepts the token from this machine.
pub(super) async fn remember_node(session: &Session, host: Destination<'_>, node: &RunningNode) {
    let login_with_room = || session.state.login().filter(|login| login.addresses.len() < MAX_ADDRESSES);
    let (Some(login), Some(http)) = (login_with_room(), node.http) else { return };
    let Ok(address) = find_address(host, http, &login).await else { return };
    // Other hosts of the command may have changed the login meanwhile.
    if let Some(login) = login_with_room().filter(|now| now.id() == login.id() && !now.addresses.contains(&address)) {
        // Without the address, the login still has those of the other nodes.
        let _ = session.state.renew_login(&login, [login.addresses.clone(), vec![address]].concat());
    }
}

/// Returns an address at which a node accepts the token: `http`, or else the one that `ssh` dials, as behind NAT.
pub(super) async fn find_address(
    (host, options): Destination<'_>,
    http: SocketAddr,
    token: &Token,
) -> Result<String, Failure> {
    let port = http.port();
    let mut addresses = Vec::new();
    if !http.ip().is_loopback() && !http.ip().is_unspecified() {
        addresses.push(http.to_string());
    }
    if let Some(name) = ssh::host_name(host, options).await {
        addresses
            .push(name.parse().map_or_else(|_| format!("{name}:{port}"), |ip| SocketAddr::new(ip, port).to_string()));
    }
    addresses.dedup();
    let mut reasons = Vec::new();
    for address in addresses {
        match wait_until_accepted(&Token { addresses: vec![address.clone()], ..token.clone() }).await {
            Ok(()) => return Ok(address),
            Err(failure) => reasons.push(failure.message),
        }
    }
    let reasons = reasons.join("; ");
    Err(Failure::new(Kind::Failed, format!("the node runs, but this machine cannot reach its port {port}: {reasons}")))
}

async fn wait_until_accepted(token: &Token) -> Result<(), Failure> {
    let client = client_with(token)?;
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
