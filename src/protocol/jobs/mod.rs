//! Makes the decisions of an owner: when a job is due, where it runs, and what follows its end.

pub mod arrays;
pub mod autoscale;
pub mod cache_lookups;
pub mod cancel_order;
pub mod dependencies;
pub mod early_claims;
pub mod flows;
pub mod gathering;
pub(crate) mod hooks;
pub mod lifecycle;
pub mod order;
pub mod pending_reason;
pub mod preemption;
pub mod review_batch;
pub mod scheduler;
pub mod schedules;
pub mod shares;
pub mod state_reason;
pub mod task_plan;
