//! Chooses the addresses of a starting node, as a pure function of its options, its data directory and the routes.
//!
//! The first line that applies gives the host of the cluster port:
//!
//! | case | host |
//! |---|---|
//! | `--listen 0.0.0.0:PORT` | all; the node announces the address that reaches the others |
//! | `--listen HOST:PORT` | that host; a secure node replaces a remembered one that the machine has lost |
//! | an invite | the address that reaches its members |
//! | a secure node that knows members on other machines | its last address, or the one that reaches them |
//! | a seed, unless [`reason_to_stay_closed`] objects | the address that reaches the seed |
//! | otherwise | loopback |
//!
//! A seed never moves the port for clients. An invite does.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The value of `--listen` or `--http`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    /// The option is missing, and this is its default port.
    Default(u16),
    Port(u16),
    Address(SocketAddr),
    /// A remembered address that the machine no longer has.
    Lost(SocketAddr),
}

/// The way from this machine to the cluster address of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) from: IpAddr,
    pub(super) to: SocketAddr,
}

/// A seed address, or an address in an invite.
#[derive(Debug, Clone)]
pub(super) struct Contact {
    /// The address as the user wrote it.
    pub(super) text: String,
    pub(super) route: Result<Route, Unroutable>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Unroutable {
    /// The name lookup has failed with this error.
    Unresolved(String),
    NoRoute,
}

/// The place of the cluster port at the last start of the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LastStart {
    Never,
    OnLoopback,
    InNetwork { address: SocketAddr, is_still_own: bool, was_insecure: bool },
}

/// Everything on which the addresses depend.
#[derive(Debug, Clone)]
pub(super) struct AddressFacts {
    pub(super) listen: Wanted,
    pub(super) http: Wanted,
    pub(super) has_advertise: bool,
    pub(super) is_insecure: bool,
    /// Whether this start has an invite. Otherwise `invite` has the addresses of an earlier one, which may be gone for ever.
    pub(super) has_new_invite: bool,
    pub(super) invite: Vec<Contact>,
    pub(super) seeds: Vec<Contact>,
    pub(super) are_seeds_remembered: bool,
    pub(super) last_start: LastStart,
    /// For each known member outside loopback, the address from which this machine reaches it.
    pub(super) towards_members: Vec<Option<IpAddr>>,
    pub(super) towards_advertised: Option<IpAddr>,
    /// The address from which this machine reaches the network of a lost `listen`.
    pub(super) towards_lost: Option<IpAddr>,
    /// The address of the default route, or the only one of the machine.
    pub(super) main_ip: Option<IpAddr>,
    /// An address of each network card, by its name.
    pub(super) cards: BTreeMap<String, IpAddr>,
}

/// The addresses of a node, and their consequences.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Addresses {
    pub(super) listen: SocketAddr,
    pub(super) http: SocketAddr,
    pub(super) findings: Findings,
}

/// The results of the rule that are no settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    /// The address to announce, if the node listens on all addresses.
    pub(crate) announced: Option<IpAddr>,
    /// The cluster address, if a node with seeds has found one in a network by itself.
    pub(crate) found_listen: Option<SocketAddr>,
    /// The contacts that mean this node, although their name leads to loopback here.
    pub(crate) own_names: Vec<String>,
    /// Whether the node would otherwise found a cluster that can never merge with that of its seed.
    pub(crate) waits_for_seed: bool,
    /// Messages for the user.
    pub(crate) notes: Vec<String>,
}

/// The reason why a node has no address now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NoAddress {
    /// A new node has no route to any seed, for these reasons.
    SeedsUnroutable(String),
    InviteUnresolved {
        address: String,
        error: String,
    },
    MembersUnroutable,
    /// The node listens on all addresses, and nothing tells which one it should announce.
    Ambiguous,
}

pub(super) fn choose(facts: &AddressFacts) -> Result<Addresses, NoAddress> {
    let mut findings = Findings::default();
    let listen = match facts.listen {
        Wanted::Address(all) if all.ip().is_unspecified() && !facts.has_advertise => {
            let known = facts.towards_cluster().chain(facts.main_ip);
            let lack = if facts.knows_other_machines() { NoAddress::MembersUnroutable } else { NoAddress::Ambiguous };
            let ip = first_in_network(known.filter(|ip| ip.is_ipv4() || all.is_ipv6())).ok_or(lack)?;
            findings.announced = Some(ip);
            findings.notes.push(format!("this node announces {ip}; --advertise chooses another address"));
            all
        }
        Wanted::Lost(old) if !facts.is_insecure => {
            let known = facts.towards_advertised.into_iter().chain(facts.towards_cluster()).chain(facts.towards_lost);
            let new = SocketAddr::new(first_in_network(known).ok_or(NoAddress::MembersUnroutable)?, old.port());
            findings.notes.push(replacement_note("listen", old, new));
            new
        }
        Wanted::Address(given) | Wanted::Lost(given) => given,
        Wanted::Default(port) | Wanted::Port(port) => {
            let found = find_listen(facts, port, &mut findings)?;
            if !found.ip().is_loopback() {
                findings.found_listen = (!facts.seeds.is_empty()).then_some(found);
                let own = facts.contacts().filter(|contact| contact.is_own_name(port));
                findings.own_names = own.map(|contact| contact.text.clone()).collect();
            }
            found
        }
    };
    let http = match facts.http {
        Wanted::Lost(old) if !facts.is_insecure => {
            let follows = matches!(facts.listen, Wanted::Lost(lost) if lost.ip() == old.ip());
            let new = SocketAddr::new(if follows { listen.ip() } else { LOOPBACK }, old.port());
            findings.notes.push(replacement_note("http", old, new));
            new
        }
        Wanted::Address(given) | Wanted::Lost(given) => given,
        Wanted::Default(port) | Wanted::Port(port) => SocketAddr::new(facts.towards_invite().unwrap_or(LOOPBACK), port),
    };
    Ok(Addresses { listen, http, findings })
}

