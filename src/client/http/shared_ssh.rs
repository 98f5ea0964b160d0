//! Keeps one connection of the user's `ssh` to a host, which all commands share, and forwards sockets through it.
//!
//! - A forward begins at a Unix socket in a private directory, and never at a TCP port. A node takes the connections of
//!   `sshd` for those of its own OS user, so whoever can use the forward controls the cluster.
//! - `ssh` gets none of the command's standard streams, and asks questions only if the command has the terminal.
//! - One command at a time logs in. Those that have waited for it share its result.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use flockwork_io::compression::locality::machine_tag;
use flockwork_io::procfs::Stat;
use rustix::process::{Pid, Signal, geteuid, getpid, kill_process};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::output::bars::without_bars;
use crate::output::render::note;
use crate::settings::ssh_hosts::SshHost;

/// The options of a login, after those of `--ssh-option`. `ssh` uses the first value of each.
const OPTIONS: [&str; 8] = [
    "ControlPersist=10m",
    // If the host vanishes, the connection ends after 20 s.
    "ServerAliveInterval=5",
    "ServerAliveCountMax=3",
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "ForwardX11=no",
    "RemoteCommand=none",
    "PermitLocalCommand=no",
];

/// The `ssh` for a jump host stays in the process group of the command that has logged in. This script lets it ignore
/// Ctrl-C (through `&`) and Ctrl-Z, which would otherwise break the connection of all commands. During the login, Ctrl-C
/// still ends both.
const LOGIN_SCRIPT: &str =
    r#"trap '' TSTP; ssh "$@" & trap 'read -r jump </proc/$!/task/$!/children; kill $jump $!' INT TERM; wait $!"#;

/// `BatchMode` does not reach the `ssh` for a jump host. This `SSH_ASKPASS` ends it before it tries empty passwords.
const REFUSAL_SCRIPT: &str = "#!/bin/sh
echo 'ssh has a question, which it can ask only if you run flockwork in a terminal' >&2
kill $PPID
exit 1
";

/// How long a login may take. This covers the search for a second factor.
const LOGIN_TIMEOUT: Duration = Duration::from_mins(3);
/// How long an open connection may take to carry out an order, which it does without the network.
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How the lines begin that `ssh -v` adds to the usual ones, and those that only follow the error of a jump host.
const NOISE: [&str; 9] = [
    "debug",
    "OpenSSH_",
    "Authenticated ",
    "Transferred:",
    "Bytes per",
    "Killed by",
    "kex_exchange_identification",
    "Connection closed by UNKNOWN",
    "Connection to UNKNOWN",
];

/// Whether this command is in the foreground of a terminal.
pub fn has_terminal() -> bool {
    Stat::of(getpid()).is_some_and(|own| own.group() == own.foreground_group())
}

