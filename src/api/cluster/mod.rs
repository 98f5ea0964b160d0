//! Handles the requests about members, tokens and secrets.

pub(super) mod autoscale;
pub(super) mod disks;
pub(super) mod impact;
pub(super) mod invites;
pub(super) mod nodes;
pub(super) mod restarts;
pub(super) mod secrets;
pub(super) mod shares;
pub(super) mod tokens;
pub(super) mod usage;