/// Chooses the cluster address if `--listen` names no host.
fn find_listen(facts: &AddressFacts, port: u16, findings: &mut Findings) -> Result<SocketAddr, NoAddress> {
    let by_invite = SocketAddr::new(facts.towards_invite().unwrap_or(LOOPBACK), port);
    if !by_invite.ip().is_loopback() {
        return Ok(by_invite);
    }
    let knows_other_machines = facts.knows_other_machines();
    if facts.has_new_invite && facts.seeds.is_empty() && !knows_other_machines {
        check_resolved(&facts.invite)?;
    }
    if knows_other_machines && !facts.is_insecure {
        let listen = listen_of_member(facts, port)?;
        findings.notes.push(format!("this node knows members on other machines, so it listens on {listen}"));
        return Ok(listen);
    }
    if let Some(listen) = listen_by_seed(facts, port, findings)? {
        return Ok(listen);
    }
    if knows_other_machines && findings.notes.is_empty() {
        let warning =
            format!("the members on other machines cannot reach {by_invite}: give this insecure node --listen");
        findings.notes.push(format!("warning: {warning}"));
    }
    Ok(by_invite)
}

/// Fails if no name in an invite has an address. On loopback, the node would stay cut off when DNS is back.
fn check_resolved(invite: &[Contact]) -> Result<(), NoAddress> {
    if invite.iter().all(|contact| matches!(contact.route, Err(Unroutable::Unresolved(_))))
        && let Some(Contact { text, route: Err(Unroutable::Unresolved(error)) }) = invite.first()
    {
        return Err(NoAddress::InviteUnresolved { address: text.clone(), error: error.clone() });
    }
    Ok(())
}

/// This also covers the data directories of version 0.2.0, which have no remembered options.
fn listen_of_member(facts: &AddressFacts, mut port: u16) -> Result<SocketAddr, NoAddress> {
    if let LastStart::InNetwork { address, is_still_own, .. } = facts.last_start {
        if matches!(facts.listen, Wanted::Default(_)) {
            port = address.port();
        }
        if is_still_own {
            return Ok(SocketAddr::new(address.ip(), port));
        }
    }
    Ok(SocketAddr::new(first_in_network(facts.towards_cluster()).ok_or(NoAddress::MembersUnroutable)?, port))
}

/// Returns the address that reaches a seed, or `None` if the node stays on loopback.
fn listen_by_seed(facts: &AddressFacts, port: u16, findings: &mut Findings) -> Result<Option<SocketAddr>, NoAddress> {
    let Some(route) = route_to_seed(facts, port)? else {
        if let Some(Contact { text, .. }) = facts.contacts().find(|contact| contact.named_loopback(port).is_some()) {
            let warning =
                format!("{text} leads to loopback here; other machines need --listen ADDRESS:{port} on this node");
            findings.notes.push(format!("warning: {warning}"));
            findings.notes.extend(facts.listen_options(port));
        }
        return Ok(None);
    };
    let listen = SocketAddr::new(route.from, port);
    if let Some(reason) = reason_to_stay_closed(facts, route) {
        findings.notes.push(format!(
            "warning: this node stays on loopback, because {reason}. Other machines can dial it only with --listen {listen}"
        ));
        return Ok(None);
    }
    if facts.is_insecure {
        findings.notes.push(format!(
            "warning: --insecure and --seed open the cluster port {listen}: everyone who reaches it can run commands here"
        ));
    }
    if let Some(Contact { text, .. }) = facts.contacts().find(|contact| contact.is_own_name(port))
        && routes(&facts.seeds).all(|route| route.from.is_loopback())
        && facts.cards.len() > 1
    {
        findings.notes.push(format!(
            "warning: {text} leads to loopback here, so this node has guessed its address {listen}. If other machines \
             know that name by another address, start this node with the option for that network card:"
        ));
        findings.notes.extend(facts.listen_options(port));
    }
    let needs_invite = facts.last_start == LastStart::Never && !facts.is_insecure && !facts.has_new_invite;
    findings.waits_for_seed = needs_invite && route.from != route.to.ip();
    Ok(Some(listen))
}

