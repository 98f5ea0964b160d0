//! Tests how a node runs the processes and containers of a job.

mod blocking_jobs;
mod container_faults;
mod containers;
mod current_dir;
mod docker_faults;
mod job_environment;
mod limits;
mod misbehaving_jobs;
mod old_kernel;
mod ordinary_programs;
mod output;
mod priorities;
mod processors;
mod software;
mod start_costs;
