//! Tests who may use a node, and which input the node accepts.

mod bad_input;
mod logins;
pub mod peer_input;
mod secrecy;
mod security;
