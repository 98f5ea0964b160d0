//! Reads the settings of `flockwork node`. `src/node_command` runs the node.

pub(super) mod options;
mod own_address;
mod remembered;
pub(super) mod show_config;
