//! Decides which members are alive, and which of them stores and owns each partition.

pub mod absences;
pub mod census;
pub(crate) mod clock;
pub(crate) mod direct_loads;
pub mod failure_detector;
pub mod membership;
pub(crate) mod moved_partitions;
pub mod ownership;
pub(crate) mod path_checks;
pub(crate) mod pauses;
pub(crate) mod probation;
pub mod ring;
pub(crate) mod successors;
