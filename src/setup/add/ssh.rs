//! Holds the one SSH connection over which `flockwork add` inspects a host, copies the program and calls the installer.
//!
//! - The user's `ssh` makes the connection, so keys, agents, jump hosts and aliases work as always.
//! - The remote command is a constant. All values travel on standard input, so no shell reads a text of the user.
//! - Each side sends only after a message of the other one, because `head` may read more than it is asked to.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use flockwork_client::http::shared_ssh::{SharedSsh, has_terminal};
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::note;
use flockwork_client::settings::ssh_hosts::SshHost;
use flockwork_model::features::{explain_too_old, is_too_old};
use indicatif::ProgressBar;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::messages::{InstallAnswer, MARKER, Request};
use super::program::{HostFacts, Program};

/// The script for `sh` on the host. The login shell reads it first, and may be fish or csh. So it is sent as one line in
/// single quotes, and has no single quote, backslash or exclamation mark.
const SCRIPT: &str = r#"
say() { echo "flockwork-add: $1"; };
if [ "$(id -u)" = 0 ]; then dir=/usr/local/bin; else dir=$HOME/.local/bin; fi;
program=$dir/flockwork;
libc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || { ls /lib/ld-musl-* >/dev/null 2>&1 && libc=musl; };
say "$(uname -s),$(uname -m),$libc,$({ sha256sum <"$program"; } 2>/dev/null),$(zstd -qV 2>/dev/null)";
read -r size packed || exit;
new=; [ -d "$dir" ] || new=$dir; [ -d "${dir%/*}" ] || new=${dir%/*};
if [ "$size" -gt 0 ]; then
    (umask 022; mkdir -p "$dir") && program=$(mktemp "$dir/.flockwork.XXXXXX") || exit;
    remove() { rm -f "$program"; [ -z "$new" ] || rmdir "$dir" "$new" 2>/dev/null; };
    trap remove EXIT; trap exit HUP PIPE TERM;
    say receiving;
    if [ -n "$packed" ]; then head -c "$packed" | zstd -dc; else head -c "$size"; fi >"$program" || exit;
    [ $(wc -c <"$program") -eq "$size" ] && chmod 755 "$program" || exit;
    say received;
fi;
version=$("$program" --version) || exit;
case $version in flockwork*) ;; *) echo "it is not flockwork" >&2; exit 1;; esac;
say "$version";
FLOCKWORK_NEW_DIR=$new "$program" added-node install
"#;

/// The options of `ssh` after those of `--ssh-option`. `ssh` uses the first value of each.
const SSH_OPTIONS: [&str; 6] = [
    "ConnectTimeout=30",
    "ServerAliveInterval=15",
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "ForwardX11=no",
    // A quiet `ssh` would not say that it needs a password.
    "LogLevel=INFO",
];

/// How long a host may be silent. This covers a password prompt, and the installer's wait for the node.
const SILENCE_TIMEOUT: Duration = Duration::from_mins(5);

/// `$(cat hosts.txt)` keeps a part of the line endings of Windows, and the mark at the start of such a file.
const WINDOWS_REMAINS: [char; 2] = ['\r', '\u{feff}'];
/// How long the last messages of `ssh` are awaited. A shared connection (`ControlPersist`) keeps their pipe open.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_LINE_BYTES: u64 = 64 * 1024;
const COPY_CHUNK_BYTES: usize = 256 * 1024;
/// How many of the last lines of standard error a failure shows.
const ERROR_LINES: usize = 3;

/// Checks a destination for `ssh`. It may reach a shell through the `ProxyCommand` of the user's configuration.
pub(crate) fn destination(text: &str) -> Result<String, String> {
    let text = text.trim_matches(WINDOWS_REMAINS);
    let rest = text.strip_prefix("ssh://").unwrap_or(text);
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-:%[]".contains(c);
    let is_name = |part: &str| !part.is_empty() && !part.starts_with('-') && part.chars().all(is_allowed);
    if !rest.split('@').all(is_name) {
        return Err("write HOST, USER@HOST or ssh://USER@HOST:PORT, with letters, digits and . _ -".to_owned());
    }
    if rest == text && text.matches(':').count() == 1 {
        return Err("write a port as ssh://USER@HOST:PORT".to_owned());
    }
    Ok(text.to_owned())
}

/// Parses a word of a list of hosts. A blank line gives an empty word, which [`without_blanks`] removes.
pub(super) fn listed_destination(text: &str) -> Result<String, String> {
    if text.trim_matches(WINDOWS_REMAINS).is_empty() { Ok(String::new()) } else { destination(text) }
}

pub(super) fn without_blanks(hosts: &[String]) -> Result<Vec<String>, Failure> {
    let hosts: Vec<String> = hosts.iter().filter(|host| !host.is_empty()).cloned().collect();
    if hosts.is_empty() { Err(Failure::usage("the list of hosts is empty")) } else { Ok(hosts) }
}

/// Returns the name or address that `ssh` dials for a destination, which may be an alias.
pub(super) async fn host_name(host: &str, options: &[String]) -> Option<String> {
    setting(host, options, &["hostname"]).await
}

/// Whether another program makes the connection. `BatchMode` does not keep that program from asking the user.
pub(super) async fn has_proxy(host: &str, options: &[String]) -> bool {
    setting(host, options, &["proxyjump", "proxycommand"]).await.is_some()
}

/// Returns the value of the first of these settings that `ssh` has for a destination.
async fn setting(host: &str, options: &[String], names: &[&str]) -> Option<String> {
    let mut command = Command::new("ssh");
    for option in options {
        command.args(["-o", option]);
    }
    command.args(["-G", "--", host]).stdin(Stdio::null()).kill_on_drop(true);
    let settings = timeout(EXIT_TIMEOUT, command.output()).await.ok()?.ok()?.stdout;
    let settings = String::from_utf8_lossy(&settings);
    let mut pairs = settings.lines().filter_map(|line| line.split_once(' '));
    pairs.find(|(name, _)| names.contains(name)).map(|(_, value)| value.to_owned())
}

/// Whether `ssh` may ask the user for a password, or about an unknown host key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prompts {
    Allowed,
    Forbidden,
}

/// Whether `ssh` has a way to ask the user.
pub(super) fn can_prompt() -> bool {
    std::env::var_os("SSH_ASKPASS").is_some() || std::fs::File::open("/dev/tty").is_ok()
}

/// Whether a login has failed for a reason that an answer of the user can remove.
pub(super) fn needs_prompt(failure: &Failure) -> bool {
    ["Permission denied", "Host key verification failed"].iter().any(|text| failure.message.contains(text))
}

/// Whether a server has closed the connection before the login, as it does beyond its `MaxStartups`.
pub(super) fn was_dropped(failure: &Failure) -> bool {
    !needs_prompt(failure)
        && ["exchange_identification", "Connection closed by", "Connection reset by"]
            .iter()
            .any(|text| failure.message.contains(text))
}

/// The last lines that `ssh` and the host have written to standard error.
#[derive(Debug, Default)]
struct ErrorLines {
    last: Vec<String>,
    /// True while the user must see each line, such as the one after a wrong password.
    is_shown: bool,
}

/// A running `ssh`. Dropping it closes the connection.
pub(super) struct Connection {
    ssh: Child,
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
    errors: Arc<Mutex<ErrorLines>>,
    error_reader: JoinHandle<()>,
}

impl Connection {
    /// Logs in, and returns what the host reports about itself.
    pub(super) async fn open(host: &str, options: &[String], prompts: Prompts) -> Result<(Self, HostFacts), Failure> {
        let no_shell = |failure: Failure| failure.with_hint(format!("`ssh {host}` must give you a shell"));
        let batch_mode = (prompts == Prompts::Forbidden).then_some("BatchMode=yes");
        let mut command = Command::new("ssh");
        for option in batch_mode.into_iter().chain(options.iter().map(String::as_str)).chain(SSH_OPTIONS) {
            command.args(["-o", option]);
        }
        // Later commands may need this connection, and the user should answer only once.
        if let Ok(shared) = SharedSsh::to(&SshHost::new(host, options)) {
            if prompts == Prompts::Allowed && has_terminal() {
                shared
                    .open()
                    .await
                    .map_err(|error| no_shell(Failure::new(Kind::Failed, format!("cannot log in: {error}"))))?;
            }
            if let Some(control) = shared.control().await {
                command.arg("-S").arg(control);
            }
        }
        command.args(["-o", "RemoteCommand=none", "-T", "--", host]);
        command.arg(format!("exec sh -c '{}'", SCRIPT.replace('\n', " ")));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut ssh = command.spawn().map_err(|error| {
            Failure::new(Kind::Failed, format!("cannot start `ssh`: {error}")).with_hint("install OpenSSH's client")
        })?;
        let (Some(output), Some(stderr)) = (ssh.stdout.take(), ssh.stderr.take()) else {
            return Err(Failure::internal("the output of `ssh` is not connected"));
        };
        let errors = Arc::new(Mutex::new(ErrorLines { last: Vec::new(), is_shown: prompts == Prompts::Allowed }));
        let error_reader = tokio::spawn(collect_errors(BufReader::new(stderr), Arc::clone(&errors)));
        let mut connection =
            Self { input: ssh.stdin.take(), ssh, output: BufReader::new(output), errors, error_reader };
        let facts = connection.receive("cannot log in").await.map_err(no_shell)?;
        *connection.errors.lock() = ErrorLines::default();
        Ok((connection, HostFacts::parse(&facts)))
    }

    /// Sends the program, or with `None` chooses the installed one. Returns when the program has run on the host.
    pub(super) async fn provide(
        &mut self,
        program: Option<&Program>,
        host: &HostFacts,
        bar: &ProgressBar,
    ) -> Result<(), Failure> {
        const STEP: &str = "cannot copy the program";
        let size = program.map_or(0, |program| program.bytes.len());
        let packed = program.and_then(|program| program.packed_for(host));
        let packed_size = packed.map(|packed| format!(" {}", packed.len())).unwrap_or_default();
        self.send(format!("{size}{packed_size}\n").as_bytes(), STEP).await?;
        if let Some(program) = program {
            let bytes = packed.unwrap_or(&program.bytes);
            bar.set_length(bytes.len() as u64);
            self.receive(STEP).await?;
            for chunk in bytes.chunks(COPY_CHUNK_BYTES) {
                self.send(chunk, STEP).await?;
                bar.inc(chunk.len() as u64);
            }
            self.receive(STEP).await?;
        }
        let version = self.receive("the program does not run there").await;
        let hint = format!(
            "the file may be damaged, or its directory may forbid programs; for a new one, {}",
            host.build_hint()
        );
        let version = version.map_err(|failure| failure.with_hint(hint))?;
        let version = version.trim_start_matches("flockwork").trim();
        if is_too_old(version) {
            return Err(Failure::new(Kind::Refused, explain_too_old("the host", version)));
        }
        Ok(())
    }

    /// Sends a request to the installer. `step` begins the text of a failure of the connection.
    pub(super) async fn ask(&mut self, request: &Request, step: &str) -> Result<InstallAnswer, Failure> {
        self.send(format!("{}\n", serde_json::to_string(request)?).as_bytes(), step).await?;
        Ok(serde_json::from_str(&self.receive(step).await?)?)
    }

    /// Logs out, and lets the host remove a copy of the program that it has not installed.
    pub(super) async fn close(mut self) {
        self.input = None;
        // The answers are complete, so the exit code adds nothing.
        let _ = timeout(EXIT_TIMEOUT, self.ssh.wait()).await;
    }

    async fn send(&mut self, bytes: &[u8], step: &str) -> Result<(), Failure> {
        let Some(input) = &mut self.input else {
            return Err(Failure::new(Kind::Failed, format!("{step}: the connection has closed")));
        };
        match timeout(SILENCE_TIMEOUT, input.write_all(bytes)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(self.failure(step).await),
            Err(_) => Err(silence(step)),
        }
    }

    /// Returns the next message of the host. `step` begins the text of a failure.
    async fn receive(&mut self, step: &str) -> Result<String, Failure> {
        let next = async {
            loop {
                if let Some((_, message)) = read_line(&mut self.output).await?.split_once(MARKER) {
                    return Some(message.to_owned());
                }
            }
        };
        match timeout(SILENCE_TIMEOUT, next).await {
            Ok(Some(message)) => Ok(message),
            Ok(None) => Err(self.failure(step).await),
            Err(_) => Err(silence(step)),
        }
    }

    /// Explains why the connection has ended early.
    async fn failure(&mut self, step: &str) -> Failure {
        self.input = None;
        let (status, _) =
            tokio::join!(timeout(EXIT_TIMEOUT, self.ssh.wait()), timeout(EXIT_TIMEOUT, &mut self.error_reader));
        let lines = self.errors.lock().last.join(" ");
        let reason = match status {
            _ if !lines.is_empty() => lines,
            Ok(Ok(status)) => format!("`ssh` ended with {status}"),
            Ok(Err(_)) | Err(_) => "the connection has closed".to_owned(),
        };
        Failure::new(Kind::Failed, format!("{step}: {reason}"))
    }
}

fn silence(step: &str) -> Failure {
    let time = flockwork_model::time::duration::format(SILENCE_TIMEOUT);
    Failure::new(Kind::Failed, format!("{step}: the host has not answered for {time}"))
}

async fn collect_errors(mut stderr: BufReader<impl AsyncRead + Unpin>, errors: Arc<Mutex<ErrorLines>>) {
    while let Some(line) = read_line(&mut stderr).await {
        if line.is_empty() {
            continue;
        }
        let mut errors = errors.lock();
        if errors.is_shown {
            note(&line);
        }
        if errors.last.len() == ERROR_LINES {
            errors.last.remove(0);
        }
        errors.last.push(line);
    }
}

/// Returns the next line without its end, or `None` at the end of the stream.
async fn read_line(stream: &mut BufReader<impl AsyncRead + Unpin>) -> Option<String> {
    let mut line = Vec::new();
    let length = stream.take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await.ok()?;
    (length > 0).then(|| String::from_utf8_lossy(&line).trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_has_no_character_that_a_login_shell_reads_in_single_quotes() {
        assert!(!SCRIPT.contains(['\'', '\\', '!', '#']));
        assert!(SCRIPT.contains(MARKER));
    }

    #[test]
    fn blank_lines_of_a_list_from_windows_are_skipped() {
        let words = ["\u{feff}\r", "ana@a\r", "\r", "b\r", "\r"].map(|word| listed_destination(word).unwrap());
        assert_eq!(without_blanks(&words).unwrap(), ["ana@a", "b"]);
        assert!(without_blanks(&words[..1]).is_err());
    }

    #[test]
    fn destinations_are_names_and_addresses() {
        for good in ["b", "ana@b.example", "ana@corp@10.0.0.2", "fe80::1%eth0", "ssh://ana@[::1]:2222"] {
            assert_eq!(destination(good).as_deref(), Ok(good));
        }
        for bad in ["", "ana@", "@b", "-v", "ana@-v", "ssh://-v", "a b", "a;b", "$a", "a\nb", "b/c", "ana@b:22"] {
            assert!(destination(bad).is_err(), "{bad}");
        }
    }
}
