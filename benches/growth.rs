//! Checks that time and memory grow no faster than the input, at ten times the usual size.
//!
//! - Each case runs at both sizes in turn, each time with a new node. The lowest figure of all rounds counts.
//! - The time is that from the start of the command to its end. The CPU time is that of the node and the command, without jobs.
//! - Memory is the peak of the resident set: of the node during the command, and of the command.
//! - The exit code is 1 if a figure grows more than [`MAX_RATIO`] times.
//!
//! ```text
//! cargo bench --bench growth -- [--only WORD] [--rounds 3] [--program PATH]
//! ```
#![allow(clippy::disallowed_methods, clippy::print_stdout, reason = "a benchmark may read the clock and print")]

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use tempfile::TempDir;

/// The large input has this many times the size of the usual one.
const FACTOR: usize = 10;

/// Linear growth gives a ratio of up to 10, and quadratic growth one of up to 100. The margin is for noise.
const MAX_RATIO: f64 = 15.0;

/// The longest time for one command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1_800);

/// How often the memory of a command is read. The kernel forgets its peak when the command ends.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(2);

/// The names and units of the figures.
const FIGURES: [(&str, &str); 4] = [("time", "s"), ("CPU time", "s"), ("memory of node", "MB"), ("of command", "MB")];

type Figures = [f64; FIGURES.len()];

/// Prepares an input of this size, and measures the command that takes it.
type Case = fn(&Node, usize) -> Result<Figures>;

/// The name and the usual size of each case.
const CASES: [(&str, usize, Case); 7] = [
    ("lines submitted", 10_000, |node, size| lines(node, size, "--delay 1h")),
    ("lines run", 10_000, |node, size| lines(node, size, "--wait")),
    ("flow in a row", 100, |node, size| flow(node, size, |step| step.saturating_sub(1)..step)),
    ("flow side by side", 100, |node, size| flow(node, size, |step| 0..if step + 1 == size { step } else { 0 })),
    ("files --in", 1_000, files_in),
    ("files --out", 1_000, files_out),
    ("files fetch", 1_000, fetch),
];

#[derive(Debug, Parser)]
struct Arguments {
    /// Run only the cases whose name contains this word
    #[arg(long, default_value = "")]
    only: String,
    /// Number of rounds for each case
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// The flockwork program to measure
    #[arg(long, default_value = env!("CARGO_BIN_EXE_flockwork"))]
    program: PathBuf,
    /// Ignored; `cargo bench` passes it
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let program = fs::canonicalize(&arguments.program).with_context(|| arguments.program.display().to_string())?;
    let mut too_fast = Vec::new();
    for (name, usual, case) in CASES.into_iter().filter(|(name, ..)| name.contains(&arguments.only)) {
        println!("{name}: {usual} against {}", usual * FACTOR);
        let mut lowest = [[f64::INFINITY; FIGURES.len()]; 2];
        for _ in 0..arguments.rounds {
            for (size, lowest) in [usual, usual * FACTOR].into_iter().zip(&mut lowest) {
                let figures = case(&Node::start(program.clone())?, size).with_context(|| format!("{name}, {size}"))?;
                *lowest = std::array::from_fn(|at| lowest[at].min(figures[at]));
            }
        }
        for (at, (figure, unit)) in FIGURES.into_iter().enumerate() {
            let (small, large) = (lowest[0][at], lowest[1][at]);
            println!("  {figure:15} {small:8.2} {unit:2} {large:8.2} {unit:2} {:6.1} times", large / small);
            too_fast.extend((large > small * MAX_RATIO).then(|| format!("{name} ({figure})")));
        }
    }
    ensure!(too_fast.is_empty(), "grows faster than the input: {}", too_fast.join(", "));
    Ok(())
}

/// Both sizes have 100 tasks in each job, which is the default only for the large one.
fn lines(node: &Node, size: usize, option: &str) -> Result<Figures> {
    fs::write(node.path("lines"), (0..size).map(|line| format!("data/sample-{line:06}.csv\n")).collect::<String>())?;
    node.measure(&format!("submit -a lines --tasks-per-job 100 {option} -- true {{}}"))
}

/// `after` returns the steps for which a step waits.
fn flow(node: &Node, size: usize, after: impl Fn(usize) -> std::ops::Range<usize>) -> Result<Figures> {
    let step = |step| {
        let after: Vec<String> = after(step).map(|earlier| format!("s{earlier}")).collect();
        format!("[steps.s{step}]\nrun = \"true\"\nafter = {after:?}\n")
    };
    fs::write(node.path("flow.toml"), (0..size).map(step).collect::<String>())?;
    node.measure("submit -f flow.toml --wait")
}

