//! Tests nodes behind firewalls and NAT, and nodes whose address changes.
//!
//! Each machine is a network namespace with a home directory of its own, and nftables is its firewall.

use rustix::process::Signal;
use serde_json::Value;

use crate::machines::Machines;
use crate::processes::signal;
use crate::program::{CommandResult, Running};
use crate::skip::skip;
use crate::{eventually, seconds};

/// The machines behind the routers `m1` and `m2`. Both have the address 192.168.1.2.
const HOMES: [usize; 2] = [3, 4];

/// The machines, and the nodes that run on them. The node of `mN` is named `hostN`.
pub struct Network {
    nodes: Vec<(usize, Running)>,
    pub machines: Machines,
}

impl Network {
    pub fn connect(count: usize) -> Option<Self> {
        if std::process::Command::new("nft").arg("--version").output().is_err() {
            skip("the tests of firewalls need nftables".to_owned());
            return None;
        }
        Some(Self { nodes: Vec::new(), machines: Machines::connect(count, 1)? })
    }

    /// A reachable machine, and two homes whose routers pass no UDP and no connection from outside.
    fn with_two_homes() -> Option<Self> {
        let network = Self::connect(5)?;
        for (router, home) in [1, 2].into_iter().zip(HOMES) {
            network.machines.put_behind(router, home);
            network.filter(router, "forward", "meta l4proto udp drop; iifname eth0 ct state new drop");
            let translation =
                "table ip nat { chain out { type nat hook postrouting priority 100; oifname eth0 masquerade; }; }";
            network.machines.shell(router, &format!("nft '{translation}'"));
        }
        Some(network)
    }

    fn filter(&self, machine: usize, hook: &str, rules: &str) {
        let table =
            format!("table inet {hook}_rules {{ chain rules {{ type filter hook {hook} priority 0; {rules}; }}; }}");
        self.machines.shell(machine, &format!("nft '{table}'"));
    }

    pub fn begin(&self, machine: usize, arguments: &[&str]) -> Running {
        self.machines.begin_at_home(machine, &format!("host{machine}"), arguments)
    }

    /// Runs a command. `words` are separated by spaces.
    pub async fn run(&self, machine: usize, words: &str) -> CommandResult {
        self.begin(machine, &words.split(' ').collect::<Vec<_>>()).finish().await
    }

    async fn start(&mut self, machine: usize, options: &[&str]) {
        let mut node = self.begin(machine, &[&["node", "-o", "json"], options].concat());
        node.line().await;
        self.nodes.push((machine, node));
    }

    /// Starts the node of `m0`, and lets the others join it as the manual says.
    pub async fn found_with(&mut self, others: &[usize]) {
        self.start(0, &["--listen", "10.77.0.1:7071", "--label", "place=0"]).await;
        let invite = self.run(0, "invite -o id").await.success();
        for machine in others {
            self.start(*machine, &["--join", invite.trim(), "--label", &format!("place={machine}")]).await;
        }
        self.agree().await;
    }

    pub async fn end(&mut self, machine: usize, how: Signal) {
        let (_, node) = self.nodes.remove(self.nodes.iter().position(|(of, _)| *of == machine).unwrap());
        signal(node.pid(), how);
        node.finish().await;
    }

    /// Waits until `observer` reports something about the node of `machine`, and returns that report.
    async fn sees(&self, observer: usize, machine: usize, holds: impl Fn(&Value) -> bool) -> Value {
        eventually(&format!("m{observer} sees m{machine} so"), seconds(90), async || {
            let answer: Value = serde_json::from_str(&self.run(observer, "nodes -o json").await.success()).unwrap();
            let nodes = answer.get("nodes").unwrap_or(&answer).as_array().unwrap();
            let node = nodes.iter().find(|node| node["name"] == format!("host{machine}") && holds(node));
            node.cloned().ok_or_else(|| answer.to_string())
        })
        .await
    }

    async fn agree(&self) {
        for (observer, _) in &self.nodes {
            for (machine, _) in &self.nodes {
                self.sees(*observer, *machine, |node| node["state"] == "alive" && node["status"] == "serving").await;
            }
        }
    }

