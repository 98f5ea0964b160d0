//! What all commands share: the settings of the user, the way to the nodes, waiting for jobs, and printing.
//!
//! Begin with `session.rs`. A command gets a `Session`, and from it a `Client`, which has one method for each endpoint.
#![allow(clippy::disallowed_methods, reason = "the command line owns its clock, its tasks and its random numbers")]

pub mod cluster;
pub mod http;
pub mod jobs;
pub mod json;
pub mod lists;
pub mod output;
pub mod runtime;
pub mod session;
pub mod settings;
pub mod signals;
pub mod spec_check;
