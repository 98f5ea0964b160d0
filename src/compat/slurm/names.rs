//! Defines the names under which programs of Slurm see a cluster.

/// The name of every cluster, as programs of Slurm see it.
pub(super) const CLUSTER_NAME: &str = "flockwork";

/// The partition that has all nodes.
pub(super) const DEFAULT_PARTITION: &str = "flockwork";
