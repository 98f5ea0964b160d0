//! Moves bytes and reads clocks for the protocol. The decisions are made in `protocol`.
#![allow(clippy::disallowed_methods, reason = "io owns the clock, the sockets and the tasks")]

pub mod executor;
mod fault_injection;
mod limits;
mod net;
mod os;
#[doc(hidden)]
pub mod pod_api;
mod security;
#[doc(hidden)]
pub mod store;
pub mod telemetry;

#[doc(hidden)]
pub use self::fault_injection::{crash_points, faults};
pub(crate) use self::limits::{isolated_users, per_client, polling};
pub(crate) use self::net::http_connection;
#[doc(hidden)]
pub use self::net::{blob_exchange, datagram, gossip, reserved_ports, transport, tunnel};
pub use self::os::{clock, gpus, machine};
pub(crate) use self::os::{gpu_load, procfs};
#[doc(hidden)]
pub use self::os::{inherited, private, socket_user};
pub(crate) use self::security::tls::FIRST_TLS_BYTE;
pub use self::security::{credentials, https, keys};
