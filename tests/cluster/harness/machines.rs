//! Runs nodes with default settings in network namespaces, and cuts their network for real.
//!
//! A cut takes a machine's link off the [`Bridge`]: packets vanish, and neither side gets an error.

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::timeout;

use super::admission::admit;
use super::bridge::{Bridge, ip};
use crate::program::{CommandResult, Running, program_at};
use crate::{eventually, processes, seconds};

/// Longest time until a node is ready or has exited, or until the nodes agree.
const NODE_TIMEOUT: Duration = seconds(60);

/// The machines of one test. They are named `m0`, `m1`, and so on.
pub struct Machines {
    bridge: Bridge,
    slots: u32,
    /// The running nodes. Each shuts down when its standard input closes.
    nodes: Vec<Option<(Child, ChildStdin)>>,
    dir: TempDir,
}

impl Machines {
    /// Connects machines without starting their nodes. Returns `None` if this user cannot create namespaces.
    pub fn connect(count: usize, slots: u32) -> Option<Self> {
        admit(count);
        let mut bridge = Bridge::new()?;
        for machine in 0..count {
            bridge.connect(&format!("m{machine}"), &address(machine));
        }
        Some(Self { bridge, slots, nodes: (0..count).map(|_| None).collect(), dir: TempDir::new().unwrap() })
    }

    /// Connects machines, starts their nodes, and waits until they agree.
    pub async fn start_all(count: usize, slots: u32) -> Option<Self> {
        let mut machines = Self::connect(count, slots)?;
        for machine in 0..count {
            machines.start(machine).await;
        }
        machines.agree().await;
        Some(machines)
    }

    /// Starts the node of a machine, and waits until it is ready.
    pub async fn start(&mut self, machine: usize) {
        self.spawn(machine);
        let stdout = self.nodes[machine].as_mut().unwrap().0.stdout.as_mut().unwrap();
        let line = timeout(NODE_TIMEOUT, BufReader::new(stdout).lines().next_line()).await;
        assert!(matches!(line, Ok(Ok(Some(_)))), "m{machine} did not become ready: {line:?}");
    }

    /// Starts the node of a machine. The nodes find the invite that they share in their common home directory.
    pub fn spawn(&mut self, machine: usize) {
        let log = File::options().create(true).append(true).open(self.log_path(machine)).unwrap();
        let mut command = self.program(machine);
        command.args(["node", "--config", "/dev/null", "--output", "json", "--until-stdin-closes"]);
        command.args(["--name", &format!("m{machine}"), "--slots", &self.slots.to_string()]);
        command.args(["--listen", &format!("{}:7071", address(machine)), "--data-dir"]);
        command.arg(self.dir().join(format!("data-{machine}")));
        if machine > 0 {
            command.args(["--seed", &format!("{}:7071", address(0))]);
        }
        let mut child = command.stdin(Stdio::piped()).stderr(log).process_group(0).spawn().unwrap();
        let lifeline = child.stdin.take().unwrap();
        self.nodes[machine] = Some((child, lifeline));
    }

    /// Sends SIGTERM to a node, and waits for its exit.
    pub async fn stop(&mut self, machine: usize) {
        let (mut child, _lifeline) = self.nodes[machine].take().expect("the node runs");
        processes::signal(child.id().unwrap(), Signal::TERM);
        assert!(timeout(NODE_TIMEOUT, child.wait()).await.unwrap().unwrap().success());
    }

    /// Moves `home` into a network of its own behind `router`, with the address 192.168.1.2.
    pub fn put_behind(&self, router: usize, home: usize) {
        self.shell(home, "ip link delete eth0");
        let link = format!("ip link add lan up type veth peer name eth0 netns {}", self.namespace(home));
        self.shell(router, &format!("{link}; ip address add 192.168.1.1/24 dev lan"));
        self.shell(router, "echo 1 >/proc/sys/net/ipv4/ip_forward");
        self.shell(home, "ip address add 192.168.1.2/24 dev eth0; ip link set eth0 up");
        self.shell(home, "ip route add default via 192.168.1.1");
    }

