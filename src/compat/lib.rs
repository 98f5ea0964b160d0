//! Stand-ins for the commands of Slurm and GNU parallel. They translate into the jobs that a submit would send.
#![allow(clippy::disallowed_methods, reason = "the command line owns its clock, its tasks and its random numbers")]

pub mod parallel;
pub mod slurm;
