//! Gives [`Client`](super::Client) one method for each endpoint of the API.
//!
//! A method knows the path, the parameters, the type of the answer, and whether the request may be sent twice.

mod access;
mod cluster;
