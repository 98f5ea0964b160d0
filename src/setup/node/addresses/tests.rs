//! Tests the rule that chooses the addresses of a node.

use super::rule::*;

const CLOSED: &str = "127.0.0.1:7071";
const OPEN: &str = "10.0.0.2:7071";

fn contact(from: &str, to: &str) -> Contact {
    Contact { text: to.to_owned(), route: Ok(Route { from: from.parse().unwrap(), to: to.parse().unwrap() }) }
}

fn unresolved() -> Contact {
    Contact { text: "a:7071".to_owned(), route: Err(Unroutable::Unresolved("no DNS".to_owned())) }
}

/// A new node on 10.0.0.2 with `--seed 10.0.0.1:7071`.
fn secure() -> AddressFacts {
    AddressFacts {
        listen: Wanted::Default(7071),
        http: Wanted::Default(7070),
        has_advertise: false,
        is_insecure: false,
        has_new_invite: false,
        invite: Vec::new(),
        seeds: vec![contact("10.0.0.2", "10.0.0.1:7071")],
        are_seeds_remembered: false,
        last_start: LastStart::Never,
        towards_members: Vec::new(),
        towards_advertised: None,
        towards_lost: None,
        main_ip: "192.168.0.2".parse().ok(),
        cards: [("eth0".to_owned(), "192.168.0.2".parse().unwrap())].into(),
    }
}

fn insecure() -> AddressFacts {
    AddressFacts { is_insecure: true, ..secure() }
}

fn ran_at(address: &str, was_insecure: bool) -> LastStart {
    LastStart::InNetwork { address: address.parse().unwrap(), is_still_own: address == OPEN, was_insecure }
}

/// Checks the cluster address and a part of the notes, and that HTTP stays on loopback.
#[track_caller]
fn check(facts: &AddressFacts, listen: &str, note: &str) -> Findings {
    let chosen = choose(facts).unwrap();
    assert_eq!([chosen.listen.to_string(), chosen.http.to_string()], [listen, "127.0.0.1:7070"]);
    let notes = chosen.findings.notes.concat();
    assert!(notes.contains(note) && notes.is_empty() == note.is_empty(), "{notes}");
    chosen.findings
}

#[test]
fn seed_opens_only_the_cluster_port() {
    check(&secure(), OPEN, "");
    check(&insecure(), OPEN, "open the cluster port 10.0.0.2:7071");
    check(&AddressFacts { seeds: vec![contact("fd00::2", "[fd00::1]:7071")], ..insecure() }, "[fd00::2]:7071", "open");
}

#[test]
fn node_without_a_seed_in_a_network_stays_on_loopback() {
    check(&AddressFacts { seeds: Vec::new(), ..insecure() }, CLOSED, "");
    check(&AddressFacts { seeds: vec![contact("127.0.0.1", "127.0.1.1:7071")], ..insecure() }, CLOSED, "");
    check(&AddressFacts { listen: Wanted::Address(CLOSED.parse().unwrap()), ..insecure() }, CLOSED, "");
}

#[test]
fn invite_moves_both_ports() {
    let chosen = choose(&AddressFacts { invite: secure().seeds, has_new_invite: true, ..secure() }).unwrap();
    assert_eq!([chosen.listen.to_string(), chosen.http.to_string()], [OPEN, "10.0.0.2:7070"]);
    assert!(!chosen.findings.waits_for_seed);
}

#[test]
fn insecure_node_needs_listen_outside_private_networks() {
    for (from, to) in
        [("203.0.113.2", "10.0.0.1:7071"), ("10.0.0.2", "203.0.113.1:7071"), ("100.64.0.2", "100.64.0.1:7071")]
    {
        let seeds = vec![contact(from, to)];
        check(&AddressFacts { seeds: seeds.clone(), ..insecure() }, CLOSED, &format!("--listen {from}:7071"));
        check(&AddressFacts { seeds, ..secure() }, &format!("{from}:7071"), "");
    }
}

#[test]
fn data_directory_that_ran_on_loopback_opens_no_port() {
    for facts in [secure(), insecure()] {
        check(&AddressFacts { last_start: LastStart::OnLoopback, ..facts }, CLOSED, "--listen 10.0.0.2:7071");
    }
}

