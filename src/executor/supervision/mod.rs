//! Watches a running pod, and concludes how its attempt ended.

pub(super) mod activity;
mod background;
pub(super) mod conclusion;
pub(super) mod cpu_priority;
pub(super) mod ending;
pub(super) mod oom_kills;
pub(super) mod oom_scores;
pub(super) mod pod_deadlines;
pub(super) mod run;
pub(super) mod service_checks;
pub(super) mod shutdown;
pub(super) mod storing;
pub(super) mod usage;
