//! Keeps one client from using up a node.

pub(super) mod adaptive_submits;
pub(super) mod client_shares;
pub(super) mod open_connections;
pub(super) mod processor_turns;
pub(super) mod request_slots;
pub(super) mod spec_limits;
pub(super) mod turns;
