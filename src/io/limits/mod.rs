//! Bounds the work that others can cause for a node.

pub(crate) mod isolated_users;
pub(crate) mod per_client;
pub(crate) mod polling;
pub(super) mod throttle;
