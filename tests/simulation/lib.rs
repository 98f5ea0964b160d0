//! Simulates whole clusters with random faults in virtual time, and checks what flockwork promises.
//!
//! `stories/` has the tests, and `examples/simulate.rs` the command line.
#![cfg(feature = "tools")]
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]
#![allow(missing_debug_implementations, reason = "a failure prints a trace, and not the state")]

pub mod arrays;
pub mod attempts;
pub mod avoidance;
pub mod case_counts;
pub mod checkers;
pub mod clients;
pub mod dependencies;
pub mod disk;
pub mod explore;
pub mod files;
pub mod fleet;
pub mod flows;
pub mod gossip;
pub mod hooks;
pub mod invariants;
pub mod lasting_faults;
pub mod network;
pub mod pods;
mod prices;
pub mod processors;
pub mod queues;
pub mod relays;
pub mod restarts;
pub mod results;
pub mod rounds;
pub mod running_work;
#[cfg(feature = "sabotage")]
pub mod sabotage;
pub mod saved_work;
pub mod sharing;
pub mod spreading;
pub mod story_steps;
pub mod unequal;
pub mod verdicts;
pub mod workloads;
pub mod world;
