//! Looks up the addresses behind the name of a seed.

use std::io;
use std::net::SocketAddr;

/// The number of addresses that are used for one name.
const MAX_ADDRESSES: usize = 16;

/// Returns the addresses of `host:port`. Only the system's resolver limits the time, because a late answer is still
/// right: while the first name server is off, each lookup takes 5 s.
///
/// # Errors
/// The name cannot be resolved, or the port is missing.
pub async fn look_up(address: &str) -> io::Result<Vec<SocketAddr>> {
    Ok(tokio::net::lookup_host(address).await?.take(MAX_ADDRESSES).collect())
}
