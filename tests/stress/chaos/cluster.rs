//! Starts, stops and controls the `flockwork node` processes of a chaos run, each on its own loopback address.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use flockwork_io::faults::{DiskFault, FaultPlan};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::timeout;

use crate::Options;

/// Longest time until a started node is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest time for an orderly shutdown.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(40);
/// Time between two checks that each node simulates the planned faults.
const PLAN_SYNC_INTERVAL: Duration = Duration::from_millis(200);
/// Longest time for one such check.
const PLAN_SYNC_TIMEOUT: Duration = Duration::from_secs(2);

static STARTED_AT: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Time since the program started, as the beginning of an output line.
pub fn elapsed() -> String {
    format!("[{:7.2}s]", STARTED_AT.elapsed().as_secs_f64())
}

/// All nodes of the run.
pub struct Cluster {
    pub nodes: Vec<Arc<Node>>,
    pub http: reqwest::Client,
    /// Folder to which the jobs write their ledger.
    pub ledger: PathBuf,
}

/// A node and its process.
pub struct Node {
    pub name: String,
    pub id: String,
    pub cluster_addr: SocketAddr,
    pub http_addr: SocketAddr,
    dir: PathBuf,
    program: PathBuf,
    /// Further arguments for `flockwork node`.
    settings: Vec<String>,
    /// A fault locks this while it stops or restarts the process. `None` while the process is stopped.
    process: Arc<tokio::sync::Mutex<Option<Process>>>,
    /// The faults that the node shall simulate.
    plan: Mutex<FaultPlan>,
    /// Descriptions of exits that no fault caused, and of requested exits that took too long.
    unexpected_exits: Mutex<Vec<String>>,
}

struct Process {
    child: Child,
    pid: u32,
    /// Kept open. The node shuts down when it closes, so no node outlives this program.
    _lifeline: ChildStdin,
}

impl Cluster {
    pub async fn start(program: &Path, dir: &Path, options: &Options) -> anyhow::Result<Self> {
        LazyLock::force(&STARTED_AT);
        let ledger = dir.join("ledger");
        std::fs::create_dir_all(&ledger).with_context(|| ledger.display().to_string())?;
        let http = reqwest::Client::builder().no_proxy().build()?;
        let mut nodes: Vec<Arc<Node>> = Vec::new();
        for index in 0..options.nodes {
            let seed = nodes.first().map(|first| first.cluster_addr);
            nodes.push(Arc::new(Node::create(program, dir, index, seed, options).await?));
        }
        Ok(Self { nodes, http, ledger })
    }

    /// Keeps sending each node the faults that it shall simulate, for as long as this future is polled.
    ///
    /// Once is not enough: a restarted node simulates nothing, and a node that was frozen may then process an old
    /// request.
    pub async fn sync_fault_plans(self: Arc<Self>) {
        loop {
            let syncs = self.nodes.iter().map(|node| self.sync_fault_plan(node));
            futures_util::future::join_all(syncs).await;
            tokio::time::sleep(PLAN_SYNC_INTERVAL).await;
        }
    }

    /// Sends the node its planned faults if it simulates others. Returns true if it already simulated the planned ones.
    pub async fn sync_fault_plan(&self, node: &Node) -> bool {
        let wanted = node.plan().clone();
        let url = format!("http://{}/debug/faults", node.http_addr);
        let sync = async {
            let current: FaultPlan = self.http.get(&url).send().await?.json().await?;
            if current != wanted {
                self.http.post(&url).json(&wanted).send().await?.error_for_status()?;
            }
            Ok::<_, reqwest::Error>(current == wanted)
        };
        // A node that is down gets its plan when it is back.
        matches!(timeout(PLAN_SYNC_TIMEOUT, sync).await, Ok(Ok(true)))
    }

