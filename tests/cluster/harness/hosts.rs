//! Runs shell commands on separate hosts, exactly as a user types them there.
//!
//! Host N has a network namespace with the address 10.77.0.(N+1), the host name `hostN` and a home directory. Its
//! `/etc/hosts` names all hosts, and has its own name as 127.0.1.1, like Debian and Ubuntu.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use tokio::process::{Child, Command};

use super::machines::{Machines, address};
use super::processes::signal;
use super::program::{CommandResult, Running};
use crate::{eventually, seconds};

/// The cluster address of host 0.
pub const SEED: &str = "10.77.0.1:7071";

/// Longest time until a node reaches an awaited state.
const STATE_TIMEOUT: Duration = seconds(120);
/// Longest time for a node or another command. It also holds if the test is killed.
const LIFETIME: Duration = seconds(900);

pub struct Hosts {
    /// The running nodes with their hosts. Each leads a process group.
    nodes: Vec<(usize, Child)>,
    /// The cables and addresses.
    pub machines: Machines,
}

impl Hosts {
    /// Returns `None` if this user cannot create namespaces.
    pub fn connect(count: usize) -> Option<Self> {
        let machines = Machines::connect(count, 1)?;
        for host in 0..count {
            let mut names = format!("127.0.0.1 localhost\n127.0.1.1 host{host}\n");
            for other in (0..count).filter(|other| *other != host) {
                names.push_str(&format!("{} host{other}\n", address(other)));
            }
            fs::create_dir(machines.home(host)).unwrap();
            fs::write(machines.home(host).join(".hosts"), names).unwrap();
        }
        Some(Self { nodes: Vec::new(), machines })
    }

    /// Runs a shell command in the home directory of a host.
    pub async fn run(&self, host: usize, line: &str) -> CommandResult {
        Running::start(self.shell(host), [line]).finish_within(LIFETIME).await
    }

    /// Begins a shell command that runs a node. Its output replaces the log of the host.
    pub fn spawn(&mut self, host: usize, line: &str) {
        // An earlier node may still write to the old file, or there may be none.
        let _ = fs::remove_file(self.machines.log_path(host));
        let log = File::create(self.machines.log_path(host)).unwrap();
        let node = self.shell(host).arg(line).stdout(log.try_clone().unwrap()).stderr(log).process_group(0).spawn();
        self.nodes.push((host, node.unwrap()));
    }

    /// Like [`spawn`](Self::spawn), and waits until the node is ready.
    pub async fn start(&mut self, host: usize, line: &str) {
        self.spawn(host, line);
        self.logged(host, "\nready").await;
    }

    /// Sends SIGTERM to the node of a host, and waits for its exit.
    pub async fn stop(&mut self, host: usize) {
        self.end(host, |pid| signal(pid, Signal::TERM)).await;
    }

    pub async fn kill(&mut self, host: usize) {
        self.end(host, kill_group).await;
    }

    /// Waits until the log of a host has `text`, and returns the rest of that line.
    pub async fn logged(&self, host: usize, text: &str) -> String {
        eventually(&format!("host{host} logs {text:?}"), STATE_TIMEOUT, async || {
            let log = fs::read_to_string(self.machines.log_path(host)).unwrap();
            let rest = log.split_once(text).and_then(|(_, rest)| rest.split_once('\n'));
            rest.map(|(rest, _)| rest.to_owned()).ok_or_else(String::new)
        })
        .await
    }

    /// Waits until the response of a host's node to `GET path` fulfils a condition, and returns it.
    pub async fn reports(&self, host: usize, path: &str, holds: impl Fn(&Value) -> bool) -> Value {
        eventually(&format!("{path} of host{host}"), STATE_TIMEOUT, async || {
            let response = self.run(host, &format!("curl -sS --max-time 30 127.0.0.1:7070{path}")).await;
            serde_json::from_str(&response.out).ok().filter(&holds).ok_or_else(|| response.out + &response.err)
        })
        .await
    }

    /// Waits until each host with a node sees all running nodes serve.
    pub async fn all_serve(&self) {
        let serves = |node: &&Value| node["state"] == "alive" && node["status"] == "serving";
        let count = |listed: &Value| listed["nodes"].as_array().map(|nodes| nodes.iter().filter(serves).count());
        for (host, _) in &self.nodes {
            self.reports(*host, "/v1/nodes", |listed| count(listed) == Some(self.nodes.len())).await;
        }
    }

    /// The addresses outside loopback at which a host listens, by TCP or UDP.
    pub async fn open_ports(&self, host: usize) -> Vec<String> {
        let listed = self.run(host, "ss -Hltun | awk '{print $5}' | sort -u").await.success();
        listed
            .lines()
            .filter(|line| !line.starts_with("127.") && !line.starts_with("[::1]"))
            .map(str::to_owned)
            .collect()
    }

    async fn end(&mut self, host: usize, send_signal: impl Fn(u32)) {
        let at = self.nodes.iter().position(|(of, _)| *of == host).expect("the host runs a node");
        let node = &mut self.nodes[at].1;
        send_signal(node.id().unwrap());
        tokio::time::timeout(STATE_TIMEOUT, node.wait()).await.expect("the node ends").unwrap();
        self.nodes.remove(at);
    }

    /// A command that takes a shell line as its last argument. `ip netns exec` gives it mounts of its own.
    fn shell(&self, host: usize) -> Command {
        let binaries = Path::new(env!("CARGO_BIN_EXE_flockwork")).parent().unwrap();
        let limit = LIFETIME.as_secs();
        let mut command = self.machines.at_home(host, &format!("host{host}"), "sh".as_ref());
        command.env("PATH", format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap()));
        command.args([
            "-c",
            &format!(r#"mount --bind .hosts /etc/hosts && exec timeout --foreground {limit} bash -c "$0""#),
        ]);
        command
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.nodes.iter().filter_map(|(_, node)| node.id()).for_each(kill_group);
    }
}

fn kill_group(leader: u32) {
    // The node may have ended by itself.
    let _ = kill_process_group(Pid::from_raw(leader.cast_signed()).unwrap(), Signal::KILL);
}