/// All files differ, because equal ones are stored once.
fn files_in(node: &Node, size: usize) -> Result<Figures> {
    fs::create_dir(node.path("data"))?;
    (0..size).try_for_each(|file| fs::write(node.path(&format!("data/{file}")), file.to_string()))?;
    node.measure(&format!("submit --in data --wait -- test -e data/{}", size - 1))
}

fn files_out(node: &Node, size: usize) -> Result<Figures> {
    fs::write(node.path("numbers"), (0..size).map(|file| format!("{file}\n")).collect::<String>())?;
    node.measure("submit --in numbers --out x* --wait -- split -l 1 -a 4 numbers")
}

fn fetch(node: &Node, size: usize) -> Result<Figures> {
    files_out(node, size)?;
    let figures = node.measure("fetch last")?;
    let copies = fs::read_dir(node.path(""))?.flatten().filter(|file| file.file_name().as_encoded_bytes()[0] == b'x');
    ensure!(copies.count() == size, "files are missing");
    Ok(figures)
}

/// A node with a directory of its own, in which commands run. Dropping it kills the node.
struct Node {
    program: PathBuf,
    process: Child,
    address: String,
    dir: TempDir,
}

impl Node {
    fn start(program: PathBuf) -> Result<Self> {
        let dir = TempDir::new()?;
        let settings = "node --config /dev/null -o json --until-stdin-closes --listen 127.0.0.1:0 --http 127.0.0.1:0";
        let process = Command::new(&program)
            .args(settings.split(' '))
            .arg("--data-dir")
            .arg(dir.path().join("node"))
            .env("XDG_STATE_HOME", dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(dir.path().join("node.log"))?)
            .spawn()?;
        let mut node = Self { program, process, address: String::new(), dir };
        let mut line = String::new();
        BufReader::new(node.process.stdout.as_mut().context("the node has no pipe")?).read_line(&mut line)?;
        let ready: serde_json::Value = serde_json::from_str(&line).context("the node did not become ready")?;
        node.address = ready["http_addr"].as_str().context("the node names no address")?.to_owned();
        Ok(node)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs a command that must succeed.
    fn measure(&self, arguments: &str) -> Result<Figures> {
        // This resets the peak of the resident set.
        fs::write(format!("/proc/{}/clear_refs", self.process.id()), "5")?;
        let (cpu_before, begun) = (cpu_seconds(&self.process)?, Instant::now());
        let mut command = Command::new(&self.program)
            .args(["--config", "/dev/null", "--addr", &self.address])
            .args(arguments.split(' '))
            .current_dir(&self.dir)
            .env("XDG_STATE_HOME", self.dir.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(self.path("command.log"))?)
            .spawn()?;
        // Without `NOWAIT`, the CPU time of the command could not be read after its end.
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let mut memory = 0.0;
        while waitid(WaitId::Pid(Pid::from_child(&command)), options)?.is_none() {
            memory = peak_megabytes(&command).unwrap_or(memory);
            if begun.elapsed() > COMMAND_TIMEOUT {
                command.kill()?;
            }
            std::thread::sleep(SAMPLE_INTERVAL);
        }
        let time = begun.elapsed().as_secs_f64();
        let cpu = cpu_seconds(&command)? + cpu_seconds(&self.process)? - cpu_before;
        let status = command.wait()?;
        ensure!(status.success(), "`{arguments}`: {status}: {}", fs::read_to_string(self.path("command.log"))?);
        // The kernel counts in steps of 0.01 s.
        Ok([time, cpu.max(0.01), peak_megabytes(&self.process).context("the node has ended")?, memory])
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Ignore errors: the process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn peak_megabytes(process: &Child) -> Option<f64> {
    let status = fs::read_to_string(format!("/proc/{}/status", process.id())).ok()?;
    let kilobytes = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?.trim_end_matches("kB").trim();
    Some(kilobytes.parse::<f64>().ok()? * 1_024.0 / 1e6)
}

fn cpu_seconds(process: &Child) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", process.id()))?;
    // The numbers follow the program's name, which may contain any character.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    fields.skip(11).take(2).map(|hundredths| Ok(hundredths.parse::<f64>()? / 100.0)).sum()
}