    /// Ends all simulated faults and starts all stopped nodes.
    pub async fn mend(&self) -> anyhow::Result<()> {
        for node in &self.nodes {
            *node.plan() = FaultPlan::default();
        }
        for node in &self.nodes {
            let mut process = node.process.lock().await;
            if node.has_exited_unexpectedly(&mut process) {
                *process = None;
            }
            if process.is_none() {
                *process = Some(node.start().await?.0);
            }
        }
        let deadline = Instant::now() + READY_TIMEOUT;
        for node in &self.nodes {
            while !self.sync_fault_plan(node).await {
                anyhow::ensure!(
                    Instant::now() < deadline,
                    "{} still simulates faults after {READY_TIMEOUT:?}",
                    node.name
                );
                tokio::time::sleep(PLAN_SYNC_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Sends a GET request to a node and returns the JSON answer.
    pub async fn get(&self, node: &Node, path: &str) -> anyhow::Result<Value> {
        let asked = self.http.get(format!("http://{}{path}", node.http_addr)).timeout(Duration::from_secs(60));
        Ok(asked.send().await?.error_for_status()?.json().await?)
    }

    /// Kills all nodes.
    pub async fn stop(&self) {
        for node in &self.nodes {
            // Dropping the process kills it. The node's guard then ends its pods.
            node.process.lock().await.take();
        }
    }

    /// Returns panics from the nodes' logs, and processes that exited unexpectedly or too late.
    pub fn node_failures(&self) -> Vec<String> {
        let mut found = Vec::new();
        for node in &self.nodes {
            found.extend(node.unexpected_exits.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned());
            let log = std::fs::read(node.dir.join("log")).unwrap_or_default();
            let log = String::from_utf8_lossy(&log);
            found
                .extend(log.lines().filter(|line| line.contains("panic")).map(|line| format!("{}: {line}", node.name)));
        }
        found
    }

    /// Returns the name of the node with this ID, or the ID itself if the node is unknown.
    pub fn name_of<'a>(&'a self, id: &'a str) -> &'a str {
        self.nodes.iter().find(|node| node.id == id).map_or(id, |node| &node.name)
    }
}

/// Exclusive access to a node's process. While a fault holds it, no other fault can stop or restart the process.
pub struct ProcessLock<'a> {
    node: &'a Node,
    process: tokio::sync::OwnedMutexGuard<Option<Process>>,
}

impl Node {
    /// Starts a new node. Its IP address is 127.0.0.11 for `index` 0, 127.0.0.12 for 1, and so on.
    async fn create(
        program: &Path,
        dir: &Path,
        index: u8,
        seed: Option<SocketAddr>,
        options: &Options,
    ) -> anyhow::Result<Self> {
        let host = format!("127.0.0.{}", 11 + index);
        let mut settings = vec!["--slots".to_owned(), "8".to_owned()];
        settings.extend(["--replicas".to_owned(), options.replicas.to_string()]);
        settings.extend(seed.into_iter().flat_map(|seed| ["--seed".to_owned(), seed.to_string()]));
        let anywhere: SocketAddr = format!("{host}:0").parse()?;
        let mut node = Self {
            name: format!("node-{index}"),
            id: String::new(),
            cluster_addr: anywhere,
            http_addr: anywhere,
            dir: dir.join(format!("node-{index}")),
            program: program.to_owned(),
            settings,
            process: Arc::default(),
            plan: Mutex::default(),
            unexpected_exits: Mutex::default(),
        };
        let (process, ready) = node.start().await?;
        let text = |name: &str| ready[name].as_str().map(str::to_owned).with_context(|| format!("no {name}: {ready}"));
        node.id = text("node")?;
        node.cluster_addr = text("cluster_addr")?.parse()?;
        node.http_addr = text("http_addr")?.parse()?;
        node.process = Arc::new(tokio::sync::Mutex::new(Some(process)));
        println!("{} {} ({}) at {}, clients at {}", elapsed(), node.name, node.id, node.cluster_addr, node.http_addr);
        Ok(node)
    }

    /// Returns the node's log, which contains all its starts.
    pub fn log(&self) -> anyhow::Result<String> {
        let file = self.dir.join("log");
        std::fs::read_to_string(&file).with_context(|| file.display().to_string())
    }

    /// Starts the process. Returns it with the line of JSON that the node prints when it is ready.
    async fn start(&self) -> anyhow::Result<(Process, Value)> {
        std::fs::create_dir_all(&self.dir)?;
        let log = File::options().create(true).append(true).open(self.dir.join("log"))?;
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| name.starts_with("FLOCKWORK_") && name != "FLOCKWORK_LOG") {
                command.env_remove(&name);
            }
        }
        command
            .args(["node", "--config", "/dev/null", "--output", "json", "--until-stdin-closes"])
            .args(["--profile", "local", "--cluster", "chaos", "--enable-fault-injection", "--name", &self.name])
            .args(["--listen", &self.cluster_addr.to_string(), "--http", &self.http_addr.to_string(), "--data-dir"])
            .arg(self.dir.join("data"))
            .args(&self.settings)
            .env("TMPDIR", &self.dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .process_group(0)
            .kill_on_drop(true);
        let mut child = command.spawn().with_context(|| format!("cannot start {}", self.name))?;
        let (Some(pid), Some(lifeline), Some(out)) = (child.id(), child.stdin.take(), child.stdout.take()) else {
            bail!("{} has no pid, standard input or standard output", self.name);
        };
        let mut lines = BufReader::new(out).lines();
        let line = timeout(READY_TIMEOUT, lines.next_line()).await;
        let Ok(Ok(Some(line))) = line else {
            let log = self.dir.join("log");
            bail!("{} was not ready within {READY_TIMEOUT:?}; see its log {}", self.name, log.display());
        };
        Ok((Process { child, pid, _lifeline: lifeline }, serde_json::from_str(&line)?))
    }

    pub fn plan(&self) -> MutexGuard<'_, FaultPlan> {
        self.plan.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the process, unless another fault has locked it or the process is not running.
    pub fn try_lock_process(&self) -> Option<ProcessLock<'_>> {
        let mut process = Arc::clone(&self.process).try_lock_owned().ok()?;
        self.has_exited_unexpectedly(&mut process);
        process.is_some().then_some(ProcessLock { node: self, process })
    }

    /// Returns true, and records the exit, if the process has exited without a fault.
    fn has_exited_unexpectedly(&self, process: &mut Option<Process>) -> bool {
        let Some(Ok(Some(status))) = process.as_mut().map(|process| process.child.try_wait()) else { return false };
        let mut unexpected_exits = self.unexpected_exits.lock().unwrap_or_else(PoisonError::into_inner);
        unexpected_exits.push(format!("{} exited unexpectedly: {status}", self.name));
        true
    }
}

impl ProcessLock<'_> {
    fn signal(&self, signal: Signal) {
        let pid = self.process.as_ref().and_then(|process| Pid::from_raw(i32::try_from(process.pid).ok()?));
        if let Some(pid) = pid {
            // Ignore errors: the process may have exited already.
            let _ = kill_process(pid, signal);
        }
    }

