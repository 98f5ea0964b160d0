//! Tests scripts and nodes of earlier releases, and the commands of Slurm and GNU parallel.

mod checkpoints;
mod mixed_cluster;
mod old_behaviour;
mod parallel;
mod recipes;
pub mod slurm;
mod slurm_resources;
mod synced_directories;
mod too_old;
pub mod upgrades;
