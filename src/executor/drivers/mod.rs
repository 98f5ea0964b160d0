//! Runs the command of a pod: as a process, in a container, or as a function of this program.

pub(super) mod container;
mod container_activity;
mod container_events;
mod container_files;
mod container_state;
mod container_stop;
pub(super) mod docker;
mod docker_faults;
pub(super) mod foreign_files;
pub(super) mod handler;
pub(super) mod job_tasks;
mod podman_stop;
pub(super) mod process;
mod root_shell;
pub(super) mod sequence;
pub(super) mod workers;
