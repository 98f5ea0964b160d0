//! Routes the requests of clients through the cluster, and keeps those that wait.

pub mod client_requests;
pub mod event_follower;
pub mod event_log;
pub mod heavy_requests;
pub mod long_polls;
pub mod pending_submits;
pub mod unknown_job;
