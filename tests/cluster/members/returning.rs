//! Tests what nodes and clients remember: options, names and addresses. Also tests what a node says while it is alone.
//!
//! Each machine is a network namespace with its own host name and home directory, and is used as a new user would.

use std::path::PathBuf;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::machines::Machines;
use crate::processes::signal;
use crate::program::{CommandResult, Running};
use crate::{eventually, seconds};

const FIRST: &str = "10.77.0.1:7071";

/// A running node, and the line that it has printed.
struct Started {
    process: Running,
    line: Value,
}

impl Started {
    async fn of(mut process: Running) -> Self {
        let line = serde_json::from_str(&process.line().await).unwrap();
        Self { process, line }
    }

    /// Stops the node, and returns its standard error.
    async fn stop(self) -> String {
        stop(self.process).await
    }
}

async fn stop(node: Running) -> String {
    signal(node.pid(), Signal::TERM);
    let result = node.finish().await;
    assert_eq!(result.code, Some(0), "{result:?}");
    result.err
}

/// Begins a command on the machine `hostN`. `words` are separated by spaces.
fn begin(machines: &Machines, machine: usize, words: &str) -> Running {
    machines.begin_at_home(machine, &format!("host{machine}"), &words.split_whitespace().collect::<Vec<_>>())
}

async fn run(machines: &Machines, machine: usize, words: &str) -> CommandResult {
    begin(machines, machine, words).finish().await
}

async fn start(machines: &Machines, machine: usize, options: &str) -> Started {
    Started::of(begin(machines, machine, &format!("node -o json {options}"))).await
}

/// Returns the option with which a machine joins the node of the first machine.
async fn join_option(machines: &Machines) -> String {
    format!("--join {}", run(machines, 0, "invite -o id").await.success().trim())
}

/// Waits until the node of `machine` sees `count` nodes serve, and returns them.
async fn serving(machines: &Machines, machine: usize, count: usize) -> Vec<Value> {
    eventually("the nodes serve", seconds(60), async || {
        let answer: Value = serde_json::from_str(&run(machines, machine, "nodes -o json").await.success()).unwrap();
        let mut nodes = answer.get("nodes").unwrap_or(&answer).as_array().unwrap().clone();
        nodes.retain(|node| node["state"] == "alive" && node["status"] == "serving");
        if nodes.len() == count { Ok(nodes) } else { Err(answer.to_string()) }
    })
    .await
}

fn options_file(machines: &Machines, machine: usize) -> PathBuf {
    machines.home(machine).join(".local/share/flockwork/node/options.json")
}

