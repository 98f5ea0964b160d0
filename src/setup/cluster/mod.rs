//! Commands that show the members of a cluster, or change them.

pub(super) mod autoscale;
pub(super) mod cut;
pub(super) mod debug;
pub(super) mod merges;
pub(super) mod nodes;
pub(super) mod restart;
pub(super) mod status;
