//! Keeps the keys and certificates of a node, and encrypts its traffic.

pub mod credentials;
mod datagram_keys;
pub mod https;
pub mod keys;
pub(super) mod roster_editor;
pub(super) mod tls;
