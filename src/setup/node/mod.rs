//! Turns the settings of `flockwork node` into a plan. `src/node_command` runs the node.

pub(crate) mod addresses;
pub mod options;
pub(crate) mod remembered;
pub mod show_config;
pub(crate) mod start_hints;
