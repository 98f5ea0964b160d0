//! Keeps the jobs of different people apart from each other and from the node.

pub(super) mod job_monitor;
pub(super) mod leftovers;
pub(super) mod planted_paths;
pub(super) mod private_mounts;
pub(super) mod private_processes;
pub(super) mod seccomp;
pub(super) mod socket_pairs;
pub(super) mod starting;
mod thread_waits;
pub(super) mod user_locks;
