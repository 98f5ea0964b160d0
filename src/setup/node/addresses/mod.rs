//! Collects the facts for the address [`rule`] from the machine, and puts the result into the plan of a node.

mod rule;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::note;
use flockwork_client::settings::config::{Setting, Source};
use flockwork_client::signals::interrupts::Interrupts;
use flockwork_io::routes::{has_address, main_ip, network_cards, own_ip_towards};
use flockwork_io::store::LastAddresses;
use flockwork_model::reach::node_of_alias;

pub(super) use self::rule::Findings;
use self::rule::{AddressFacts, Addresses, Contact, LastStart, NoAddress, Route, Unroutable, Wanted};
use super::options::{NodePlan, unresolved};

/// The time between two searches for a route.
const ROUTE_INTERVAL: Duration = Duration::from_secs(1);

/// Sets the addresses of a node that starts now, and tells the user. The node waits for its network.
pub(super) async fn choose(plan: &mut NodePlan, until_stdin_closes: bool) -> Result<(), Failure> {
    let mut chosen = apply_rule(plan, LastAddresses::read(&plan.settings.data_dir.value));
    if let Some(awaited) = awaited_route(&chosen) {
        let mut interrupts = Interrupts::listen_as_node()?;
        if until_stdin_closes {
            interrupts.watch_stdin();
        }
        note(&format!("waiting for a route to {awaited}. With --listen ADDRESS:PORT, the node starts at once"));
        while awaited_route(&chosen).is_some() && tokio::time::timeout(ROUTE_INTERVAL, interrupts.next()).await.is_err()
        {
            chosen = apply_rule(plan, LastAddresses::read(&plan.settings.data_dir.value));
        }
    }
    chosen.map_err(failure)?;
    for text in &plan.findings.notes {
        note(text);
    }
    Ok(())
}

/// Names the destination of a missing route, if the node lacks nothing else.
fn awaited_route(chosen: &Result<(), NoAddress>) -> Option<String> {
    match chosen.as_ref().err()? {
        NoAddress::SeedsUnroutable(reasons) => Some(format!("a seed: {reasons}")),
        NoAddress::MembersUnroutable => Some("the other nodes of the cluster".to_owned()),
        NoAddress::InviteUnresolved { .. } | NoAddress::Ambiguous => None,
    }
}

/// Sets the addresses as far as they are known without the database, which a running node may have locked.
pub(super) fn preview(plan: &mut NodePlan) -> Result<(), Failure> {
    match apply_rule(plan, None) {
        Err(reason @ NoAddress::InviteUnresolved { .. }) => Err(failure(reason)),
        Ok(()) | Err(NoAddress::SeedsUnroutable(_) | NoAddress::MembersUnroutable | NoAddress::Ambiguous) => Ok(()),
    }
}

/// Whether this machine has a route to `address` (`host:port`).
pub(crate) fn has_route(address: &str) -> bool {
    route(address).is_ok()
}

