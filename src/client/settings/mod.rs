//! Reads the settings and text files of the user, and keeps state between commands.

pub mod config;
pub mod hooks;
pub mod login;
pub mod node;
pub mod os_user;
mod period;
pub mod process;
pub mod shared_home;
pub mod ssh_hosts;
pub mod state;
pub mod text;
pub mod values;
