//! Tests the command line and the web console as clients of real nodes.

mod clients;
mod console;
mod finding;
pub mod options;
mod screens;
mod task_names;
pub mod top;
mod tunnels;