#[test]
fn remembered_seed_only_opens_the_same_insecure_port_again() {
    let after = |last_start| AddressFacts { last_start, are_seeds_remembered: true, ..insecure() };
    check(&after(ran_at(OPEN, true)), OPEN, "open");
    check(&after(ran_at(OPEN, false)), CLOSED, "no --seed");
    check(&after(ran_at("10.9.9.9:7071", true)), CLOSED, "no --seed");
}

#[test]
fn secure_node_without_an_invite_waits_unless_it_is_a_seed() {
    assert!(check(&secure(), OPEN, "").waits_for_seed);
    let seeds = vec![contact("192.168.0.2", "192.168.0.1:7071"), contact("10.0.0.2", OPEN)];
    assert!(!check(&AddressFacts { seeds, ..secure() }, OPEN, "").waits_for_seed);
}

#[test]
fn seed_whose_name_leads_to_loopback_takes_its_main_address() {
    let named = |to| vec![Contact { text: "a:7071".to_owned(), ..contact("127.0.0.1", to) }];
    let debian = AddressFacts { seeds: named("127.0.1.1:7071"), ..insecure() };
    assert_eq!(check(&debian, "192.168.0.2:7071", "open").own_names, ["a:7071"]);
    check(&AddressFacts { main_ip: "203.0.113.2".parse().ok(), ..debian.clone() }, CLOSED, "not a private address");
    check(&AddressFacts { main_ip: None, ..debian }, CLOSED, "--listen");
    check(&AddressFacts { seeds: named(CLOSED), ..secure() }, CLOSED, "--listen");
}

#[test]
fn only_a_new_node_needs_a_route_to_its_seed() {
    let new = AddressFacts { seeds: vec![unresolved()], ..secure() };
    assert_eq!(choose(&new), Err(NoAddress::SeedsUnroutable("a:7071 cannot be resolved (no DNS)".to_owned())));
    check(&AddressFacts { last_start: ran_at(OPEN, false), ..new.clone() }, OPEN, "");
    check(&AddressFacts { last_start: LastStart::OnLoopback, ..new }, CLOSED, "");
}

#[test]
fn only_a_new_invite_must_be_resolved() {
    let earlier = AddressFacts { invite: vec![unresolved()], seeds: Vec::new(), ..secure() };
    check(&earlier, CLOSED, "");
    assert!(matches!(
        choose(&AddressFacts { has_new_invite: true, ..earlier }),
        Err(NoAddress::InviteUnresolved { .. })
    ));
}

#[test]
fn node_on_all_addresses_announces_one() {
    let all = AddressFacts { listen: Wanted::Address("0.0.0.0:7071".parse().unwrap()), ..secure() };
    assert_eq!(check(&all, "0.0.0.0:7071", "announces").announced, "10.0.0.2".parse().ok());
    let first = AddressFacts { seeds: Vec::new(), ..all };
    assert_eq!(check(&first, "0.0.0.0:7071", "announces").announced, first.main_ip);
    assert_eq!(choose(&AddressFacts { main_ip: None, ..first }), Err(NoAddress::Ambiguous));
}

#[test]
fn only_a_secure_node_replaces_a_lost_address() {
    let listen = Wanted::Lost("10.0.0.9:7081".parse().unwrap());
    let http = Wanted::Lost("172.16.0.9:7070".parse().unwrap());
    check(&AddressFacts { listen, http, ..secure() }, "10.0.0.2:7081", "no longer has");
    check(&AddressFacts { listen, ..insecure() }, "10.0.0.9:7081", "");
}

#[test]
fn member_without_a_network_lacks_only_a_route() {
    let last_start = ran_at("10.0.0.9:7071", true);
    let member = AddressFacts { seeds: Vec::new(), towards_members: vec![None], main_ip: None, last_start, ..secure() };
    let own_name = Contact { text: "a:7071".to_owned(), ..contact("127.0.0.1", "127.0.1.1:7071") };
    for facts in [
        AddressFacts { invite: vec![unresolved()], has_new_invite: true, ..member.clone() },
        AddressFacts { listen: Wanted::Address("0.0.0.0:7071".parse().unwrap()), ..member.clone() },
        AddressFacts { seeds: vec![own_name], is_insecure: true, ..member },
    ] {
        assert_eq!(choose(&facts), Err(NoAddress::MembersUnroutable), "{facts:?}");
    }
}
