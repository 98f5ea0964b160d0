//! Carries messages between nodes: over connections, in datagrams and by gossip.

pub mod blob_parts;
pub mod calls;
pub mod compression;
pub mod datagram;
pub mod gossip;
pub mod http_connection;
pub mod names;
mod pause;
pub mod reserved_ports;
mod skew;
pub mod transport;
pub mod tunnel;
mod unanswered;