    /// Runs a shell script in the network of a machine. It must succeed.
    pub fn shell(&self, machine: usize, script: &str) {
        let arguments = ["netns", "exec", &self.namespace(machine), "sh", "-ec", script];
        let output = std::process::Command::new("ip").args(arguments).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Limits the link of a machine in both directions, to a rate such as `2mbit`.
    pub fn limit_link(&self, machine: usize, rate: &str) {
        let shape = format!("root tbf rate {rate} burst 32k latency 20ms");
        self.shell(machine, &format!("tc qdisc replace dev eth0 {shape}"));
        ip(&format!("netns exec {} tc qdisc replace dev m{machine} {shape}", self.bridge.name));
    }

    pub fn disconnect(&self, machine: usize) {
        ip(&format!("-n {} link set m{machine} nomaster", self.bridge.name));
    }

    pub fn reconnect(&self, machine: usize) {
        ip(&format!("-n {} link set m{machine} master bridge0", self.bridge.name));
    }

    /// Takes the network away from a machine for this time.
    pub async fn cut_off_for(&self, machine: usize, outage: Duration) {
        self.disconnect(machine);
        tokio::time::sleep(outage).await;
        self.reconnect(machine);
    }

    /// Waits until each running node sees all running nodes, and reports that they agree.
    pub async fn agree(&self) {
        let running: Vec<usize> = (0..self.nodes.len()).filter(|machine| self.nodes[*machine].is_some()).collect();
        for machine in &running {
            eventually("the nodes agree", NODE_TIMEOUT, async || {
                let (alive, debug) = (self.alive(*machine).await, self.flockwork(*machine, &["debug"]).await);
                if alive == running.len() && debug.code == Some(0) { Ok(()) } else { Err(format!("{debug:?}")) }
            })
            .await;
        }
    }

    /// Returns how many members the node of `machine` sees alive.
    pub async fn alive(&self, machine: usize) -> usize {
        let nodes = self.json(machine, &["nodes"]).await;
        let nodes = nodes.get("nodes").unwrap_or(&nodes).as_array().unwrap();
        nodes.iter().filter(|node| node["state"] == "alive").count()
    }

    /// Runs a `flockwork` command on a machine, with that machine's node.
    pub async fn flockwork(&self, machine: usize, arguments: &[&str]) -> CommandResult {
        self.begin(machine, arguments).finish().await
    }

    pub fn begin(&self, machine: usize, arguments: &[&str]) -> Running {
        let mut command = self.program(machine);
        command.env("FLOCKWORK_ADDR", "127.0.0.1:7070").current_dir(self.dir());
        Running::start(command, arguments)
    }

    /// Runs a command that must succeed, and returns its answer.
    pub async fn json(&self, machine: usize, arguments: &[&str]) -> Value {
        let arguments = [&arguments[..1], &["-o", "json"], &arguments[1..]].concat();
        serde_json::from_str(&self.flockwork(machine, &arguments).await.success()).unwrap()
    }

    /// Begins a command on a machine with the host name `host`. The machine has a home directory of its own.
    pub fn begin_at_home(&self, machine: usize, host: &str, arguments: &[&str]) -> Running {
        Running::start(self.at_home(machine, host, env!("CARGO_BIN_EXE_flockwork").as_ref()), arguments)
    }

    /// Returns the command of [`Self::begin_at_home`] for any program.
    pub fn at_home(&self, machine: usize, host: &str, program: &OsStr) -> Command {
        std::fs::create_dir_all(self.home(machine)).unwrap();
        let mut command = program_at("ip".as_ref(), &self.home(machine));
        command.current_dir(self.home(machine));
        command.env_remove("XDG_DATA_HOME").args(["netns", "exec", &self.namespace(machine), "unshare", "--uts"]);
        command.args(["sh", "-c", r#"hostname "$0" && exec "$@""#, host]).arg(program);
        command
    }

    pub fn home(&self, machine: usize) -> PathBuf {
        self.dir().join(format!("home-{machine}"))
    }

    /// Replaces the address of a machine.
    pub fn renumber(&self, machine: usize, new_address: &str) {
        ip(&format!("-n {} -4 address flush dev eth0", self.namespace(machine)));
        ip(&format!("-n {} address add {new_address}/24 dev eth0", self.namespace(machine)));
    }

    /// The directory in which commands run. All machines share it.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn program(&self, machine: usize) -> Command {
        let mut command = program_at("ip".as_ref(), self.dir());
        command.args(["netns", "exec", &self.namespace(machine), env!("CARGO_BIN_EXE_flockwork")]);
        command
    }

    fn namespace(&self, machine: usize) -> String {
        self.bridge.namespace(&format!("m{machine}"))
    }

    /// The end of this file is printed if the test fails.
    pub fn log_path(&self, machine: usize) -> PathBuf {
        self.dir().join(format!("node-{machine}.log"))
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        // Each node is killed when its handle is dropped, and its guard ends its pods.
        let count = std::mem::take(&mut self.nodes).len();
        for machine in (0..count).filter(|_| std::thread::panicking()) {
            let log = std::fs::read_to_string(self.log_path(machine)).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- m{machine}, the end of its log:\n{}", lines[lines.len().saturating_sub(40)..].join("\n"));
        }
    }
}

pub fn address(machine: usize) -> String {
    format!("10.77.0.{}", machine + 1)
}
