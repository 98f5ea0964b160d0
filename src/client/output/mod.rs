//! Prints the results and errors of all commands.

pub(super) mod bars;
mod columns;
pub(super) mod error;
pub(crate) mod job;
pub(super) mod json_array;
pub(super) mod json_tables;
pub(super) mod list;
pub(crate) mod progress;
pub(super) mod question;
pub(super) mod render;
