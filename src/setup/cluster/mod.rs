//! Commands that show the members of a cluster, or change them.

pub mod autoscale;
pub mod cut;
pub mod debug;
pub mod merges;
pub mod nodes;
pub mod restart;
pub mod status;
