//! Commands that admit people and machines, and manage secrets.

pub mod console;
pub mod invites;
pub mod login;
pub mod secrets;
