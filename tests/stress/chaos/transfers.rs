//! The transfers of a chaos run send files through the real command, and compare the bytes that come back.
//!
//! - A command may fail during a fault. If it exits with 0, all bytes must be right.
//! - `submit`, `wait` and `fetch` are repeated, and must succeed when the faults have ended.
//! - Each command gets the addresses of all nodes in a random order, so it may continue at a node that lags.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, sleep};
use tokio_util::sync::CancellationToken;

use crate::Options;
use crate::cluster::Cluster;

/// Time between two new transfers, and between two tries of a command.
const INTERVAL: Duration = Duration::from_secs(1);
const MAX_OPEN_TRANSFERS: usize = 24;
const MAX_SMALL_BYTES: usize = 20_000;
/// One in this many transfers has a file of two pieces.
const LARGE_DIVISOR: usize = 16;
const PIECE_BYTES: usize = 4 << 20;

const INPUTS: [&str; 2] = ["a", "b"];
/// A result differs from its input in each piece, so the nodes must store new bytes.
const TASK: &str = "(echo result; cat {}) > {}.out";
const RESULT_PREFIX: &[u8] = b"result\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// One job, with `wait` and then `fetch`.
    Fetch,
    /// An array, with `fetch --follow`.
    Follow,
    /// `parallel --trc`.
    Parallel,
}

const KINDS: [Kind; 3] = [Kind::Fetch, Kind::Follow, Kind::Parallel];

enum Outcome {
    Right(Kind),
    /// `parallel` has reported a failure, so it has promised no bytes.
    Excused,
}

/// The outcomes of all transfers.
#[derive(Default)]
pub struct TransferReport {
    right: BTreeMap<Kind, usize>,
    excused: usize,
    wrong: Vec<String>,
}

impl TransferReport {
    fn add(&mut self, outcome: anyhow::Result<Outcome>) {
        match outcome {
            Ok(Outcome::Right(kind)) => *self.right.entry(kind).or_default() += 1,
            Ok(Outcome::Excused) => self.excused += 1,
            Err(error) => self.wrong.push(format!("{error:#}")),
        }
    }

    pub fn violations(&self) -> Vec<String> {
        let mut violations = self.wrong.clone();
        for kind in KINDS {
            if !self.right.contains_key(&kind) {
                violations.push(format!("no transfer of the kind {kind:?} was judged to be right"));
            }
        }
        violations
    }

    pub fn summary(&self) -> String {
        let Self { right, excused, wrong } = self;
        let total: usize = right.values().sum();
        format!("{total} right {right:?}, {} wrong, {excused} excused by the exit code of `parallel`", wrong.len())
    }
}

/// Starts transfers at a constant rate.
#[derive(Clone)]
pub struct Transfers {
    program: PathBuf,
    dir: PathBuf,
    addresses: Vec<String>,
    seed: u64,
    calm_within: Duration,
}

impl Transfers {
    pub fn new(program: &Path, dir: &Path, cluster: &Cluster, options: &Options) -> anyhow::Result<Self> {
        Ok(Self {
            program: program.canonicalize()?,
            dir: dir.canonicalize()?.join("transfers"),
            addresses: cluster.nodes.iter().map(|node| node.http_addr.to_string()).collect(),
            seed: options.seed,
            calm_within: Duration::from_secs(options.calm_within),
        })
    }

    /// Starts transfers until `stop` is cancelled, and returns when all have ended.
    pub async fn run(self, stop: CancellationToken) -> anyhow::Result<TransferReport> {
        let mut report = TransferReport::default();
        let mut open = JoinSet::new();
        let mut rng = StdRng::seed_from_u64(self.seed);
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut number = 0;
        while !stop.is_cancelled() {
            while let Some(ended) = open.try_join_next() {
                report.add(ended?);
            }
            if open.len() < MAX_OPEN_TRANSFERS {
                let transfer = Transfer {
                    settings: self.clone(),
                    number,
                    dir: self.dir.join(number.to_string()),
                    rng: StdRng::seed_from_u64(rng.random()),
                };
                open.spawn(transfer.run(stop.clone()));
                number += 1;
            }
            ticks.tick().await;
        }
        while let Some(ended) = open.join_next().await {
            report.add(ended?);
        }
        Ok(report)
    }
}

/// One round trip of files. Its directory has a `log` of the commands, and stays unless the bytes were right.
struct Transfer {
    settings: Transfers,
    number: usize,
    dir: PathBuf,
    rng: StdRng,
}

