//! Makes the decisions of an owner: when a job is due, and what follows its end.

pub mod arrays;
pub mod autoscale;
pub mod cache_lookups;
pub mod cancel_order;
pub mod dependencies;
pub mod early_claims;
pub mod flows;
pub(crate) mod hooks;
pub mod lifecycle;
pub mod pending_reason;
pub(crate) mod reuse_checks;
pub mod review_batch;
pub mod schedules;
mod shape_windows;
pub mod state_reason;
mod task_notes;
pub mod task_plan;
pub mod task_shapes;
