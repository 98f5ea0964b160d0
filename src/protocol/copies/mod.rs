//! Keeps the copies of each record equal on its replicas.

pub mod agreement;
pub mod blobs;
pub mod comparison;
pub mod convergence;
pub(crate) mod fetch_queue;
pub mod handoff;
pub(crate) mod merge_log;
pub mod old_copies;
pub(crate) mod old_disk;
pub(crate) mod piece_repair;
pub mod replication;
mod send_queues;
pub(crate) mod sweep;
pub mod unlisted_holders;
pub(crate) mod verification;
pub(crate) mod young_tasks;
