//! `flockwork node` runs a node in this process.

mod announce;
mod only_when;
pub(super) mod options;
mod own_address;
mod remembered;
pub(super) mod serve;
pub(super) mod show_config;
mod systemd;
