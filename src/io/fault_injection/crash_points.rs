//! Ends or stops a node at a chosen step of an attempt, for tests.
//!
//! A node can be killed between any two steps, and most of the gaps last only microseconds. A test that kills a node
//! from outside never hits them. So a debug build reads two environment variables, each of which names a step:
//!
//! - `FLOCKWORK_DIE_AT`: the node kills itself at this step, as with `kill -9`.
//! - `FLOCKWORK_FREEZE_AT`: the node stops when it reaches this step for the first time, as with `kill -STOP`.
//!
//! A release build ignores both.

use crate::log::warn;

/// A step in the life of an attempt on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashPoint {
    /// Before a record with a new claim is written to the disk.
    Claim,
    /// After the claim is on the disk, before its pod is started.
    Start,
    /// After everything is prepared for the pod's process, before the process runs.
    Launch,
    /// After the pod's process has started, before the guard and the node loop know of it.
    Spawn,
    /// When the node loop learns that the pod runs, before any other part of the node does.
    Running,
    /// After the pod has ended, before its result and its log tails are collected.
    Exit,
    /// When the node loop learns that the pod has ended, before any other part of the node does.
    Report,
    /// Before the record with the outcome is written to the disk.
    Save,
}

impl CrashPoint {
    /// Every step, in order.
    pub const ALL: [Self; 8] =
        [Self::Claim, Self::Start, Self::Launch, Self::Spawn, Self::Running, Self::Exit, Self::Report, Self::Save];

    /// The name of the step in the environment variables.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Claim => "claim",
            Self::Start => "start",
            Self::Launch => "launch",
            Self::Spawn => "spawn",
            Self::Running => "running",
            Self::Exit => "exit",
            Self::Report => "report",
            Self::Save => "save",
        }
    }
}

/// Kills or stops this process if an environment variable names `step`.
pub fn pass(step: CrashPoint) {
    pass_step(step.as_str());
}

/// The same for a step of the store or of a restart.
#[expect(clippy::disallowed_methods, reason = "the thread must not continue")]
pub fn pass_step(step: &str) {
    use std::sync::atomic::{AtomicBool, Ordering};

    use rustix::process::{Signal, getpid, kill_process};

    static HAS_STOPPED: AtomicBool = AtomicBool::new(false);
    if !cfg!(debug_assertions) {
        return;
    }
    let is_requested = |variable| std::env::var_os(variable).is_some_and(|requested| requested == step);
    // If this fails, the node continues to run, and the test that waits for its end reports that.
    if is_requested("FLOCKWORK_DIE_AT") {
        warn!(step, "ending the process at this step, as FLOCKWORK_DIE_AT requests");
        let _ = kill_process(getpid(), Signal::KILL);
    }
    if is_requested("FLOCKWORK_FREEZE_AT") && !HAS_STOPPED.swap(true, Ordering::Relaxed) {
        warn!(step, "stopping the process at this step, as FLOCKWORK_FREEZE_AT requests");
        let mut last = std::time::Instant::now();
        let mut still_runs = kill_process(getpid(), Signal::STOP).is_ok();
        // Another thread may receive the signal first, so this thread may run on for a moment. The pause is over when a
        // gap in time is visible.
        while still_runs {
            let now = std::time::Instant::now();
            still_runs = now.duration_since(last) < std::time::Duration::from_millis(20);
            last = now;
        }
    }
}
