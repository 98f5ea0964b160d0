//! Tests the kinds of jobs: arrays, schedules, flows, hooks, services and jobs on several nodes.

mod arrays;
mod examples;
mod flows;
mod hooks;
mod mpi_and_torch;
mod random_flows;
pub mod rounds;
mod services;
mod settings;
mod shell_lines;
mod specs;
mod sweeps;
mod work;
