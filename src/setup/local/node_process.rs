//! Starts and stops `flockwork node` as a child process, for `up` and `demo`.
//!
//! - A child gets neither the settings of this shell nor the options of its last start.
//! - A child prints one line of JSON when it is ready, with the ports that it listens on.
//! - The standard input of a child is a pipe from the parent. The pipe closes when the parent ends for any reason, and
//!   the node then leaves the cluster.
//! - Each child has its own process group. Ctrl-C in the terminal therefore reaches only the parent, which then stops
//!   the nodes.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::{note, quoted};
use flockwork_client::settings::state::user_folder;
use flockwork_io::gpus::GpuList;
use flockwork_io::private::{self, Access};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio_util::task::AbortOnDropHandle;

/// How long a node may take to become ready. This includes the time in which it looks for GPUs and other nodes.
const READY_TIMEOUT: Duration = Duration::from_secs(90);

/// The longest line of JSON that a node may print when it is ready, in bytes.
const MAX_ANNOUNCEMENT_BYTES: u64 = 64 << 10;

/// The longest log file of a node. One older file of about this length is kept beside it.
const MAX_LOG_BYTES: u64 = 16 << 20;

/// How often the length of the log is checked.
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The line of JSON that `flockwork node -o json` prints when the node is ready.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// ID of the node.
    pub node: String,
    /// Name of the node.
    pub name: String,
    /// Address for other nodes.
    pub cluster_addr: String,
    /// Address for clients.
    pub http_addr: String,
    /// Process id of the node.
    pub pid: u32,
}

/// The settings of a node that this program starts.
#[derive(Debug, Clone)]
pub(crate) struct Launch {
    /// Name of the node.
    pub(crate) name: String,
    /// Directory with the data (`data/`) and the log (`log`) of the node.
    pub(crate) dir: PathBuf,
    /// Address for other nodes. `None` selects a free loopback port.
    pub(crate) listen: Option<String>,
    /// Address for clients. `None` selects a free loopback port.
    pub(crate) http: Option<String>,
    /// Cluster address of another node. `None` founds a cluster.
    pub(crate) seed: Option<String>,
    /// How many jobs run at once. `None` uses the default of the node.
    pub(crate) slots: Option<u32>,
    /// The GPUs that the node offers. Nodes of one machine must not offer the same ones.
    pub(crate) gpus: GpuList,
    /// Other resources that the node offers, with the number of each.
    pub(crate) resources: Vec<(String, u32)>,
    /// Whether the node stays when the cluster needs fewer nodes.
    pub(crate) is_permanent: bool,
    /// Whether clients can make the node simulate faults.
    pub(crate) simulates_faults: bool,
}

impl Launch {
    fn arguments(&self) -> Vec<String> {
        let free_port = || "127.0.0.1:0".to_owned();
        let mut arguments: Vec<String> =
            ["node", "--profile", "local", "--cluster", "local", "--name"].into_iter().map(str::to_owned).collect();
        arguments.push(self.name.clone());
        arguments.extend(["--data-dir".to_owned(), self.data_dir().display().to_string()]);
        arguments.extend(["--listen".to_owned(), self.listen.clone().unwrap_or_else(free_port)]);
        arguments.extend(["--http".to_owned(), self.http.clone().unwrap_or_else(free_port)]);
        if let Some(seed) = &self.seed {
            arguments.extend(["--seed".to_owned(), seed.clone()]);
        }
        if let Some(slots) = &self.slots {
            arguments.extend(["--slots".to_owned(), slots.to_string()]);
        }
        arguments.extend(["--gpus".to_owned(), self.gpus.to_string()]);
        for (name, number) in &self.resources {
            arguments.extend(["--resource".to_owned(), format!("{name}={number}")]);
        }
        if self.is_permanent {
            arguments.extend(["--label".to_owned(), "autoscale=keep".to_owned()]);
        }
        if self.simulates_faults {
            arguments.push("--enable-fault-injection".to_owned());
        }
        arguments
    }

    fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Path of the log file.
    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join("log")
    }
}

