//! Finds out who sends a request, and what they may do.

pub(super) mod access;
pub(super) mod browser_checks;
pub(super) mod console_name;
pub(super) mod operations;
pub(super) mod requester;
