//! Tests scripts and nodes of earlier releases, and the commands of Slurm and GNU parallel.

mod old_behaviour;
mod older_nodes;
mod parallel;
mod recipes;
pub mod slurm;
mod slurm_resources;
pub mod upgrades;
