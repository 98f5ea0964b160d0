//! Limits, measures and freezes the processes of pods with control groups.

pub(super) mod cgroup_entry;
pub(super) mod freezer;
pub(super) mod node_cgroup;
pub(super) mod open_cgroup;
pub(super) mod pod_cgroups;
