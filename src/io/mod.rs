//! Moves bytes and reads clocks for the protocol. The decisions are made in `protocol`.
#![allow(clippy::disallowed_methods, reason = "io owns the clock, the sockets and the tasks")]

pub mod blob_exchange;
pub mod clock;
pub mod crash_points;
pub mod credentials;
pub mod datagram;
mod datagram_keys;
pub mod executor;
pub mod faults;
pub mod gossip;
pub mod gpus;
pub mod https;
pub mod inherited;
pub(crate) mod isolated_users;
pub mod keys;
pub mod machine;
pub mod pod_api;
mod pod_token;
pub(crate) mod polling;
pub mod private;
pub mod reserved_ports;
pub(crate) mod semaphores;
mod skew;
pub mod socket_user;
pub mod store;
pub mod telemetry;
mod throttle;
mod tls;
pub mod transport;