    /// Runs a job on `machine` for a client on `from`, and checks its output.
    async fn run_job(&self, from: usize, machine: usize) {
        let output = self.run(from, &format!("run --require place={machine} -- printenv FLOCKWORK_NODE")).await;
        assert_eq!(output.success().trim(), format!("host{machine}"));
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn machine_without_udp_joins_and_its_death_is_noticed() {
    let Some(mut network) = Network::connect(3) else { return };
    network.filter(2, "input", "iifname eth0 meta l4proto udp drop");
    network.filter(2, "output", "oifname eth0 meta l4proto udp drop");
    network.found_with(&[1, 2]).await;
    network.run_job(0, 2).await;
    network.sees(0, 2, |node| node["path"]["kind"] == "tcp").await;
    network.sees(0, 1, |node| node["path"]["kind"] == "direct").await;
    let table = network.run(0, "nodes -o wide").await;
    assert!(table.out.contains("TCP only") && !table.err.contains("warning"), "{table:?}");

    network.end(2, Signal::KILL).await;
    network.sees(1, 2, |node| node["state"] == "down").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn machine_that_accepts_no_connection_joins() {
    let Some(mut network) = Network::connect(3) else { return };
    network.filter(1, "input", "iifname eth0 ct state new drop");
    network.found_with(&[1, 2]).await;
    network.run_job(2, 1).await;
    let ranks = network.run(2, "run --nodes 2 -- printenv FLOCKWORK_NODE").await.success();
    assert!(ranks.contains("host0") && ranks.contains("host2"), "{ranks}");
    let too_many = network.run(2, "submit --nodes 3 -- true").await;
    assert!(too_many.err.contains("1 of 3 is behind a router or firewall"), "{too_many:?}");
    let node = network.sees(2, 1, |node| node["path"]["kind"] == "tcp").await;
    assert_eq!((&node["path"]["is_indirect"], &node["addresses"]["cluster"]), (&true.into(), &"10.77.0.2:7071".into()));
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn homes_with_the_same_address_work_together_through_a_member() {
    let Some(mut network) = Network::with_two_homes() else { return };
    network.found_with(&HOMES).await;
    network.run_job(3, 4).await;
    network.run_job(0, 3).await;
    for from in [0, 3] {
        let in_terminal = network.run(from, "run -t --require place=4 -- printenv FLOCKWORK_NODE").await;
        assert_eq!(in_terminal.success().trim(), "host4");
    }
    let other = network.sees(3, 4, |node| node["path"]["through"] == "host0").await;
    assert_eq!(other["addresses"]["cluster"], "192.168.1.2:7071");
    assert!(network.run(4, "nodes -o wide").await.success().contains("through host0"));

    network.run(3, "drain host4").await.success();
    network.sees(0, 4, |node| node["state"] == "draining").await;
    network.run(0, "undrain host4").await.success();
    network.agree().await;

    network.end(4, Signal::KILL).await;
    network.sees(3, 4, |node| node["state"] == "down" && node["path"]["kind"] == "failed").await;
    network.start(4, &[]).await;
    network.agree().await;
    network.run_job(3, 4).await;

    let token = network.run(0, "token create laptop --role submit -o id").await.success();
    assert_eq!(token.matches("192.168.1.2").count(), 1, "{token}");
    network.run(1, &format!("login {}", token.trim())).await.success();
    network.end(0, Signal::KILL).await;
    network.sees(3, 4, |node| node["path"]["reason"].as_str().is_some_and(|it| it.contains("through host0"))).await;
    network.end(3, Signal::KILL).await;
    let refused = network.run(1, "nodes").await;
    assert!(refused.err.contains("flockwork login") && !refused.err.contains("flockwork up"), "{refused:?}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_that_has_missed_the_new_address_of_its_only_member_returns_with_a_seed() {
    let Some(mut network) = Network::connect(2) else { return };
    network.found_with(&[1]).await;
    network.end(1, Signal::TERM).await;
    network.sees(0, 1, |node| node["state"] == "left" && node["path"]["kind"] != "failed").await;
    network.end(0, Signal::TERM).await;
    network.machines.renumber(0, "10.77.0.9");
    network.start(0, &[]).await;
    network.machines.renumber(1, "10.77.0.8");
    network.start(1, &[]).await;
    let status = network.run(1, "status").await.out;
    assert!(status.contains("--seed") && !status.contains("flockwork forget"), "{status}");

    network.end(1, Signal::TERM).await;
    network.start(1, &["--seed", "10.77.0.9:7071", "--label", "place=1"]).await;
    network.agree().await;
    network.run_job(0, 1).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn array_with_files_ends_while_a_home_is_cut_off_and_returns() {
    let Some(mut network) = Network::with_two_homes() else { return };
    network.found_with(&HOMES).await;
    let (home, marks) = (network.machines.home(3), network.machines.dir().display().to_string());
    let input: Vec<u8> = (0..2_000_000_u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    std::fs::write(home.join("input"), &input).unwrap();
    let task = r#": >"$0/$FLOCKWORK_NODE"; until [ -e "$0/release" ]; do sleep 0.2; done; cp input copy-{}"#;
    let files = ["--in", "input", "--out", "copy-{}"];
    let submit = [&["submit", "--array", "1-8"], &files[..], &["--", "sh", "-c", task, &marks]].concat();
    let id = network.begin(3, &submit).finish().await.success();
    let mark = network.machines.dir().join("host4");
    eventually(
        "a task runs in the other home",
        seconds(90),
        async || if mark.exists() { Ok(()) } else { Err(String::new()) },
    )
    .await;

    network.machines.disconnect(2);
    network.sees(3, 4, |node| node["state"] == "down").await;
    std::fs::write(network.machines.dir().join("release"), "").unwrap();
    network.machines.reconnect(2);
    network.agree().await;
    network.run(3, &format!("wait {}", id.trim())).await.success();
    network.run(4, &format!("fetch {}", id.trim())).await.success();
    for task in 1..=8 {
        assert!(std::fs::read(network.machines.home(4).join(format!("copy-{task}"))).unwrap() == input, "task {task}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn first_node_follows_a_new_address_and_keeps_its_job() {
    let Some(mut network) = Network::connect(3) else { return };
    network.found_with(&[1]).await;
    let dir = network.machines.dir().to_owned();
    let job = r#"echo start >>"$0/starts"; until [ -e "$0/release" ]; do sleep 0.2; done"#;
    let submit = ["submit", "--require", "place=0", "--", "sh", "-c", job, dir.to_str().unwrap()];
    let id = network.begin(1, &submit).finish().await.success();
    let starts = || std::fs::read_to_string(dir.join("starts")).map_err(|error| error.to_string());
    eventually("the job runs", seconds(60), async || starts()).await;

    network.machines.renumber(0, "10.77.0.9");
    network.sees(1, 0, |node| node["addresses"]["cluster"] == "10.77.0.9:7071").await;
    let invite = network.run(0, "invite -o id").await.success();
    network.start(2, &["--join", invite.trim()]).await;
    network.agree().await;
    std::fs::write(dir.join("release"), "").unwrap();
    network.run(2, &format!("wait {}", id.trim())).await.success();
    assert_eq!(starts().unwrap(), "start\n");

    network.end(0, Signal::TERM).await;
    network.start(0, &[]).await;
    network.agree().await;
    network.sees(1, 0, |node| node["path"]["kind"] == "direct").await;

    // The node of m1 has joined by an invite, so it serves clients at its address too.
    network.machines.renumber(1, "10.77.0.8");
    network.sees(2, 1, |node| node["addresses"]["http"] == "10.77.0.8:7070").await;
    let token = network.run(0, "token create laptop --role submit -o id").await.success();
    let mut client = network.machines.at_home(2, "host2", env!("CARGO_BIN_EXE_flockwork").as_ref());
    client.env("FLOCKWORK_TOKEN", token.trim());
    Running::start(client, ["--addr", "10.77.0.8:7070", "nodes"]).finish().await.success();
}
