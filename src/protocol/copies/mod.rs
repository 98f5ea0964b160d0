//! Keeps the copies of each record equal on its replicas.

pub mod agreement;
pub mod blobs;
pub mod comparison;
pub mod convergence;
pub mod handoff;
pub mod old_copies;
pub mod replication;
pub mod unlisted_holders;
