//! Shows the inside of one node: health, metrics, debug pages and simulated faults.

pub(super) mod copies;
pub(super) mod debug;
pub(super) mod faults;
pub(super) mod health;
mod merge_traces;
pub(super) mod request_counts;
mod writers;
