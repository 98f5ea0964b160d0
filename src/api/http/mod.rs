//! Serves connections, reads requests and writes errors, for all routes alike.

mod address_moves;
pub(super) mod compression;
pub(super) mod errors;
mod file_paths;
pub(super) mod input;
pub(super) mod json;
pub(super) mod old_commands;
pub(super) mod openapi;
pub(super) mod patience;
pub(super) mod server;
mod timeout_stream;
pub(super) mod waiting;