    /// Kills the process with SIGKILL, and starts it again after `pause`.
    pub async fn kill(&mut self, pause: Duration) -> anyhow::Result<()> {
        self.signal(Signal::KILL);
        self.wait_for_exit(READY_TIMEOUT).await?;
        self.start_after(pause).await
    }

    /// Freezes the process for `pause`.
    pub async fn freeze(&mut self, pause: Duration) {
        self.signal(Signal::STOP);
        tokio::time::sleep(pause).await;
        self.signal(Signal::CONT);
    }

    /// Asks the node to leave, and starts it again after `pause`.
    pub async fn leave(&mut self, pause: Duration) -> anyhow::Result<()> {
        self.signal(Signal::TERM);
        self.wait_for_exit(LEAVE_TIMEOUT).await?;
        self.start_after(pause).await
    }

    /// Waits until the node has stopped because of its failed disk. Then it repairs the disk and starts the node again.
    pub async fn restart_when_stopped(&mut self, within: Duration) -> anyhow::Result<()> {
        self.wait_for_exit(within).await?;
        self.node.plan().disk = DiskFault::Real;
        self.start_after(Duration::ZERO).await
    }

    /// Waits for the exit of the process. If the exit takes longer than `within`, it records that and kills the
    /// process.
    async fn wait_for_exit(&mut self, within: Duration) -> anyhow::Result<()> {
        let Some(process) = self.process.as_mut() else { return Ok(()) };
        if timeout(within, process.child.wait()).await.is_err() {
            let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid)).unwrap_or_default();
            let state = status.lines().find(|line| line.starts_with("State:")).unwrap_or("no such process").to_owned();
            let what = format!("{} did not exit within {within:?}, at {} ({state})", self.node.name, elapsed());
            self.node.unexpected_exits.lock().unwrap_or_else(PoisonError::into_inner).push(what);
            process.child.kill().await?;
        }
        *self.process = None;
        Ok(())
    }

    async fn start_after(&mut self, pause: Duration) -> anyhow::Result<()> {
        tokio::time::sleep(pause).await;
        *self.process = Some(self.node.start().await?.0);
        Ok(())
    }
}

/// Starts a network partition between the nodes of `side` and all others. `outward` drops the messages that leave
/// `side`, `inward` those that enter it.
pub fn partition_network(nodes: &[Arc<Node>], side: &BTreeSet<usize>, outward: bool, inward: bool) {
    let addresses = |inside: bool| -> BTreeSet<SocketAddr> {
        let of = nodes.iter().enumerate().filter(|(index, _)| side.contains(index) == inside);
        of.map(|(_, node)| node.cluster_addr).collect()
    };
    for (index, node) in nodes.iter().enumerate() {
        let is_inside = side.contains(&index);
        let others = addresses(!is_inside);
        let (to, from) = if is_inside { (outward, inward) } else { (inward, outward) };
        let mut plan = node.plan();
        plan.drop_to = if to { others.clone() } else { BTreeSet::new() };
        plan.drop_from = if from { others } else { BTreeSet::new() };
    }
}

/// Ends the network partition.
pub fn heal_network(nodes: &[Arc<Node>]) {
    for node in nodes {
        let mut plan = node.plan();
        plan.drop_to.clear();
        plan.drop_from.clear();
    }
}
