//! Prints the results and errors of all commands.

pub mod bars;
mod columns;
pub mod error;
pub mod json_array;
pub mod json_tables;
pub mod progress;
pub mod question;
pub mod render;
