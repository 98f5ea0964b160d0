//! Measures HyperQueue, which runs arrays of tasks. It keeps the tasks in memory, and here it stores no output.

use std::env;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::Value;
use tempfile::TempDir;

use super::{Server, free_addr, spawn};
use crate::nodes::memory_of;

/// Environment variable with the path of the program. The default is `hq`.
const PROGRAM: &str = "FLOCKWORK_BENCH_HQ";

/// A running server with one worker, which runs two tasks at a time.
pub struct HyperQueue {
    // Fields are dropped in this order: first the worker exits.
    _worker: Server,
    server: Server,
    dir: TempDir,
}

impl HyperQueue {
    pub fn start() -> anyhow::Result<Self> {
        let (dir, client, worker) = (TempDir::new()?, free_addr()?, free_addr()?);
        let mut server = hq(&dir);
        server.args(["server", "start", "--host", "127.0.0.1"]);
        server.args(["--client-port", &client.port().to_string(), "--worker-port", &worker.port().to_string()]);
        let server = Server::start(&mut server, client)?;
        let worker = Server(spawn(hq(&dir).args(["worker", "start", "--cpus", "2"]))?);
        Ok(Self { _worker: worker, server, dir })
    }

    /// Runs a command `tasks` times. Returns the tasks per second.
    pub fn rate(&self, tasks: usize, command: &[&str]) -> anyhow::Result<f64> {
        let begun = Instant::now();
        self.submit(tasks, &["--wait"], command)?;
        Ok(tasks as f64 / begun.elapsed().as_secs_f64())
    }

    /// Submits an array, and ends HyperQueue after `time`. Returns the tasks per second, without the time of the submit.
    pub fn rate_within(self, time: Duration, tasks: usize, command: &[&str]) -> anyhow::Result<f64> {
        self.submit(tasks, &[], command)?;
        std::thread::sleep(time);
        let jobs = hq(&self.dir).args(["--output-mode", "json", "job", "list"]).stdout(Stdio::piped()).output()?;
        let jobs: Value = serde_json::from_slice(&jobs.stdout)?;
        let finished = jobs[0]["task_stats"]["finished"].as_f64().context("the array has ended too early")?;
        Ok(finished / time.as_secs_f64())
    }

    /// Submits an array whose tasks do not fit on the worker, and returns the bytes of memory that each takes.
    pub fn memory_of_a_task(self, tasks: usize) -> anyhow::Result<f64> {
        let empty = memory_of(&self.server.0)?;
        self.submit(tasks, &["--cpus", "4"], &["/bin/true"])?;
        Ok((memory_of(&self.server.0)? - empty) / tasks as f64)
    }

    fn submit(&self, tasks: usize, options: &[&str], command: &[&str]) -> anyhow::Result<()> {
        let mut submit = hq(&self.dir);
        submit.args(["submit", "--array", &format!("1-{tasks}"), "--stdout", "none", "--stderr", "none"]);
        let status = submit.args(options).arg("--").args(command).status()?;
        ensure!(status.success(), "hq submit failed: {status}");
        Ok(())
    }
}

/// Returns a command of HyperQueue. Its files are in `dir`.
fn hq(dir: &TempDir) -> Command {
    let mut command = Command::new(env::var(PROGRAM).unwrap_or_else(|_| "hq".into()));
    command.arg("--server-dir").arg(dir.path()).current_dir(dir.path()).stdin(Stdio::null());
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command
}
