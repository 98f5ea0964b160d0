//! Reads the settings and text files of the user, and keeps state between commands.

pub(super) mod config;
pub(super) mod login;
pub(super) mod os_user;
pub(super) mod shared_home;
pub(super) mod ssh_hosts;
pub(super) mod state;
pub(super) mod text;
