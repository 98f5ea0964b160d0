//! Starts and controls nodes, commands and machines for the cluster tests.

pub mod admission;
pub mod bridge;
pub mod browser;
pub mod cluster;
pub mod docker;
pub mod hosts;
pub mod lab;
pub mod machines;
pub mod processes;
pub mod program;
pub mod small_machine;
pub mod ssh_hosts;
pub mod terminal;