pub(super) async fn is_listening(socket: &Path) -> bool {
    let kind = UnixStream::connect(socket).await.err().map(|error| error.kind());
    !matches!(kind, Some(ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}

/// Returns the directory of the sockets. The home directory can be shared by machines, or have too long a path.
fn private_directory() -> io::Result<PathBuf> {
    let user = geteuid().as_raw();
    let is_private = |path: &Path| {
        path.symlink_metadata().is_ok_and(|found| found.is_dir() && found.uid() == user && found.mode() & 0o077 == 0)
    };
    let runtime = PathBuf::from(format!("/run/user/{user}"));
    let parent = if is_private(&runtime) { runtime.as_path() } else { Path::new("/tmp") };
    let path = parent.join(format!("flockwork-ssh-{user}"));
    // The check below covers a directory that exists already.
    let _ = DirBuilder::new().mode(0o700).create(&path);
    if !is_private(&path) {
        return Err(io::Error::other(format!("{} must be a directory that only you can open", path.display())));
    }
    Ok(path)
}

/// Ends a login that the command has given up, so that no question stays in the terminal.
struct RunningLogin(Child);

impl Drop for RunningLogin {
    fn drop(&mut self) {
        if let Some(process) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process(process, Signal::TERM);
        }
    }
}

/// The shared connection to a host, which may be closed.
#[derive(Debug, Clone)]
pub struct SharedSsh {
    pub(super) host: SshHost,
    /// The control socket. The names of the other files add an extension.
    control: PathBuf,
}

impl SharedSsh {
    pub fn to(host: &SshHost) -> io::Result<Self> {
        let identity = format!("{:?}", (&host.name, &host.options, std::env::home_dir(), machine_tag()));
        let name = blake3::hash(identity.as_bytes()).to_hex();
        Ok(Self { host: host.clone(), control: private_directory()?.join(&name[..16]) })
    }

    /// Returns the socket that leads to `target`, which is `HOST:PORT` as the host sees it.
    pub(super) fn socket_for(&self, target: &str) -> PathBuf {
        self.control.with_extension(&blake3::hash(target.as_bytes()).to_hex()[..8])
    }

    /// Returns the control socket, if the connection is open.
    pub async fn control(&self) -> Option<&Path> {
        is_listening(&self.control).await.then_some(self.control.as_path())
    }

    /// Logs in, unless a connection is open. That can also be one of `ControlMaster` in the user's configuration.
    /// Returns a lock that keeps other commands from changing the connection.
    pub async fn open(&self) -> io::Result<File> {
        let lock = File::create(self.control.with_extension("lock"))?;
        let mut has_waited = false;
        while matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            has_waited = true;
            sleep(POLL_INTERVAL).await;
        }
        if self.order(&["-O", "check"]).await.is_ok() {
            return Ok(lock);
        }
        if !has_waited {
            let login = timeout(LOGIN_TIMEOUT, self.log_in());
            if has_terminal() { without_bars(login).await?? } else { login.await?? }
        }
        if self.control().await.is_some() {
            return Ok(lock);
        }
        let messages = self.messages();
        let last = messages[messages.len().saturating_sub(3)..].join(" ");
        Err(io::Error::other(if last.is_empty() { "`ssh` has ended without a connection" } else { last.as_str() }))
    }

    /// Makes the socket of [`socket_for`](Self::socket_for) work.
    pub(super) async fn forward(&self, target: &str) -> io::Result<()> {
        if has_terminal() && self.control().await.is_none() {
            note(&format!("connecting to {}", self.host.name));
        }
        let _lock = self.open().await?;
        let socket = self.socket_for(target);
        if is_listening(&socket).await {
            return Ok(());
        }
        // A connection that has ended leaves its sockets behind.
        let _ = fs::remove_file(&socket);
        self.order(&["-O", "forward", "-L", &format!("{}:{target}", socket.display())]).await
    }

    /// Lets the connection end with the commands that still use it.
    pub async fn close(&self) {
        if self.control().await.is_some() {
            // It also ends by itself when it is idle.
            let _ = self.order(&["-O", "stop"]).await;
        }
    }

    /// Says why the host has last refused to forward a connection.
    pub(super) fn last_refusal(&self) -> Option<String> {
        let messages = self.messages();
        let (_, reason) = messages.iter().rev().find_map(|line| line.split_once("open failed: "))?;
        Some(if reason.starts_with("administratively prohibited") {
            "its sshd forbids forwarding; ask for `AllowTcpForwarding local`, or for an open port".to_owned()
        } else {
            reason.trim_start_matches("connect failed: ").to_lowercase()
        })
    }

    async fn log_in(&self) -> io::Result<()> {
        let may_ask = has_terminal();
        let mut command = self.command("sh");
        // Only with -v do the connection and its jump host keep writing their errors.
        command.args(["-c", LOGIN_SCRIPT, "sh", "-v", "-M", "-T", "-S"]).arg(&self.control);
        if !may_ask {
            let refusal = self.control.with_extension("askpass");
            fs::write(&refusal, REFUSAL_SCRIPT)?;
            fs::set_permissions(&refusal, fs::Permissions::from_mode(0o700))?;
            command.env("SSH_ASKPASS", refusal).env("SSH_ASKPASS_REQUIRE", "force");
            command.arg("-oBatchMode=yes").process_group(0);
        }
        // The limit includes the time in which the user answers a jump host.
        let limit = if may_ask { "ConnectTimeout=30" } else { "ConnectTimeout=10" };
        for option in self.host.options.iter().map(String::as_str).chain(OPTIONS).chain([limit]) {
            command.args(["-o", option]);
        }
        let log = self.control.with_extension("log");
        for stale in [&self.control, &log] {
            let _ = fs::remove_file(stale);
        }
        // Without a command, `sshd` would delay small packets (Nagle's algorithm).
        command.args(["--", &self.host.name, "true"]).stderr(File::options().create(true).append(true).open(log)?);
        let mut login = RunningLogin(command.spawn()?);
        let mut shown = 0;
        while timeout(POLL_INTERVAL, login.0.wait()).await.is_err() {
            // The user must see a banner, a wrong password, and the request to touch a key.
            for line in self.messages().iter().skip(shown).filter(|_| may_ask) {
                note(line);
                shown += 1;
            }
        }
        Ok(())
    }

    /// Gives an order to the own connection, or else to that of the user's configuration.
    async fn order(&self, arguments: &[&str]) -> io::Result<()> {
        let mut command = self.command("ssh");
        if let Some(control) = self.control().await {
            // The configuration could add forwards of its own.
            command.args(["-F", "/dev/null", "-S"]).arg(control);
        }
        for option in &self.host.options {
            command.args(["-o", option]);
        }
        command.args(arguments).args(["--", &self.host.name]).kill_on_drop(true);
        let output = timeout(ORDER_TIMEOUT, command.output()).await??;
        if output.status.success() {
            return Ok(());
        }
        Err(io::Error::other(String::from_utf8_lossy(&output.stderr).lines().collect::<Vec<_>>().join(" ")))
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        // The connection must not keep the user's directory busy.
        let needs_directory = !self.host.options.is_empty() && self.host.directory.is_dir();
        command.current_dir(if needs_directory { self.host.directory.as_path() } else { Path::new("/") });
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command
    }

    /// Returns what `ssh` has written since the beginning of the last login.
    fn messages(&self) -> Vec<String> {
        let log = fs::read(self.control.with_extension("log")).unwrap_or_default();
        let is_for_user = |line: &&str| !line.is_empty() && !NOISE.iter().any(|start| line.starts_with(start));
        String::from_utf8_lossy(&log).lines().map(str::trim).filter(is_for_user).map(str::to_owned).collect()
    }
}
