//! Tests how operators start, grow, restart and back up a cluster.

mod adding;
mod autoscaling;
mod backup;
mod local_clusters;
mod protocol_log;
mod restarts;
mod service_manager;
