//! Chooses the addresses of a new node on a host of `flockwork add --new-cluster`.
//!
//! - A node listens on the address that reaches the members in its invite. So the invite of the first node names that
//!   node itself, by its address towards the other hosts.
//! - If SSH has arrived at another address, the node serves clients there: the user's machine is in that network.
//! - A host in `--listen`, and any `--http`, have precedence.

use std::net::{IpAddr, SocketAddr};

use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::settings::config::Source;
use flockwork_io::routes::{has_address, main_ip, own_ip_towards};
use serde_json::Value;

use super::launcher::parse_invite;
use super::service_files::ServiceSettings;

/// Returns the address at which this SSH connection has arrived, if other machines can use it.
pub(super) fn ssh_ip() -> Option<IpAddr> {
    // A link-local address names its interface, and so is no `IpAddr`.
    let ip: IpAddr = std::env::var("SSH_CONNECTION").ok()?.split(' ').nth(2)?.parse().ok()?;
    Some(ip.to_canonical()).filter(|ip| is_in_network(*ip) && has_address(SocketAddr::new(*ip, 0)))
}

/// Completes `settings`, of which `shown` is the result of `config show`. `hosts` has the SSH addresses of all hosts.
pub(super) fn choose(settings: &mut ServiceSettings, shown: &Value, hosts: &[IpAddr]) -> Result<(), Failure> {
    let Some(mut invite) = parse_invite(&settings.invite)? else { return Ok(()) };
    let mut listen: SocketAddr = serde_json::from_value(shown["listen"]["value"].clone())?;
    let mut http: SocketAddr = serde_json::from_value(shown["http"]["value"].clone())?;
    if invite.addresses.is_empty() {
        if !is_in_network(listen.ip()) {
            listen.set_ip(own_ip_among(hosts)?);
        }
        http.set_ip(listen.ip());
        invite.addresses.push(listen.to_string());
        settings.invite = invite.to_string();
    }
    // The option pins the address, and providers change the prefixes of IPv6.
    if let Some(ip @ IpAddr::V4(_)) = ssh_ip()
        && ip != http.ip()
        && shown["http"]["source"] == Source::Default.to_string()
    {
        settings.defaults.push(format!("--http={ip}:{}", http.port()));
    }
    Ok(())
}

/// Returns the address from which this machine reaches most of the other hosts. In a tie, that of SSH has precedence.
fn own_ip_among(hosts: &[IpAddr]) -> Result<IpAddr, Failure> {
    let own = ssh_ip();
    let others = hosts.iter().filter(|ip| Some(**ip) != own);
    let sources: Vec<IpAddr> = others.filter_map(|ip| own_ip_towards(SocketAddr::new(*ip, 1))).collect();
    let rank = |ip: &IpAddr| (sources.iter().filter(|source| *source == ip).count(), Some(*ip) == own);
    sources.iter().copied().max_by_key(rank).or(own).or_else(main_ip).ok_or_else(|| {
        Failure::new(Kind::Failed, "neither SSH nor a default route shows the address of the host").with_hint(
            "start the cluster with only this host and `-- --listen ADDRESS:7071`, and then add the other hosts",
        )
    })
}

fn is_in_network(ip: IpAddr) -> bool {
    !ip.is_loopback() && !ip.is_unspecified()
}
