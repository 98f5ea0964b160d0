//! The commands that start a job and stay in touch with it: `run`, `submit`, `logs`, `exec`, `port-forward` and `pod`.
#![allow(clippy::disallowed_methods, reason = "the command line owns its clock, its tasks and its random numbers")]

pub mod logs;
pub mod pod;
pub mod submit;
pub mod tunnels;
