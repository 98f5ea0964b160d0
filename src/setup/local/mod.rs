//! Commands that run a whole cluster on this machine: `up`, `down` and `demo`.

pub mod background_cluster;
mod cluster_dir;
pub mod demo;
mod elastic_cluster;
pub mod node_process;
pub mod up;
