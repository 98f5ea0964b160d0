//! Lets tests cut the network of a node, or crash it at a chosen point.

pub mod crash_points;
pub mod faults;
