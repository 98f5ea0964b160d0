//! Gives [`Client`](super::Client) one method for each endpoint of the API.
//!
//! A method knows the path, the parameters, the type of the answer, and whether the request may be sent twice. A job
//! is named by its id, by the first digits of that, or as `ARRAY.NUMBER`. Lists of jobs, events and tunnels have modules
//! of their own.

mod access;
mod cluster;
mod files;
pub mod jobs;

pub use self::files::{FileVersion, LogQuery};