/// Returns the route to a seed in a network. A seed on this machine has precedence, because the others dial its address.
fn route_to_seed(facts: &AddressFacts, port: u16) -> Result<Option<Route>, NoAddress> {
    let to_itself = |ip| Route { from: ip, to: SocketAddr::new(ip, port) };
    let in_network = routes(&facts.seeds).filter(|route| !route.from.is_loopback());
    let best = in_network.min_by_key(|route| route.from != route.to.ip());
    if facts.contacts().any(|contact| contact.is_own_name(port)) {
        let own = best.map(|route| route.from).or(facts.main_ip);
        if own.is_some() || !facts.knows_other_machines() {
            return Ok(own.map(to_itself));
        }
    } else if facts.seeds.is_empty() || routes(&facts.seeds).next().is_some() {
        return Ok(best);
    }
    match facts.last_start {
        LastStart::Never => {
            let reasons: Vec<String> = facts.seeds.iter().filter_map(Contact::obstacle).collect();
            Err(NoAddress::SeedsUnroutable(reasons.join("; ")))
        }
        LastStart::OnLoopback => Ok(None),
        // The seed may be gone for ever.
        LastStart::InNetwork { address, is_still_own: true, .. } => Ok(Some(to_itself(address.ip()))),
        LastStart::InNetwork { is_still_own: false, .. } => {
            Ok(Some(to_itself(first_in_network(facts.towards_cluster()).ok_or(NoAddress::MembersUnroutable)?)))
        }
    }
}

/// Says why a seed alone must not open the cluster port. No upgrade opens a port, and an insecure port needs a request.
fn reason_to_stay_closed(facts: &AddressFacts, route: Route) -> Option<String> {
    let was_open_there = match facts.last_start {
        LastStart::OnLoopback => return Some("its data directory last ran there".to_owned()),
        LastStart::Never => false,
        LastStart::InNetwork { address, was_insecure, .. } => was_insecure && address.ip() == route.from,
    };
    if !facts.is_insecure {
        return None;
    }
    // With a public seed, a private address may stand for a public one, as in a cloud.
    if let Some(public) = [route.from, route.to.ip()].into_iter().find(|ip| !is_private(*ip)) {
        return Some(format!("it is insecure, and {public} is not a private address"));
    }
    (facts.are_seeds_remembered && !was_open_there).then(|| "it is insecure, and this start has no --seed".to_owned())
}

/// RFC 1918 and RFC 4193. `100.64.0.0/10` does not count, because the customers of a provider share it.
fn is_private(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_private(),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

fn first_in_network(mut addresses: impl Iterator<Item = IpAddr>) -> Option<IpAddr> {
    addresses.find(|ip| !ip.is_loopback())
}

fn routes(contacts: &[Contact]) -> impl Iterator<Item = Route> {
    contacts.iter().filter_map(|contact| contact.route.as_ref().ok().copied())
}

fn replacement_note(option: &str, old: SocketAddr, new: SocketAddr) -> String {
    format!("this machine no longer has the address {}, so --{option} is {new}", old.ip())
}

impl AddressFacts {
    fn knows_other_machines(&self) -> bool {
        !self.towards_members.is_empty()
    }

    fn contacts(&self) -> impl Iterator<Item = &Contact> {
        self.seeds.iter().chain(&self.invite)
    }

    /// One line for each network card, with the option that chooses it.
    fn listen_options(&self, port: u16) -> impl Iterator<Item = String> {
        self.cards.iter().map(move |(name, ip)| format!("  {name}: --listen {}", SocketAddr::new(*ip, port)))
    }

    fn towards_invite(&self) -> Option<IpAddr> {
        routes(&self.invite).next().map(|route| route.from)
    }

    /// The addresses from which this machine reaches the members, the seeds and the addresses in the invite.
    fn towards_cluster(&self) -> impl Iterator<Item = IpAddr> {
        let contacts = routes(&self.seeds).chain(routes(&self.invite)).map(|route| route.from);
        self.towards_members.iter().flatten().copied().chain(contacts)
    }
}

impl Contact {
    /// The loopback address of a contact that has this port, and a name other than `localhost`.
    fn named_loopback(&self, port: u16) -> Option<IpAddr> {
        let to = self.route.as_ref().ok()?.to;
        let is_name = self.text.parse::<SocketAddr>().is_err() && !self.text.contains("localhost");
        (is_name && to.port() == port && to.ip().is_loopback()).then_some(to.ip())
    }

    /// Whether this is the starting node under its host name, which Debian and Ubuntu resolve to 127.0.1.1. A name for
    /// 127.0.0.1 does not count, because further nodes on this machine find a node on loopback under that name.
    fn is_own_name(&self, port: u16) -> bool {
        self.named_loopback(port).is_some_and(|ip| ip != LOOPBACK && ip != Ipv6Addr::LOCALHOST)
    }

    fn obstacle(&self) -> Option<String> {
        Some(match self.route.as_ref().err()? {
            Unroutable::Unresolved(error) => format!("{} cannot be resolved ({error})", self.text),
            Unroutable::NoRoute => format!("this machine has no route to {}", self.text),
        })
    }
}
