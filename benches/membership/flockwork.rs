//! Runs flockwork nodes for the membership benchmark, with the default profile.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::cluster::{Observation, System};
use super::slow_clocks::SlowClocks;

/// Longest time for a request to a node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The slots of a node.
const SLOTS: usize = 2;
/// The time for which a task of the array sleeps.
const TASK_SECONDS: u64 = 5;

pub(crate) struct Flockwork {
    program: PathBuf,
    slow_clocks: Option<SlowClocks>,
    dir: TempDir,
    /// For each node, its addresses for other nodes and for clients.
    addrs: Vec<(SocketAddr, SocketAddr)>,
}

impl Flockwork {
    pub(crate) fn new(program: &Path, nodes: usize, slow_clocks: Option<SlowClocks>) -> Self {
        // The ports are below those that the kernel gives to the connections of the nodes that have started.
        let is_free = |addr: &SocketAddr| TcpListener::bind(addr).is_ok();
        let ports = (20_000..32_768).map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let free: Vec<SocketAddr> = ports.filter(is_free).take(nodes * 2).collect();
        let addrs = free.chunks(2).map(|pair| (pair[0], pair[1])).collect();
        Self { program: program.to_owned(), slow_clocks, dir: TempDir::new().unwrap(), addrs }
    }

    fn ask(&self, place: usize, request: &str) -> std::io::Result<String> {
        let addr = self.addrs[place].1;
        let mut stream = TcpStream::connect_timeout(&addr, REQUEST_TIMEOUT)?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        write!(stream, "{request} HTTP/1.1\r\nhost: {addr}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    }
}

impl System for Flockwork {
    fn name(&self) -> &'static str {
        "flockwork"
    }

    fn command(&self, place: usize) -> Command {
        let (cluster, http) = self.addrs[place];
        let mut command = Command::new(&self.program);
        command
            .args(["node", "--config", "/dev/null", "--log-format", "json", "--cluster", "bench"])
            .args(["--slots", &SLOTS.to_string()])
            .args([
                "--name",
                &Observation::name_of(place),
                "--listen",
                &cluster.to_string(),
                "--http",
                &http.to_string(),
            ])
            .arg("--data-dir")
            .arg(self.dir.path().join(Observation::name_of(place)));
        if let Some(clocks) = &self.slow_clocks {
            clocks.apply_to(&mut command);
        }
        if place != 0 {
            command.args(["--seed", &self.addrs[0].0.to_string()]);
        } else {
            // Node 0 joins through node 1, so that it finds the others when it is restarted.
            command.args(["--seed", &self.addrs[1].0.to_string()]);
        }
        command
    }

    fn reader(&self) -> fn(&str) -> Option<Observation> {
        |line| {
            let entry: Value = serde_json::from_str(line).ok()?;
            let place = Observation::place_of(entry["name"].as_str()?)?;
            match entry["message"].as_str()? {
                "member is alive" if entry["status"] == "Draining" => Some(Observation::Changed(place)),
                "member is alive" => Some(Observation::Alive(place)),
                "member is suspected" => Some(Observation::Suspected(place)),
                "member is down" => Some(Observation::Down(place)),
                "member left" => Some(Observation::Left(place)),
                _ => None,
            }
        }
    }

    fn change(&self, place: usize, _number: usize) {
        let path = format!("POST /v1/nodes/{}/drain", Observation::name_of(place));
        let answer = self.ask(place, &path).expect("the node answers");
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }

    fn change_back(&self, place: usize) -> bool {
        let path = format!("DELETE /v1/nodes/{}/drain", Observation::name_of(place));
        let answer = self.ask(place, &path).expect("the node answers");
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        true
    }

    fn leave_signal(&self) -> Signal {
        Signal::TERM
    }

    fn run_array(&self, span: Duration) -> Option<(usize, f64)> {
        let waves = span.as_secs().div_ceil(TASK_SECONDS);
        let tasks = waves as usize * self.addrs.len() * SLOTS;
        let submit = Command::new(&self.program)
            .env("FLOCKWORK_ADDR", self.addrs[0].1.to_string())
            .args(["submit", "--wait", "--array", &format!("1-{tasks}"), "--env", "TASK={}"])
            .args(["--", "sleep", &TASK_SECONDS.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .status();
        assert!(submit.is_ok_and(|status| status.success()), "the array has failed");
        Some((tasks, (waves * TASK_SECONDS) as f64))
    }
}
