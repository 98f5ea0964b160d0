//! Starts a node behind a shell command, for example in a cgroup with 600 MiB of memory and no swap.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use tempfile::TempDir;

use crate::cluster::Cluster;

/// Starts a node with a shell command, to which the binary and its arguments are appended.
pub async fn node_behind(prefix: &str) -> (Cluster, TempDir) {
    let dir = TempDir::new().unwrap();
    let script = dir.path().join("flockwork");
    fs::write(&script, format!("#!/bin/sh\n{prefix} {} \"$@\"\n", env!("CARGO_BIN_EXE_flockwork"))).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    (Cluster::of_program(1, script.as_os_str(), "--slots 8").await, dir)
}

/// A cgroup that stands for a machine with little memory.
pub struct SmallMachine(PathBuf);

impl SmallMachine {
    pub fn new() -> Option<Self> {
        let own = fs::read_to_string("/proc/self/cgroup").ok()?;
        let (parent, limit, swap) = match own.lines().find_map(|line| line.split_once(":memory:")) {
            Some((_, path)) => (format!("memory{path}"), "memory.limit_in_bytes", "memory.swappiness"),
            None => (String::new(), "memory.max", "memory.swap.max"),
        };
        static MADE: AtomicU32 = AtomicU32::new(0);
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let machine = Self(format!("/sys/fs/cgroup/{parent}/small-machine-{}-{number}", std::process::id()).into());
        fs::create_dir(&machine.0).ok()?;
        // Only a cgroup with the controller has this file already.
        fs::metadata(machine.0.join(limit)).ok()?;
        fs::write(machine.0.join(limit), "600M").ok()?;
        let _ = fs::write(machine.0.join(swap), "0");
        Some(machine)
    }

    /// Starts a node on the machine, behind a program such as `setpriv`.
    pub async fn node(&self, wrapper: &str) -> (Cluster, TempDir) {
        node_behind(&format!("echo $$ > {}/cgroup.procs; exec {wrapper}", self.0.display())).await
    }

    /// Runs a script on the machine that is no job.
    pub async fn run(&self, script: &str) {
        let script = format!("echo $$ > {}/cgroup.procs || exit; {script}", self.0.display());
        tokio::process::Command::new("sh").args(["-c", &script]).status().await.unwrap();
    }
}

impl Drop for SmallMachine {
    fn drop(&mut self) {
        let _ = Command::new("find").arg(&self.0).args(["-type", "d", "-delete"]).output();
    }
}
