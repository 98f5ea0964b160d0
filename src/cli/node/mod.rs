//! `flockwork node` runs a node in this process.

mod only_when;
pub(super) mod options;
pub(super) mod serve;
pub(super) mod show_config;
mod systemd;
