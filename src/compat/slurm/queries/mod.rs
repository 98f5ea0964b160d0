//! `squeue`, `sacct`, `sinfo` and `scontrol` describe jobs and nodes in the words of Slurm.

pub(super) mod accounting;
mod changes;
pub(super) mod control;
pub(super) mod host_lists;
mod job_details;
pub(super) mod job_rows;
pub(super) mod listing;
pub(super) mod partitions;
pub(super) mod states;
mod table;
