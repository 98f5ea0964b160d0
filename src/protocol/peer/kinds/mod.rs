//! `Peer` handles the records that are more than one command, and the jobs that wait for others.

mod arrays;
mod cached_jobs;
mod dependencies;
pub(crate) mod files;
mod flows;
mod hooks;
pub(crate) mod needed_jobs;
mod schedules;
mod uncreated_tasks;