/// Returns the settings of the next start with these options.
async fn settings(machines: &Machines, options: &str) -> Value {
    let shown = run(machines, 0, &format!("config show -o json {options}")).await.success();
    serde_json::from_str::<Value>(&shown).unwrap()["node"].take()
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn plain_start_brings_a_member_back_as_it_was() {
    let Some(machines) = Machines::connect(2, 1) else { return };
    let first = start(&machines, 0, &format!("--listen {FIRST}")).await;
    assert_eq!((&first.line["name"], &first.line["alone"]), (&json!("host0"), &json!(false)));
    let join = join_option(&machines).await;
    let before = start(&machines, 1, &format!("{join} --slots 7 --label disk=ssd")).await;
    serving(&machines, 0, 2).await;
    let line = before.line.clone();
    before.stop().await;
    let stored = std::fs::read_to_string(options_file(&machines, 1)).unwrap();
    assert!(!stored.contains("fwi_") && !stored.contains("10.77.0.2"), "{stored}");

    let after = start(&machines, 1, "").await;
    for field in ["node", "name", "cluster_addr", "http_addr"] {
        assert_eq!(after.line[field], line[field]);
    }
    let nodes = serving(&machines, 0, 2).await;
    let node = nodes.iter().find(|node| node["name"] == "host1").unwrap();
    assert_eq!((&node["labels"]["disk"], &node["slots"]["total"]), (&json!("ssd"), &json!(7)), "{node}");
    let messages = after.stop().await;
    assert!(messages.contains("remembered") && messages.contains("--label=disk=ssd --slots=7"), "{messages}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn new_options_keep_only_the_ties_to_the_cluster() {
    let Some(machines) = Machines::connect(1, 1) else { return };
    start(&machines, 0, "--listen 0.0.0.0:7081 --advertise 10.77.0.1 --slots 7").await.stop().await;
    assert_eq!(settings(&machines, "").await["slots"], json!({"value": 7, "source": "remembered"}));
    assert_eq!(settings(&machines, "--listen 127.0.0.1:7081").await["advertise"]["value"], Value::Null);
    assert_eq!(settings(&machines, "--insecure").await["listen"]["value"], "127.0.0.1:7071");
    let file = machines.dir().join("config.toml");
    std::fs::write(&file, "[node]\nlisten = \"127.0.0.1:9\"\n").unwrap();
    let with_file = settings(&machines, &format!("--config {}", file.display())).await;
    assert_eq!([&with_file["listen"]["source"], &with_file["slots"]["source"]], ["file", "default"]);

    let changed = start(&machines, 0, "--label a=b").await;
    assert_eq!(changed.line["cluster_addr"], "10.77.0.1:7081");
    assert!(changed.stop().await.contains("no longer used from the last start: --slots=7"));
    let plain = settings(&machines, "").await;
    assert_eq!([&plain["labels"]["source"], &plain["slots"]["source"]], ["remembered", "default"]);

    std::fs::write(options_file(&machines, 0), "{").unwrap();
    let refused = run(&machines, 0, "node").await;
    assert!(refused.code == Some(2) && refused.err.contains("--reset-options"), "{refused:?}");
    let reset = start(&machines, 0, "--reset-options --insecure").await;
    assert_eq!(reset.line["cluster_addr"], "127.0.0.1:7071");
    reset.stop().await;
    assert_eq!(settings(&machines, "").await["insecure"]["value"], false);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn member_returns_without_its_old_address_and_without_remembered_options() {
    let Some(machines) = Machines::connect(2, 1) else { return };
    let _first = start(&machines, 0, &format!("--listen {FIRST}")).await;
    let second = start(&machines, 1, &format!("{} --listen 10.77.0.2:7081", join_option(&machines).await)).await;
    serving(&machines, 0, 2).await;
    second.stop().await;

    machines.renumber(1, "10.77.0.9");
    let moved = start(&machines, 1, "").await;
    assert_eq!(moved.line["cluster_addr"], "10.77.0.9:7081");
    serving(&machines, 0, 2).await;
    assert!(moved.stop().await.contains("no longer has the address 10.77.0.2"));

    // Version 0.2.0 did not write this file.
    std::fs::remove_file(options_file(&machines, 1)).unwrap();
    let upgraded = start(&machines, 1, "").await;
    assert_eq!(upgraded.line["cluster_addr"], "10.77.0.9:7081");
    serving(&machines, 0, 2).await;
    assert!(upgraded.stop().await.contains("knows members on other machines"));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn node_that_reaches_no_seed_names_the_cause_for_each() {
    let Some(machines) = Machines::connect(3, 1) else { return };
    let _other_cluster = start(&machines, 2, "--listen 10.77.0.3:7071 --insecure --cluster other").await;
    machines.disconnect(1);
    // A name without a port is refused without a query.
    let seeds = "10.77.0.1:9,10.77.0.2:7071,no-such-host,10.77.0.3:7071,10.77.0.1:7071";
    let alone = start(&machines, 0, &format!("--listen {FIRST} --insecure --seed {seeds}")).await;
    assert_eq!(alone.line["alone"], true);
    let unreached = alone.line["unreached"].as_array().unwrap();
    assert_eq!(unreached.len(), 4, "{unreached:?}");
    // The kernel reports a missing route if its search for the machine ends before the node's wait.
    let causes = [&["refused"][..], &["no answer", "timed out", "route"], &["cannot be resolved"], &["other"]];
    for ((entry, seed), causes) in unreached.iter().zip(seeds.split(',')).zip(causes) {
        let cause = entry["cause"].as_str().unwrap();
        assert!(entry["address"] == seed && causes.iter().any(|part| cause.contains(part)), "{entry}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn first_node_after_a_stop_of_all_is_alone_until_the_next_returns() {
    let Some(machines) = Machines::connect(2, 1) else { return };
    let first = start(&machines, 0, &format!("--listen {FIRST}")).await;
    let second = start(&machines, 1, &join_option(&machines).await).await;
    serving(&machines, 0, 2).await;
    first.stop().await;
    second.stop().await;

    let mut first = begin(&machines, 0, "node");
    while !first.line().await.starts_with("data ") {}
    assert!(first.line().await.starts_with("ready, but alone"));
    assert_eq!(first.line().await, "  10.77.0.2:7071: connection refused");
    let _second = start(&machines, 1, "").await;
    assert_eq!([first.line().await, first.line().await], ["reached the cluster", "ready"]);
    stop(first).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn nodes_on_one_host_get_different_names_and_keep_them() {
    let Some(machines) = Machines::connect(1, 1) else { return };
    let beside = |name: &str| {
        let dir = machines.dir().join(name);
        format!("--listen :0 --http :0 --seed 127.0.0.1:7071 --data-dir {}", dir.display())
    };
    let first = start(&machines, 0, "").await;
    let (options_b, options_c) = (beside("b"), beside("c"));
    let (b, c) = tokio::join!(start(&machines, 0, &options_b), start(&machines, 0, &options_c));
    let with_id = |node: &Started| format!("host0-{}", node.line["node"].as_str().unwrap());
    let nodes = serving(&machines, 0, 3).await;
    let name_of = |node: &Started| &nodes.iter().find(|listed| listed["id"] == node.line["node"]).unwrap()["name"];
    assert_eq!([name_of(&first), name_of(&b), name_of(&c)], ["host0", &with_id(&b), &with_id(&c)]);
    let name = with_id(&b);
    let seen = run(&machines, 0, &format!("run --require node={name} -- printenv FLOCKWORK_NODE")).await;
    assert_eq!(seen.success().trim(), name);

    // The name of a member that has failed is taken too.
    let seed = c.line["cluster_addr"].as_str().unwrap();
    signal(first.process.pid(), Signal::KILL);
    first.process.finish().await;
    let d = start(&machines, 0, &beside("d").replace("127.0.0.1:7071", seed)).await;
    assert_eq!(d.line["name"], with_id(&d));
    b.stop().await;
    assert_eq!(start(&machines, 0, &options_b).await.line["name"], name);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn namesakes_that_began_alone_both_serve_when_they_meet() {
    let Some(machines) = Machines::connect(2, 1) else { return };
    machines.disconnect(1);
    let node = |machine: usize| {
        let listen = format!("10.77.0.{}:7071", machine + 1);
        let arguments = ["node", "-o", "json", "--insecure", "--listen", &listen, "--seed", FIRST];
        Started::of(machines.begin_at_home(machine, "twin", &arguments))
    };
    let (a, b) = tokio::join!(node(0), node(1));
    assert_eq!([&a.line["name"], &b.line["name"]], ["twin", "twin"]);
    machines.reconnect(1);
    eventually("one of them adds its id", seconds(60), async || {
        let nodes = serving(&machines, 0, 2).await;
        let plain = nodes.iter().filter(|node| node["name"] == "twin").count();
        if plain == 1 { Ok(()) } else { Err(format!("{nodes:?}")) }
    })
    .await;
    let names = run(&machines, 0, "run --each-node -- printenv FLOCKWORK_NODE").await.success();
    assert!(names.contains("twin-"), "{names}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn login_learns_new_nodes_and_outlives_the_first() {
    let Some(machines) = Machines::connect(3, 1) else { return };
    let _first = start(&machines, 0, &format!("--listen {FIRST} --http 10.77.0.1:7070")).await;
    let token = run(&machines, 0, "token create ana --role admin -o id").await.success();
    run(&machines, 2, &format!("login {token}")).await.success();
    let addresses = || {
        let login = std::fs::read_to_string(machines.home(2).join(".local/state/flockwork/login")).unwrap();
        login.split_once('@').unwrap().1.to_owned()
    };
    assert_eq!(addresses(), "10.77.0.1:7070");
    let _second = start(&machines, 1, &join_option(&machines).await).await;
    serving(&machines, 0, 2).await;
    run(&machines, 2, "ps").await.success();
    assert_eq!(addresses(), "10.77.0.1:7070,10.77.0.2:7070");

    machines.disconnect(0);
    // This request has no idempotency key.
    run(&machines, 2, "token create bob --role submit").await.success();
    assert_eq!(addresses(), "10.77.0.2:7070,10.77.0.1:7070");
    assert_eq!(run(&machines, 2, "token ls -o id").await.success().matches("bob").count(), 1);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn nodes_that_start_before_their_vpn_return_to_it() {
    let Some(machines) = Machines::connect(2, 1) else { return };
    let first = start(&machines, 0, &format!("--listen {FIRST} --http 10.77.0.1:7070")).await;
    let second = start(&machines, 1, &join_option(&machines).await).await;
    serving(&machines, 0, 2).await;
    tokio::join!(first.stop(), second.stop());
    let mut nodes = Vec::new();
    for machine in 0..2 {
        machines.renumber(machine, &format!("10.99.{machine}.5"));
        machines.shell(machine, "ip route add default dev eth0");
        nodes.push(start(&machines, machine, "").await);
    }
    machines.shell(0, "ss -ltn | grep 10.99.0.5:7070");
    (0..2).for_each(|machine| machines.shell(machine, &format!("ip address add 10.77.0.{}/24 dev eth0", machine + 1)));
    eventually("both have their old addresses", seconds(60), async || {
        let listed = run(&machines, 1, "nodes -o json").await.out;
        let is_back = listed.contains("10.77.0.1:7070") && !listed.contains("10.99.");
        if is_back { Ok(()) } else { Err(listed) }
    })
    .await;
    serving(&machines, 1, 2).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn plain_start_after_a_failed_join_tries_again() {
    let Some(machines) = Machines::connect(2, 1) else { return };
    let first = start(&machines, 0, &format!("--listen {FIRST}")).await;
    let join = join_option(&machines).await;
    first.stop().await;
    for words in [format!("node {join}"), "node".to_owned()] {
        assert_eq!(run(&machines, 1, &words).await.code, Some(5));
    }
    let _nodes = (start(&machines, 0, "").await, start(&machines, 1, "").await);
    serving(&machines, 0, 2).await;
    assert!(!options_file(&machines, 1).with_file_name("pending-invite").exists());
}
