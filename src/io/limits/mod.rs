//! Bounds the work that others can cause for a node.

pub(crate) mod isolated_users;
pub(crate) mod polling;
pub(crate) mod semaphores;
pub(super) mod throttle;
