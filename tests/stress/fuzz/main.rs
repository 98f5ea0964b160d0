//! This program sends changed messages to real nodes, and checks that they do not panic, hang or use much memory.
//!
//! ```text
//! cargo build && cargo run --features tools --example fuzz -- --seconds 60
//! ```
//!
//! 1. It starts three `flockwork node` processes without encryption. Each of them tells the others the address of a
//!    relay in this program. The relays pass on all messages between the nodes, and change some of them.
//! 2. Meanwhile jobs run, and clients send changed HTTP requests.
//! 3. Then the relays change nothing more. Each node must answer and run a job.
//!
//! Changed bytes in gossip are addresses that nodes call. So the program runs only in a network namespace with no other
//! interface than loopback, and creates one if necessary. This needs Linux, the commands `unshare` and `ip`, and root or
//! the permission to create user namespaces.

#![allow(clippy::disallowed_methods, reason = "examples may read the clock and use random numbers")]
#![allow(unreachable_pub, reason = "one program in several files")]

mod changes;
mod relay;
mod requests;
#[path = "../../common/skip.rs"]
mod skip;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Parser;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use relay::Relays;

/// Number of nodes.
const NODES: u8 = 3;
/// Longest time in which a node must answer a request, although it gets many others.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest time until the nodes are ready, and until they run jobs again at the end.
const READY_TIMEOUT: Duration = Duration::from_secs(90);
/// How much more memory a node may use at the end than shortly after its start.
const MAX_GROWTH_KIB: u64 = 400 << 10;