fn apply_rule(plan: &mut NodePlan, last: Option<LastAddresses>) -> Result<(), NoAddress> {
    let listen = wanted(&plan.listen, plan.ports_alone[0]);
    let lost = if let Wanted::Lost(lost) = listen { Some(lost) } else { None };
    if plan.settings.advertise.source == Source::Remembered
        && plan.settings.advertise.value == lost.map(|lost| lost.ip().to_string())
    {
        plan.settings.advertise.value = None;
    }
    let advertised =
        plan.settings.advertise.value.as_ref().zip(lost).map(|(host, lost)| format!("{host}:{}", lost.port()));
    let members = last.iter().flat_map(|last| &last.members).copied().filter(is_in_network);
    // A lookup can take long. A seed without a port never gets a route, and the running node reports it.
    let needs_seeds = !matches!(listen, Wanted::Address(given) if !given.ip().is_unspecified());
    let seeds = plan.settings.seeds.value.iter().filter(|seed| needs_seeds && has_port(seed));
    let contact = |text: &String| Contact { text: text.clone(), route: route(text) };
    let Addresses { listen, http, findings } = rule::choose(&AddressFacts {
        listen,
        http: wanted(&plan.http, plan.ports_alone[1]),
        has_advertise: plan.settings.advertise.value.is_some(),
        is_insecure: plan.settings.insecure.value,
        has_new_invite: plan.join.is_some(),
        invite: plan.remembered.invite_addresses().iter().map(contact).collect(),
        seeds: seeds.map(contact).collect(),
        are_seeds_remembered: plan.settings.seeds.source == Source::Remembered,
        last_start: last_start(plan, last.as_ref()),
        towards_members: members.map(own_ip_towards).collect(),
        towards_advertised: advertised.and_then(|address| Some(route(&address).ok()?.from)),
        towards_lost: lost.and_then(own_ip_towards),
        main_ip: main_ip(),
        cards: network_cards(),
    })?;
    plan.remembered.set_found_listen(findings.found_listen);
    (plan.listen.value, plan.http.value, plan.findings) = (listen, http, findings);
    Ok(())
}

fn wanted(setting: &Setting<SocketAddr>, port_alone: Option<u16>) -> Wanted {
    match port_alone {
        Some(port) if setting.source == Source::Default => Wanted::Default(port),
        Some(port) => Wanted::Port(port),
        None if setting.source == Source::Remembered && !has_address(setting.value) => Wanted::Lost(setting.value),
        None => Wanted::Address(setting.value),
    }
}

fn last_start(plan: &NodePlan, last: Option<&LastAddresses>) -> LastStart {
    let remembered = &plan.remembered;
    if !last.map_or(remembered.exists(), |last| last.own.is_some() || !last.members.is_empty()) {
        return LastStart::Never;
    }
    // The database has the announced address. After `--advertise`, or as an alias, it says nothing about the open port.
    let announced = last.and_then(|last| last.own).filter(is_in_network);
    let was_bound = plan.settings.advertise.value.is_none() && !remembered.had_option("advertise");
    match announced.filter(|_| was_bound).or(remembered.last_found_listen()) {
        Some(address) => LastStart::InNetwork {
            address,
            is_still_own: has_address(address),
            was_insecure: remembered.was_insecure(),
        },
        None => LastStart::OnLoopback,
    }
}

fn is_in_network(address: &SocketAddr) -> bool {
    !address.ip().is_loopback() && node_of_alias(*address).is_none()
}

fn has_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
}

fn route(address: &str) -> Result<Route, Unroutable> {
    let found = address.to_socket_addrs().map_err(|error| Unroutable::Unresolved(error.to_string()))?;
    let routes = found.filter_map(|to| Some(Route { from: own_ip_towards(to)?, to }));
    // systemd lists link-local addresses first for the own host name. A node cannot listen there without an interface.
    let is_link_local = |route: &Route| matches!(route.from, IpAddr::V6(ip) if ip.is_unicast_link_local());
    routes.min_by_key(is_link_local).ok_or(Unroutable::NoRoute)
}

/// No failure is a usage error, so systemd tries again when the network is up.
fn failure(reason: NoAddress) -> Failure {
    match reason {
        NoAddress::SeedsUnroutable(reasons) => Failure::new(Kind::Unreachable, reasons),
        NoAddress::InviteUnresolved { address, error } => {
            unresolved(format!("--join: {address} in the invite: {error}"))
        }
        NoAddress::MembersUnroutable => {
            Failure::new(Kind::Failed, "this machine has no route to the other nodes of its cluster")
                .with_hint("try again when the network is up, or name an address with --listen")
        }
        NoAddress::Ambiguous => Failure::new(
            Kind::Failed,
            "--listen names all addresses, and no seed or default route shows which one to announce",
        )
        .with_hint("name an address of this machine with --advertise"),
    }
}
