//! Measures how fast `xargs` runs processes. It stores nothing.

use std::fmt::Write as _;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};

use super::spawn;

/// Runs a command `count` times, `at_once` at a time. Its last argument is the number of the run. Returns the runs per
/// second.
pub fn xargs(at_once: usize, count: usize, command: &[&str]) -> anyhow::Result<f64> {
    let mut lines = String::new();
    for at in 1..=count {
        writeln!(lines, "{at}")?;
    }
    let begun = Instant::now();
    let mut process =
        spawn(Command::new("xargs").args(["-P", &at_once.to_string(), "-n1"]).args(command).stdin(Stdio::piped()))?;
    let written = process.stdin.take().context("the process has no pipe")?.write_all(lines.as_bytes());
    let status = process.wait()?;
    written?;
    ensure!(status.success(), "xargs failed: {status}");
    Ok(count as f64 / begun.elapsed().as_secs_f64())
}
