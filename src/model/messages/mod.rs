//! Defines the messages between nodes, and the requests of clients.

pub mod call;
pub(super) mod limits;
pub mod request;
pub mod sequence_numbers;
pub mod tunnel;
pub mod wire;
