//! Replaces the addresses of a starting node that would keep it out of its cluster.
//!
//! - A node that knows members on other machines does not listen on loopback by default. This also covers the data
//!   directories of version 0.2.0, which have no remembered options.
//! - If the machine no longer has a remembered address, the node listens for members on the address that reaches them.
//!   The address for clients follows if it was the same one, and else becomes loopback. The ports stay.
//! - An address that the user gives for this start stays. So do the addresses of an insecure node: everyone who reaches it
//!   can run commands.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use flockwork_io::store::LastAddresses;
use flockwork_model::reach::node_of_alias;

use super::options::NodePlan;
use crate::access::invites::own_address_towards;
use crate::output::error::{Failure, Kind};
use crate::output::render::note;
use crate::settings::config::{Setting, Source};

/// Changes the addresses in `plan` where that is needed, and tells the user.
pub(super) fn adapt(plan: &mut NodePlan) -> Result<(), Failure> {
    let (old_http, old_listen) = (plan.http.value, plan.listen.value);
    adapt_listen(plan)?;
    if !plan.insecure.value && was_lost(&plan.http) {
        let follows = old_http.ip() == old_listen.ip();
        plan.http.value.set_ip(if follows { plan.listen.value.ip() } else { Ipv4Addr::LOCALHOST.into() });
        note_replaced("http", old_http, plan.http.value);
    }
    Ok(())
}

fn adapt_listen(plan: &mut NodePlan) -> Result<(), Failure> {
    let (is_secure, old) = (!plan.insecure.value, plan.listen.value);
    let is_lost = is_secure && was_lost(&plan.listen);
    if !is_lost && !plan.is_on_loopback_by_default {
        return Ok(());
    }
    let last = LastAddresses::read(&plan.data_dir.value);
    let members = last.iter().flat_map(|last| &last.members).filter(|member| !member.ip().is_loopback());
    let members = members.filter(|member| node_of_alias(**member).is_none());
    let members: Vec<String> = members.map(SocketAddr::to_string).collect();
    if is_lost {
        if plan.advertise.source == Source::Remembered && plan.advertise.value == Some(old.ip().to_string()) {
            plan.advertise.value = None;
        }
        let advertised = plan.advertise.value.iter().map(|host| format!("{host}:{}", old.port())).collect();
        let others = [advertised, members, plan.seeds.value.clone(), vec![old.to_string()]].concat();
        plan.listen.value.set_ip(address_towards(&others)?);
        note_replaced("listen", old, plan.listen.value);
    } else if !members.is_empty() && is_secure {
        let own = last.and_then(|last| last.own).filter(|own| !own.ip().is_loopback());
        let port = own.filter(|_| plan.listen.source == Source::Default).unwrap_or(old).port();
        let ip = own.map(|own| own.ip()).filter(|ip| !is_gone(SocketAddr::new(*ip, 0)));
        plan.listen.value = SocketAddr::new(ip.map_or_else(|| address_towards(&members), Ok)?, port);
        note(&format!("this node knows members on other machines, so it listens on {}", plan.listen.value));
    } else if !members.is_empty() {
        note(&format!("warning: the members on other machines cannot reach {old}: give this insecure node --listen"));
    }
    Ok(())
}

fn was_lost(setting: &Setting<SocketAddr>) -> bool {
    setting.source == Source::Remembered && is_gone(setting.value)
}

fn note_replaced(option: &str, old: SocketAddr, new: SocketAddr) {
    note(&format!("this machine no longer has the address {}, so --{option} is {new}", old.ip()));
}

fn is_gone(mut address: SocketAddr) -> bool {
    address.set_port(0);
    UdpSocket::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Returns the address from which this machine reaches one of `others`. The error is no usage error, so systemd tries again.
fn address_towards(others: &[String]) -> Result<IpAddr, Failure> {
    others.iter().filter_map(|other| own_address_towards(other)).find(|own| !own.is_loopback()).ok_or_else(|| {
        Failure::new(Kind::Failed, "this machine has no route to the other nodes of its cluster")
            .with_hint("try again when the network is up, or name an address with --listen")
    })
}