/// A node that runs as a child process.
#[derive(Debug)]
pub(crate) struct NodeProcess {
    launch: Launch,
    /// The line that the node printed when it was ready.
    pub(crate) announcement: Announcement,
    child: Child,
    /// The write end of the pipe. The node runs while it is open.
    stdin: Option<ChildStdin>,
    /// Keeps the log file short.
    _log_limit: AbortOnDropHandle<()>,
}

impl NodeProcess {
    /// Starts a node and waits until it is ready.
    pub(crate) async fn start(launch: Launch) -> Result<Self, Failure> {
        let cannot = |what: &str, error: &io::Error| {
            Failure::internal(format!("cannot start node {}: {what}: {error}", launch.name))
        };
        for dir in [&launch.dir, &launch.data_dir()] {
            private::create_dir(dir, Access::Passage).map_err(|e| cannot("its directory", &e))?;
        }
        let log = private::file_options().create(true).append(true).open(launch.log());
        let log = log.map_err(|e| cannot("its log", &e))?;
        let program = std::env::current_exe().map_err(|e| cannot("the path of this program is unknown", &e))?;
        let mut command = Command::new(&program);
        // The settings of this shell are for commands, not for the nodes of a local cluster.
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| name.starts_with("FLOCKWORK_") && name != "FLOCKWORK_LOG") {
                command.env_remove(&name);
            }
        }
        if user_folder("XDG_STATE_HOME", ".local/state").is_none() {
            // The nodes of a local cluster find their common invite here.
            command.env("XDG_STATE_HOME", launch.dir.parent().unwrap_or(&launch.dir));
        }
        let mut child = command
            .args(launch.arguments())
            .args(["--config", "/dev/null", "--output", "json", "--until-stdin-closes", "--reset-options"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|e| cannot(&program.display().to_string(), &e))?;
        let stdin = child.stdin.take();
        let announcement = match announcement_of(&mut child).await {
            Ok(announcement) => announcement,
            Err(why) => {
                let last_log_lines = last_lines(&launch.log(), 3);
                let hint = if last_log_lines.is_empty() {
                    format!("its log is {}", launch.log().display())
                } else {
                    last_log_lines
                };
                let message = format!("node {} did not become ready: {why}", launch.name);
                return Err(Failure::new(Kind::Failed, message).with_hint(hint));
            }
        };
        let _log_limit = AbortOnDropHandle::new(tokio::spawn(limit_log(launch.log())));
        Ok(Self { launch, announcement, child, stdin, _log_limit })
    }

    /// Returns the name of the node.
    pub(crate) fn name(&self) -> &str {
        &self.launch.name
    }

    /// Returns the path of the log file.
    pub(crate) fn log(&self) -> PathBuf {
        self.launch.log()
    }

    /// Returns the settings to start the node again with the same data and addresses.
    pub(crate) fn relaunch(&self, seed: Option<&str>) -> Launch {
        Launch {
            listen: Some(self.announcement.cluster_addr.clone()),
            http: Some(self.announcement.http_addr.clone()),
            seed: seed.map(str::to_owned).or_else(|| self.launch.seed.clone()),
            ..self.launch.clone()
        }
    }

    /// Returns when the process has ended.
    pub(crate) async fn ended(&mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }

    /// Returns how the process has ended, or `None` if it runs.
    pub(crate) fn exit_status(&mut self) -> Option<String> {
        match self.child.try_wait() {
            Ok(None) => None,
            Ok(Some(status)) => Some(status.to_string()),
            Err(error) => Some(format!("unknown exit status: {error}")),
        }
    }

    /// Kills the node at once with SIGKILL, like a power failure.
    pub(crate) async fn kill(&mut self) -> io::Result<()> {
        self.child.kill().await
    }

    /// Lets the node leave the cluster, and kills it after `timeout`.
    pub(crate) async fn stop(&mut self, timeout: Duration) -> io::Result<()> {
        drop(self.stdin.take());
        match tokio::time::timeout(timeout, self.child.wait()).await {
            Ok(ended) => ended.map(drop),
            Err(_) => self.child.kill().await,
        }
    }
}

