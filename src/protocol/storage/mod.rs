//! Holds the records of a node in memory, with their indexes and limits.

pub mod chunked_sorted_set;
pub(crate) mod file_index;
pub mod heavy_records;
pub mod queues;
pub mod quotas;
pub mod records;
