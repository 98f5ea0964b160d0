//! Runs the `flockwork` command line for a test, and returns its exit code and output.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::seconds;

/// Longest time for a command of a test.
const COMMAND_TIMEOUT: Duration = seconds(90);

/// Returns a command that runs `flockwork` without this test's `FLOCKWORK_*` variables. `home` is its home directory
/// and its directory for temporary files.
pub fn program(home: &Path) -> Command {
    program_at(OsStr::new(env!("CARGO_BIN_EXE_flockwork")), home)
}

/// Returns a command as [`program`] does, for the program at `path`, such as another version.
pub fn program_at(path: &OsStr, home: &Path) -> Command {
    let mut command = Command::new(path);
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("FLOCKWORK_") && name != "FLOCKWORK_LOG") {
            command.env_remove(&name);
        }
    }
    command.env("HOME", home).env("TMPDIR", home).env_remove("XDG_STATE_HOME").env_remove("XDG_CONFIG_HOME");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

/// Exit code, standard output and standard error of a command.
#[derive(Debug)]
pub struct CommandResult {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl CommandResult {
    /// Checks that the exit code is 0, and returns the standard output.
    #[track_caller]
    pub fn success(self) -> String {
        assert_eq!(self.code, Some(0), "{self:?}");
        self.out
    }
}

/// A running command.
#[derive(Debug)]
pub struct Running {
    child: Child,
    out: Lines<BufReader<ChildStdout>>,
    output: String,
}

impl Running {
    pub fn start<A: AsRef<OsStr>>(mut command: Command, arguments: impl IntoIterator<Item = A>) -> Self {
        let mut child = command.args(arguments).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, out, output: String::new() }
    }

    pub fn pid(&self) -> u32 {
        self.child.id().expect("the command has not been awaited")
    }

    /// Waits for the next line of its standard output.
    pub async fn line(&mut self) -> String {
        let line = timeout(COMMAND_TIMEOUT, self.out.next_line()).await.expect("a line in time").unwrap();
        let Some(line) = line else { panic!("no line follows {:?}", self.output) };
        self.output.push_str(&line);
        self.output.push('\n');
        line
    }

    /// Waits until standard error has `text`. [`finish`](Self::finish) returns only the rest of standard error.
    pub async fn wait_for_message(&mut self, text: &str) {
        let (stderr, mut read) = (self.child.stderr.as_mut().unwrap(), Vec::new());
        while !String::from_utf8_lossy(&read).contains(text) {
            let more = timeout(COMMAND_TIMEOUT, stderr.read_buf(&mut read)).await;
            assert!(matches!(more, Ok(Ok(1..))), "no `{text}` in {:?}", String::from_utf8_lossy(&read));
        }
    }

    /// Waits until the command has exited.
    pub async fn finish(self) -> CommandResult {
        self.finish_within(COMMAND_TIMEOUT).await
    }

    pub async fn finish_within(mut self, limit: Duration) -> CommandResult {
        let mut err = String::new();
        let mut stderr = self.child.stderr.take().unwrap();
        let reading = async {
            let out = async {
                while let Some(line) = self.out.next_line().await.unwrap() {
                    self.output.push_str(&line);
                    self.output.push('\n');
                }
            };
            let (read, ()) = tokio::join!(stderr.read_to_string(&mut err), out);
            read.unwrap();
            self.child.wait().await.unwrap()
        };
        let ended = timeout(limit, reading).await;
        match ended {
            Ok(status) => CommandResult { code: status.code(), out: self.output, err },
            Err(_) => panic!("no exit within {limit:?}; output so far: {:?} and {err:?}", self.output),
        }
    }
}