/// Moves the content of a log into a second file, `log.old`, whenever it is longer than [`MAX_LOG_BYTES`]. Never returns.
async fn limit_log(log: PathBuf) {
    loop {
        tokio::time::sleep(LOG_CHECK_INTERVAL).await;
        if tokio::fs::metadata(&log).await.is_ok_and(|file| file.len() > MAX_LOG_BYTES)
            && let Err(error) = shorten(&log).await
        {
            note(&format!("cannot shorten {}: {error}", log.display()));
        }
    }
}

/// The node keeps the file open and appends to it. So the content is copied, and the same file continues empty. Lines
/// that the node writes in between are lost.
async fn shorten(log: &Path) -> io::Result<()> {
    tokio::fs::copy(log, log.with_extension("old")).await?;
    tokio::fs::OpenOptions::new().write(true).open(log).await?.set_len(0).await
}

/// Returns the shell command that starts the node.
pub(crate) fn shell_command(launch: &Launch) -> String {
    let program = std::env::current_exe().map_or_else(|_| "flockwork".to_owned(), |path| path.display().to_string());
    let words = std::iter::once(program).chain(launch.arguments());
    words.map(|word| quoted(&word)).collect::<Vec<_>>().join(" ")
}

/// Reads the line that the node prints when it is ready. Returns the reason if there is none.
async fn announcement_of(child: &mut Child) -> Result<Announcement, String> {
    let Some(stdout) = child.stdout.take() else { return Err("its output is not connected".to_owned()) };
    let mut line = String::new();
    let mut reader = BufReader::new(stdout.take(MAX_ANNOUNCEMENT_BYTES));
    let announced = async {
        match reader.read_line(&mut line).await {
            Ok(0) => match child.wait().await {
                Ok(status) => Err(format!("it ended with {status}")),
                Err(error) => Err(format!("it ended, and its exit status is unknown: {error}")),
            },
            Ok(_) => {
                serde_json::from_str(&line).map_err(|error| format!("its first line of output is invalid: {error}"))
            }
            Err(error) => Err(format!("its output cannot be read: {error}")),
        }
    };
    tokio::time::timeout(READY_TIMEOUT, announced)
        .await
        .unwrap_or_else(|_| Err(format!("it was not ready after {} seconds", READY_TIMEOUT.as_secs())))
}

/// Returns the last `count` lines of a log that are not blank, joined to one line.
fn last_lines(log: &Path, count: usize) -> String {
    let text = std::fs::read(log).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
    let mut lines: VecDeque<&str> = VecDeque::new();
    for line in text.lines().filter(|line| !line.trim().is_empty()) {
        lines.push_back(line.trim());
        if lines.len() > count {
            lines.pop_front();
        }
    }
    lines.into_iter().collect::<Vec<_>>().join(" | ")
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[tokio::test]
    async fn long_log_continues_empty_beside_its_old_content() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let mut node = std::fs::OpenOptions::new().create(true).append(true).open(&log).unwrap();
        node.write_all(b"first\n").unwrap();
        shorten(&log).await.unwrap();
        node.write_all(b"second\n").unwrap();
        assert_eq!(std::fs::read_to_string(&log).unwrap(), "second\n");
        assert_eq!(std::fs::read_to_string(dir.path().join("log.old")).unwrap(), "first\n");
    }

    #[test]
    fn printed_command_is_quoted_for_a_shell() {
        let launch = Launch {
            name: "n1".into(),
            dir: "/tmp/it's here".into(),
            listen: Some("127.0.0.1:4001".into()),
            http: None,
            seed: Some("127.0.0.1:4000".into()),
            slots: None,
            gpus: GpuList::default(),
            resources: vec![("license".into(), 3)],
            is_permanent: false,
            simulates_faults: false,
        };
        let command = shell_command(&launch);
        assert!(command.contains(" node --profile local "), "{command}");
        assert!(command.contains(r#" "/tmp/it's here/data" "#), "{command}");
        let end = "--listen 127.0.0.1:4001 --http 127.0.0.1:0 --seed 127.0.0.1:4000 --gpus none --resource license=3";
        assert!(command.ends_with(end), "{command}");
    }
}
