//! Moves bytes and reads clocks for the protocol. The decisions are made in `protocol`.
#![allow(clippy::disallowed_methods, reason = "io owns the clock, the sockets and the tasks")]

mod fault_injection;
mod limits;
pub mod log;
mod net;
pub mod node_options;
mod os;
mod security;
pub mod store;
pub mod tasks;
pub mod telemetry;

pub use self::fault_injection::{crash_points, faults};
pub use self::limits::{isolated_users, per_client, polling};
pub use self::net::http_connection;
pub use self::net::{blob_parts, calls, compression, datagram, gossip, names, reserved_ports, transport, tunnel};
pub use self::os::{binary, databases, gpu_load, gpu_state, handover, job_processes, paging, procfs, routes};
pub use self::os::{clock, descriptor_table, directory_id, file_version, gpus, machine, priority, process_handle};
pub use self::os::{index, inherited, journal, locked_file, open_files, private, removal, socket_user, written};
pub use self::security::tls::FIRST_TLS_BYTE;
pub use self::security::{credentials, https, keys};
