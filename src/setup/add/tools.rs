//! Runs the programs of a host for the installer, such as `systemctl` and `crontab`.

use std::io::Write;
use std::process::{Command, Stdio};

/// Runs a program, and returns its standard output. An error has the program's name and its message, in English.
pub(super) fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    run_command(Command::new(program).args(arguments))
}

/// Like [`run`], for a command with variables of its own.
pub(super) fn run_command(command: &mut Command) -> Result<String, String> {
    exchange(command, b"").map(|output| String::from_utf8_lossy(&output).trim().to_owned())
}

/// Like [`run`], with unchanged bytes in both directions.
pub(super) fn run_with_input(program: &str, arguments: &[&str], input: &[u8]) -> Result<Vec<u8>, String> {
    exchange(Command::new(program).args(arguments), input)
}

fn exchange(command: &mut Command, input: &[u8]) -> Result<Vec<u8>, String> {
    let program = command.get_program().display().to_string();
    let cannot = |error| format!("cannot run `{program}`: {error}");
    command.env("LC_ALL", "C").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(cannot)?;
    let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(input));
    let output = child.wait_with_output().map_err(cannot)?;
    if output.status.success() {
        return written.map(|()| output.stdout).map_err(cannot);
    }
    let message = String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
    Err(if message.is_empty() {
        format!("`{program}` ended with {}", output.status)
    } else {
        format!("{program}: {message}")
    })
}
