//! Counts and measures for the metrics of a node.

pub mod counters;
pub mod histogram;
pub mod job_statistics;
