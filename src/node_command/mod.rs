//! `flockwork node` runs a node in this process, with the settings that the command line has read.

mod announce;
mod only_when;
mod serve;
mod systemd;

pub(crate) use serve::serve;
