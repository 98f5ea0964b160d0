//! Measures delays in an idle cluster: of submits, of job starts, and of logs that a client follows.

use std::fs;
use std::io::{BufRead, Read};
use std::mem::MaybeUninit;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use serde_json::json;

use crate::limits::Disks;
use crate::nodes::{Nodes, WAIT_TIMEOUT, expect};
use crate::peers::Dask;
use crate::table::{Spread, Table, p50_p99_ms};

/// Number of submits in a round.
const SUBMITS: usize = 200;
/// Delay between two submits, so that each finds the cluster idle.
const IDLE_DELAY: Duration = Duration::from_millis(15);

/// Measures the time until a submit is acknowledged, until its process starts, and until the process writes a byte.
/// Runs on one node, and on three nodes with three replicas.
pub fn idle(rounds: usize, table: &mut Table) -> anyhow::Result<()> {
    [1, 3].into_iter().try_for_each(|replicas| idle_with(replicas, rounds, table))
}

fn idle_with(replicas: usize, rounds: usize, table: &mut Table) -> anyhow::Result<()> {
    let (mut acks, mut starts, mut acts) = (Vec::new(), Vec::new(), Vec::new());
    let nodes = Nodes::start(replicas, &format!("--replicas {replicas} --slots 4"))?;
    let pipe = nodes.folder().join("started");
    ensure!(Command::new("mkfifo").arg(&pipe).status()?.success(), "mkfifo failed");
    // Open the pipe for reading and writing, so that reading does not end when a writer closes it.
    let reader = std::fs::File::options().read(true).write(true).open(&pipe)?;
    let (acted, acts_seen) = mpsc::channel();
    thread::spawn(move || {
        let (mut reader, mut byte) = (reader, [0]);
        while reader.read_exact(&mut byte).is_ok() && acted.send(Instant::now()).is_ok() {}
    });
    let shell = nodes.folder().join("shell");
    fs::copy("/bin/sh", &shell)?;
    let starts_seen = executions_of(&shell)?;
    let script = format!("printf x >{}", pipe.display());
    let job = json!({"command": [&shell, "-c", script]});
    // Each submit alternates with the same syncs without flockwork, and with the same process started directly.
    let (disks, mut syncs) = (Disks::new(replicas)?, Vec::new());
    let (mut direct_starts, mut direct_acts) = (Vec::new(), Vec::new());
    let mut tasks = Vec::new();
    for _ in 0..rounds {
        for at in 0..SUBMITS {
            let mut connection = nodes.connect(at % nodes.len())?;
            let begun = Instant::now();
            let (status, answer) = connection.submit(&job)?;
            acks.push(begun.elapsed().as_secs_f64());
            expect(status, &answer)?;
            starts.push((starts_seen.recv_timeout(WAIT_TIMEOUT)? - begun).as_secs_f64());
            acts.push((acts_seen.recv_timeout(WAIT_TIMEOUT)? - begun).as_secs_f64());
            thread::sleep(IDLE_DELAY);
            syncs.push(disks.sync());
            thread::sleep(IDLE_DELAY);
            let begun = Instant::now();
            let mut process = Command::new(&shell).args(["-c", &script]).spawn()?;
            direct_starts.push((starts_seen.recv_timeout(WAIT_TIMEOUT)? - begun).as_secs_f64());
            direct_acts.push((acts_seen.recv_timeout(WAIT_TIMEOUT)? - begun).as_secs_f64());
            process.wait()?;
            thread::sleep(IDLE_DELAY);
        }
        // Dask has its own rounds, because its processes use CPU time even when they are idle.
        tasks.extend(table.unless_skipped("Dask", starts_in_dask()).into_iter().flatten());
    }
    let mut add_row = |what: &str, times: &[f64], beside: &str| {
        // A skipped system has no times.
        if !times.is_empty() {
            table.add_row(&format!("{what} R={replicas}, idle"), p50_p99_ms(times), beside);
        }
    };
    let synced = format!("p50 / p99 (submits); synced in {replicas} files at once {}", p50_p99_ms(&syncs));
    add_row("submit to acknowledgement,", &acks, &synced);
    add_row("submit to the process's start,", &starts, "until its program is executed");
    add_row("the same process's start, started directly, in turn with", &direct_starts, "its part of the row above");
    add_row("submit to the process's first act,", &acts, "until a shell has begun, and written a byte");
    add_row("the same process's first act, started directly, in turn with", &direct_acts, "its part of the row above");
    add_row("submit to the task's start in Dask, in turn with", &tasks, "in memory, without a separate process");
    Ok(())
}

