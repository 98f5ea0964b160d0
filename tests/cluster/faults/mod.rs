//! Tests that jobs survive failures of nodes, disks and networks.

mod crashes;
mod deaths;
pub mod disks;
mod joining;
mod lasting;
mod leases;
mod offline_client;
mod outages;
mod partitions;
mod power_cuts;
mod reinstalls;
mod retried_results;
mod signals;
mod slow_disks;
mod thousand_jobs;
pub mod two_successes;
mod vanished_nodes;
