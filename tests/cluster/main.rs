//! These tests run clusters of real `flockwork` node processes on loopback and inject real faults.
//!
//! - The tests do not call the library. They start the program, use its HTTP API and its command line, and kill, freeze
//!   or restart its processes.
//! - `cargo test` runs one path through each feature. All other tests have `#[ignore]`, whose reason says what runs them.
//! - Every wait has a time limit.
//! - A test fails if a pod outlives its node, or if a node panics.
//! - If a test fails, it prints the end of each node's log.
//!
//! Helpers: [`cluster`] controls nodes and sends requests, [`program`] runs the command line, [`processes`] finds
//! processes on this machine, [`machines`] runs nodes in network namespaces, [`docker`] starts a Docker daemon,
//! [`ssh_hosts`] boots machines with sshd, and [`browser`] starts Chromium.
//!
//! `FLOCKWORK_TEST_PATIENCE=full` runs long waits in full: a node then stays frozen for 30 s instead of 10 s.
#![allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "tests may read the clock and panic")]
#![allow(unreachable_pub, reason = "this test program consists of several files")]

mod harness;
#[path = "../common/skip.rs"]
mod skip;

mod access;
mod capacity;
mod commands;
mod compat;
mod execution;
mod faults;
mod files;
mod jobs;
mod members;
mod operations;

use std::time::Duration;

use tokio::time::Instant;

use self::harness::{browser, cluster, docker, machines, processes, program, ssh_hosts, terminal};

/// Calls `ask` every 50 ms until it returns `Ok`. Panics with the last error after `within`.
async fn eventually<T>(what: &str, within: Duration, mut ask: impl AsyncFnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + within;
    loop {
        match ask().await {
            Ok(answer) => return answer,
            Err(why) if Instant::now() >= deadline => panic!("{what}: not within {within:?}; last state: {why}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}