/// Returns a channel that receives the time whenever the kernel opens this program to execute it.
fn executions_of(program: &Path) -> anyhow::Result<mpsc::Receiver<Instant>> {
    let watch = inotify::init(CreateFlags::CLOEXEC)?;
    inotify::add_watch(&watch, program, WatchFlags::OPEN)?;
    let (executed, executions_seen) = mpsc::channel();
    thread::spawn(move || {
        let mut space = [MaybeUninit::uninit(); 512];
        let mut events = inotify::Reader::new(watch, &mut space);
        while events.next().is_ok() && executed.send(Instant::now()).is_ok() {}
    });
    Ok(executions_seen)
}

/// Returns the seconds until a Dask task starts, for [`SUBMITS`] tasks. Each is submitted when nothing else runs.
fn starts_in_dask() -> anyhow::Result<Vec<f64>> {
    let mut cluster = Dask::start()?;
    let mut start = || {
        let took = cluster.start_of_one();
        thread::sleep(IDLE_DELAY);
        took
    };
    (0..SUBMITS).map(|_| start()).collect()
}

/// Measures the delay of log lines to a client on another node, and how fast one client can read a long log.
pub fn logs(rounds: usize, table: &mut Table) -> anyhow::Result<()> {
    const MEGABYTES: usize = 200;
    let nodes = Nodes::start(2, "--replicas 2 --slots 2 --log-limit 1GiB")?;
    let (mut delays, mut rates) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let lines = "for i in $(seq 100); do date +%s.%N; sleep 0.02; done";
        let (id, other) = submit_and_wait(&nodes, lines)?;
        let mut log = nodes.connect(other)?.follow(&format!("/v1/jobs/{id}/logs?follow=true&stream=stdout"))?;
        let mut line = String::new();
        while log.read_line(&mut line)? > 0 {
            let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64();
            delays.push(
                now - line.trim().parse::<f64>().with_context(|| format!("the log line {line:?} is not a time"))?,
            );
            line.clear();
        }
        let bytes = format!("head -c {MEGABYTES}000000 /dev/zero");
        let (id, other) = submit_and_wait(&nodes, &bytes)?;
        let begun = Instant::now();
        let mut log = nodes.connect(other)?.follow(&format!("/v1/jobs/{id}/logs?follow=true&stream=stdout"))?;
        let mut buffer = vec![0; 1 << 16];
        let mut read = 0;
        loop {
            match log.read(&mut buffer)? {
                0 => break,
                bytes => read += bytes,
            }
        }
        ensure!(read >= MEGABYTES * 1_000_000, "only {read} bytes of a log of {MEGABYTES} MB were read");
        rates.push(read as f64 / 1e6 / begun.elapsed().as_secs_f64());
    }
    table.add_row("a line of a log, to a reader on another node", p50_p99_ms(&delays), "p50 / p99 (lines)");
    table.add_row("a log, to one reader on another node", format!("{} MB/s", Spread::of(&rates, 0)), "");
    Ok(())
}

/// Submits a script and waits until it runs. Returns the job ID and the index of a node that does not run it.
fn submit_and_wait(nodes: &Nodes, script: &str) -> anyhow::Result<(String, usize)> {
    let (status, answer) = nodes.connect(0)?.submit(&json!({"command": ["sh", "-c", script]}))?;
    expect(status, &answer)?;
    let id = answer["id"].as_str().context("the job has no id")?.to_owned();
    let executor = nodes.executor_of(&id, 0)?;
    Ok((id, (executor + 1) % nodes.len()))
}
