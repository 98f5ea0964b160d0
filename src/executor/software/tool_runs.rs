//! `ToolRuns` runs uv, micromamba and pixi for a job, with their output in a log and their progress on standard error.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::launch::find_program;

pub(super) type Variables = BTreeMap<OsString, OsString>;

/// The time until the first report of progress. It doubles after each report.
const FIRST_REPORT: Duration = Duration::from_secs(2);
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(30);

const MAX_SHOWN_LINES: usize = 40;

/// A heuristic: uv, micromamba and pixi print one of these if they get no answer from a server.
const NETWORK_ERRORS: [&str; 2] = ["error sending request", "Download error"];

/// The certificates that the machine trusts, on Debian and on Red Hat. By itself, uv would refuse the proxy of an institute.
const CERTIFICATE_FILES: [&str; 2] = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

pub(super) struct ToolRuns {
    pub(super) variables: Variables,
    /// Has the output of the last run.
    log: PathBuf,
    /// Each tool gets this as its input, so that the lock lasts even if the tool outlives this process.
    lock: File,
}

impl ToolRuns {
    pub(super) fn new(variables: &Variables, log: PathBuf, lock: &File) -> io::Result<Self> {
        let mut variables = variables.clone();
        trust_certificates(&mut variables);
        Ok(Self { variables, log, lock: lock.try_clone()? })
    }

    pub(super) fn command(&self, tool: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(tool);
        command.env_clear().envs(&self.variables);
        command
    }

    /// Shows the output of a failed run, before the next run replaces it.
    pub(super) fn show_log(&self) {
        show_log(&self.log);
    }

    /// Runs a command to its end. `goal` continues the words "failed to".
    ///
    /// # Errors
    /// The kind is `Interrupted` if a signal has ended the tool, for example because of a limit of this job.
    pub(super) fn run(&self, goal: &str, command: &mut Command) -> io::Result<()> {
        let tool = Path::new(command.get_program()).file_name().unwrap_or_default().to_string_lossy().into_owned();
        let log = File::create(&self.log)?;
        command.stdin(self.lock.try_clone()?).stdout(Stdio::from(log.try_clone()?)).stderr(log);
        let mut child = command.spawn().map_err(|error| io::Error::other(format!("`{tool}` cannot start: {error}")))?;
        let (end, ended) = mpsc::channel();
        std::thread::Builder::new().spawn(move || end.send(child.wait()))?;
        let begun = Instant::now();
        let mut interval = FIRST_REPORT;
        let status = loop {
            if let Ok(status) = ended.recv_timeout(interval) {
                break status?;
            }
            let output = read_log(&self.log);
            let latest = output.lines().next_back().map(|line| format!(": {}", line.trim())).unwrap_or_default();
            // uv prints nothing while it compiles.
            let is_compiling =
                latest.starts_with(": Installed") && command.get_args().any(|word| word == "--compile-bytecode");
            let latest = if is_compiling { ": compiling bytecode" } else { latest.as_str() };
            say(&format!("{tool} has worked for {} s to {goal}{latest}", begun.elapsed().as_secs()));
            interval = MAX_REPORT_INTERVAL.min(interval * 2);
        };
        let output = read_log(&self.log);
        match status.code() {
            Some(0) => fs::remove_file(&self.log),
            Some(_) if NETWORK_ERRORS.iter().any(|text| output.contains(text)) => {
                Err(io::Error::other(format!("it reaches no package index, so {tool} failed to {goal}")))
            }
            Some(_) => Err(io::Error::other(format!("{tool} failed to {goal}"))),
            None => Err(io::Error::new(ErrorKind::Interrupted, format!("{tool} has ended with {status}"))),
        }
    }
}

pub(super) fn trust_certificates(variables: &mut Variables) {
    if let Some(file) = CERTIFICATE_FILES.into_iter().find(|file| Path::new(file).is_file()) {
        variables.entry("SSL_CERT_FILE".into()).or_insert_with(|| file.into());
    }
}

pub(super) fn has_program(variables: &Variables, name: &str) -> bool {
    let path = variables.get(&OsString::from("PATH"));
    path.is_some_and(|path| find_program(name, path, Path::new("."), true).is_ok())
}

/// Writes a line to the job's standard error. The job must start even if that fails.
pub(super) fn say(text: &str) {
    let _ = io::stderr().write_all(format!("flockwork: {text}\n").as_bytes());
}

/// Copies the end of the output of a failed run to the job's standard error.
pub(super) fn show_log(log: &Path) {
    let output = read_log(log);
    for line in output.lines().skip(output.lines().count().saturating_sub(MAX_SHOWN_LINES)) {
        let _ = writeln!(io::stderr(), "{line}");
    }
}

fn read_log(log: &Path) -> String {
    String::from_utf8_lossy(&fs::read(log).unwrap_or_default()).trim_end().to_owned()
}
