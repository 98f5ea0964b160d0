//! Summarises the whole cluster, for the console and `flockwork status`.

mod attention;
mod down_services;
mod equal_work;
mod file_copies;
mod file_repair;
mod headline;
pub(super) mod job_index;
pub(super) mod merges;
pub(super) mod results;
pub(super) mod retries;
pub(super) mod summary;
pub(super) mod timeline;
pub(super) mod top;
