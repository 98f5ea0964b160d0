//! Bounds the work that others can cause for a node.

pub mod isolated_users;
pub mod per_client;
pub mod polling;
pub(super) mod throttle;