impl Transfer {
    async fn run(mut self, stop: CancellationToken) -> anyhow::Result<Outcome> {
        let kind = KINDS[self.number % KINDS.len()];
        let within = self.settings.calm_within;
        let time_limit = async {
            stop.cancelled().await;
            sleep(within).await;
        };
        let outcome = tokio::select! {
            outcome = self.send_and_compare(kind) => outcome,
            () = time_limit => Err(anyhow::anyhow!("no success within {within:?} after the last fault began")),
        };
        outcome.with_context(|| format!("{kind:?} in {}", self.dir.display()))
    }

    async fn send_and_compare(&mut self, kind: Kind) -> anyhow::Result<Outcome> {
        let expected = self.write_inputs()?;
        match kind {
            Kind::Fetch => {
                let script = INPUTS.map(|name| TASK.replace("{}", name)).join(" && ");
                let id = self.submit(INPUTS.map(|name| ["--in", name]).as_flattened(), &script).await?;
                self.repeat(&["wait", &id]).await?;
                self.repeat(&["fetch", &id]).await?;
            }
            Kind::Follow => {
                let id = self.submit(&["-a", "names", "--in", "{}"], TASK).await?;
                self.repeat(&["fetch", "--follow", &id]).await?;
            }
            Kind::Parallel => {
                if self.command(&["parallel", "--trc", "{}.out", TASK, "::::", "names"]).await?.is_none() {
                    return Ok(Outcome::Excused);
                }
            }
        }
        for (name, right) in expected {
            let fetched = fs::read(self.dir.join(&name)).with_context(|| format!("exit code 0 without {name}"))?;
            ensure!(fetched == right, "exit code 0, but {name} differs: {} of {} bytes", fetched.len(), right.len());
        }
        fs::remove_dir_all(&self.dir)?;
        Ok(Outcome::Right(kind))
    }

    /// Returns the right content of each result, by its name.
    fn write_inputs(&mut self) -> anyhow::Result<BTreeMap<String, Vec<u8>>> {
        fs::create_dir_all(&self.settings.dir)?;
        // The results of an earlier run must not pass for new ones.
        fs::create_dir(&self.dir)?;
        fs::write(self.dir.join("names"), INPUTS.join("\n"))?;
        let mut expected = BTreeMap::new();
        for name in INPUTS {
            let mut content = vec![0_u8; self.rng.random_range(1..MAX_SMALL_BYTES)];
            self.rng.fill(&mut content[..]);
            if name == INPUTS[0] && (self.number + 1).is_multiple_of(LARGE_DIVISOR) {
                // In a debug build, so many random bytes would block the runtime for seconds.
                content = content.repeat(PIECE_BYTES / content.len() + 1);
            }
            fs::write(self.dir.join(name), &content)?;
            expected.insert(format!("{name}.out"), [RESULT_PREFIX, &content].concat());
        }
        Ok(expected)
    }

    /// Returns the ID of the job.
    async fn submit(&mut self, inputs: &[&str], script: &str) -> anyhow::Result<String> {
        let key = format!("transfer-{}-{}", self.settings.seed, self.number);
        let submit = ["submit", "--key", &key, "--lost-limit", "1000", "--out", "*.out"];
        self.repeat(&[&submit, inputs, &["--", "sh", "-c", script]].concat()).await
    }

    async fn repeat(&mut self, arguments: &[&str]) -> anyhow::Result<String> {
        loop {
            if let Some(output) = self.command(arguments).await? {
                return Ok(output);
            }
            sleep(INTERVAL).await;
        }
    }

    /// Returns the standard output if the exit code is 0.
    async fn command(&mut self, arguments: &[&str]) -> anyhow::Result<Option<String>> {
        self.settings.addresses.shuffle(&mut self.rng);
        let addresses = self.settings.addresses.join(",");
        let mut log = File::options().create(true).append(true).open(self.dir.join("log"))?;
        writeln!(log, "{} {arguments:?} at {addresses}", crate::cluster::elapsed())?;
        let child = Command::new(&self.settings.program)
            .args(arguments)
            .current_dir(&self.dir)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", &self.dir)
            .env("FLOCKWORK_ADDR", addresses)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log.try_clone()?)
            .kill_on_drop(true)
            .spawn()?;
        let output = child.wait_with_output().await?;
        let text = String::from_utf8_lossy(&output.stdout);
        writeln!(log, "{text}{}", output.status)?;
        Ok(output.status.success().then(|| text.trim().to_owned()))
    }
}
