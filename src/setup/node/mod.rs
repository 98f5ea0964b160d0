//! Reads the settings of `flockwork node`. `src/node_command` runs the node.

pub(super) mod addresses;
pub(super) mod options;
mod period;
pub(super) mod remembered;
pub(crate) mod settings;
pub(super) mod show_config;
mod start_hints;
