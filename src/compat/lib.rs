//! Stand-ins for the commands of Slurm and GNU parallel, and hints for users of other tools.

pub(super) mod hints;
pub(super) mod parallel;
pub(super) mod slurm;
