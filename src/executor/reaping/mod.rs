//! Finds and ends all processes of a pod, also when its node has died.

pub(super) mod by_user;
pub(super) mod children;
pub(super) mod cleanup;
pub(crate) mod directory_users;
pub(super) mod guard;
pub(super) mod guard_link;
pub(super) mod guard_report;
mod job_files;
pub(super) mod pod_marker;
pub(super) mod pod_processes;
mod proc_environ;
mod process_group_table;
pub(super) mod process_origins;
