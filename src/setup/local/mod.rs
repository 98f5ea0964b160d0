//! Commands that run a whole cluster on this machine: `up`, `down` and `demo`.

pub(super) mod background_cluster;
mod cluster_dir;
pub(super) mod demo;
mod elastic_cluster;
pub(super) mod node_process;
pub(super) mod signals;
pub(super) mod up;
