//! The commands that set up a cluster and look after it: its nodes, their settings, and who may use them.
#![allow(clippy::disallowed_methods, reason = "the command line owns its clock, its tasks and its random numbers")]

pub mod access;
pub mod add;
pub mod cluster;
pub mod local;
pub mod node;
mod stored_login;
