//! Defines the messages between nodes, and the requests of clients.

pub mod request;
pub mod wire;
