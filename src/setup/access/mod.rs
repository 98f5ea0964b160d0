//! Commands that admit people and machines, and manage secrets.

pub(crate) mod console;
pub(super) mod invites;
pub(super) mod login;
pub(super) mod secrets;