/// Send changed messages to real nodes, and check that they do not panic, hang or use much memory
#[derive(Debug, Clone, Parser)]
struct Options {
    /// Change messages for this many seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Random seed for the changes
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many of a thousand messages between nodes are changed
    #[arg(long, default_value_t = 200)]
    permille: u32,
    /// The flockwork program [default: the one that was built with this example]
    #[arg(long)]
    program: Option<PathBuf>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let result = match is_isolated() {
        Ok(true) => run(&options),
        Ok(false) => return run_isolated(),
        Err(error) => Err(error),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Whether this process can reach nothing but loopback.
fn is_isolated() -> anyhow::Result<bool> {
    let interfaces = std::fs::read_to_string("/proc/self/net/dev")?;
    let mut names = interfaces.lines().filter_map(|line| Some(line.split_once(':')?.0.trim()));
    Ok(names.all(|name| name == "lo"))
}

/// Runs this program again, in a network namespace of its own. If that is not possible, the exit code is 77.
fn run_isolated() -> ExitCode {
    let isolated = |arguments: &[&str]| {
        let mut command = std::process::Command::new("unshare");
        command.args(["--net", "--map-root-user", "sh", "-c"]).args(arguments);
        command
    };
    let can_isolate = isolated(&["ip link set lo up"]).status().is_ok_and(|status| status.success());
    if !can_isolate {
        skip::skip("changed messages, because this machine allows no network namespace, or has no `ip`");
        return ExitCode::from(77);
    }
    let mut command = isolated(&["ip link set lo up && exec \"$0\" \"$@\""]);
    let status = command.args(std::env::args_os()).status();
    if status.is_ok_and(|status| status.success()) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[tokio::main]
async fn run(options: &Options) -> anyhow::Result<()> {
    let program = match &options.program {
        Some(program) => program.clone(),
        None => std::env::current_exe()?.parent().context("no directory")?.join("../flockwork"),
    };
    let dir = std::env::temp_dir().join(format!("flockwork-fuzz-{}", std::process::id()));
    std::fs::create_dir_all(&dir)?;
    let result = run_in(&dir, &program, options).await;
    match &result {
        Ok(()) => std::fs::remove_dir_all(&dir)?,
        Err(_) => eprintln!("the logs are in {}", dir.display()),
    }
    result
}

async fn run_in(dir: &Path, program: &Path, options: &Options) -> anyhow::Result<()> {
    let relays = Arc::new(Relays::start(NODES, options.seed).await?);
    let mut nodes = Vec::new();
    for index in 0..NODES {
        nodes.push(Node::start(program, dir, index)?);
    }
    for node in &nodes {
        node.wait_until_it_runs_a_job().await?;
    }
    let memory: Vec<u64> = nodes.iter().map(Node::memory_kib).collect::<Result<_, _>>()?;

    println!("{NODES} nodes run; changing {} of 1,000 messages for {} s", options.permille, options.seconds);
    relays.permille.store(options.permille, Ordering::Relaxed);
    let deadline = Instant::now() + Duration::from_secs(options.seconds);
    let addresses: Vec<SocketAddr> = nodes.iter().map(|node| node.http_addr).collect();
    let clients: Vec<_> = (0..16)
        .map(|client| {
            let rng = StdRng::seed_from_u64(options.seed.wrapping_add(client));
            tokio::spawn(requests::send_until(deadline, addresses.clone(), rng))
        })
        .collect();
    while Instant::now() < deadline {
        for node in &mut nodes {
            node.check().await?;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    relays.permille.store(0, Ordering::Relaxed);
    let mut sent = 0;
    for client in clients {
        sent += client.await??;
    }
    println!("changed {} messages and {sent} HTTP requests", relays.changed.load(Ordering::Relaxed));

    for (node, before) in nodes.iter_mut().zip(memory) {
        node.wait_until_it_runs_a_job().await?;
        node.check().await?;
        let after = node.memory_kib()?;
        println!("{}: {} MiB of memory before, {} MiB after", node.name, before >> 10, after >> 10);
        ensure!(after < before + MAX_GROWTH_KIB, "{} uses too much memory", node.name);
    }
    println!("no node panicked, ended or stopped answering");
    Ok(())
}

/// A node with its process.
struct Node {
    name: String,
    http_addr: SocketAddr,
    http: reqwest::Client,
    process: Child,
}

impl Node {
    fn start(program: &Path, dir: &Path, index: u8) -> anyhow::Result<Self> {
        let name = format!("node-{index}");
        let http_addr = SocketAddr::from((relay::node_addr(index).ip(), 7070));
        let process = Command::new(program)
            .args(["node", "--config", "/dev/null", "--until-stdin-closes", "--insecure", "--profile", "local"])
            .args(["--name", &name, "--slots", "2", "--listen", &relay::node_addr(index).to_string()])
            .args(["--advertise", &relay::relay_addr(index).ip().to_string(), "--http", &http_addr.to_string()])
            .args(["--seed", &relay::relay_addr(0).to_string(), "--seed", &relay::relay_addr(1).to_string()])
            .arg("--data-dir")
            .arg(dir.join(&name))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(dir.join(format!("{name}.log")))?)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start {}: build it with `cargo build`", program.display()))?;
        Ok(Self { name, http_addr, http: reqwest::Client::builder().no_proxy().build()?, process })
    }

    async fn get(&self, path: &str) -> reqwest::Result<String> {
        let request = self.http.get(format!("http://{}{path}", self.http_addr)).timeout(ANSWER_TIMEOUT);
        request.send().await?.text().await
    }

    /// Checks that the process runs and answers, and that no task of it has panicked.
    async fn check(&mut self) -> anyhow::Result<()> {
        if let Some(status) = self.process.try_wait()? {
            bail!("{} has ended: {status}", self.name);
        }
        let metrics = self.get("/metrics").await.with_context(|| format!("{} does not answer", self.name))?;
        let panics = metrics.lines().find_map(|line| line.strip_prefix("flockwork_panics_total "));
        ensure!(panics == Some("0"), "{} has panicked: {panics:?}", self.name);
        Ok(())
    }

    fn memory_kib(&self) -> anyhow::Result<u64> {
        let pid = self.process.id().context("the process has ended")?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB")?.trim().parse().ok());
        size.context("no VmRSS")
    }

    /// Submits jobs until one has succeeded.
    async fn wait_until_it_runs_a_job(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let last = self.run_job().await;
            match last {
                Ok(job) if job["state"] == "succeeded" => return Ok(()),
                last if Instant::now() > deadline => bail!("{} ran no job in time: {last:?}", self.name),
                _ => tokio::time::sleep(Duration::from_millis(200)).await,
            }
        }
    }

    async fn run_job(&self) -> reqwest::Result<Value> {
        let url = format!("http://{}/v1/jobs", self.http_addr);
        let submit = self.http.post(&url).timeout(ANSWER_TIMEOUT).json(&json!({"command": ["true"]}));
        let submitted: Value = submit.send().await?.json().await?;
        let id = submitted["id"].as_str().unwrap_or_default();
        self.http.get(format!("{url}/{id}/wait?timeout=10s")).timeout(ANSWER_TIMEOUT).send().await?.json().await
    }
}
