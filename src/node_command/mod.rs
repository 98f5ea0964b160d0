//! `flockwork node` runs a node in this process, with the settings that the command line has read.

mod announce;
mod only_when;
mod restart;
mod serve;
mod systemd;

pub(crate) use restart::handover;
pub(crate) use serve::serve;
