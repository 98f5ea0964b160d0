//! Connects root to a node from a reserved port, when the machine has no free port for a connection.
//!
//! One job can take all ports that the kernel gives to clients. The administrator must still be able to cancel it. Only root
//! can use the ports below 1024. The HTTP library cannot choose its port, so it connects to a Unix socket of this process,
//! which passes the bytes on.

use std::io;
use std::path::PathBuf;

use flockwork_io::reserved_ports::connect_from_reserved_port;
use tokio::net::UnixListener;

/// Connects to `address`, which is `HOST:PORT`. Returns a Unix socket at which this process can use the connection once.
///
/// # Errors
/// This user may not use reserved ports, or the connection fails.
pub(crate) async fn connect(address: &str) -> io::Result<PathBuf> {
    let address = tokio::net::lookup_host(address).await?.next().ok_or(io::ErrorKind::NotFound)?;
    let mut to_node = connect_from_reserved_port(address).await?;
    // An abstract socket needs no space on a disk.
    let path = PathBuf::from(format!("\0flockwork-{:032x}", rand::random::<u128>()));
    let listener = UnixListener::bind(&path)?;
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            // Every user can connect to this socket, and the node would treat them as root.
            if client.peer_cred().is_ok_and(|peer| peer.pid() == Some(std::process::id().cast_signed())) {
                // The client notices an error as the end of its connection.
                let _ = tokio::io::copy_bidirectional(&mut client, &mut to_node).await;
                return;
            }
        }
    });
    Ok(path)
}
